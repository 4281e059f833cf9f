//! Recursive downloads with `darner get`, and replicas with `darner put`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::commands::file_commands::{digest_of, files_below, get, printed, put};
use darner_e2e::darner::Darner;
use darner_e2e::origins::web::Web;
use darner_e2e::process::{self, run};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;

async fn start_cluster(scene: &Scene, web: &Web, mirrors: usize) -> Result<TestCluster> {
    TestCluster::builder(scene, seeds(2).mirrors(mirrors))
        .route(web.host())
        .start()
        .await
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn get_downloads_a_directory_recursively() {
    scene::run("files_directory", async |scene| {
        let web = Web::start(scene, "0").await?;
        let mut expected = BTreeMap::new();
        let names = ["one", "with space & more", "deep/er/two", "deep/three%41"];
        for (seed, name) in (1..).zip(names) {
            let digest = web.put(&format!("tree/x/{name}"), 300_000 + seed, seed, 100)?;
            expected.insert(PathBuf::from(name), digest);
        }
        web.put("tree/beside", 1000, 9, 100)?;
        let cluster = start_cluster(scene, &web, 2).await?;
        let output = scene.path("out");
        let recursive = |node: &Darner| -> Result<Command> {
            let mut command = get(node, &web.url("tree/x"), &output)?;
            command.arg("--recursive");
            Ok(command)
        };
        let listing = run(recursive(&cluster.mirrors[0])?).await?;
        ensure!(files_below(&output)? == expected, "{listing:?}");
        let mut lines: Vec<_> = printed(&listing).lines().map(str::to_owned).collect();
        lines.sort_unstable();
        let listing = expected.iter();
        let listing = listing.map(|(path, digest)| format!("{digest}  {}", path.display()));
        let mut listing: Vec<_> = listing.collect();
        listing.sort_unstable();
        ensure!(lines == listing, "{lines:?}");
        // A second run keeps existing files and downloads only missing or changed ones.
        let modified_before = std::fs::metadata(output.join("one"))?.modified()?;
        std::fs::remove_file(output.join("deep/er/two"))?;
        let name = "with space & more";
        let changed = web.put(&format!("tree/x/{name}"), 300_002, 77, 50)?;
        expected.insert(PathBuf::from(name), changed);
        let sent = web.bytes_of("tree/x/one")?;
        run(recursive(&cluster.mirrors[0])?).await?;
        ensure!(files_below(&output)? == expected);
        ensure!(std::fs::metadata(output.join("one"))?.modified()? == modified_before);
        ensure!(web.bytes_of("tree/x/one")? == sent);
        // A second node gets the files from the cluster, not from the server.
        let other = scene.path("other");
        let mut command = get(&cluster.mirrors[1], &web.url("tree/x/"), &other)?;
        command.arg("--recursive");
        run(command).await?;
        ensure!(files_below(&other)? == expected);
        ensure!(web.bytes_of("tree/x/one")? == sent);
        for (url, flags) in [
            ("tree/x/", &["--max-files", "2"][..]),
            ("open/", &[]),
            ("tree/x/one", &[]),
        ] {
            let mut command = get(&cluster.mirrors[1], &web.url(url), &scene.path("none"))?;
            command.arg("--recursive").args(flags);
            let failed = process::finish(command).await?;
            ensure!(failed.status.code() == Some(1), "{url}: {failed:?}");
        }
        Ok(())
    });
}

/// Whether the node itself holds the content.
async fn holds(node: &Darner, digest: &str) -> Result<bool> {
    let client = reqwest::Client::builder().no_proxy().build()?;
    let url = format!("{}/file/{digest}", node.url("registry")?);
    let response = client.get(url).header("range", "bytes=0-0").send().await?;
    let source = response.headers().get("x-darner-source");
    Ok(source.is_some_and(|source| source == "store"))
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn replicas_hold_a_file_before_put_returns_and_expire_together() {
    scene::run("files_replicas", async |scene| {
        let web = Web::start(scene, "0").await?;
        let cluster = start_cluster(scene, &web, 2).await?;
        let source = scene.path("source");
        std::fs::write(&source, vec![7; 9 * (1 << 20) + 1])?;
        let flags = ["--replicas", "2", "--ttl", "40s"];
        let put_output = put(&cluster.mirrors[0], &source, &flags).await?;
        ensure!(put_output.status.success(), "{put_output:?}");
        let digest = printed(&put_output);
        for seed in &cluster.seeds {
            ensure!(
                holds(seed, &digest).await?,
                "{} does not hold it",
                seed.name()
            );
        }
        // A reader's copy expires no later than its sources'.
        let output = scene.path("got");
        run(get(&cluster.mirrors[1], &digest, &output)?).await?;
        ensure!(digest_of(&output)?.to_string() == digest);
        let nodes = || cluster.mirrors.iter().chain(&cluster.seeds);
        for node in nodes() {
            wait::until_within(2 * wait::WAIT_LIMIT, "the file to expire", async || {
                let held = node.metrics().await.ok()?.sum("darner_store_bytes", "");
                (held < (1 << 20) as f64).then_some(())
            })
            .await?;
        }
        for node in nodes() {
            let gone = process::finish(get(node, &digest, &scene.path("gone"))?).await?;
            ensure!(gone.status.code() == Some(1), "{gone:?}");
        }
        let too_many = put(&cluster.mirrors[0], &source, &["--replicas", "3"]).await?;
        ensure!(too_many.status.code() == Some(1), "{too_many:?}");
        let stderr = String::from_utf8_lossy(&too_many.stderr);
        ensure!(stderr.contains("2 other nodes hold"), "{stderr}");
        Ok(())
    });
}
