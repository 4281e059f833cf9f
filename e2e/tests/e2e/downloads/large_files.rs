//! Files of which clients read only the ends, files that come only in ranges, and files that do not
//! fit a mirror.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use bytes::Bytes;
use darner_e2e::cluster::{
    TestCluster, join_with, mirror_settings, seeds, up_settings, wait_for_nodes,
};
use darner_e2e::darner::Darner;
use darner_e2e::data::noise::noise;
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene;
use darner_mock::{MockRequest, MockResponse, MockServer};
use darner_proto::digest::Digest;
use futures_util::future::try_join_all;
use reqwest::{Client, RequestBuilder};

const MIB: usize = 1 << 20;
const SIZE: usize = 6 * MIB;

/// The response of a storage that refuses a `GET` without a range.
fn in_ranges_only(request: &MockRequest, content: &Bytes) -> MockResponse {
    if request.is_head() || request.range().is_some() {
        MockResponse::new(200, content.clone())
            .with("etag", "\"1\"")
            .ranged(request)
    } else {
        MockResponse::new(400, "")
    }
}

fn sent(server: &MockServer, path: &str) -> usize {
    let requests = server.seen().into_iter().filter(|one| one.path == path);
    let ranges = requests.filter_map(|one| one.range());
    ranges.map(|(first, last)| last + 1 - first).sum()
}

fn request(node: &Darner, server: &MockServer, path: &str) -> Result<RequestBuilder> {
    let client = Client::builder().no_proxy().build()?;
    let request = client.get(format!("{}/file", node.url("registry")?));
    Ok(request.header("darner-url", server.url() + path))
}

async fn read(request: RequestBuilder, range: Range<usize>) -> Result<Bytes> {
    let request = request.header("range", format!("bytes={}-{}", range.start, range.end - 1));
    Ok(request.send().await?.error_for_status()?.bytes().await?)
}

#[test]
fn a_file_leaves_its_server_once_and_only_when_a_client_wants_more_than_its_ends() {
    scene::run("large_files", async |scene| {
        let content = Bytes::from(noise(1, SIZE));
        let served = content.clone();
        let server = MockServer::start(move |request| in_ranges_only(request, &served));
        let (upstream, host) = (
            TestUpstream::start(scene).await?,
            server.address().to_string(),
        );
        let small = mirror_settings(scene, &upstream, "small")?
            .route(&host)
            .set("store.capacity", "4 MiB");
        let cluster = TestCluster::builder(scene, seeds(1).mirrors(1))
            .upstream(&upstream)
            .route(host)
            .start()
            .await?;
        let small = join_with(scene, &cluster.manager, small, "mirror", "small").await?;
        wait_for_nodes(&cluster.scheduler, 3).await?;
        let node = &cluster.mirrors[0];
        let check = async |node: &Darner, path: &str, range: Range<usize>| {
            let got = read(request(node, &server, path)?, range.clone()).await?;
            ensure!(got == content.slice(range.clone()), "{range:?} of {path}");
            Ok(())
        };
        for range in [0..8, 8..1000, SIZE - 100_000..SIZE] {
            check(node, "/table", range).await?;
        }
        let parts = (0..SIZE).step_by(MIB);
        try_join_all(parts.map(|at| check(node, "/parallel", at..at + MIB))).await?;
        // A node without room gets the file from the seed.
        check(&small, "/passed", 0..SIZE).await?;
        check(node, "/passed", 0..SIZE).await?;
        let sent = ["/table", "/parallel", "/passed"].map(|path| sent(&server, path));
        ensure!(sent == [101_000, SIZE, SIZE], "{sent:?}");
        Ok(())
    });
}

#[test]
fn a_wrong_header_is_not_continued_with_right_bytes() {
    scene::run("wrong_peek", async |scene| {
        let content = Bytes::from(noise(1, SIZE));
        let (served, is_first) = (content.clone(), AtomicBool::new(true));
        let server = MockServer::start(move |request| {
            let response = in_ranges_only(request, &served);
            if !request.is_head() && is_first.swap(false, Ordering::Relaxed) {
                response.corrupted()
            } else {
                response
            }
        });
        let upstream = TestUpstream::start(scene).await?;
        let settings = up_settings(scene, &upstream)?.route(&server.address().to_string());
        let node = Darner::start(scene, "up", "up", &settings).await?;
        let digest = Digest::sha256(&content).to_string();
        let file = || anyhow::Ok(request(&node, &server, "/a")?.header("darner-digest", &digest));
        ensure!(read(file()?, 0..100).await? != content.slice(..100));
        let rest = file()?.header("if-range", "\"1\"");
        ensure!(
            read(rest, 100..SIZE).await? == content,
            "the client must start again"
        );
        Ok(())
    });
}
