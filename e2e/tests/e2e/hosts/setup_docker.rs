//! `darner setup docker` preserves what Docker can pull and which certificates it trusts. Each
//! version pulls from a Docker Hub with the right certificate and from a false one, before and
//! after, with the mirror running and stopped.

mod fast_unpack;
mod in_pod;
mod private_images;

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::docker::{Dockerd, HUB, ImageStore};
use darner_e2e::clients::system::{Release, System};
use darner_e2e::cluster::up_settings;
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::data::image::TestImage;
use darner_e2e::data::tree;
use darner_e2e::registry::nginx::DockerHub;
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, process, wait};
use parking_lot::Mutex;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const MIRROR: &str = "http://127.0.0.1:7420";
/// A registry that only the mirror can reach.
const OTHER: &str = "ghcr.io";

/// A host with Docker, in a network with a mirror and Docker Hub.
struct DockerHost {
    dockerd: Dockerd,
    /// Stands for the host's `/`.
    root: PathBuf,
    up: Darner,
    /// Forwards the mirror's port, which is closed without it.
    mirror: Option<JoinSet<()>>,
    /// Where that port leads.
    mirror_target: Arc<Mutex<SocketAddr>>,
    hub: DockerHub,
    /// Its certificate is of an authority that Docker does not trust.
    impostor_hub: DockerHub,
    /// Where Docker Hub's address leads.
    hub_target: Arc<Mutex<SocketAddr>>,
    _hub: JoinSet<()>,
    upstream: TestUpstream,
}

/// Forwards each connection to the address that `target` has then.
fn forward(listener: TcpListener, target: Arc<Mutex<SocketAddr>>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let target = *target.lock();
            connections.spawn(async move {
                if let Ok(mut onward) = TcpStream::connect(target).await {
                    // Both ends see how it ended.
                    let _ = copy_bidirectional(&mut stream, &mut onward).await;
                }
            });
        }
    });
    tasks
}

/// The hosts file of Docker's network.
fn names(scene: &Scene) -> Result<PathBuf> {
    let path = scene.path("names");
    fs::write(
        &path,
        format!(
            "127.0.0.1 localhost\n{HUB} registry-1.docker.io {OTHER} {}\n",
            in_pod::SERVICE
        ),
    )?;
    Ok(path)
}

impl DockerHost {
    async fn start(scene: &Scene, system: &System, store: ImageStore) -> Result<Self> {
        Self::start_with(scene, system, store, |settings| settings).await
    }

    async fn start_with(
        scene: &Scene,
        system: &System,
        store: ImageStore,
        change: impl FnOnce(TestSettings) -> TestSettings,
    ) -> Result<Self> {
        let upstream = TestUpstream::start(scene).await?;
        let settings = change(up_settings(scene, &upstream)?)
            .set("registry.default_upstream", "docker.io")
            .set("pods.listen", "127.0.0.1:0")
            .set("pods.networks", vec!["127.0.0.1/32"])
            .upstream("docker.io", &upstream.url())
            .upstream(OTHER, &upstream.url());
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let hub = DockerHub::start(scene, &upstream.url()).await?;
        let impostor_hub = DockerHub::start_as(scene, "false-hub", &upstream.url()).await?;
        let root = scene.make_directory("host")?;
        let dockerd =
            Dockerd::start_on_host(system, scene, root.as_path(), store, hub.authority()).await?;
        let hub_target = Arc::new(Mutex::new(hub.address()));
        let https = dockerd.listen((HUB, 443).into())?;
        Ok(Self {
            dockerd,
            root,
            mirror_target: Arc::new(Mutex::new(up.address("registry")?)),
            up,
            mirror: None,
            hub,
            impostor_hub,
            _hub: forward(https, hub_target.clone()),
            hub_target,
            upstream,
        })
    }

    fn start_mirror(&mut self) -> Result<()> {
        let listener = self.dockerd.listen((Ipv4Addr::LOCALHOST, 7420).into())?;
        *self.mirror_target.lock() = self.up.address("registry")?;
        self.mirror = Some(forward(listener, self.mirror_target.clone()));
        Ok(())
    }

    /// `darner` on this host.
    fn darner(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = self.dockerd.command_in_namespaces(&machine::darner()?)?;
        // The releases beside this machine's own have no authorities.
        command.env("SSL_CERT_FILE", self.hub.authority());
        command.args(arguments);
        Ok(command)
    }

    async fn set_up(&self) -> Result<()> {
        let image = self.upstream.images.tiny.reference("docker.io");
        let arguments = ["setup", "docker", "--mirror", MIRROR, "--probe", &image];
        process::run(self.darner(&arguments)?).await.map(drop)
    }

    async fn doctor(&self) -> Result<String> {
        let output = process::finish(self.darner(&["doctor", "--offline"])?).await?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn route_hub_to(&self, hub: &DockerHub) {
        *self.hub_target.lock() = hub.address();
    }

    /// Waits until dockerd has read its settings again.
    async fn wait_for_mirrors(&self, wanted: bool) -> Result<()> {
        wait::until("dockerd has read its settings", async || {
            let mirrors = self.dockerd.mirrors().await.ok()?;
            (mirrors.is_empty() != wanted).then_some(())
        })
        .await
    }

    /// Pulls an image and removes it.
    async fn pull(&self, image: &TestImage, repository: &str) -> Result<()> {
        self.dockerd
            .pull_image(repository, &image.tag, None)
            .await?;
        let name = format!("{repository}:{}", image.tag);
        self.dockerd.remove(image, &name).await
    }

    /// Checks that Docker pulls from Docker Hub, and sends a false one no request.
    async fn trusts_only_docker_hub(&self, image: &TestImage) -> Result<()> {
        self.route_hub_to(&self.impostor_hub);
        let before = self.impostor_hub.nginx.requests()?.len();
        let pulled = self.pull(image, &image.repository).await;
        let built = self.dockerd.build_on(&image.reference("docker.io")).await;
        let hub_requests = self.impostor_hub.nginx.requests()?.split_off(before);
        self.route_hub_to(&self.hub);
        ensure!(pulled.is_err() && built.is_err(), "{pulled:?}, {built:?}");
        ensure!(
            hub_requests.is_empty(),
            "the impostor got requests: {hub_requests:?}"
        );
        self.pull(image, &image.repository).await
    }

    /// Checks that Docker sends no request to a server with another certificate on the mirror's
    /// port.
    async fn ignores_another_program_on_the_port(&self, image: &TestImage) -> Result<()> {
        *self.mirror_target.lock() = self.impostor_hub.address();
        let before = self.impostor_hub.nginx.requests()?.len();
        self.pull(image, &image.repository).await?;
        let requests = self.impostor_hub.nginx.requests()?.split_off(before);
        ensure!(requests.is_empty(), "the other program got {requests:?}");
        Ok(())
    }

    /// Checks that the mirror sends an image, and Docker Hub nothing.
    async fn check_pulls_from_mirror(&self, image: &TestImage, repository: &str) -> Result<()> {
        let served = async || {
            Ok::<_, anyhow::Error>(
                self.up
                    .metrics()
                    .await?
                    .sum("darner_served_bytes_total", ""),
            )
        };
        let (before, hub_requests) = (served().await?, self.hub.nginx.requests()?.len());
        self.pull(image, repository).await?;
        let (served, whole) = (served().await? - before, image.bytes() as f64);
        ensure!(served >= whole, "the mirror sent {served} bytes of {whole}");
        let hub_requests = self.hub.nginx.requests()?.split_off(hub_requests);
        ensure!(
            hub_requests.is_empty(),
            "Docker Hub was asked: {hub_requests:?}"
        );
        Ok(())
    }
}

fn pulls_and_trusts_as_before(name: &str, release: Release, store: ImageStore) {
    scene::run(name, async |scene| {
        check_pulls_and_trust(scene, &System::of(release, &names(scene)?), store).await
    });
}

async fn check_pulls_and_trust(scene: &Scene, system: &System, store: ImageStore) -> Result<()> {
    let mut host = DockerHost::start(scene, system, store).await?;
    let images = &scene.images();
    host.trusts_only_docker_hub(&images.tiny).await?;
    let before = tree::read(&host.root)?;

    host.start_mirror()?;
    host.set_up().await?;
    if store == ImageStore::Layers {
        host.wait_for_mirrors(true).await?;
    }
    host.check_pulls_from_mirror(&images.small, &images.small.repository)
        .await?;
    if store == ImageStore::Containerd {
        let repository = format!("{OTHER}/{}", images.small.repository);
        host.check_pulls_from_mirror(&images.small, &repository)
            .await?;
    }
    host.ignores_another_program_on_the_port(&images.tiny)
        .await?;
    host.mirror = None;
    host.trusts_only_docker_hub(&images.multi).await?;

    process::run(host.darner(&["teardown", "docker"])?).await?;
    host.wait_for_mirrors(false).await?;
    let is_link = host.root.join("etc/docker/daemon.json").is_symlink();
    ensure!(
        is_link && tree::read(&host.root)? == before,
        "files are not as they were"
    );
    host.trusts_only_docker_hub(&images.tiny).await
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn docker_20_pulls_and_trusts_as_before() {
    pulls_and_trusts_as_before("setup_docker_20", Release::Bookworm, ImageStore::Layers);
}

#[test]
#[ignore = "./test all: a newer release"]
fn docker_26_pulls_and_trusts_as_before() {
    pulls_and_trusts_as_before("setup_docker_26", Release::Trixie, ImageStore::Layers);
}

#[test]
#[ignore = "./test all: a newer release"]
fn docker_28_pulls_and_trusts_as_before() {
    pulls_and_trusts_as_before("setup_docker_28", Release::Forky, ImageStore::Layers);
}

#[test]
#[ignore = "./test all: a newer release"]
fn docker_28_with_containerds_store_pulls_and_trusts_as_before() {
    pulls_and_trusts_as_before(
        "setup_docker_28_containerd",
        Release::Forky,
        ImageStore::Containerd,
    );
}

#[test]
#[ignore = "./test all: a newer release"]
fn docker_29_pulls_and_trusts_as_before() {
    for (name, store) in [
        ("setup_docker_29", ImageStore::Containerd),
        ("setup_docker_29_classic", ImageStore::Layers),
    ] {
        scene::run(name, async |scene| {
            match System::with_docker_29(&names(scene)?) {
                Some(system) => check_pulls_and_trust(scene, &system, store).await,
                None => Ok(()),
            }
        });
    }
}

fn gets_a_held_tag_only_with_the_flag(name: &str, store: ImageStore) {
    scene::run(name, async |scene| {
        let system = System::of(Release::Forky, &names(scene)?);
        let mut host = DockerHost::start(scene, &system, store).await?;
        let image = &scene.images().tiny;
        let wait_for_entries = async |host: &DockerHost, count| {
            wait::until("dockerd has read its settings", async || {
                let mirrors = host.dockerd.mirrors().await.ok()?;
                (store == ImageStore::Containerd || mirrors.len() == count).then_some(())
            })
            .await
        };
        host.start_mirror()?;
        host.set_up().await?;
        wait_for_entries(&host, 1).await?;
        host.check_pulls_from_mirror(image, &image.repository)
            .await?;

        host.upstream.off();
        let by_tag = host.pull(image, &image.repository).await;
        ensure!(by_tag.is_err(), "a held tag without the flag");
        host.dockerd
            .pull_image(&image.repository, &image.digest.to_string(), None)
            .await?;
        process::run(host.darner(&[
            "setup",
            "docker",
            "--mirror",
            MIRROR,
            "--no-proof",
            "--held-tags",
        ])?)
        .await?;
        wait_for_entries(&host, 3).await?;
        host.dockerd
            .pull_image(&image.repository, &image.tag, None)
            .await
            .map(drop)
    });
}

#[test]
#[ignore = "./test all: a newer release"]
fn docker_28_gets_a_held_tag_only_with_the_flag() {
    gets_a_held_tag_only_with_the_flag("held_tags_docker", ImageStore::Layers);
}

#[test]
#[ignore = "./test all: a newer release"]
fn docker_28_with_containerds_store_gets_a_held_tag_only_with_the_flag() {
    gets_a_held_tag_only_with_the_flag("held_tags_docker_containerd", ImageStore::Containerd);
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_mirror_entry_that_disables_tls_checks_for_docker_hub_is_reported_and_fixed() {
    scene::run("setup_docker_mended", async |scene| {
        let mut host = DockerHost::start(
            scene,
            &System::of(Release::Forky, &names(scene)?),
            ImageStore::Containerd,
        )
        .await?;
        let image = &scene.images().tiny;
        // What earlier versions of `darner setup` wrote.
        let path = host.root.join("etc/docker/daemon.json");
        let mirrors = format!("{{\"registry-mirrors\": [\"{MIRROR}\"],");
        let settings = fs::read_to_string(&path)?.replacen('{', &mirrors, 1);
        fs::write(&path, settings)?;
        host.dockerd.reload()?;
        host.wait_for_mirrors(true).await?;
        host.route_hub_to(&host.impostor_hub);
        host.pull(image, &image.repository)
            .await
            .context("doctor reports a fault that is none")?;
        let fault = "BROKEN   tls /etc/docker/daemon.json";
        let printed = host.doctor().await?;
        ensure!(printed.contains(fault), "{printed}");

        host.start_mirror()?;
        host.set_up().await?;
        let printed = host.doctor().await?;
        ensure!(!printed.contains(fault), "{printed}");
        host.mirror = None;
        host.trusts_only_docker_hub(image).await
    });
}
