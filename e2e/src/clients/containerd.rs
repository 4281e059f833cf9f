//! A separate containerd, which does not use the machine's settings or store. Pulls through its CRI
//! plugin like the kubelet, through `crictl`, and through `ctr`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use crate::clients::system::{Release, System, has_overlay};
use crate::data::image::{TestBlob, TestImage};
use crate::process::{self, TestProcess};
use crate::scene::Scene;
use crate::{machine, wait};

mod cri;

#[derive(Debug)]
pub struct Containerd {
    // In this order: the process must end before its directories are removed.
    _process: TestProcess,
    socket: PathBuf,
    hosts: PathBuf,
    root: PathBuf,
    channel: Channel,
    snapshotter: &'static str,
    system: System,
    authority: Option<PathBuf>,
    _sockets: Arc<TempDir>,
}

/// Whether a plain `./test` can start containerd here. If not, the test is reported as skipped, and
/// returns early.
pub fn is_available() -> bool {
    let is_available =
        rustix::process::geteuid().is_root() && machine::tool("containerd").is_some();
    if !is_available {
        darner_mock::report_skipped("containerd and root");
    }
    is_available && darner_mock::is_isolated()
}

pub type ContainerdLogin<'a> = Option<(&'a str, &'a str)>;

/// The paths of a containerd that is not running yet.
#[derive(Debug, Clone)]
struct Installed {
    directory: PathBuf,
    log: PathBuf,
    snapshotter: &'static str,
    system: System,
    /// The only trusted authority, in place of the system's.
    authority: Option<PathBuf>,
    sockets: Arc<TempDir>,
}

impl Installed {
    async fn new(scene: &Scene, name: &str, system: System) -> Result<Self> {
        let directory = scene.make_directory(name)?;
        let snapshotter = snapshotter(&directory).await?;
        // The paths of sockets must be short.
        let sockets = tempfile::Builder::new().prefix("e2e-").tempdir()?;
        Ok(Self {
            directory,
            log: scene.path(format!("{name}.log")),
            snapshotter,
            system,
            authority: None,
            sockets: Arc::new(sockets),
        })
    }

    fn socket(&self) -> PathBuf {
        self.sockets.path().join("containerd.sock")
    }

    /// Runs `command`, which starts containerd with its settings.
    async fn start(self, mut command: Command, hosts: PathBuf) -> Result<Containerd> {
        trust(&mut command, self.authority.as_deref());
        // Removes the output of an earlier start.
        fs::write(&self.log, "")?;
        let mut process = TestProcess::start("containerd", command, &self.log)?.graceful();
        process
            .wait_output("its start", |output| {
                output
                    .contains("containerd successfully booted")
                    .then_some(())
            })
            .await?;
        let channel = connect(&self.socket()).await?;
        let containerd = Containerd {
            _process: process,
            socket: self.socket(),
            hosts,
            root: self.directory.join("root"),
            channel,
            snapshotter: self.snapshotter,
            system: self.system,
            authority: self.authority,
            _sockets: self.sockets,
        };
        // containerd writes this line before all of its plugins answer.
        wait::until("its answers about images", async || {
            containerd.has("registry.test/none:v1").await.ok()
        })
        .await?;
        Ok(containerd)
    }
}

/// A host in a directory with an installed containerd, whose configuration has no mirrors yet.
#[derive(Debug)]
pub struct ContainerdHost {
    installed: Installed,
}

impl ContainerdHost {
    /// A host with this machine's version of containerd.
    pub async fn new(scene: &Scene, name: &str) -> Result<Self> {
        let system = System::of(Release::Bookworm, Path::new("/etc/hosts"));
        Self::of(&system, scene, name).await
    }

    /// A host with the containerd of a system.
    pub async fn of(system: &System, scene: &Scene, name: &str) -> Result<Self> {
        let root = scene.make_directory(format!("{name}/host"))?;
        let system = system.with_files(&root);
        let host = Self {
            installed: Installed::new(scene, name, system).await?,
        };
        fs::create_dir_all(host.etc())?;
        fs::create_dir_all(host.root().join("var/lib"))?;
        fs::write(host.etc().join("config.toml"), host.settings()?)?;
        Ok(host)
    }

    /// The settings in config.toml that keep all files in the scene.
    pub fn settings(&self) -> Result<String> {
        settings(&self.installed, None)
    }

    pub fn root(&self) -> PathBuf {
        self.installed.directory.join("host")
    }

    /// The host's /etc/containerd.
    pub fn etc(&self) -> PathBuf {
        self.root().join("etc/containerd")
    }

    /// A command for `program` that finds the host's settings at their usual paths.
    pub fn command(&self, program: &str) -> Result<Command> {
        self.installed.system.command(program)
    }

    pub async fn start(&self) -> Result<Containerd> {
        self.start_trusting(None).await
    }

    /// Starts containerd with these environment variables.
    pub async fn start_in(&self, variables: &[(&str, String)]) -> Result<Containerd> {
        let mut command = self.command("containerd")?;
        command.envs(variables.iter().cloned());
        self.installed
            .clone()
            .start(command, self.etc().join("certs.d"))
            .await
    }

    /// Starts containerd, which trusts only the authority in this file.
    pub async fn start_trusting(&self, authority: Option<&Path>) -> Result<Containerd> {
        let installed = Installed {
            authority: authority.map(Path::to_owned),
            ..self.installed.clone()
        };
        let hosts = self.etc().join("certs.d");
        installed.start(self.command("containerd")?, hosts).await
    }
}

fn trust(command: &mut Command, authority: Option<&Path>) {
    if let Some(authority) = authority {
        command.env("SSL_CERT_FILE", authority);
        command.env("SSL_CERT_DIR", "/nonexistent");
    }
}

impl Containerd {
    /// Starts a containerd that pulls through the mirror at `mirror` (`http://host:port`). Its only
    /// fallback is the registry of the image.
    pub async fn start(scene: &Scene, name: &str, mirror: &str) -> Result<Self> {
        Self::start_of(System::here(), scene, name, mirror).await
    }

    /// As [`Containerd::start`], with the containerd of a system.
    pub async fn start_of(system: System, scene: &Scene, name: &str, mirror: &str) -> Result<Self> {
        let installed = Installed::new(scene, name, system).await?;
        let hosts = installed.directory.join("certs.d");
        fs::create_dir_all(hosts.join("_default"))?;
        fs::write(hosts.join("_default/hosts.toml"), hosts_file(mirror))?;
        let config = installed.directory.join("config.toml");
        fs::write(&config, settings(&installed, Some(&hosts))?)?;
        let mut command = installed.system.command("containerd")?;
        command.arg("--config").arg(&config);
        installed.start(command, hosts).await
    }

    /// Starts a containerd without mirrors, which uses a forward proxy.
    pub async fn start_with_proxy(scene: &Scene, name: &str, proxy: &str) -> Result<Self> {
        let installed = Installed::new(scene, name, System::here()).await?;
        let hosts = installed.directory.join("certs.d");
        fs::create_dir_all(&hosts)?;
        let config = installed.directory.join("config.toml");
        fs::write(&config, settings(&installed, Some(&hosts))?)?;
        let mut command = Command::new(machine::required_tool("containerd")?);
        command.arg("--config").arg(&config);
        command.env("HTTP_PROXY", proxy).env("HTTPS_PROXY", proxy);
        command.env_remove("NO_PROXY").env_remove("no_proxy");
        installed.start(command, hosts).await
    }

    /// Sets the address of `registry`, without a mirror.
    pub fn set_server(&self, registry: &str, server: &str) -> Result<()> {
        let directory = self.hosts.join(registry);
        fs::create_dir_all(&directory)?;
        let text = format!("server = \"{server}\"\n{}", hosts_file(server));
        Ok(fs::write(directory.join("hosts.toml"), text)?)
    }

    /// Sets a fallback for `registry` after the mirror, like an operator who adds a `server`.
    pub fn fall_back(&self, registry: &str, mirror: &str, server: &str) -> Result<()> {
        let directory = self.hosts.join(registry);
        fs::create_dir_all(&directory)?;
        let text = format!("server = \"{server}\"\n{}", hosts_file(mirror));
        Ok(fs::write(directory.join("hosts.toml"), text)?)
    }

    /// `PullImage` of the runtime interface. Returns the image's id.
    pub async fn pull(&self, reference: &str) -> Result<String> {
        self.pull_as(reference, None).await
    }

    /// As [`Containerd::pull`], with the credentials of a pull secret.
    pub async fn pull_as(&self, reference: &str, login: ContainerdLogin<'_>) -> Result<String> {
        cri::pull_image(&self.channel, reference, login).await
    }

    /// `crictl pull`. Returns `false` if crictl is missing and may be.
    pub async fn crictl_pull(&self, reference: &str) -> Result<bool> {
        self.crictl_pull_as(reference, None).await
    }

    /// As [`Containerd::crictl_pull`], with credentials.
    pub async fn crictl_pull_as(
        &self,
        reference: &str,
        login: ContainerdLogin<'_>,
    ) -> Result<bool> {
        let Some(crictl) = machine::optional_tool("crictl") else {
            return Ok(false);
        };
        let mut command = Command::new(crictl);
        let socket = format!("unix://{}", self.socket.display());
        command.args(["--image-endpoint", &socket, "--runtime-endpoint", &socket]);
        command.arg("pull");
        if let Some((user, password)) = login {
            command.arg("--creds").arg(format!("{user}:{password}"));
        }
        command.arg(reference);
        process::run(command).await?;
        Ok(true)
    }

    /// `ctr images pull` with the same hosts.toml files.
    pub async fn ctr_pull(&self, reference: &str, platforms: Platforms) -> Result<()> {
        self.ctr_pull_as(reference, platforms, None).await
    }

    /// As [`Containerd::ctr_pull`], with credentials.
    pub async fn ctr_pull_as(
        &self,
        reference: &str,
        platforms: Platforms,
        login: ContainerdLogin<'_>,
    ) -> Result<()> {
        let mut command = self.ctr()?;
        command
            .args(["images", "pull", "--hosts-dir"])
            .arg(&self.hosts);
        command.args(["--snapshotter", self.snapshotter]);
        if let Some((user, password)) = login {
            command.arg("--user").arg(format!("{user}:{password}"));
        }
        if platforms == Platforms::All {
            command.arg("--all-platforms");
        }
        command.arg(reference);
        process::run(command).await.map(drop)
    }

    /// Removes an image and waits until its blobs are gone, so that the next pull downloads it
    /// again.
    pub async fn remove(&self, image: &TestImage, reference: &str) -> Result<()> {
        cri::remove_image(&self.channel, reference).await?;
        wait::until_true("containerd drops what it removed", || {
            let mut files = image.blobs.iter().map(|blob| self.blob_file(blob));
            !files.any(|file| file.exists())
        })
        .await
    }

    /// As [`Containerd::remove`], for an image that `ctr` pulled.
    pub async fn ctr_remove(&self, image: &TestImage, reference: &str) -> Result<()> {
        let mut command = self.ctr()?;
        command.args(["images", "rm", "--sync", reference]);
        process::run(command).await?;
        wait::until_true("containerd drops what it removed", || {
            let mut files = image.blobs.iter().map(|blob| self.blob_file(blob));
            !files.any(|file| file.exists())
        })
        .await
    }

    pub async fn ctr_has(&self, reference: &str) -> Result<bool> {
        let mut command = self.ctr()?;
        command.args(["images", "ls", "-q"]);
        let listed = process::run(command).await?;
        let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
        Ok(listed.lines().any(|line| line == reference))
    }

    /// Whether there is an image, unpacked for this platform.
    pub async fn has(&self, reference: &str) -> Result<bool> {
        cri::has_image(&self.channel, reference).await
    }

    /// Checks every byte of these blobs in containerd's store.
    pub fn check_blobs(&self, blobs: &[TestBlob]) -> Result<()> {
        for blob in blobs {
            let path = self.blob_file(blob);
            let bytes = fs::read(&path).with_context(|| path.display().to_string())?;
            ensure!(blob.digest.matches(&bytes), "{} is wrong", path.display());
        }
        Ok(())
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Its data directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The directory of its blobs.
    pub fn content(&self) -> PathBuf {
        self.root.join("io.containerd.content.v1.content")
    }

    pub fn blob_file(&self, blob: &TestBlob) -> PathBuf {
        self.content().join("blobs/sha256").join(blob.digest.hex())
    }

    /// The number of the image's layers that were unpacked, in all snapshots.
    pub fn unpacked_layers(&self, image: &TestImage) -> Result<usize> {
        let plugin = format!("io.containerd.snapshotter.v1.{}", self.snapshotter);
        let snapshots = self.root.join(plugin).join("snapshots");
        let count = fs::read_dir(&snapshots)
            .with_context(|| snapshots.display().to_string())?
            .count();
        let layers = image.own_layers()?.len();
        ensure!(count >= layers, "{count} snapshots of {layers} layers");
        Ok(count)
    }

    /// Its directory of hosts.toml files.
    pub fn hosts(&self) -> &Path {
        &self.hosts
    }

    pub fn ctr(&self) -> Result<Command> {
        let mut command = self.system.command("ctr")?;
        trust(&mut command, self.authority.as_deref());
        command.env("CONTAINERD_SNAPSHOTTER", self.snapshotter);
        command.arg("--address").arg(&self.socket);
        Ok(command)
    }
}

/// The platforms of an index that `ctr` pulls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Platforms {
    Own,
    All,
}

/// `overlayfs` if the file system of `directory` supports it, else `native`, which copies every
/// file for every layer.
async fn snapshotter(directory: &Path) -> Result<&'static str> {
    let overlay = has_overlay(directory).await?;
    Ok(if overlay { "overlayfs" } else { "native" })
}

async fn connect(socket: &Path) -> Result<Channel> {
    let url = format!("unix:{}", socket.display());
    let channel = Endpoint::from_shared(url)?.connect().await;
    channel.with_context(|| socket.display().to_string())
}

fn hosts_file(mirror: &str) -> String {
    format!("[host.\"{mirror}\"]\n  capabilities = [\"pull\", \"resolve\"]\n")
}

fn settings(installed: &Installed, hosts: Option<&Path>) -> Result<String> {
    let path = |name: &str| installed.directory.join(name).display().to_string();
    let socket = installed.socket();
    let socket = socket.display();
    let snapshotter = installed.snapshotter;
    let registry = hosts.map_or_else(String::new, |hosts| {
        format!(
            "[plugins.\"io.containerd.grpc.v1.cri\".registry]\n  config_path = \"{}\"\n",
            hosts.display()
        )
    });
    let (root, state, cni, opt) = (path("root"), path("state"), path("cni"), path("opt"));
    fs::create_dir_all(&cni)?;
    Ok(format!(
        r#"version = 2
root = "{root}"
state = "{state}"
disabled_plugins = [
  "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs",
  "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs",
]
[grpc]
  address = "{socket}"
[ttrpc]
  address = "{socket}.ttrpc"
[plugins."io.containerd.internal.v1.opt"]
  path = "{opt}"
[plugins."io.containerd.grpc.v1.cri"]
  enable_selinux = false
[plugins."io.containerd.grpc.v1.cri".containerd]
  snapshotter = "{snapshotter}"
{registry}[plugins."io.containerd.grpc.v1.cri".cni]
  bin_dir = "{cni}"
  conf_dir = "{cni}"
"#
    ))
}
