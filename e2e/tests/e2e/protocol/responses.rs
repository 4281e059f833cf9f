//! Responses to well-behaved clients: headers, ranges, many readers of one blob.

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::{SOURCE, TestClient};
use darner_e2e::clients::raw;
use darner_e2e::cluster::start_up;
use darner_e2e::data::image::{TestBlob, TestImage};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::{scene, wait};
use futures_util::future::try_join_all;

#[test]
fn manifests_and_blobs_have_the_headers_that_clients_need() {
    scene::run("answers_headers", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let client = TestClient::new(&up, NAME)?;
        let image = upstream.images.middle.clone();
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        for response in [client.head(&path).await?, client.get(&path).await?] {
            ensure!(response.status == 200, "{}", response.describe());
            ensure!(response.header("docker-content-digest")? == image.digest.to_string());
            ensure!(response.header("content-type")? == image.manifests[0].media_type);
            ensure!(response.header("content-length")? == image.manifests[0].size.to_string());
            ensure!(!response.header(SOURCE)?.is_empty());
            ensure!(response.headers.get("content-encoding").is_none());
        }
        let blob = image.largest()?;
        let path = image.blob_path(blob);
        let cold = client.get(&path).await?;
        ensure!(cold.status == 200 && blob.digest.matches(&cold.body));
        // The only node is the seed, so its client's bytes come from upstream.
        ensure!(cold.header(SOURCE)? == "upstream", "{:?}", cold.headers);
        upstream.off();
        // The client gets its last byte before the blob is on disk.
        wait::until("the blob to be served from the store", async || {
            let warm = client.get(&path).await.ok()?;
            (warm.header(SOURCE).ok()? == "store").then_some(())
        })
        .await?;
        let warm = client.get(&path).await?;
        ensure!(warm.header("accept-ranges")? == "bytes");
        ensure!(warm.header("docker-content-digest")? == blob.digest.to_string());
        let head = client.head(&path).await?;
        ensure!(head.header("content-length")? == blob.size.to_string());
        Ok(())
    });
}

#[test]
fn the_ping_needs_no_network_and_an_invalid_tls_hello_gets_an_alert() {
    scene::run("answers_ping", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        upstream.off();
        let address = up.address("registry")?;
        let ping = raw::request(address, "GET", "/v2/", "").await?;
        ensure!(ping.status == 200, "{}", ping.describe());
        // A whole record, since the port serves TLS too and would wait for the rest.
        let hello = [&[0x16, 3, 1, 2, 0, 1][..], &[0; 511]].concat();
        let response = raw::exchange(address, &hello).await?;
        ensure!(response.first() == Some(&0x15), "{response:?}");
        Ok(())
    });
}

/// Requests `range`, checks the status, `Content-Range` and length, and returns the body.
async fn check_range(
    client: &TestClient,
    image: &TestImage,
    blob: &TestBlob,
    range: &str,
    expected: (u64, u64),
) -> Result<bytes::Bytes> {
    let response = client.range(&image.blob_path(blob), range).await?;
    ensure!(response.status == 206, "{range}: {}", response.describe());
    let (first, end) = expected;
    let content_range = format!("bytes {first}-{}/{}", end - 1, blob.size);
    ensure!(
        response.header("content-range")? == content_range,
        "{range}: {:?}",
        response.headers
    );
    ensure!(
        response.body.len() as u64 == end - first,
        "{range}: {} bytes",
        response.body.len()
    );
    Ok(response.body)
}

#[test]
fn ranges_of_a_blob_that_is_not_cached_yet_are_served_and_right() {
    scene::run("answers_ranges", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let client = TestClient::new(&up, NAME)?;
        let image = &upstream.images.middle;
        // Slow enough that every range below is requested while the blob is still downloading.
        upstream.throttle(Some(4 << 20));
        let blob = image.largest()?;
        let size = blob.size;
        let tail = size - 5_000_000;
        let open = format!("{tail}-");
        let (inner, suffix, open) = tokio::try_join!(
            check_range(
                &client,
                image,
                blob,
                "1000000-2999999",
                (1_000_000, 3_000_000)
            ),
            check_range(&client, image, blob, "-70000", (size - 70_000, size)),
            check_range(&client, image, blob, &open, (tail, size)),
        )?;
        upstream.throttle(None);
        let whole = client.get(&image.blob_path(blob)).await?.body;
        ensure!(blob.digest.matches(&whole));
        let size = whole.len();
        ensure!(
            inner == whole.slice(1_000_000..3_000_000),
            "wrong bytes of an inner range"
        );
        ensure!(
            suffix == whole.slice(size - 70_000..),
            "wrong bytes of a suffix"
        );
        ensure!(
            open == whole.slice(size - 5_000_000..),
            "wrong bytes of an open range"
        );
        let outside = client
            .range(&image.blob_path(blob), &format!("{size}-"))
            .await?;
        ensure!(outside.status == 416, "{}", outside.describe());
        ensure!(outside.header("content-range")? == format!("bytes */{size}"));
        let requests = upstream.request_log().of_blob(&blob.digest);
        let bytes: u64 = requests.iter().map(|request| request.bytes).sum();
        ensure!(
            bytes as f64 <= blob.size as f64 * 1.01,
            "{}",
            upstream.request_log().describe()
        );
        Ok(())
    });
}

#[test]
fn concurrent_clients_of_one_node_cause_one_upstream_read() {
    scene::run("answers_single_flight", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let image = &upstream.images.middle;
        let clients: Vec<_> = (0..12)
            .map(|_| TestClient::new(&up, NAME))
            .collect::<Result<_>>()?;
        try_join_all(clients.iter().map(|client| client.pull(image))).await?;
        let request_log = upstream.request_log();
        ensure!(
            request_log.blob_bytes(image) == image.bytes(),
            "{}",
            request_log.describe()
        );
        let mut manifests = request_log.requests();
        manifests.retain(|request| {
            request.method == http::Method::GET && request.path.contains("/manifests/")
        });
        ensure!(manifests.len() == 1, "{}", request_log.describe());
        Ok(())
    });
}

#[test]
fn a_client_that_hangs_up_does_not_stop_the_download() {
    scene::run("answers_hang_up", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let client = TestClient::new(&up, NAME)?;
        let image = upstream.images.middle.clone();
        let blob = image.largest()?;
        let path = image.blob_path(blob);
        upstream.throttle(Some(8 << 20));
        client
            .get(&format!("{}/manifests/{}", image.repository, image.tag))
            .await?;
        let finishing_client = {
            let (client, image, blob) = (client.clone(), image.clone(), blob.clone());
            async move { client.blob(&image, &blob).await }
        };
        let aborting_client = async {
            let mut response = client.request(http::Method::GET, &path).send().await?;
            response.chunk().await?.context("no first byte")?;
            anyhow::Ok(())
        };
        let (pulled, ()) = tokio::try_join!(finishing_client, aborting_client)?;
        ensure!(pulled.cuts == 0, "{pulled:?}");
        upstream.off();
        client.blob(&image, blob).await.map(drop)
    });
}

#[test]
fn the_first_byte_does_not_wait_for_the_whole_blob() {
    scene::run("answers_streaming", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let up = start_up(scene, &upstream).await?;
        let client = TestClient::new(&up, NAME)?;
        let image = &upstream.images.middle;
        let blob = image.largest()?;
        upstream.throttle(Some(4 << 20));
        let request = client.request(http::Method::GET, &image.blob_path(blob));
        let mut response = request.send().await?;
        response.chunk().await?.context("no first byte")?;
        let sent = upstream.request_log().blob_bytes(image);
        ensure!(
            sent < blob.size / 2,
            "the first byte came after {sent} of {} bytes",
            blob.size
        );
        Ok(())
    });
}
