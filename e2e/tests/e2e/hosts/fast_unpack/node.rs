//! A real containerd with a mirror and `darner fast-unpack`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use darner_e2e::clients::containerd::{Containerd, ContainerdHost};
use darner_e2e::clients::system::{Release, System};
use darner_e2e::darner::{self, Darner};
use darner_e2e::data::image::TestImage;
use darner_e2e::process::{self, TestProcess};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::Scene;
use darner_e2e::{cluster, wait};
use darner_proto::pulls::FastUnpack;

pub(super) struct UnpackingNode {
    pub(super) unpacker: TestProcess,
    pub(super) mirror: Darner,
    pub(super) containerd: Containerd,
    host: ContainerdHost,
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

async fn start_unpacker(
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
        self.unpacker =
            start_unpacker(scene, "fast-unpack-again", &self.host, &self.containerd).await?;
        Ok(())
    }

    pub(super) async fn restart_containerd(self) -> Result<Self> {
        drop(self.containerd);
        Ok(Self {
            containerd: self.host.start().await?,
            ..self
        })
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

    /// Waits until so many lines of a list of `ctr` are of fast unpacking.
    pub(super) async fn wait_for_own(&self, list: &str, count: usize) -> Result<()> {
        wait::until(&format!("{count} in `ctr {list}`"), async || {
            (ctr(&self.containerd, list)
                .await
                .ok()?
                .matches("darner-fast-unpack")
                .count()
                == count)
                .then_some(())
        })
        .await
    }

    pub(super) async fn wait_until_clean(&self) -> Result<()> {
        for list in ["leases ls", "snapshots ls", "content active"] {
            self.wait_for_own(list, 0).await?;
        }
        Ok(())
    }

    pub(super) async fn wait_until_degraded(&self, reason: &str) -> Result<()> {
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
