//! Preheating puts images and files on nodes before clients request them.

mod pins;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::SOURCE;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::commands::operator::{run_darner, run_json};
use darner_e2e::commands::preheating::{
    self, SLOW, begin, log_in_and_wait_for_nodes, name, sum, until,
};
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use darner_e2e::origins::web::Web;
use darner_e2e::registry::upstream::{NAME, TOKEN, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_mock::RegistryContent;
use darner_proto::digest::Digest;
use serde_json::{Value, json};

use crate::manager::absent_nodes::prints;

async fn cluster(scene: &Scene, upstream: &TestUpstream) -> Result<TestCluster> {
    let cluster = TestCluster::start(scene, upstream, seeds(2).mirrors(3)).await?;
    log_in_and_wait_for_nodes(scene, cluster).await
}

/// Pulls through every mirror, and checks that upstream gets no blob request.
async fn pull_without_upstream(
    cluster: &TestCluster,
    upstream: &TestUpstream,
    image: &TestImage,
) -> Result<()> {
    let before = upstream.request_log().blob_bytes(image);
    let blob_requests = |upstream: &TestUpstream| {
        let blobs = image.blobs.iter();
        let blob_requests = blobs.map(|blob| upstream.request_log().of_blob(&blob.digest).len());
        blob_requests.sum::<usize>()
    };
    let requests = blob_requests(upstream);
    for client in cluster.clients()? {
        for blob in &image.blobs {
            let response = client.range(&image.blob_path(blob), "0-0").await?;
            ensure!(
                response.headers[SOURCE] == "store",
                "{}",
                response.describe()
            );
        }
    }
    cluster.pull_everywhere(image).await?;
    ensure!(upstream.request_log().blob_bytes(image) == before);
    ensure!(
        blob_requests(upstream) == requests,
        "upstream was asked for blobs"
    );
    Ok(())
}

#[test]
#[ignore = "./test extended: slow"]
fn an_image_is_on_every_node_and_upstream_was_read_once() {
    scene::run("preheat", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = cluster(scene, &upstream).await?;
        let image = &upstream.images.middle;
        let name = name(image);
        upstream.throttle(Some(SLOW / 4));
        let id = begin(scene, &name)?;
        let total_bytes = 5 * image.bytes();
        until(
            scene,
            &id,
            "all nodes to download at the same time",
            |job| {
                let is_midway = |it: &Value| it["state"] == "running" && it["bytes"] != 0;
                preheating::items(job).is_ok_and(|items| items.iter().all(is_midway))
            },
        )
        .await?;
        upstream.throttle(None);
        let awaited_job = run_json(scene, &["job", "wait", &id])?;
        ensure!(awaited_job["phase"] == "done", "{awaited_job}");
        ensure!(sum(&awaited_job, "bytes") == total_bytes, "{awaited_job}");
        upstream.check_read_once(image)?;
        pull_without_upstream(&cluster, &upstream, image).await?;

        let again = run_json(scene, &["preheat", &name, "--wait"])?;
        ensure!(again["phase"] == "done", "{again}");
        upstream.check_read_once(image)?;

        let missing = format!("{NAME}/no/such:image");
        let failed = run_darner(scene, &["preheat", &missing, "--wait", "-o", "json"], "")?;
        ensure!(failed.status.code() == Some(1), "{failed:?}");
        let job: Value = serde_json::from_slice(&failed.stdout)?;
        ensure!(job["phase"] == "failed", "{job}");
        for item in preheating::items(&job)? {
            let why = item["why"].as_str().unwrap_or_default();
            ensure!(why.starts_with("upstream has no such image"), "{item}");
        }
        let invalid_name = run_darner(scene, &["preheat", "r.test/A", "--wait"], "")?;
        ensure!(invalid_name.status.code() == Some(1), "{invalid_name:?}");
        Ok(())
    });
}

#[test]
fn a_preheat_reaches_named_nodes_and_leaves_the_saving_of_pulls_as_it_was() {
    scene::run("preheat_named", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = cluster(scene, &upstream).await?;
        let (pulled, image) = (&upstream.images.tiny, &upstream.images.small);
        cluster.pull_everywhere(pulled).await?;
        let names = [pulled, image].map(name);
        let mistyped = format!("preheat {} --to mirror-1,seed", names[1]);
        prints(scene, &mistyped, 1, &["no node is named seed;"]).await?;
        let job = run_json(
            scene,
            &[
                "preheat", &names[0], &names[1], "--to", "mirror-1", "--wait",
            ],
        )?;
        let mirrors = preheating::items(&job)?
            .iter()
            .filter(|it| it["seed"] == false);
        ensure!(mirrors.map(|it| &it["node"]).eq(["mirror-1"; 2]), "{job}");

        let total = wait::until("the preheat in the savings", async || {
            let total = run_json(scene, &["savings"]).ok()?["total"].take();
            (total["preheated_bytes"].as_u64()? >= 3 * image.bytes()).then_some(total)
        });
        let total = total.await?;
        ensure!(total["saved_bytes"].as_i64() > Some(0), "{total}");
        prints(scene, "savings", 0, &["(66.7 %)", "preheats brought"]).await?;
        prints(
            scene,
            "status",
            0,
            &["66.7 %", "hit ratio: since", "preheats, counted apart"],
        )
        .await
    });
}

/// Pushes an image with one small layer as `latest`, and returns its digest.
fn push(registry: &RegistryContent, repository: &str, layer: &'static str) -> Digest {
    ImageMaker::new(registry, repository)
        .push("latest", &[GeneratedLayer::of(layer)])
        .digest
}

/// Build, push, preheat, roll out: a client has resolved the tag just before the push.
#[test]
fn a_preheat_uses_the_latest_push_of_a_tag() {
    scene::run("preheat_pushed", async |scene| {
        let registry = RegistryContent::default();
        let upstream = TestUpstream::serving(scene, &registry).await?;
        let cluster = cluster(scene, &upstream).await?;
        let clients = cluster.clients()?;
        let (tag, name) = ("team/app/manifests/latest", format!("{NAME}/team/app"));
        for layer in ["one", "two"] {
            for client in &clients {
                client.get(tag).await?;
            }
            let digest = push(&registry, "team/app", layer).to_string();
            let job = run_json(scene, &["preheat", &name, "--wait"])?;
            ensure!(job["phase"] == "done", "{job}");
            ensure!(job["digests"] == json!([digest]), "not {digest}: {job}");
            let id = job["id"].as_str().context("no id")?;
            let stdout = run_darner(scene, &["job", "show", id], "")?;
            let stdout = String::from_utf8(stdout.stdout)?;
            ensure!(stdout.matches(&digest).count() == 5, "{stdout}");
            for client in &clients {
                let pulled = client.get(tag).await?;
                let is_new = pulled.header("docker-content-digest")? == digest;
                ensure!(is_new, "not {digest}: {}", pulled.describe());
                let layer = format!("team/app/blobs/{}", Digest::sha256(layer.as_bytes()));
                let held = client.get(&layer).await?;
                ensure!(held.header(SOURCE)? == "store", "{}", held.describe());
            }
        }
        Ok(())
    });
}

/// `alice:canary-of-the-operator`.
const OPERATOR: &str = "Basic YWxpY2U6Y2FuYXJ5LW9mLXRoZS1vcGVyYXRvcg==";

#[test]
fn a_private_image_is_preheated_on_nodes_with_credentials() {
    scene::run("preheat_private", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let password = scene.path("password");
        std::fs::write(&password, "canary-of-the-operator")?;
        let cluster = TestCluster::builder(scene, seeds(1).mirrors(2))
            .nodes(["stranger"])
            .upstream(&upstream)
            .settings(|name, settings| match name {
                "stranger" => settings,
                _ => settings
                    .of_upstream("username", "alice")
                    .of_upstream("password_file", password.display().to_string()),
            })
            .start()
            .await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        upstream.guard(TestUpstreamAuth::Bearer(Some(OPERATOR.to_owned())));

        let image = &upstream.images.middle;
        let finished = run_darner(
            scene,
            &["preheat", &name(image), "--wait", "-o", "json"],
            "",
        )?;
        let job: Value = serde_json::from_slice(&finished.stdout)?;
        for item in preheating::items(&job)? {
            let (state, expected) = if item["node"] == "stranger" {
                ("failed", "has no credentials")
            } else {
                ("done", "")
            };
            let why = item["why"].as_str().unwrap_or_default();
            ensure!(item["state"] == state && why.contains(expected), "{job}");
        }
        ensure!(sum(&job, "bytes") == 3 * image.bytes(), "{job}");
        upstream.check_read_once(image)?;

        // Preheated private content still requires authorisation.
        let blob = image.blob_path(&image.blobs[0]);
        for client in &cluster.clients()?[..2] {
            let refused = client.get(&blob).await?;
            ensure!(refused.status == 401, "{}", refused.describe());
            let alice = client.with_token(TOKEN);
            let cached = alice.get(&blob).await?;
            ensure!(cached.header(SOURCE)? == "store", "{}", cached.describe());
            alice.pull(image).await?;
        }
        upstream.check_read_once(image)
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn a_manager_that_was_killed_finishes_its_jobs() {
    scene::run("preheat_manager", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = cluster(scene, &upstream).await?;
        let image = &upstream.images.middle;
        upstream.throttle(Some(SLOW));
        let id = begin(scene, &name(image))?;
        until(scene, &id, "progress", |job| sum(job, "bytes") > 0).await?;
        cluster.manager.kill()?;
        upstream.throttle(None);
        cluster.manager.restart().await?;
        let awaited_job = run_json(scene, &["job", "wait", &id])?;
        ensure!(awaited_job["phase"] == "done", "{awaited_job}");
        let attempts = preheating::items(&awaited_job)?.iter();
        let mut attempts = attempts.map(|item| item["attempt"].as_u64());
        ensure!(attempts.all(|attempt| attempt == Some(1)), "{awaited_job}");
        upstream.check_read_once(image)?;
        pull_without_upstream(&cluster, &upstream, image).await
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn a_job_is_cancelled_and_retried() {
    scene::run("preheat_cancel", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = cluster(scene, &upstream).await?;
        let image = &upstream.images.middle;
        upstream.throttle(Some(SLOW));
        let id = begin(scene, &name(image))?;
        until(scene, &id, "progress", |job| sum(job, "bytes") > 0).await?;
        let cancelled = run_darner(scene, &["job", "cancel", &id], "")?;
        ensure!(cancelled.status.success(), "{cancelled:?}");
        let job = run_json(scene, &["job", "show", &id])?;
        ensure!(job["phase"] == "cancelled", "{job}");
        let awaited_job = run_darner(scene, &["job", "wait", &id], "")?;
        ensure!(awaited_job.status.code() == Some(1), "{awaited_job:?}");

        upstream.throttle(None);
        let retried = run_darner(scene, &["job", "retry", &id], "")?;
        ensure!(retried.status.success(), "{retried:?}");
        let awaited_job = run_json(scene, &["job", "wait", &id])?;
        ensure!(awaited_job["phase"] == "done", "{awaited_job}");
        // Cancelling drops the small layer, which has no journal, and the unfinished pieces of the
        // others.
        let log = upstream.request_log();
        let again = log.blob_bytes(image) - image.bytes();
        ensure!(again < 3 << 20, "{}", log.describe());
        pull_without_upstream(&cluster, &upstream, image).await
    });
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn a_file_is_on_every_node_and_its_server_was_read_once() {
    scene::run("preheat_file", async |scene| {
        let web = Web::start(scene, "0").await?;
        let size = 20 * (1 << 20) + 3;
        let digest = web.put("signed/model.bin", size, 1, 100)?;
        let shape = seeds(2).mirrors(3);
        let cluster = TestCluster::builder(scene, shape)
            .route(web.host())
            .start()
            .await?;
        let cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let url = web.signed("signed/model.bin", "operator");
        let job = run_json(scene, &["preheat", &url, "--wait"])?;
        ensure!(job["phase"] == "done", "{job}");
        ensure!(sum(&job, "bytes") == 5 * size, "{job}");
        ensure!(web.bytes_of("signed/model.bin")? <= size + size / 100);
        // The job does not reveal the URL's signature.
        let id = job["id"].as_str().context("no id")?;
        for arguments in [&["job", "show", id][..], &["job", "list"]] {
            let json = run_json(scene, arguments)?.to_string();
            ensure!(json.contains("signed/model.bin"), "{json}");
            ensure!(!json.contains("X-Sig"), "{json}");
        }
        for (flags, expected) in [
            (&["--phase", "done", "--by", "ann"][..], 1),
            (&["--phase", "running"], 0),
            (&["--by", "bob"], 0),
        ] {
            // The list comes from the database, where a job's end is recorded a moment later.
            wait::until("the job to be listed", async || {
                let found = run_json(scene, &[&["job", "list"], flags].concat()).ok()?;
                (found.as_array()?.len() == expected).then_some(())
            })
            .await
            .with_context(|| format!("{flags:?}"))?;
        }
        for node in cluster.mirrors.iter().chain(&cluster.seeds) {
            let client = reqwest::Client::builder().no_proxy().build()?;
            let signed = web.signed("signed/model.bin", node.name());
            let request = client.get(format!("{}/file", node.url("registry")?));
            let response = request.header("darner-url", signed).send().await?;
            ensure!(response.headers()[SOURCE] == "store", "{response:?}");
            ensure!(Digest::sha256(&response.bytes().await?) == digest);
        }
        ensure!(web.bytes_of("signed/model.bin")? <= size + size / 100);
        for (url, why) in [
            (web.url("signed/model.bin"), "403"),
            (web.url("open/none"), "404"),
            (web.url("mine/file"), "40"),
            (
                "http://169.254.169.254/latest".to_owned(),
                "cannot be reached",
            ),
        ] {
            let failed = run_darner(scene, &["preheat", &url, "--wait", "-o", "json"], "")?;
            ensure!(failed.status.code() == Some(1), "{failed:?}");
            let job: Value = serde_json::from_slice(&failed.stdout)?;
            let items = preheating::items(&job)?;
            let all_explained = items.iter().all(|item| {
                let reason = item["why"].as_str();
                reason.is_some_and(|reason| reason.contains(why))
            });
            ensure!(all_explained, "{url}: {job}");
        }
        Ok(())
    });
}

/// Waits until no node downloads and the registry sends nothing, and returns how much it has sent
/// of the image.
async fn wait_for_rest(
    cluster: &TestCluster,
    upstream: &TestUpstream,
    image: &TestImage,
) -> Result<u64> {
    let sent = || upstream.request_log().blob_bytes(image);
    wait::until("all downloads to end", async || {
        let before = sent();
        // Longer than a scheduler needs to grant a new lease.
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        let mut running = 0.0;
        for node in cluster.seeds.iter().chain(&cluster.mirrors) {
            running += node.metrics().await.ok()?.sum("darner_tasks_running", "");
        }
        (running == 0.0 && sent() == before).then_some(before)
    })
    .await
}

#[test]
#[ignore = "./test extended: slow"]
fn a_cancelled_job_and_a_removed_pin_stop_all_downloads_that_no_client_waits_for() {
    scene::run("preheat_stops", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = cluster(scene, &upstream).await?;
        let (image, name) = (&upstream.images.middle, name(&upstream.images.middle));
        let (log, layer) = (upstream.request_log(), image.largest()?);
        let run = |arguments: &[&str]| {
            let output = run_darner(scene, arguments, "")?;
            ensure!(output.status.success(), "{output:?}");
            Ok(())
        };
        let wait_for_more = async |before: u64| {
            wait::until_true("progress", || log.blob_bytes(image) > before + SLOW / 2).await
        };
        let rate = SLOW / 4;
        upstream.throttle(Some(rate));
        let id = begin(scene, &name)?;
        wait_for_more(0).await?;
        run(&["job", "cancel", &id])?;
        let at_cancel = log.blob_bytes(image);
        let sent = wait_for_rest(&cluster, &upstream, image).await?;
        let seconds = (sent - at_cancel) / rate;
        ensure!(
            seconds < 10 && sent < image.bytes(),
            "the registry went on for {seconds} s"
        );

        run(&["pin", "create", "base", &name])?;
        wait_for_more(sent).await?;
        let client = &cluster.clients()?[0];
        let request = client.request(reqwest::Method::GET, &image.blob_path(layer));
        let response = request.send().await?;
        run(&["pin", "rm", "base"])?;
        let stop = async {
            tokio::time::sleep(std::time::Duration::from_secs(6)).await;
            upstream.throttle(None);
        };
        let (body, ()) = tokio::join!(response.bytes(), stop);
        ensure!(Digest::sha256(&body?) == layer.digest);
        let sent = wait_for_rest(&cluster, &upstream, image).await?;
        ensure!(sent < image.bytes(), "the other layers were read too");
        Ok(())
    });
}

#[test]
fn an_image_of_another_platform_fails_its_job() {
    scene::run("preheat_other_platform", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(1)).await?;
        let _cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
        let name = name(&upstream.images.tiny);
        let id = preheating::begin_with(scene, &[&name, "--platform", "linux/s390x"])?;
        let job = until(scene, &id, "the end", |job| job["phase"] != "running").await?;
        ensure!(job["phase"] == "failed", "{job}");
        Ok(())
    });
}
