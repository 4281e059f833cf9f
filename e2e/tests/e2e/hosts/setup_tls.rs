//! After `darner setup`, runtimes use TLS to their local mirror, and reject an impostor on its
//! port.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::ContainerdHost;
use darner_e2e::clients::docker::Dockerd;
use darner_e2e::clients::skopeo;
use darner_e2e::cluster::up_settings;
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::data::tree;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{darner, machine, process, wait};
use darner_service_identity::local::LocalTlsServer;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// A mirror that speaks TLS, and the file of its authority.
async fn start(scene: &Scene, settings: TestSettings) -> Result<(Darner, PathBuf)> {
    let up = Darner::start(scene, "up", "up", &settings).await?;
    Ok((up, scene.path("data-up/registry-tls/authority.pem")))
}

fn secured(up: &Darner) -> Result<String> {
    Ok(format!("https://{}", up.address("registry")?))
}

/// Sets a runtime up for the mirror `up` under TLS.
fn set_up(command: &mut Command, runtime: &str, up: &Darner, authority: &Path) -> Result<()> {
    command.args(["setup", runtime, "--tls", "--mirror", &secured(up)?]);
    command.arg("--ca").arg(authority);
    Ok(())
}

/// A server on the mirror's port that records its connections.
#[derive(Debug)]
struct Impostor {
    seen: Arc<ImpostorCounts>,
    _listening: JoinSet<()>,
}

#[derive(Debug, Default)]
struct ImpostorCounts {
    connections: AtomicUsize,
    /// Connections that used no TLS, or whose client accepted the wrong certificate.
    deceived: AtomicUsize,
}

impl Impostor {
    async fn take(scene: &Scene, port: SocketAddr) -> Result<Self> {
        let local = LocalTlsServer::open(&scene.make_directory("impostor")?, port.ip())?;
        let listener = wait::until("the port is free", async || {
            TcpListener::bind(port).await.ok()
        });
        let listener = listener.await?;
        let (counts, mut listening) = (Arc::new(ImpostorCounts::default()), JoinSet::new());
        let seen = counts.clone();
        listening.spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let mut first = [0];
                let peeked = tcp.peek(&mut first).await;
                // A client may probe the port and disconnect.
                if !matches!(peeked, Ok(1)) {
                    continue;
                }
                seen.connections.fetch_add(1, Ordering::Relaxed);
                if first[0] != 0x16 || local.accept(tcp.into()).await.is_ok() {
                    seen.deceived.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        Ok(Self {
            seen: counts,
            _listening: listening,
        })
    }

    fn seen(&self) -> (usize, usize) {
        let read = |count: &AtomicUsize| count.load(Ordering::Relaxed);
        (read(&self.seen.connections), read(&self.seen.deceived))
    }
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerd_pulls_over_tls_and_sends_nothing_to_an_impostor() {
    scene::run("setup_tls_containerd", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (mut up, _) = start(scene, up_settings(scene, &upstream)?).await?;
        let host = ContainerdHost::new(scene, "containerd").await?;
        let root = host.root();
        // Like a user whose registry is at another address than its name.
        let own = host.etc().join("certs.d").join(NAME);
        fs::create_dir_all(&own)?;
        let theirs = format!("# ours\nserver = \"{}\"\n", upstream.url());
        fs::write(own.join("hosts.toml"), theirs)?;
        let key = "[plugins.\"io.containerd.grpc.v1.cri\".registry]\nconfig_path = \"/etc/containerd/certs.d\"\n";
        let config = host.settings()? + key;
        fs::write(host.etc().join("config.toml"), config)?;
        let before = tree::read(&root)?;
        let mut setup = darner::command()?;
        setup.args(["setup", "containerd", "--mirror", &up.url("registry")?]);
        setup
            .args(["--registry", NAME, "--adopt", "--root"])
            .arg(&root);
        setup.args(["--probe", &upstream.images.tiny.reference(NAME)]);
        process::run(setup).await?;

        let etc = host.etc();
        let containerd = host.start().await?;
        let image = &upstream.images.small;
        containerd.pull(&image.reference(NAME)).await?;
        containerd.check_blobs(&image.blobs)?;
        let (bytes, whole) = (upstream.request_log().blob_bytes(image), image.bytes());
        ensure!(bytes == whole, "upstream sent {bytes} for {whole} bytes");
        let served = up.metrics().await?.sum("darner_served_bytes_total", "");
        ensure!(served >= whole as f64, "the mirror served {served} bytes");

        let port = up.address("registry")?;
        up.kill()?;
        let impostor = Impostor::take(scene, port).await?;
        let other = &upstream.images.multi;
        containerd.pull(&other.reference(NAME)).await?;
        let (connections, deceived) = impostor.seen();
        ensure!(
            connections > 0,
            "the runtime did not connect to the impostor"
        );
        ensure!(deceived == 0, "{deceived} of {connections} were deceived");

        let certificate = fs::read(etc.join("certs.d/darner-ca.crt"))?;
        let pem = String::from_utf8(certificate)?;
        ensure!(pem.contains("BEGIN CERTIFICATE") && !pem.contains("PRIVATE"));
        let mut teardown = darner::command()?;
        teardown
            .args(["teardown", "containerd", "--root"])
            .arg(&root);
        process::run(teardown).await?;
        ensure!(tree::read(&root)? == before, "files are not as they were");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn skopeo_pulls_over_tls_and_rejects_an_impostor() {
    scene::run("setup_tls_skopeo", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (mut up, authority) = start(scene, up_settings(scene, &upstream)?).await?;
        let root = scene.make_directory("host")?;
        fs::create_dir_all(root.join("etc/containers"))?;
        fs::create_dir_all(root.join("var/lib"))?;
        fs::write(root.join("etc/containers/registries.conf"), "# nothing\n")?;
        let before = tree::read(&root)?;
        let mut setup = darner::command()?;
        set_up(&mut setup, "podman", &up, &authority)?;
        setup.args(["--same-for-all", NAME, "--root"]).arg(&root);
        setup.args(["--probe", &upstream.images.tiny.reference(NAME)]);
        process::run(setup).await?;
        let image = &upstream.images.small;
        let copy = |name: &str| skopeo::copy_on(&root, &image.reference(NAME), &scene.path(name));
        process::run(copy("copied")?).await?;
        let (bytes, whole) = (upstream.request_log().blob_bytes(image), image.bytes());
        ensure!(bytes == whole, "upstream sent {bytes} for {whole} bytes");

        let port = up.address("registry")?;
        up.kill()?;
        let impostor = Impostor::take(scene, port).await?;
        // The registry's own name is unreachable.
        let failed = process::finish(copy("not-copied")?).await?;
        ensure!(!failed.status.success(), "{failed:?}");
        let (connections, deceived) = impostor.seen();
        ensure!(
            connections > 0,
            "the runtime did not connect to the impostor"
        );
        ensure!(deceived == 0, "{deceived} of {connections} were deceived");
        let mut teardown = darner::command()?;
        teardown.args(["teardown", "podman", "--root"]).arg(&root);
        process::run(teardown).await?;
        ensure!(tree::read(&root)? == before, "files are not as they were");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn dockers_classic_store_pulls_over_tls_and_refuses_an_impostor() {
    scene::run("setup_tls_docker", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let settings = up_settings(scene, &upstream)?
            .set("registry.default_upstream", "docker.io")
            .upstream("docker.io", &upstream.url());
        let (mut up, authority) = start(scene, settings).await?;
        let root = scene.make_directory("host")?;
        fs::create_dir_all(root.join("etc/docker"))?;
        fs::create_dir_all(root.join("var/lib"))?;
        fs::write(root.join("etc/docker/daemon.json"), "{}\n")?;
        let dockerd = Dockerd::start(scene, &root).await?;
        let before = tree::read(&root)?;
        let mut setup = dockerd.command_in_namespaces(&machine::darner()?)?;
        set_up(&mut setup, "docker", &up, &authority)?;
        setup.args(["--probe", &upstream.images.tiny.reference("docker.io")]);
        process::run(setup).await?;
        let expected_mirror = format!("{}/", secured(&up)?).replace("127.0.0.1", "0.0.0.0");
        wait::until("dockerd knows the mirror", async || {
            let mirrors = dockerd.mirrors().await.ok()?;
            (mirrors == [expected_mirror.clone()]).then_some(())
        })
        .await?;
        let image = &upstream.images.small;
        dockerd.pull(&image.repository, &image.tag).await?;
        let (bytes, whole) = (upstream.request_log().blob_bytes(image), image.bytes());
        ensure!(bytes == whole, "upstream sent {bytes} for {whole} bytes");

        let port = up.address("registry")?;
        up.kill()?;
        let impostor = Impostor::take(scene, port).await?;
        let other = &upstream.images.multi;
        let _ = dockerd.pull(&other.repository, &other.tag).await;
        let (connections, deceived) = impostor.seen();
        ensure!(
            connections > 0 && deceived == 0,
            "{deceived} of {connections} connections trusted the impostor"
        );

        let mut teardown = dockerd.command_in_namespaces(&machine::darner()?)?;
        teardown.args(["teardown", "docker"]);
        process::run(teardown).await?;
        ensure!(tree::read(&root)? == before, "files are not as they were");
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn a_mirror_without_tls_is_reported_and_nothing_is_changed() {
    scene::run("setup_tls_absent", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let settings = up_settings(scene, &upstream)?.set("registry.tls", false);
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let host = ContainerdHost::new(scene, "containerd").await?;
        let root = host.root();
        let before = tree::read(&root)?;
        let run = async |authority: &Path| {
            let mut setup = darner::command()?;
            set_up(&mut setup, "containerd", &up, authority)?;
            setup.arg("--root").arg(&root);
            setup.args(["--probe", &upstream.images.tiny.reference(NAME)]);
            let failed = process::finish(setup).await?;
            let stderr = String::from_utf8_lossy(&failed.stderr).into_owned();
            anyhow::Ok((failed.status.code().context("killed")?, stderr))
        };
        let (status, stderr) = run(&scene.path("data-up/registry-tls/authority.pem")).await?;
        ensure!(status == 1 && stderr.contains("tls = false"), "{stderr}");
        let elsewhere = scene.make_directory("elsewhere")?;
        LocalTlsServer::open(&elsewhere, [127, 0, 0, 1].into())?;
        let (status, stderr) = run(&elsewhere.join("authority.pem")).await?;
        ensure!(status == 4 && stderr.contains("rolled back"), "{stderr}");
        ensure!(tree::read(&root)? == before, "files are not as they were");
        Ok(())
    });
}
