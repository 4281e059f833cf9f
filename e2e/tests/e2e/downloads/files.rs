//! Plain files: each version is read from its server once, and no client gets a mix of versions.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Result, bail, ensure};
use darner_e2e::cluster::{TestCluster, in_plain_text, mirror_settings, seeds};
use darner_e2e::commands::file_commands::{digest_of, get, printed};
use darner_e2e::darner::{self, Darner};
use darner_e2e::machine;
use darner_e2e::origins::web::Web;
use darner_e2e::process::{self, run};
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_proto::digest::Digest;
use futures_util::future::try_join_all;
use reqwest::StatusCode;
use tokio::time::Instant;

const MIB: u64 = 1 << 20;
/// Large enough for several reads from the server, and for pieces above the smallest length.
const LARGE: u64 = 128 * MIB + 12_345;

/// Requests a URL from a node. All requests share one client: building one is slow enough for the
/// server to time out the other connections.
fn file_request(node: &Darner, url: &str) -> Result<reqwest::RequestBuilder> {
    static CLIENT: OnceLock<reqwest::Client> = OnceLock::new();
    let client = match CLIENT.get() {
        Some(client) => client,
        None => {
            let new = reqwest::Client::builder().no_proxy();
            // Each test has a runtime of its own, and no connection outlives its runtime.
            let new = new.pool_max_idle_per_host(0).build()?;
            CLIENT.get_or_init(|| new)
        }
    };
    let path = format!("{}/file", node.url("registry")?);
    Ok(client.get(path).header("darner-url", url))
}

/// Reads a file in ranges, out of order, and compares each chunk with `original` as it arrives. All
/// readers share one task: collecting or hashing a gigabyte in it would stall the others until
/// their mirrors cut them off.
async fn check_ranges(node: &Darner, url: &str, original: &Path) -> Result<()> {
    const PARTS: u64 = 7;
    let original = File::open(original)?;
    let size = original.metadata()?.len();
    let parts = (0..PARTS).rev().map(async |part| {
        let (mut offset, end) = (part * size / PARTS, (part + 1) * size / PARTS);
        let range = format!("bytes={offset}-{}", end - 1);
        let request = file_request(node, url)?.header("range", &range);
        let mut response = request.send().await?;
        ensure!(
            response.status() == StatusCode::PARTIAL_CONTENT,
            "{response:?}"
        );
        while let Some(chunk) = response.chunk().await? {
            let mut expected = vec![0; chunk.len()];
            original.read_exact_at(&mut expected, offset)?;
            if chunk != expected {
                bail!("{range} differs after {offset}");
            }
            offset += chunk.len() as u64;
        }
        ensure!(offset == end, "{range} ended at {offset}");
        Ok(())
    });
    try_join_all(parts).await.map(drop)
}

/// Checks that the server sent the file exactly once.
fn check_sent_once(web: &Web, path: &str, size: u64) -> Result<()> {
    let sent = web.bytes_of(path)?;
    let ratio = sent as f64 / size as f64;
    ensure!(
        (1.0..=1.01).contains(&ratio),
        "{path} was sent {ratio} times: {:#?}",
        web.sent()?
    );
    Ok(())
}

async fn start_cluster(scene: &Scene, web: &Web, mirrors: usize) -> Result<TestCluster> {
    TestCluster::builder(scene, seeds(2).mirrors(mirrors))
        .route(web.host())
        .start()
        .await
}

/// curl, through a node's proxy.
fn curl(node: &Darner, url: &str, output: &Path) -> Result<Command> {
    let mut command = Command::new(machine::required_tool("curl")?);
    command.args(["--silent", "--show-error", "--fail", "--noproxy", ""]);
    command.arg("--proxy").arg(node.url("proxy")?);
    command.arg("--output").arg(output).arg(url);
    Ok(command)
}

/// Reads one file through a node in three ways, each with its own signature: `darner get`, curl
/// through the proxy, and range requests.
async fn read_in_three_ways(scene: &Scene, node: &Darner, web: &Web, digest: Digest) -> Result<()> {
    let url = |reader: &str| web.signed("signed/model.bin", &format!("{}-{reader}", node.name()));
    let path = |reader: &str| scene.path(format!("{}-{reader}", node.name()));
    let original = web.file("signed/model.bin");
    let check = async |reader: &str| -> Result<()> {
        let mut compare = Command::new("cmp");
        compare.arg(&original).arg(path(reader));
        run(compare).await?;
        Ok(tokio::fs::remove_file(path(reader)).await?)
    };
    let got = async {
        let got = run(get(node, &url("get"), &path("get"))?).await?;
        ensure!(printed(&got) == digest.to_string(), "{got:?}");
        check("get").await
    };
    let curled = async {
        run(curl(node, &url("curl"), &path("curl"))?).await?;
        check("curl").await
    };
    let ranged = async { check_ranges(node, &url("ranges"), &original).await };
    tokio::try_join!(got, curled, ranged).map(drop)
}

/// The size of the large file; e2e/bench raises it to a gigabyte.
fn large_size() -> Result<u64> {
    match machine::setting("DARNER_FILE_MIB") {
        Some(mib) => Ok(mib.parse::<u64>()? * MIB),
        None => Ok(LARGE),
    }
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn a_signed_file_is_read_from_its_server_once() {
    scene::run("files_signed", async |scene| {
        let web = Web::start(scene, "0").await?;
        let size = large_size()?;
        let digest = web.put("signed/model.bin", size, 1, 100)?;
        let shape = seeds(1).mirrors(4);
        let cluster = TestCluster::builder(scene, shape)
            .route(web.host())
            .start()
            .await?;
        let started = Instant::now();
        let all = cluster.mirrors.iter();
        let all = all.map(|node| read_in_three_ways(scene, node, &web, digest));
        try_join_all(all).await?;
        let (took, sent) = (started.elapsed(), web.bytes_of("signed/model.bin")?);
        println!(
            "{} MiB to 12 readers on 4 nodes: {sent} bytes sent of {size}, {:.1} s",
            size / MIB,
            took.as_secs_f64()
        );
        match cluster.replaced_readers().await? {
            0 => check_sent_once(&web, "signed/model.bin", size)?,
            replaced => ensure!(
                sent < 2 * size,
                "{replaced} readers were replaced, and {sent} bytes sent"
            ),
        }
        // A client that the server refuses is refused even though every node holds the file.
        for url in [
            format!("{}?id=1&X-Sig=forged", web.url("signed/model.bin")),
            web.url("signed/model.bin"),
        ] {
            for node in cluster.mirrors.iter().chain(&cluster.seeds) {
                let response = file_request(node, &url)?.send().await?;
                ensure!(response.status() == StatusCode::FORBIDDEN, "{response:?}");
                ensure!(!response.headers().contains_key("x-darner-source"));
            }
        }
        // Content behind a signature is not served by digest either.
        let by_digest = format!("{}/file/{digest}", cluster.mirrors[0].url("registry")?);
        let response = reqwest::get(by_digest).await?;
        ensure!(response.status() == StatusCode::NOT_FOUND, "{response:?}");
        Ok(())
    });
}

/// The file at `path` changes while a cluster reads it.
fn read_while_changing(name: &str, path: &str) {
    scene::run(name, async |scene| {
        // Slow enough to be changed in the middle.
        let web = Web::start(scene, "10m").await?;
        let size = 60 * MIB;
        let old = web.put(path, size, 1, 200)?;
        let shape = seeds(1).mirrors(3);
        let cluster = TestCluster::builder(scene, shape)
            .route(web.host())
            .start()
            .await?;
        let url = web.url(path);
        let change = async {
            darner_e2e::wait::until("the file is being read", async || {
                let metrics = cluster.seeds[0].metrics().await.ok()?;
                let read = metrics.sum("darner_fetched_bytes_total", "");
                (read >= (8 * MIB) as f64).then_some(())
            })
            .await?;
            web.put(path, size, 2, 100)
        };
        let early = cluster.mirrors.iter().map(async |node| {
            let response = file_request(node, &url)?.send().await?;
            let served = response.status().is_success();
            let bytes = response.bytes().await.ok().filter(|_| served);
            Ok::<_, anyhow::Error>(bytes.map(|bytes| Digest::sha256(&bytes)))
        });
        let commands = cluster.mirrors.iter().flat_map(|node| {
            let path = |reader: &str| scene.path(format!("{}-{reader}", node.name()));
            let (got, curled) = (path("get"), path("curl"));
            [
                (get(node, &url, &got), got),
                (curl(node, &url, &curled), curled),
            ]
        });
        let commands = commands.map(async |(command, output)| {
            let finished = process::finish(command?).await?;
            let succeeded = finished.status.success();
            succeeded.then(|| digest_of(&output)).transpose()
        });
        let (new, early, command_digests) =
            tokio::join!(change, try_join_all(early), try_join_all(commands));
        let new = new?;
        ensure!(new != old, "the file did not change");
        for found in early?.into_iter().chain(command_digests?).flatten() {
            ensure!(found == old || found == new, "a mixture of both versions");
        }
        // New requests get the new version.
        let late = cluster.mirrors.iter().map(async |node| {
            let response = file_request(node, &url)?.send().await?;
            ensure!(response.status() == StatusCode::OK, "{response:?}");
            Ok(Digest::sha256(&response.bytes().await?))
        });
        for found in try_join_all(late).await? {
            ensure!(found == new, "the new version is not served");
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn a_file_that_changes_is_read_whole_or_not_at_all() {
    read_while_changing("files_changed", "open/tagged");
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn a_changing_file_versioned_by_date_is_read_whole_or_not_at_all() {
    read_while_changing("files_changed_dated", "plain/dated");
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn unversioned_and_per_caller_files_are_not_shared() {
    scene::run("files_not_shared", async |scene| {
        let web = Web::start(scene, "0").await?;
        let size = 3 * MIB;
        let unversioned = web.put("bare/file", size, 1, 100)?;
        let per_caller = web.put("mine/file", size, 2, 100)?;
        let moved = web.put("open/file", size, 3, 100)?;
        let cluster = start_cluster(scene, &web, 2).await?;
        for node in &cluster.mirrors {
            let response = file_request(node, &web.url("bare/file"))?.send().await?;
            ensure!(!response.headers().contains_key("x-darner-source"));
            ensure!(Digest::sha256(&response.bytes().await?) == unversioned);
            // If the client supplies the digest, the file can be shared.
            let response = file_request(node, &web.url("bare/file"))?;
            let response = response.header("darner-digest", unversioned.to_string());
            let response = response.send().await?;
            ensure!(response.headers().contains_key("x-darner-source"));
            ensure!(Digest::sha256(&response.bytes().await?) == unversioned);
            // A per-caller file stays on this node, and the server is asked for each caller.
            let authorised = async || {
                let authorised = file_request(node, &web.url("mine/file"))?;
                Ok::<_, anyhow::Error>(
                    authorised
                        .header("authorization", "Bearer right")
                        .send()
                        .await?,
                )
            };
            ensure!(Digest::sha256(&authorised().await?.bytes().await?) == per_caller);
            wait::until("the file to be stored", async || {
                let again = authorised().await.ok()?;
                (again.headers().get("x-darner-source")? == "store").then_some(())
            })
            .await?;
            ensure!(Digest::sha256(&authorised().await?.bytes().await?) == per_caller);
            for wrong in [Some("Bearer wrong"), None] {
                let request = file_request(node, &web.url("mine/file"))?;
                let request = match wrong {
                    Some(wrong) => request.header("authorization", wrong),
                    None => request,
                };
                let response = request.send().await?;
                ensure!(
                    response.status() == StatusCode::UNAUTHORIZED,
                    "{response:?}"
                );
            }
            // Redirects are followed, but not to internal addresses.
            let response = file_request(node, &web.url("moved/file"))?.send().await?;
            ensure!(Digest::sha256(&response.bytes().await?) == moved);
            let response = file_request(node, &web.url("inside/file"))?.send().await?;
            ensure!(response.status() == StatusCode::BAD_GATEWAY, "{response:?}");
            let response = file_request(node, &web.url("open/none"))?.send().await?;
            ensure!(response.status() == StatusCode::NOT_FOUND, "{response:?}");
        }
        // Each node read the per-caller file itself.
        let sent = web.sent()?;
        let per_caller_reads = sent
            .iter()
            .filter(|sent| sent.path == "/mine/file" && sent.bytes >= size);
        ensure!(per_caller_reads.count() == 2, "{sent:?}");
        // Once for each request without a digest, and once for the whole cluster with it.
        ensure!(web.bytes_of("bare/file")? == 3 * size, "{:?}", web.sent()?);
        check_sent_once(&web, "open/file", size)
    });
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn a_file_put_on_one_node_can_be_read_on_another() {
    scene::run("files_put", async |scene| {
        let web = Web::start(scene, "0").await?;
        let cluster = start_cluster(scene, &web, 3).await?;
        let source: PathBuf = scene.path("source");
        let bytes: Vec<u8> = (0..5 * MIB + 7).map(|byte| (byte % 251) as u8).collect();
        std::fs::write(&source, &bytes)?;
        let mut put = darner::command()?;
        put.arg("put").arg(&source);
        put.arg("--via").arg(cluster.mirrors[0].url("registry")?);
        let digest = printed(&run(put).await?);
        ensure!(digest == Digest::sha256(&bytes).to_string(), "{digest}");
        let mut put = darner::command()?;
        put.args(["put", "-o", "json"]).arg(&source);
        put.arg("--via").arg(cluster.mirrors[0].url("registry")?);
        let json: serde_json::Value = serde_json::from_str(&printed(&run(put).await?))?;
        ensure!(json["digest"] == digest, "{json}");
        for node in cluster.mirrors.iter().chain(&cluster.seeds) {
            let output = scene.path(format!("got-{}", node.name()));
            run(get(node, &digest, &output)?).await?;
            ensure!(std::fs::read(&output)? == bytes, "{}", node.name());
        }
        let unknown = Digest::sha256(b"nobody has this").to_string();
        let failed =
            process::finish(get(&cluster.mirrors[1], &unknown, &scene.path("none"))?).await?;
        ensure!(failed.status.code() == Some(1), "{failed:?}");
        ensure!(!scene.path("none").exists());
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn a_private_host_that_no_route_allows_is_refused_for_good() {
    scene::run("files_private_host", async |scene| {
        let web = Web::start(scene, "0").await?;
        let digest = web.put("open/file", 1000, 1, 100)?;
        let upstream = TestUpstream::start(scene).await?;
        let settings = in_plain_text(mirror_settings(scene, &upstream, "node")?);
        let node =
            Darner::start(scene, "node", "mirror", &settings.routed(&web.host(), &[])).await?;
        let (url, output) = (web.url("open/file"), scene.path("got"));
        let mut command = get(&node, &url, &output)?;
        command.arg("--only-mirror");
        let refused = process::finish(command).await?;
        let error = String::from_utf8_lossy(&refused.stderr);
        ensure!(
            refused.status.code() == Some(5) && error.matches("private = true").count() == 1,
            "{refused:?}"
        );
        run(get(&node, &url, &output)?).await?;
        ensure!(digest_of(&output)? == digest);
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn without_a_mirror_the_file_comes_from_its_server() {
    scene::run("files_without_mirror", async |scene| {
        let web = Web::start(scene, "0").await?;
        let digest = web.put("open/file", 3 * MIB, 1, 100)?;
        let output = scene.path("got");
        let mut command = darner::command()?;
        command.arg("get").arg(web.url("open/file")).arg("-o");
        command.arg(&output).args(["--via", "http://127.0.0.1:9"]);
        command.arg("--digest").arg(digest.to_string());
        run(command).await?;
        ensure!(digest_of(&output)? == digest);
        let mut command = darner::command()?;
        command.arg("get").arg(web.url("open/file")).arg("-o");
        command.arg(scene.path("other"));
        command.args(["--via", "http://127.0.0.1:9", "--only-mirror"]);
        let failed = process::finish(command).await?;
        ensure!(failed.status.code() == Some(4), "{failed:?}");
        let mut command = darner::command()?;
        command.arg("get").arg(web.url("open/file")).arg("-o");
        command
            .arg(scene.path("wrong"))
            .args(["--via", "http://127.0.0.1:9"]);
        command
            .arg("--digest")
            .arg(Digest::sha256(b"x").to_string());
        let failed = process::finish(command).await?;
        ensure!(failed.status.code() == Some(1), "{failed:?}");
        ensure!(!scene.path("wrong").exists());
        Ok(())
    });
}
