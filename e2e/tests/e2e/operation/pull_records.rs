//! A node's records of pulls whose true sources and waits are known.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::{Containerd, ContainerdHost};
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::skopeo::Skopeo;
use darner_e2e::clients::system::{Release, System};
use darner_e2e::cluster::{TestCluster, mirror_settings, seeds, up_settings};
use darner_e2e::commands::file_commands;
use darner_e2e::commands::operator::{self, run_darner, run_json};
use darner_e2e::darner::{Darner, TestSettings, field, messages};
use darner_e2e::data::image::{TestBlob, TestImage};
use darner_e2e::origins::hub::{self, CLIENTS, COMMIT, GATED, MODEL, ModelHub, TOKEN, WEIGHTS};
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, NAME, TestUpstream, TestUpstreamAuth,
};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{process, wait};
use darner_proto::amounts::{ByteSource, SourceBytes, WaitCause};
use darner_proto_reports::pulls::{
    DISK_PATH, DiskItemKind, DiskUsage, NodePulls, PULLS_PATH, PullKind, PullOutcome, PullProblem,
    PullRecord,
};
use reqwest::{Method, RequestBuilder};
use rustix::process::Signal;
use tokio::time::sleep;

/// How long the tests delay a pull. A busy machine adds other waits, so a third of it must be
/// found.
const DELAY: Duration = Duration::from_secs(3);

fn request(node: &Darner, path: &str) -> Result<RequestBuilder> {
    let http = reqwest::Client::builder().no_proxy().build()?;
    Ok(http.get(format!("{}{path}", node.url("registry")?)))
}

async fn read(node: &Darner, path: &str, token: &str) -> Result<String> {
    let response = request(node, path)?.bearer_auth(token).send().await?;
    Ok(response.error_for_status()?.text().await?)
}

/// The node's records, once none is running.
async fn pulls(node: &Darner) -> Result<NodePulls> {
    wait::until("all pulls to end", async || {
        let pulls = node.pulls().await.ok()?;
        let has_ended = |pull: &PullRecord| pull.outcome != PullOutcome::Running;
        pulls.items.iter().all(has_ended).then_some(pulls)
    })
    .await
}

async fn latest(node: &Darner) -> Result<PullRecord> {
    let pulls = pulls(node).await?;
    pulls.items.into_iter().next().context("no record")
}

async fn disk_with(node: &Darner, is_stored: impl Fn(&DiskUsage) -> bool) -> Result<DiskUsage> {
    let token = node.records_token()?;
    wait::until("the content to be listed on the disk", async || {
        let text = read(node, DISK_PATH, &token).await.ok()?;
        serde_json::from_str(&text).ok().filter(&is_stored)
    })
    .await
}

/// A request for a layer by a client of this name, which gets a record of its own.
fn layer_request(
    node: &Darner,
    client: &str,
    image: &TestImage,
    layer: &TestBlob,
) -> Result<RequestBuilder> {
    let request = TestClient::new(node, NAME)?.request(Method::GET, &image.blob_path(layer));
    Ok(request.header("user-agent", client))
}

async fn download(request: RequestBuilder) -> Result<()> {
    request.send().await?.error_for_status()?.bytes().await?;
    Ok(())
}

fn check_bytes(pull: &PullRecord, source: ByteSource, bytes: u64) -> Result<()> {
    let expected = (PullOutcome::Complete, SourceBytes::of(source, bytes));
    ensure!(
        (pull.outcome, pull.bytes) == expected,
        "not {expected:?}: {pull:?}"
    );
    Ok(())
}

fn check_wait(pull: &PullRecord, cause: WaitCause) -> Result<()> {
    let waits = pull.waits_ms;
    // On a busy machine, a lack of CPU time takes its share of each wait.
    ensure!(
        Duration::from_millis(waits[cause] + waits.cpu) >= DELAY / 3,
        "not {cause:?}: {pull:?}"
    );
    ensure!(waits.total() == pull.duration_ms, "{pull:?}");
    Ok(())
}

/// Starts a cluster of these nodes. The one called `seed` is a seed, and comes first.
async fn cluster_of<const N: usize>(
    scene: &Scene,
    upstream: &TestUpstream,
    names: [&str; N],
    change: impl Fn(&str, TestSettings) -> TestSettings,
) -> Result<(TestCluster, [Darner; N])> {
    let cluster = TestCluster::builder(scene, seeds(0)).nodes(names);
    let mut cluster = cluster.upstream(upstream).settings(change).start().await?;
    let mut nodes = std::mem::take(&mut cluster.seeds);
    nodes.append(&mut cluster.mirrors);
    Ok((cluster, nodes.try_into().ok().context("a node is missing")?))
}

fn in_zone(settings: TestSettings, zone: &str) -> TestSettings {
    settings.set(
        "node.labels",
        toml::Table::from_iter([("zone".to_owned(), zone.into())]),
    )
}

async fn lone_node(scene: &Scene, settings: TestSettings) -> Result<Darner> {
    let settings = settings.set("identity.insecure", true);
    Darner::start(scene, "node", "mirror", &settings).await
}

#[test]
#[ignore = "./test extended: slow"]
fn a_slow_registry_behind_a_seed_a_slow_seed_and_a_slow_client_are_told_apart() {
    scene::run("records_waits", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let own_zone = |name: &str, settings| in_zone(settings, name);
        let (_cluster, [seed, node]) =
            cluster_of(scene, &upstream, ["seed", "node"], own_zone).await?;
        let (client, image) = (TestClient::new(&node, NAME)?, &upstream.images.multi);
        let (first, second) = (&image.blobs[0], &image.blobs[1]);

        upstream.throttle(Some(first.size / DELAY.as_secs()));
        download(layer_request(&node, "one", image, first)?).await?;
        upstream.throttle(None);
        let pull = latest(&node).await?;
        check_wait(&pull, WaitCause::Registry)?;
        check_bytes(&pull, ByteSource::SeedOtherZone, first.size)?;

        download(layer_request(&seed, "two", image, second)?).await?;
        client.head(&image.blob_path(second)).await?;
        seed.signal(Signal::STOP)?;
        let resumed = async {
            sleep(DELAY).await;
            let running = read(&node, PULLS_PATH, "").await?;
            seed.signal(Signal::CONT)?;
            let running: NodePulls = serde_json::from_str(&running)?;
            ensure!(
                running.items[0].outcome == PullOutcome::Running,
                "{running:?}"
            );
            Ok(())
        };
        tokio::try_join!(
            download(layer_request(&node, "two", image, second)?),
            resumed
        )?;
        check_wait(&latest(&node).await?, WaitCause::Peer)?;

        // Larger than the sockets' buffers.
        let (image, layer) = (&upstream.images.middle, upstream.images.middle.largest()?);
        download(layer_request(&seed, "three", image, layer)?).await?;
        let unread = layer_request(&seed, "four", image, layer)?.send().await?;
        sleep(DELAY).await;
        drop(unread);
        let pull = latest(&seed).await?;
        ensure!(pull.outcome == PullOutcome::Cancelled, "{pull:?}");
        check_wait(&pull, WaitCause::Client)
    });
}

#[test]
fn a_limit_is_named_wherever_it_is_set() {
    for (limited, setting, name) in [
        ("node", "limits.download", "the download limit"),
        ("seed", "limits.upload", "the upload limit"),
        ("seed", "limits.upstream", "node that reads the registry"),
    ] {
        scene::run(&format!("records_{setting}"), async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let (image, layer) = (&upstream.images.multi, upstream.images.multi.largest()?);
            let rate = i64::try_from(layer.size / (DELAY.as_secs() + 1))?;
            let limit = |name: &str, settings: TestSettings| {
                if name == limited {
                    settings.set(setting, rate)
                } else {
                    settings
                }
            };
            let (_cluster, [_seed, node]) =
                cluster_of(scene, &upstream, ["seed", "node"], limit).await?;
            download(layer_request(&node, "one", image, layer)?).await?;
            let pull = latest(&node).await?;
            check_wait(&pull, WaitCause::Limit)?;
            let is_longest = pull.waits_ms.largest() == Some(WaitCause::Limit);
            ensure!(pull.detail.contains(name) == is_longest, "{pull:?}");
            check_bytes(&pull, ByteSource::Seed, layer.size)
        });
    }
}

#[test]
fn private_pulls_are_counted_by_zone_and_named_only_with_the_token() {
    scene::run("records_private", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        upstream.guard(TestUpstreamAuth::Basic("Basic YTpi".to_owned()));
        let by_initial = |name: &str, settings| in_zone(settings, &name[..1]);
        let (cluster, nodes) = cluster_of(scene, &upstream, ["a1", "a2", "b1"], by_initial).await?;
        let (image, layer) = (&upstream.images.multi, upstream.images.multi.largest()?);
        let sources = [
            ByteSource::Registry,
            ByteSource::SameZone,
            ByteSource::OtherZone,
        ];
        for (node, source) in nodes.iter().zip(sources) {
            download(layer_request(node, "one", image, layer)?.basic_auth("a", Some("b"))).await?;
            check_bytes(&latest(node).await?, source, layer.size)?;
            let disk = disk_with(node, |disk| disk.layer_bytes == layer.size).await?;
            ensure!(disk.items[0].name.ends_with(&image.repository), "{disk:?}");
            let metrics = node.metrics().await?;
            for name in ["darner_pulled_bytes_total", "darner_received_bytes_total"] {
                ensure!(
                    metrics.sum(name, source.as_str()) == layer.size as f64,
                    "{}",
                    metrics.text
                );
            }
            let (pulls, disk) = (
                read(node, PULLS_PATH, "wrong").await?,
                read(node, DISK_PATH, "wrong").await?,
            );
            for text in [pulls, disk, metrics.text, cluster.scheduler.output()] {
                ensure!(
                    !text.contains(&image.repository) && !text.contains(&layer.digest.hex()),
                    "{text}"
                );
            }
        }
        let by_other_name = request(&nodes[0], PULLS_PATH)?.header("host", "page.test");
        ensure!(by_other_name.send().await?.status() == 403);
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn each_pull_of_real_clients_is_one_record_on_a_lone_node() {
    scene::run("records_clients", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let node = lone_node(scene, mirror_settings(scene, &upstream, "node")?).await?;
        let containerd = Containerd::start(scene, "containerd", &node.url("registry")?).await?;
        let (image, tiny) = (&upstream.images.multi, &upstream.images.tiny);
        let (name, blobs) = (image.reference(NAME), image.own_blobs()?);
        let size = blobs.iter().map(|blob| blob.size).sum();

        upstream.rule(InjectionRule::new("/manifests/", InjectedFault::Late(2)).times(1));
        containerd.pull(&name).await?;
        let pull = latest(&node).await?;
        check_bytes(&pull, ByteSource::Registry, size)?;
        check_wait(&pull, WaitCause::Registry)?;
        ensure!(
            pull.name() == name && !pull.private && pull.layers.len() == blobs.len(),
            "{pull:?}"
        );
        ensure!(
            pull.digest == Some(image.own_manifest()?.digest) && pull.index == Some(image.digest),
            "{pull:?}"
        );
        let id = pull.id.to_string();
        let is_logged = || messages(&node.output()).any(|line| field(&line, "id") == Some(&id));
        wait::until_true("the line in the log", is_logged).await?;

        containerd.pull(&name).await?;
        ensure!(latest(&node).await?.outcome == PullOutcome::Checked);

        let skopeo = Skopeo::new(
            scene,
            "skopeo",
            NAME,
            &node.address("registry")?.to_string(),
        )?;
        skopeo.copy(image, &name).await?;
        let bytes = latest(&node).await?.bytes;
        ensure!(
            (bytes.store, bytes.total()) == (size, image.bytes()),
            "{bytes:?}"
        );

        containerd.fall_back("other.test", &node.url("registry")?, &upstream.url())?;
        containerd.pull(&tiny.reference("other.test")).await?;
        let pull = latest(&node).await?;
        ensure!(
            pull.name() == tiny.reference("other.test") && pull.outcome == PullOutcome::Bypassed,
            "{pull:?}"
        );
        ensure!(
            node.metrics()
                .await?
                .sum("darner_request_errors_total", "malformed")
                == 0.0
        );

        upstream.guard(TestUpstreamAuth::Basic("Basic YTpi".to_owned()));
        containerd
            .remove(tiny, &tiny.reference("other.test"))
            .await?;
        containerd
            .pull_as(&tiny.reference(NAME), Some(("a", "b")))
            .await?;
        check_bytes(&latest(&node).await?, ByteSource::Registry, tiny.bytes())?;

        let NodePulls {
            items,
            traffic,
            problems,
            ..
        } = pulls(&node).await?;
        ensure!(items.len() == 5 && items[0].private, "{items:?}");
        let served: u64 = traffic.iter().map(|total| total.served.total()).sum();
        ensure!(served == size + image.bytes() + tiny.bytes(), "{traffic:?}");
        ensure!(
            problems[0].problem == PullProblem::NotMirrored && problems[0].pulls == 1,
            "{problems:?}"
        );

        fs::write(scene.path("file"), [7; 5000])?;
        file_commands::put(&node, &scene.path("file"), &[]).await?;
        let is_stored =
            |disk: &DiskUsage| disk.file_bytes == 5000 && disk.image_bytes > image.bytes();
        let largest = disk_with(&node, is_stored).await?.items.remove(0);
        let shared = largest.size_bytes - largest.unique_bytes;
        ensure!(
            largest.name == name && shared == image.largest()?.size,
            "{largest:?}"
        );
        ensure!(largest.last_used_ms >= items[4].started_ms, "{largest:?}");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn the_parallel_ranges_of_containerd_count_once() {
    scene::run("records_ranges", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let settings = mirror_settings(scene, &upstream, "node")?;
        let node = lone_node(scene, settings.set("log.filter", "info,access=debug")).await?;
        let system = System::of(Release::Forky, Path::new("/etc/hosts"));
        let host = ContainerdHost::of(&system, scene, "containerd").await?;
        let hosts = "config_path = '/etc/containerd/certs.d'";
        let parallel = format!(
            "[plugins.'io.containerd.grpc.v1.cri'.registry]\n{hosts}\n\
             [plugins.'io.containerd.transfer.v1.local']\n{hosts}\nconcurrent_layer_fetch_buffer = 200000\n"
        );
        fs::write(host.etc().join("config.toml"), host.settings()? + &parallel)?;
        let containerd = host.start().await?;
        containerd.set_server(NAME, &node.url("registry")?)?;
        let image = &upstream.images.multi;
        TestClient::new(&node, NAME)?.pull(image).await?;
        let served =
            async || anyhow::Ok(node.metrics().await?.sum("darner_served_bytes_total", "") as u64);
        let before = served().await?;

        containerd.pull(&image.reference(NAME)).await?;
        let size = image.own_blobs()?.iter().map(|blob| blob.size).sum();
        check_bytes(&latest(&node).await?, ByteSource::Store, size)?;
        let manifests = image.manifests[0].size + image.own_manifest()?.size;
        let counted = served().await? - before;
        ensure!(counted == size + manifests, "{counted} for {size} bytes");
        let log = node.output();
        let sent =
            messages(&log).filter_map(|line| line.get("fields").unwrap_or(&line)["bytes"].as_u64());
        let sent = sent.sum::<u64>() - before;
        ensure!(sent > counted, "the ranges did not overlap");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs the Hub's client"]
fn a_download_of_a_model_is_one_record() {
    scene::run("records_models", async |scene| {
        let (upstream, hub) = (TestUpstream::start(scene).await?, ModelHub::start()?);
        let settings = hub.add_as_upstream(mirror_settings(scene, &upstream, "node")?);
        let node = lone_node(scene, settings).await?;
        for (version, model) in CLIENTS.into_iter().zip([GATED, MODEL]) {
            let mut python = hub::python(scene, version, &node)?;
            let script = format!("import huggingface_hub as hub; hub.snapshot_download('{model}')");
            python.args(["-c", &script]).env("HF_TOKEN", TOKEN);
            process::run(python).await?;
            let pull = latest(&node).await?;
            check_bytes(&pull, ByteSource::Registry, hub.size())?;
            let name = format!("hf://{model}@{COMMIT}");
            ensure!(
                pull.name() == name && pull.private == (model == GATED),
                "{pull:?}"
            );
            ensure!(
                pull.layers.iter().any(|file| file.path == WEIGHTS),
                "{pull:?}"
            );
            let is_listed = |disk: &DiskUsage| {
                let mut models = disk
                    .items
                    .iter()
                    .filter(|item| item.kind == DiskItemKind::Model);
                models.any(|item| {
                    item.name == name
                        && item.private == pull.private
                        && item.size_bytes >= hub.size()
                })
            };
            ensure!(disk_with(&node, is_listed).await?.image_bytes == 0);
        }
        ensure!(pulls(&node).await?.items.len() == 2);
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn preheats_are_recorded_and_mistyped_ones_degrade_nothing() {
    scene::run("records_preheats", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let closed = darner_e2e::machine::fixed_port()?;
        let settings = up_settings(scene, &upstream)?.route(&closed);
        let up = Darner::start(scene, "up", "up", &settings).await?;
        operator::set_up(scene, &up)?;
        wait::until("a healthy cluster", async || {
            run_json(scene, &["status"]).ok()
        })
        .await?;
        let image = &upstream.images.tiny;
        run_json(scene, &["preheat", &image.reference(NAME), "--wait"])?;
        let pull = latest(&up).await?;
        check_bytes(&pull, ByteSource::Registry, image.bytes())?;
        ensure!(
            pull.kind == PullKind::Preheat && pull.name() == image.reference(NAME),
            "{pull:?}"
        );

        for name in ["a", "b", "c"] {
            run_json(scene, &["preheat", &format!("http://{closed}/{name}")])?;
        }
        // The manager compares the nodes' counters every five seconds.
        for second in 0..12 {
            let path = format!("{}/manifests/mistyped-{second}", image.repository);
            TestClient::new(&up, NAME)?.head(&path).await?;
            sleep(Duration::from_secs(1)).await;
        }
        let status = run_darner(scene, &["status"], "")?;
        ensure!(
            !file_commands::printed(&status).contains("reads failed"),
            "{status:?}"
        );
        ensure!(
            up.metrics()
                .await?
                .sum("darner_upstream_errors_total", "files")
                >= 2.0
        );
        ensure!(latest(&up).await?.problem == Some(PullProblem::NotFound));
        Ok(())
    });
}
