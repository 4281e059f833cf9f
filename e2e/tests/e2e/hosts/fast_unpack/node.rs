//! A real containerd with a mirror and `darner fast-unpack`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::{Containerd, ContainerdHost};
use darner_e2e::clients::system::{Release, System};
use darner_e2e::darner::{self, Darner};
use darner_e2e::data::image::TestImage;
use darner_e2e::process::{self, TestProcess};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::Scene;
use darner_e2e::{cluster, wait};
use darner_proto_reports::pulls::FastUnpack;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::UnixStream;

pub(super) struct UnpackingNode {
    pub(super) unpacker: TestProcess,
    pub(super) mirror: Darner,
    pub(super) containerd: Containerd,
    pub(super) host: ContainerdHost,
}

/// `cri` has further keys for the table of the CRI plugin.
pub(super) async fn start_containerd(
    scene: &Scene,
    name: &str,
    release: Release,
    cri: &str,
) -> Result<(ContainerdHost, Containerd)> {
    let host = ContainerdHost::of(&System::of(release, "/etc/hosts".as_ref()), scene, name).await?;
    let mut settings: toml::Table = host.settings()?.parse()?;
    let plugin = settings["plugins"]["io.containerd.grpc.v1.cri"]
        .as_table_mut()
        .context("no CRI")?;
    plugin.extend(format!("registry.config_path = '/etc/containerd/certs.d'\ncontainerd.runtimes.runc.runtime_type = 'io.containerd.runc.v2'\n{cri}").parse::<toml::Table>()?);
    if cri.contains("erofs") {
        let differs = "'io.containerd.service.v1.diff-service'.default = ['erofs', 'walking']";
        let plugins = settings["plugins"].as_table_mut().context("no plugins")?;
        plugins.extend(differs.parse::<toml::Table>()?);
    }
    fs::write(host.etc().join("config.toml"), settings.to_string())?;
    let containerd = host.start().await?;
    Ok((host, containerd))
}

pub(super) async fn ctr(containerd: &Containerd, arguments: &str) -> Result<String> {
    let mut command = containerd.ctr()?;
    command.arg("--namespace=k8s.io").args(arguments.split(' '));
    Ok(String::from_utf8(process::run(command).await?.stdout)?)
}

pub(super) fn socket(containerd: &Containerd) -> PathBuf {
    containerd.socket().with_file_name("unpack")
}

pub(super) async fn containerd_process(containerd: &Containerd) -> Result<Pid> {
    let peer = UnixStream::connect(containerd.socket())
        .await?
        .peer_cred()?;
    peer.pid().and_then(Pid::from_raw).context("no process")
}

/// Ends containerd as a crash does.
pub(super) async fn kill_containerd(containerd: &Containerd) -> Result<()> {
    let process = containerd_process(containerd).await?;
    Ok(kill_process(process, Signal::KILL)?)
}

pub(super) async fn start_unpacker(
    scene: &Scene,
    name: &str,
    host: &ContainerdHost,
    containerd: &Containerd,
) -> Result<TestProcess> {
    let mut command = darner::command()?;
    // Other tests take most of the CPU time.
    command
        .args(["fast-unpack", "--min-cores=0", "--root"])
        .arg(host.root());
    command
        .arg("--socket")
        .arg(socket(containerd))
        .arg("--containerd-socket")
        .arg(containerd.socket());
    let mut process = TestProcess::start(name, command, &scene.path(format!("{name}.log")))?;
    process
        .wait_output("its start", |output| {
            output.contains("listening").then_some(())
        })
        .await?;
    Ok(process)
}

impl UnpackingNode {
    pub(super) async fn start(
        scene: &Scene,
        upstream: &TestUpstream,
        release: Release,
        cri: &str,
    ) -> Result<Self> {
        let (host, containerd) = start_containerd(scene, "containerd", release, cri).await?;
        let unpacker = start_unpacker(scene, "fast-unpack", &host, &containerd).await?;
        let settings = cluster::up_settings(scene, upstream)?.set(
            "runtimes.fast_unpack",
            socket(&containerd).display().to_string(),
        );
        let mirror = Darner::start(scene, "up", "up", &settings).await?;
        containerd.set_server(NAME, &mirror.url("registry")?)?;
        Ok(Self {
            unpacker,
            mirror,
            containerd,
            host,
        })
    }

    pub(super) async fn restart_unpacker(&mut self, scene: &Scene) -> Result<()> {
        self.unpacker.kill()?;
        let name = format!("fast-unpack-after-{}", self.unpacker.id());
        self.unpacker = start_unpacker(scene, &name, &self.host, &self.containerd).await?;
        Ok(())
    }

    pub(super) async fn restart_mirror(&mut self) -> Result<()> {
        self.mirror.kill()?;
        self.mirror.restart().await?;
        self.containerd
            .set_server(NAME, &self.mirror.url("registry")?)
    }

    pub(super) async fn restart_containerd(self) -> Result<Self> {
        drop(self.containerd);
        Ok(Self {
            containerd: self.host.start().await?,
            ..self
        })
    }

    /// Changes the config file, which only `darner fast-unpack` reads again.
    pub(super) fn pretend_syncing(&self, syncs: bool) -> Result<()> {
        self.configure(&format!(
            "'io.containerd.service.v1.diff-service'.sync_fs = {syncs}"
        ))
    }

    /// Replaces the table of a plugin in the config file.
    pub(super) fn configure(&self, plugin: &str) -> Result<()> {
        let file = self.host.etc().join("config.toml");
        let mut settings: toml::Table = fs::read_to_string(&file)?.parse()?;
        let plugins = settings["plugins"].as_table_mut().context("no plugins")?;
        plugins.extend(plugin.parse::<toml::Table>()?);
        Ok(fs::write(file, settings.to_string())?)
    }

    pub(super) async fn check_export(&self, image: &TestImage) -> Result<()> {
        let export = format!("images export /dev/null {}", image.reference(NAME));
        ctr(&self.containerd, &export).await.map(drop)
    }

    pub(super) async fn pull(&self, image: &TestImage) -> Result<FastUnpack> {
        self.containerd.pull(&image.reference(NAME)).await?;
        self.record(image).await
    }

    /// That of the image's latest pull.
    pub(super) async fn record(&self, image: &TestImage) -> Result<FastUnpack> {
        let pulls = self.mirror.pulls().await?.items.into_iter();
        pulls
            .filter(|pull| pull.digest == Some(image.digest))
            .find_map(|pull| pull.fast_unpack)
            .context("no record of unpacking")
    }

    async fn wait_for_lines(&self, list: &str, part: &str, count: usize) -> Result<()> {
        wait::until(&format!("{count} in `ctr {list}`"), async || {
            (ctr(&self.containerd, list)
                .await
                .ok()?
                .matches(part)
                .count()
                == count)
                .then_some(())
        })
        .await
    }

    /// Waits until so many layers are being downloaded, by either program.
    pub(super) async fn wait_for_ingests(&self, count: usize) -> Result<()> {
        self.wait_for_lines("content active", "layer-sha256", count)
            .await
    }

    pub(super) async fn wait_until_clean(&self) -> Result<()> {
        for list in ["leases ls", "snapshots ls"] {
            self.wait_for_lines(list, "darner-fast-unpack", 0).await?;
        }
        // After a crash of containerd, the lease of its dead pull keeps an empty ingest until it
        // expires.
        wait::until("no ingest with bytes", async || {
            let ingests = ctr(&self.containerd, "content active").await.ok()?;
            let mut sizes = ingests
                .lines()
                .skip(1)
                .map(|it| it.split_whitespace().nth(1));
            sizes.all(|it| it == Some("0B")).then_some(())
        })
        .await
    }

    /// Checks the layers that the mirror has counted as unpacked, and as left to containerd for
    /// `reason`.
    pub(super) async fn check_counts(&self, unpacked: u32, left: u32, reason: &str) -> Result<()> {
        let metrics = self.mirror.metrics().await?;
        let counts = [
            metrics.require("darner_fast_unpack_layers_total")?,
            metrics.sum("darner_fast_unpack_left_layers_total", ""),
            metrics.sum("darner_fast_unpack_left_layers_total", reason),
        ];
        ensure!(
            counts == [unpacked, left, left].map(f64::from),
            "{counts:?}"
        );
        Ok(())
    }

    pub(super) async fn wait_for_finding(&self, reason: &str) -> Result<()> {
        wait::until(reason, async || {
            self.mirror
                .admin("/readyz")
                .await
                .ok()?
                .1
                .contains(reason)
                .then_some(())
        })
        .await
    }
}
