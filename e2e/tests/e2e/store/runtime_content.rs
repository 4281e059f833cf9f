//! A node stores one copy of a layer, and serves its containerd's content to peers. Its mirror runs
//! as in the chart: as an unprivileged user, with a read-only mount of the content folder.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use darner_e2e::clients::containerd::{Containerd, ContainerdHost};
use darner_e2e::clients::docker::{Dockerd, DockerdOptions, ImageStore};
use darner_e2e::clients::http::{SOURCE, TestClient};
use darner_e2e::clients::system::{Release, System};
use darner_e2e::cluster::{TestCluster, join_mirror, join_with, mirror_settings, seeds};
use darner_e2e::commands::{operator, preheating};
use darner_e2e::darner::Darner;
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestBlob, TestImage};
use darner_e2e::data::tree;
use darner_e2e::peers::test_member::{Port, TestMember};
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, NAME, TestUpstream, TestUpstreamAuth,
};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, process, wait};
use darner_mock::RegistryContent;
use darner_proto::id::Role;
use http::{Method, Request};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tokio::time::Instant;

/// A mirror replaces its own copy once the runtime's file is half a minute old.
const SETTLED: Duration = Duration::from_secs(90);
/// The chart's init container and mirror. Arguments: the program, the data directory, containerd's
/// data directory, a join token, and `mirror --config FILE`.
const POD: &str = r#"
    mount -t tmpfs -o mode=755 tmpfs /run
    cd /run
    mkdir data content metadata
    touch darner
    mount --bind "$1" darner
    mount --bind "$2" data
    mount --bind -o ro "$3/io.containerd.content.v1.content" content
    mount --bind -o ro "$3/io.containerd.metadata.v1.bolt" metadata
    install -m 0600 -o 65532 "$4" token
    install -m 0644 "$7" settings.toml
    chown 65532:65532 data
    user="setpriv --reuid=65532 --regid=65532 --clear-groups --bounding-set=-all --no-new-privs"
    $user /run/darner setup runtime-images --metadata metadata/meta.db --list data/runtime-images
    umount metadata
    exec $user /run/darner mirror --config /run/settings.toml
"#;

/// A registry and a cluster without mirrors.
struct RuntimeContentCluster<'a> {
    scene: &'a Scene,
    upstream: TestUpstream,
    cluster: TestCluster,
}

impl<'a> RuntimeContentCluster<'a> {
    async fn start(scene: &'a Scene) -> Result<Self> {
        Self::with_seeds(scene, 1).await
    }

    async fn with_seeds(scene: &'a Scene, count: usize) -> Result<Self> {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(count)).await?;
        Ok(Self {
            scene,
            upstream,
            cluster,
        })
    }

    /// A containerd in the directory `node` that has pulled `images` from the registry.
    async fn containerd(&self, release: Release, images: &[&TestImage]) -> Result<Containerd> {
        let (system, url) = (
            System::of(release, Path::new("/etc/hosts")),
            self.upstream.url(),
        );
        let containerd = Containerd::start_of(system, self.scene, "node/containerd", &url).await?;
        for image in images {
            containerd.pull(&image.reference(NAME)).await?;
        }
        Ok(containerd)
    }

    /// Starts the mirror `warm` beside the containerd whose data directory is `root`. Its data is
    /// in `node/data`.
    async fn warm_mirror(&self, root: &Path) -> Result<Darner> {
        self.warm_mirror_keeping_free(root, 0).await
    }

    async fn warm_mirror_keeping_free(&self, root: &Path, percent: u32) -> Result<Darner> {
        let manager = &self.cluster.manager;
        let settings = mirror_settings(self.scene, &self.upstream, "warm")?
            .upstream("docker.io", &self.upstream.url())
            .set("data_dir", "/run/data")
            .set("store.runtime_content", "/run/content")
            .set("store.keep_free", percent)
            .set("identity.token_file", "/run/token")
            .set(
                "manager.address",
                format!("https://{}", manager.address("manager")?),
            );
        let mut command = Command::new(machine::required_tool("unshare")?);
        command.args([
            "--mount",
            "--propagation",
            "private",
            "sh",
            "-ec",
            POD,
            "sh",
        ]);
        command
            .arg(machine::darner()?)
            .arg(self.scene.make_directory("node/data")?);
        command.arg(root).arg(manager.join_token("mirror")?);
        Darner::start_by(self.scene, "warm", "mirror", &settings, command).await
    }

    async fn empty_mirror(&self, name: &str) -> Result<Darner> {
        join_mirror(self.scene, &self.upstream, &self.cluster.manager, name).await
    }

    /// A client has its last byte before its mirror has synced the layer and told the scheduler.
    async fn until_downloads_are_announced(&self) -> Result<()> {
        wait::until("all downloads to end", async || {
            let metrics = self.cluster.scheduler.metrics().await.ok()?;
            (metrics.require("darner_scheduler_participants").ok()? == 0.0).then_some(())
        })
        .await
    }

    /// Pulls through `mirror`, with no byte of a blob from the registry.
    async fn pull_from_cluster(&self, mirror: &Darner, image: &TestImage) -> Result<()> {
        let request_log = self.upstream.request_log();
        let sent = request_log.blob_bytes(image);
        TestClient::new(mirror, NAME)?.pull(image).await?;
        ensure!(
            request_log.blob_bytes(image) == sent,
            "{}",
            request_log.describe()
        );
        Ok(())
    }
}

fn size(image: &TestImage) -> f64 {
    image.bytes() as f64
}

async fn metric(node: &Darner, name: &str) -> Option<f64> {
    Some(node.metrics().await.ok()?.sum(name, ""))
}

/// Waits for the bytes that the node's store takes, and the bytes that it reads from the runtime's
/// files.
async fn until_held(node: &Darner, what: &str, condition: impl Fn(f64, f64) -> bool) -> Result<()> {
    wait::until_within(SETTLED, what, async || {
        let metrics = node.metrics().await.ok()?;
        let sum = |name| metrics.sum(name, "");
        condition(sum("darner_store_bytes"), sum("darner_store_shared_bytes")).then_some(())
    })
    .await
}

async fn until_offered(node: &Darner, bytes: f64) -> Result<()> {
    until_held(node, "the runtime's images are offered", |_, shared| {
        shared >= bytes
    })
    .await
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerds_content_is_shared_and_stored_once() {
    scene::run("runtime_content", async |scene| {
        let rig = RuntimeContentCluster::start(scene).await?;
        let (before, after) = (&rig.upstream.images.middle, &rig.upstream.images.big);
        let containerd = rig.containerd(Release::Forky, &[before]).await?;
        let warm = rig.warm_mirror(containerd.root()).await?;
        let ready = Instant::now();
        until_offered(&warm, size(before)).await?;
        eprintln!("offered {:?} after the mirror was ready", ready.elapsed());

        operator::set_up(scene, &rig.cluster.manager)?;
        wait::until("`images` and `status` to know the image", async || {
            let digest = before.digest.to_string();
            let nodes = operator::run_json(scene, &["images", "nodes", &digest]).ok()?;
            let mut nodes = nodes.as_array()?.iter();
            nodes.find(|node| node["node"] == "warm" && node["complete"] == true)?;
            let status = operator::run_json(scene, &["status"]).ok()?;
            (status["shared_bytes"].as_u64()? >= before.bytes()).then_some(())
        })
        .await?;
        let sent = rig.upstream.request_log().blob_bytes(before);
        let new = rig.empty_mirror("new").await?;
        rig.pull_from_cluster(&new, before).await?;
        let job = preheating::begin(scene, &preheating::name(before))?;
        let job =
            preheating::until(scene, &job, "the job to end", |job| job["phase"] == "done").await?;
        ensure!(
            preheating::sum(&job, "bytes") >= 2 * before.bytes(),
            "{job}"
        );
        ensure!(rig.upstream.request_log().blob_bytes(before) == sent);
        until_held(&warm, "preheating makes no copy", |own, _| own < 1e5).await?;

        containerd.fall_back(NAME, &warm.url("registry")?, &rig.upstream.url())?;
        containerd.pull(&after.reference(NAME)).await?;
        // The store's own copy is no evidence: it may be gone before containerd has unpacked the
        // image.
        let served = metric(&warm, "darner_served_bytes_total").await;
        ensure!(
            served >= Some(size(after)),
            "the mirror served {served:?} bytes"
        );
        let both = size(before) + size(after);
        until_held(&warm, "there is one copy", |own, shared| {
            own < 1e5 && shared >= both
        })
        .await?;

        // More than the sockets' buffers hold.
        let layer = after.largest()?;
        let request = TestClient::new(&warm, NAME)?.request(Method::GET, &after.blob_path(layer));
        let reading = request.send().await?;
        containerd.remove(after, &after.reference(NAME)).await?;
        until_held(&warm, "what containerd drops is kept", |own, _| {
            own >= size(after)
        })
        .await?;
        ensure!(layer.digest.matches(&reading.bytes().await?));
        rig.pull_from_cluster(&warm, after).await
    });
}

fn held_layers_are_written_once(seeds: usize, is_private: bool) {
    scene::run(&format!("rt_once_{seeds}_{is_private}"), async |scene| {
        let rig = RuntimeContentCluster::with_seeds(scene, seeds).await?;
        let (before, image) = (&rig.upstream.images.tiny, &rig.upstream.images.middle);
        let containerd = rig.containerd(Release::Forky, &[before]).await?;
        let warm = rig.warm_mirror(containerd.root()).await?;
        until_offered(&warm, size(before)).await?;
        if is_private {
            rig.upstream.guard(TestUpstreamAuth::Basic(format!(
                "Basic {}",
                STANDARD.encode("ann:secret")
            )));
        }
        let pull = async |mirror: &Darner| {
            let client = TestClient::new(mirror, NAME)?;
            let client = if is_private {
                client.with_credentials("ann", "secret")
            } else {
                client
            };
            client.pull(image).await
        };
        let mut holders = Vec::new();
        for name in ["first", "second", "third"] {
            let holder = rig.empty_mirror(name).await?;
            pull(&holder).await?;
            holders.push(holder);
        }
        rig.until_downloads_are_announced().await?;
        containerd.fall_back(NAME, &warm.url("registry")?, &rig.upstream.url())?;
        let login = is_private.then_some(("ann", "secret"));
        containerd.pull_as(&image.reference(NAME), login).await?;
        // Tiny private blobs are not shared, so the store has those.
        let own = metric(&warm, "darner_store_bytes").await;
        ensure!(own < Some(1e5), "the store has {own:?} bytes");
        until_offered(&warm, size(image) - 1e5).await?;

        for holder in &mut holders {
            holder.kill()?;
        }
        pull(&rig.empty_mirror("last").await?).await?;
        rig.upstream.check_read_once(image)
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_layer_that_other_nodes_hold_is_written_only_by_containerd() {
    held_layers_are_written_once(1, false);
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_layer_is_written_once_and_offered_without_seeds() {
    held_layers_are_written_once(0, false);
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_private_layer_is_written_once_and_offered() {
    held_layers_are_written_once(0, true);
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn only_the_seed_and_containerd_write_a_new_layer() {
    scene::run("rt_once_new", async |scene| {
        let rig = RuntimeContentCluster::start(scene).await?;
        let image = &rig.upstream.images.middle;
        let containerd = rig
            .containerd(Release::Forky, &[&rig.upstream.images.tiny])
            .await?;
        let warm = rig.warm_mirror(containerd.root()).await?;
        until_offered(&warm, size(&rig.upstream.images.tiny)).await?;
        containerd.fall_back(NAME, &warm.url("registry")?, &rig.upstream.url())?;
        containerd.pull(&image.reference(NAME)).await?;
        let (own, largest) = (
            metric(&warm, "darner_store_bytes").await,
            image.largest()?.size as f64,
        );
        ensure!(
            own < Some(size(image) - largest / 2.0),
            "the store has {own:?} bytes"
        );
        until_offered(&warm, largest).await?;
        rig.upstream.check_read_once(image)
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_seed_fetches_a_layer_without_trusted_hashes_from_its_first_receiver() {
    scene::run("rt_signed", async |scene| {
        let rig = RuntimeContentCluster::with_seeds(scene, 0).await?;
        let (before, image) = (&rig.upstream.images.tiny, &rig.upstream.images.middle);
        let mut holders = Vec::new();
        for name in ["first", "second", "third"] {
            holders.push(rig.empty_mirror(name).await?);
            TestClient::new(&holders[holders.len() - 1], NAME)?
                .pull(image)
                .await?;
        }
        rig.until_downloads_are_announced().await?;
        let settings = mirror_settings(scene, &rig.upstream, "late-seed")?;
        let seed = join_with(scene, &rig.cluster.manager, settings, "seed", "late-seed").await?;
        let containerd = rig.containerd(Release::Forky, &[before]).await?;
        let warm = rig.warm_mirror(containerd.root()).await?;
        until_offered(&warm, size(before)).await?;
        containerd.fall_back(NAME, &warm.url("registry")?, &rig.upstream.url())?;
        containerd.pull(&image.reference(NAME)).await?;

        // The metrics of a store also count downloads in progress.
        let largest = image.largest()?;
        let blobs = scene.path(format!("data-{}/store/blobs/sha256", seed.name()));
        let layer = blobs.join(largest.digest.hex());
        wait::until_true("the seed has the layer", || layer.exists()).await?;
        let sent = metric(&warm, "darner_uploaded_bytes_total").await;
        ensure!(
            sent >= Some(largest.size as f64),
            "the first receiver has sent {sent:?} bytes"
        );
        rig.upstream.check_read_once(image)
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_passed_layer_whose_holders_die_continues_from_the_registry() {
    a_passed_layer_continues(false);
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_passed_layer_continues_from_the_download_of_a_second_client() {
    a_passed_layer_continues(true);
}

fn a_passed_layer_continues(has_second_client: bool) {
    scene::run(
        &format!("rt_continues_{has_second_client}"),
        async |scene| {
            let rig = RuntimeContentCluster::with_seeds(scene, 0).await?;
            let (before, image) = (&rig.upstream.images.tiny, &rig.upstream.images.big);
            let containerd = rig.containerd(Release::Forky, &[before]).await?;
            let warm = rig.warm_mirror(containerd.root()).await?;
            until_offered(&warm, size(before)).await?;
            let mut holders = Vec::new();
            for name in ["first", "second", "third"] {
                holders.push(rig.empty_mirror(name).await?);
                TestClient::new(&holders[holders.len() - 1], NAME)?
                    .pull(image)
                    .await?;
            }
            rig.until_downloads_are_announced().await?;
            // More than the sockets' buffers hold.
            let layer = image.largest()?;
            let request =
                TestClient::new(&warm, NAME)?.request(Method::GET, &image.blob_path(layer));
            let reading = request
                .header("user-agent", "containerd/v2.1.9")
                .send()
                .await?;
            let own = metric(&warm, "darner_store_bytes").await;
            ensure!(
                reading.headers()[SOURCE] == "peer" && own < Some(1e5),
                "the store has {own:?} bytes"
            );
            for holder in &mut holders {
                holder.kill()?;
            }
            if has_second_client {
                TestClient::new(&warm, NAME)?.blob(image, layer).await?;
            }
            ensure!(layer.digest.matches(&reading.bytes().await?));
            let own = metric(&warm, "darner_store_bytes").await;
            ensure!(
                (own >= Some(layer.size as f64)) == has_second_client,
                "the store has {own:?} bytes"
            );
            Ok(())
        },
    );
}

fn earlier_images_are_served_in_an_outage(seeds: usize) {
    scene::run(&format!("runtime_outage_{seeds}"), async |scene| {
        let mut rig = RuntimeContentCluster::with_seeds(scene, seeds).await?;
        let images = rig.upstream.images.clone();
        let (image, unconfirmed) = (&images.multi, &images.tiny);
        let containerd = rig
            .containerd(Release::Forky, &[image, unconfirmed])
            .await?;
        let path = format!("/v2/{}/", unconfirmed.repository);
        rig.upstream
            .rule(InjectionRule::new(&path, InjectedFault::Status(404)));
        // Without a seed, a second mirror must know the tag.
        let _owner = match seeds {
            0 => Some(rig.empty_mirror("owner").await?),
            _ => None,
        };
        let before = rig.upstream.request_log().count();
        let _warm = rig.warm_mirror(containerd.root()).await?;
        operator::set_up(scene, &rig.cluster.manager)?;
        let has_tag = async || {
            let listed = operator::run_json(scene, &["images", &image.reference(NAME)]).ok()?;
            (listed[0]["complete_nodes"] == 1).then_some(())
        };
        wait::until("the registry to confirm the tag", has_tag).await?;
        let requests = rig.upstream.request_log().requests();
        let mut read = std::collections::HashSet::new();
        ensure!(
            requests[before..].iter().all(|it| it.method == Method::HEAD
                || !it.path.contains("/manifests/")
                || read.insert(&it.path)),
            "{}",
            rig.upstream.request_log().describe()
        );

        rig.upstream.off();
        let new = rig.empty_mirror("new").await?;
        let cold = Containerd::start(scene, "cold", &new.url("registry")?).await?;
        cold.pull(&image.reference(NAME)).await?;
        cold.pull(&image.digest_reference(NAME)).await?;
        let client = TestClient::new(&new, NAME)?;
        ensure!(
            client.pull(unconfirmed).await.is_err()
                && client.pull_by_digest(unconfirmed).await.is_err()
        );
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn earlier_images_are_served_in_an_outage_with_a_seed() {
    earlier_images_are_served_in_an_outage(1);
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn earlier_images_are_served_in_an_outage_without_seeds() {
    earlier_images_are_served_in_an_outage(0);
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_release_that_was_pulled_past_a_stopped_mirror_outranks_the_previous_one() {
    for is_confirmed in [true, false] {
        scene::run(&format!("runtime_past_{is_confirmed}"), async |scene| {
            let content = RegistryContent::default();
            let release = |name| {
                ImageMaker::new(&content, "team/app")
                    .push("prod", &[GeneratedLayer::file(name, 1000)])
            };
            let upstream = TestUpstream::serving(scene, &content).await?;
            let cluster = TestCluster::start(scene, &upstream, seeds(1)).await?;
            let mut rig = RuntimeContentCluster {
                scene,
                upstream,
                cluster,
            };
            let other = rig.empty_mirror("other").await?;
            let client = TestClient::new(&other, NAME)?;
            client.pull(&release("old")).await?;
            let new = release("new");
            let containerd = rig.containerd(Release::Forky, &[&new]).await?;

            if is_confirmed {
                let _warm = rig.warm_mirror(containerd.root()).await?;
                operator::set_up(scene, &rig.cluster.manager)?;
                let (name, digest) = (new.reference(NAME), new.digest.to_string());
                wait::until_true("the registry to confirm the release", || {
                    let forecast = operator::run_json(scene, &["images", "--outage", &name]);
                    forecast.is_ok_and(|it| it["items"][0]["digest"] == *digest)
                })
                .await?;
                rig.upstream.off();
                client.pull(&new).await?;
            } else {
                rig.upstream.off();
                let _warm = rig.warm_mirror(containerd.root()).await?;
                let is_withheld = async || {
                    let (_, head) = client.resolve(&new.repository, &new.tag).await.ok()?;
                    (head.status == 503).then_some(())
                };
                wait::until("the previous release to be withheld", is_withheld).await?;
            }
            Ok(())
        });
    }
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn dockers_containerd_store_is_shared() {
    scene::run("runtime_content_docker", async |scene| {
        // Only the warm mirror knows the test registry as Docker Hub, so no seed may own its
        // repositories.
        let rig = RuntimeContentCluster::with_seeds(scene, 0).await?;
        let image = &rig.upstream.images.tiny;
        let options = DockerdOptions {
            store: ImageStore::Containerd,
            mirror: &rig.upstream.url(),
            authorities: Path::new("/dev/null"),
        };
        let system = System::of(Release::Forky, Path::new("/etc/hosts"));
        let dockerd = Dockerd::start_of(&system, scene, "docker", options).await?;
        dockerd
            .pull_image(&image.repository, &image.tag, None)
            .await?;
        let warm = rig
            .warm_mirror(&scene.path("docker/data/containerd/daemon"))
            .await?;
        until_offered(&warm, size(image)).await?;
        // The new mirror knows the registry by another name, under which it must have sent the
        // blobs too.
        TestClient::new(&warm, NAME)?.pull(image).await?;
        rig.pull_from_cluster(&rig.empty_mirror("new").await?, image)
            .await
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn private_content_goes_only_to_nodes_with_access() {
    scene::run("runtime_content_private", async |scene| {
        let rig = RuntimeContentCluster::start(scene).await?;
        let (public, private) = (&rig.upstream.images.tiny, &rig.upstream.images.middle);
        let containerd = rig.containerd(Release::Bookworm, &[]).await?;
        let (user, password) = ("pat", "open sesame");
        let login = STANDARD.encode(format!("{user}:{password}"));
        rig.upstream
            .guard(TestUpstreamAuth::Basic(format!("Basic {login}")));
        containerd
            .pull_as(&private.reference(NAME), Some((user, password)))
            .await?;
        let requests_before = rig.upstream.request_log().count();
        let warm = rig.warm_mirror(containerd.root()).await?;
        wait::until_true("the registry refuses an anonymous request", || {
            let requests = rig.upstream.request_log().requests();
            let mut requests = requests[requests_before..].iter();
            requests.any(|one| one.path.contains("/blobs/") && one.status == 401)
        })
        .await?;

        until_offered(&warm, size(private)).await?;
        let (other, sent) = (
            rig.empty_mirror("other").await?,
            rig.upstream.request_log().blob_bytes(private),
        );
        for node in [&other, &warm] {
            let client = TestClient::new(node, NAME)?;
            let refused = client.get(&private.blob_path(private.largest()?)).await?;
            ensure!(refused.status == 401, "{}", refused.describe());
            client
                .with_credentials(user, password)
                .pull(private)
                .await?;
        }
        let samples = rig.upstream.request_log().blob_bytes(private) - sent;
        ensure!(
            samples < 32 << 10,
            "{}",
            rig.upstream.request_log().describe()
        );

        rig.upstream.guard(TestUpstreamAuth::Open);
        containerd.fall_back(NAME, &warm.url("registry")?, &rig.upstream.url())?;
        containerd.pull(&public.reference(NAME)).await?;
        until_offered(&warm, size(private) + size(public)).await?;
        let member = TestMember::join(scene, &rig.cluster.manager, Role::Mirror, "member").await?;
        for (image, expected) in [(public, 200), (private, 404)] {
            let path = format!("/v1/tasks/{}/pieces?want=0-0", image.largest()?.digest);
            let request = Request::get(path)
                .header("host", "warm")
                .body(Bytes::new())?;
            let (status, _) = member
                .send_request(&Port::of(&warm, "pieces")?, request)
                .await?;
            ensure!(status == expected, "{}: {status}", image.repository);
        }
        Ok(())
    });
}

fn corrupt(containerd: &Containerd, blob: &TestBlob) -> Result<()> {
    let file = File::options()
        .write(true)
        .open(containerd.blob_file(blob))?;
    Ok(file.write_all_at(b"corrupt", blob.size / 2)?)
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_corrupt_file_reaches_no_client_and_is_reported() {
    scene::run("runtime_content_corrupt", async |scene| {
        let rig = RuntimeContentCluster::start(scene).await?;
        let image = &rig.upstream.images.middle;
        let containerd = rig.containerd(Release::Trixie, &[image]).await?;
        let warm = rig.warm_mirror(containerd.root()).await?;
        until_offered(&warm, size(image)).await?;
        let layers = image.own_layers()?;
        // The holder notices the first when it computes the piece hashes. It has those of the
        // second, so the receiver does.
        let (unhashed, hashed) = (layers[1], layers[2]);
        let mut first = rig.empty_mirror("first").await?;
        TestClient::new(&first, NAME)?.blob(image, hashed).await?;
        first.stop().await?;
        corrupt(&containerd, unhashed)?;
        corrupt(&containerd, hashed)?;

        let second = rig.empty_mirror("second").await?;
        TestClient::new(&second, NAME)?.pull(image).await?;
        let reported = [unhashed, hashed];
        let withdrawn: u64 = reported.iter().map(|blob| blob.size).sum();
        let intact = size(image) - withdrawn as f64;
        until_held(&warm, "it is withdrawn and fetched again", |own, shared| {
            shared < intact + 1e5 && own + shared >= size(image)
        })
        .await?;
        ensure!(metric(&warm, "darner_store_quarantined_total").await >= Some(1.0));
        for blob in reported {
            let (log, digest) = (warm.output(), blob.digest.to_string());
            let is_report = |line: &str| line.contains("runtime's file") && line.contains(&digest);
            ensure!(log.lines().any(is_report), "{digest} is not reported");
            TestClient::new(&warm, NAME)?.blob(image, blob).await?;
        }
        Ok(())
    });
}

/// A file system in a sparse file. Unmounted when dropped.
struct LoopDisk(PathBuf);

impl LoopDisk {
    /// Mounts it as the scene's directory `node`.
    async fn mount(scene: &Scene, kind: &str) -> Result<Self> {
        let (file, path) = (scene.path("disk"), scene.make_directory("node")?);
        File::create(&file)?.set_len(1 << 30)?;
        let mut mkfs = Command::new(machine::required_tool(&format!("mkfs.{kind}"))?);
        mkfs.arg("-q").arg(&file);
        process::run(mkfs).await?;
        let mut mount = Command::new("mount");
        mount.args(["-o", "loop"]).arg(&file).arg(&path);
        process::run(mount).await?;
        Ok(Self(path))
    }

    /// Leaves 16 MiB free.
    fn fill(&self) -> Result<()> {
        let file = File::create(self.0.join("filler"))?;
        rustix::fs::syncfs(&file)?;
        let space = statvfs(&self.0)?;
        let length = space.f_bavail * space.f_frsize - (16 << 20);
        Ok(fallocate(&file, FallocateFlags::empty(), 0, length)?)
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Whether every extent of the file also belongs to another file.
async fn shares_blocks(file: &Path) -> Result<bool> {
    let mut filefrag = Command::new(machine::required_tool("filefrag")?);
    filefrag.arg("-sv").arg(file);
    let output = String::from_utf8(process::run(filefrag).await?.stdout)?;
    let extents: Vec<_> = output.lines().filter(|line| line.contains("..")).collect();
    ensure!(!extents.is_empty(), "{output}");
    Ok(extents.iter().all(|extent| extent.contains("shared")))
}

fn keeps_dropped_layers_while_there_is_room(kind: &str, clones: bool) {
    scene::run(&format!("runtime_content_{kind}"), async |scene| {
        let rig = RuntimeContentCluster::start(scene).await?;
        let (large, small) = (&rig.upstream.images.middle, &rig.upstream.images.tiny);
        let disk = LoopDisk::mount(scene, kind).await?;
        let containerd = rig.containerd(Release::Bookworm, &[large, small]).await?;
        let warm = rig.warm_mirror_keeping_free(containerd.root(), 5).await?;
        until_offered(&warm, size(large) + size(small)).await?;
        rig.pull_from_cluster(&warm, large).await?;
        rig.pull_from_cluster(&warm, small).await?;

        let layer = large.largest()?;
        let original = File::open(containerd.blob_file(layer))?;
        containerd.remove(large, &large.reference(NAME)).await?;
        until_held(&warm, "what containerd drops is kept", |own, _| {
            own >= size(large)
        })
        .await?;
        rig.pull_from_cluster(&rig.empty_mirror("new").await?, large)
            .await?;
        let copy = scene
            .path("node/data/store/blobs/sha256")
            .join(layer.digest.hex());
        ensure!(shares_blocks(&copy).await? == clones);
        drop(original);

        disk.fill()?;
        until_held(
            &warm,
            "only the store's own files are evicted",
            |own, shared| own == 0.0 && shared >= size(small),
        )
        .await?;
        let path = small.blob_path(small.largest()?);
        let answer = TestClient::new(&warm, NAME)?.get(&path).await?;
        ensure!(answer.header(SOURCE)? == "store", "{}", answer.describe());
        // As after the kubelet's garbage collection, there is room for a copy by now.
        std::fs::remove_file(disk.0.join("filler"))?;
        containerd.remove(small, &small.reference(NAME)).await?;
        until_held(&warm, "the runtime's files are closed", |_, shared| {
            shared == 0.0
        })
        .await?;
        let (log, digest) = (warm.output(), small.largest()?.digest.to_string());
        let is_refusal = |line: &str| line.contains("is not kept") && line.contains(&digest);
        ensure!(
            log.lines().any(is_refusal),
            "it was copied after the disk was full"
        );
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs mkfs.ext4"]
fn dropped_layers_are_copied_on_ext4() {
    keeps_dropped_layers_while_there_is_room("ext4", false);
}

#[test]
#[ignore = "./test extended: needs mkfs.xfs"]
fn dropped_layers_are_cloned_on_xfs() {
    keeps_dropped_layers_while_there_is_room("xfs", true);
}

#[test]
#[ignore = "./test extended: needs mkfs.btrfs"]
fn dropped_layers_are_cloned_on_btrfs() {
    keeps_dropped_layers_while_there_is_room("btrfs", true);
}

/// With `darner` and these arguments, only the mirror keeps the layers that the release's
/// containerd pulls.
async fn discards(
    rig: &RuntimeContentCluster<'_>,
    release: Release,
    node: &Darner,
    arguments: &[&str],
) -> Result<()> {
    let system = System::of(release, Path::new("/etc/hosts"));
    let name = format!("{release:?}-{}", arguments[0]);
    let host = ContainerdHost::of(&system, rig.scene, &name).await?;
    let darner = async |arguments: &[&str]| {
        let mut command = host.command(&machine::darner()?.display().to_string())?;
        command.args(arguments);
        process::run(command).await
    };
    let (before, mirror) = (tree::read(&host.etc())?, node.url("registry")?);
    let setup = ["setup", "containerd", "--no-proof", "--mirror", &mirror];
    if arguments[0].starts_with("--") {
        darner(&[&setup, arguments].concat()).await?
    } else {
        darner(&setup).await?;
        darner(&[&["setup"], arguments].concat()).await?
    };
    let containerd = host.start().await?;
    let (image, other) = (&rig.upstream.images.tiny, &rig.upstream.images.multi);
    containerd.pull(&image.reference(NAME)).await?;
    // A removal starts containerd's garbage collection.
    containerd.pull(&other.reference(NAME)).await?;
    containerd.remove(other, &other.reference(NAME)).await?;
    let layer = containerd.blob_file(image.largest()?);
    wait::until_true("containerd discards the layer", || !layer.exists()).await?;
    ensure!(containerd.has(&image.reference(NAME)).await?);
    rig.pull_from_cluster(node, image).await?;
    darner(&["teardown", "containerd"]).await?;
    ensure!(
        tree::read(&host.etc())? == before,
        "files are not as they were"
    );
    Ok(())
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn setup_and_the_chart_can_make_containerd_discard_unpacked_layers() {
    scene::run("runtime_content_discard", async |scene| {
        let rig = RuntimeContentCluster::start(scene).await?;
        let mirror = rig.empty_mirror("mirror").await?;
        for release in Release::tested() {
            for arguments in [
                &["--discard-unpacked-layers"][..],
                &["discard-layers", "true"],
            ] {
                let outcome = discards(&rig, release, &mirror, arguments).await;
                outcome.with_context(|| format!("{release:?}, {arguments:?}"))?;
            }
        }
        Ok(())
    });
}
