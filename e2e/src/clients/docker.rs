//! A dockerd in its own namespaces, where it is the only one. Its /etc/docker is that of a host in
//! a directory, or empty.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UnixStream};

use crate::clients::system::{Release, System, has_overlay};
use crate::data::image::TestImage;
use crate::network::netns;
use crate::process::{self, TestProcess};
use crate::scene::Scene;
use crate::{machine, wait};

#[derive(Debug)]
pub struct Dockerd {
    // In this order: the process must end before its directory is removed.
    process: TestProcess,
    directory: TempDir,
    /// The directory of containerd's store, if it is used.
    blobs: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageStore {
    /// In dockerd's own store of unpacked layers.
    Layers,
    /// In containerd's store.
    Containerd,
}

#[derive(Debug, Clone, Copy)]
pub struct DockerdOptions<'a> {
    pub store: ImageStore,
    /// The mirror of Docker Hub, `http://host:port`.
    pub mirror: &'a str,
    /// A file with the trusted authorities.
    pub authorities: &'a Path,
}

/// Docker Hub's address for [`Dockerd::start_on_host`]. For loopback addresses, Docker accepts any
/// certificate.
pub const HUB: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// The settings of an image store, with the fastest driver that the file system of `data` supports.
async fn settings(store: ImageStore, data: &Path) -> Result<Value> {
    let driver = match (store, has_overlay(data).await?) {
        (ImageStore::Layers, true) => "overlay2",
        (ImageStore::Layers, false) => "vfs",
        (ImageStore::Containerd, true) => "overlayfs",
        (ImageStore::Containerd, false) => "native",
    };
    Ok(serde_json::json!({
        "storage-driver": driver,
        "features": {"containerd-snapshotter": store == ImageStore::Containerd},
    }))
}

fn flags(command: &mut Command, data: &Path, directory: &Path) {
    for flag in [
        "bridge=none",
        "iptables=false",
        "ip-forward=false",
        "ip-masq=false",
    ] {
        command.arg(format!("--{flag}"));
    }
    let path_of = |name: &str| directory.join(name).display().to_string();
    command.arg("--data-root").arg(data.join("data"));
    command.args([
        "--exec-root",
        &path_of("exec"),
        "--pidfile",
        &path_of("pid"),
    ]);
    command.arg(format!("--host=unix://{}", path_of("socket")));
}

/// The directory of containerd's blobs.
fn blobs(store: ImageStore, data: &Path) -> Option<PathBuf> {
    let blobs = "data/containerd/daemon/io.containerd.content.v1.content/blobs/sha256";
    (store == ImageStore::Containerd).then(|| data.join(blobs))
}

impl Dockerd {
    /// Starts a dockerd with the settings and the /var/lib of the host in `root`.
    pub async fn start(scene: &Scene, root: &Path) -> Result<Self> {
        Self::start_in(scene, root, &[]).await
    }

    /// As [`Dockerd::start`], with these environment variables.
    pub async fn start_in(
        scene: &Scene,
        root: &Path,
        environment: &[(&str, &str)],
    ) -> Result<Self> {
        // The paths of sockets must be short.
        let directory = tempfile::Builder::new().prefix("e2e-").tempdir()?;
        let mut command = Command::new(machine::required_tool("unshare")?);
        command.envs(environment.iter().copied());
        command.args(["--mount", "--pid", "--fork", "--kill-child=SIGTERM"]);
        command.args(["--mount-proc", "sh", "-ec"]);
        command.arg(
            "mkdir -p /etc/docker\n\
             mount --bind \"$1/etc/docker\" /etc/docker\n\
             mount --bind \"$1/var/lib\" /var/lib\n\
             exec dockerd --iptables=false --bridge=none --storage-driver=vfs \
             --data-root \"$2/data\" --exec-root \"$2/exec\" --pidfile \"$2/pid\" \
             --host \"unix://$2/socket\"",
        );
        command.arg("sh").arg(root).arg(directory.path());
        let process =
            TestProcess::start("dockerd", command, &scene.path("dockerd.log"))?.graceful();
        Self::wait_until_ready(process, directory, None).await
    }

    /// Starts the dockerd of a system, with the fastest store that the scene's file system
    /// supports.
    pub async fn start_of(
        system: &System,
        scene: &Scene,
        name: &str,
        options: DockerdOptions<'_>,
    ) -> Result<Self> {
        let data = scene.make_directory(name)?;
        let directory = tempfile::Builder::new().prefix("e2e-").tempdir()?;
        let mut settings = settings(options.store, &data).await?;
        settings["registry-mirrors"] = serde_json::json!([options.mirror]);
        let file = directory.path().join("daemon.json");
        fs::write(&file, settings.to_string())?;
        let hosts = directory.path().join("etc/docker/certs.d/docker.io");
        fs::create_dir_all(&hosts)?;
        let mirror = format!(
            "[host.\"{}\"]\n  capabilities = [\"pull\", \"resolve\"]\n",
            options.mirror
        );
        fs::write(hosts.join("hosts.toml"), mirror)?;
        let system = system.with_files(directory.path());
        let mut command = system.command("dockerd")?;
        command.env("SSL_CERT_FILE", options.authorities);
        command.env("HOME", directory.path());
        command.arg("--config-file").arg(&file);
        flags(&mut command, &data, directory.path());
        let log = scene.path(format!("{name}.log"));
        let process = TestProcess::start(name, command, &log)?.graceful();
        Self::wait_until_ready(process, directory, blobs(options.store, &data)).await
    }

    /// Starts the dockerd of a system like that of a host, in a network namespace where [`HUB`] is
    /// an address. `root` stands for the host's `/`, and gets a `daemon.json` with the image store.
    pub async fn start_on_host(
        system: &System,
        scene: &Scene,
        root: &Path,
        store: ImageStore,
        authorities: &Path,
    ) -> Result<Self> {
        let name = format!("dockerd-{}", root.file_name().context("no name")?.display());
        let data = scene.make_directory(&name)?;
        let directory = tempfile::Builder::new().prefix("e2e-").tempdir()?;
        fs::create_dir_all(root.join("etc/docker"))?;
        fs::create_dir_all(root.join("var/lib"))?;
        let settings = settings(store, &data).await?;
        let settings = serde_json::to_string_pretty(&settings)?;
        // As saved on Windows, if this version can read that, and as a symbolic link.
        let mark = match system.release() {
            Release::Bookworm => "",
            Release::Trixie | Release::Forky => "\u{feff}",
        };
        let text = format!("{mark}{}\r\n", settings.replace('\n', "\r\n"));
        fs::write(root.join("etc/docker/managed.json"), text)?;
        symlink("managed.json", root.join("etc/docker/daemon.json"))?;
        let daemon = system.with_files(root).command("dockerd")?;
        let mut command = Command::new(machine::required_tool("unshare")?);
        command.args(["--net", "--mount", "--pid", "--fork"]);
        command.args(["--kill-child=SIGTERM", "--mount-proc", "sh", "-ec"]);
        command.arg("ip link set lo up\nip address add \"$0/32\" dev lo\nexec \"$@\"");
        command.arg(HUB.to_string());
        command.arg(daemon.get_program()).args(daemon.get_args());
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        command.env("SSL_CERT_FILE", authorities);
        command.env("HOME", directory.path());
        flags(&mut command, &data, directory.path());
        // Where the host's programs expect it.
        command.arg("--host=unix:///run/docker.sock");
        let process =
            TestProcess::start("dockerd", command, &scene.path(format!("{name}.log")))?.graceful();
        Self::wait_until_ready(process, directory, blobs(store, &data)).await
    }

    /// Listens in the daemon's network namespace.
    pub fn listen(&self, address: SocketAddr) -> Result<TcpListener> {
        let listener = netns::within(self.daemon()?, async || {
            let listener = std::net::TcpListener::bind(address)?;
            listener.set_nonblocking(true)?;
            Ok(listener)
        })?;
        Ok(TcpListener::from_std(listener)?)
    }

    async fn wait_until_ready(
        process: TestProcess,
        directory: TempDir,
        blobs: Option<PathBuf>,
    ) -> Result<Self> {
        let dockerd = Self {
            process,
            directory,
            blobs,
        };
        wait::until("dockerd answers", async || dockerd.get("/info").await.ok()).await?;
        Ok(dockerd)
    }

    /// A command in the daemon's namespaces.
    pub fn command_in_namespaces(&self, program: &Path) -> Result<Command> {
        let mut command = Command::new(machine::required_tool("nsenter")?);
        command.args(["--target", &self.daemon()?.to_string()]);
        command.args(["--mount", "--pid", "--net", "--root", "--wd"]);
        command.arg(program);
        Ok(command)
    }

    /// Makes the daemon read its settings again.
    pub fn reload(&self) -> Result<()> {
        let daemon = Pid::from_raw(self.daemon()?.try_into()?).context("no dockerd")?;
        Ok(kill_process(daemon, Signal::HUP)?)
    }

    /// The process id of the daemon, which is a child of the process that created its namespaces.
    fn daemon(&self) -> Result<u32> {
        let unshare = self.process.id();
        let children = fs::read_to_string(format!("/proc/{unshare}/task/{unshare}/children"))?;
        let daemon = children.split_whitespace().next();
        Ok(daemon.context("no dockerd")?.parse()?)
    }

    /// The mirrors that the daemon uses.
    pub async fn mirrors(&self) -> Result<Vec<String>> {
        let info = self.get("/info").await?;
        let info: Value = serde_json::from_str(&info)?;
        let mirrors = info["RegistryConfig"]["Mirrors"].as_array();
        let mirrors = mirrors.into_iter().flatten().filter_map(Value::as_str);
        Ok(mirrors.map(str::to_owned).collect())
    }

    /// Pulls an image of Docker Hub.
    pub async fn pull(&self, repository: &str, tag: &str) -> Result<()> {
        let path = format!("/images/create?fromImage={repository}&tag={tag}");
        let response = self.send_request("POST", &path, "").await?;
        ensure!(response.contains("Downloaded newer image"), "{response}");
        Ok(())
    }

    /// Pulls an image with credentials (`alice:password`), as after `docker login`. Returns
    /// dockerd's output.
    pub async fn pull_as(&self, image: &str, tag: &str, login: &str) -> Result<String> {
        let (user, password) = login.split_once(':').context("a user and a password")?;
        let login = serde_json::json!({"username": user, "password": password}).to_string();
        let login = BASE64_URL_SAFE.encode(login);
        let path = format!("/images/create?fromImage={image}&tag={tag}");
        let header = format!("X-Registry-Auth: {login}\r\n");
        self.send_request("POST", &path, &header).await
    }

    /// Pulls an image of Docker Hub by a tag or digest, with or without credentials. Fails with
    /// dockerd's output.
    pub async fn pull_image(
        &self,
        repository: &str,
        reference: &str,
        login: Option<(&str, &str)>,
    ) -> Result<()> {
        let response = match login {
            Some((user, password)) => {
                let login = format!("{user}:{password}");
                self.pull_as(repository, reference, &login).await?
            }
            None => {
                let path = format!("/images/create?fromImage={repository}&tag={reference}");
                self.send_request("POST", &path, "").await?
            }
        };
        ensure!(!response.contains("\"errorDetail\""), "{response}");
        Ok(())
    }

    /// The socket of the containerd that the daemon has started.
    pub fn containerd_socket(&self) -> PathBuf {
        self.directory
            .path()
            .join("exec/containerd/containerd.sock")
    }

    /// That containerd's root, if it has the images.
    pub fn containerd_root(&self) -> Option<&Path> {
        self.blobs.as_ref()?.ancestors().nth(3)
    }

    /// Debian's client, for this daemon.
    pub fn client(&self) -> Command {
        let mut command = Command::new("/usr/bin/docker");
        let socket = self.directory.path().join("socket");
        command.arg(format!("--host=unix://{}", socket.display()));
        command
    }

    /// Builds an image on top of another with BuildKit, which is part of dockerd.
    pub async fn build_on(&self, base: &str) -> Result<()> {
        let context = tempfile::tempdir()?;
        let lines = format!("FROM {base}\nCOPY Dockerfile /\n");
        fs::write(context.path().join("Dockerfile"), lines)?;
        // Debian's client of the same version. Later versions need a separate program for this.
        let mut command = self.client();
        command
            .env("DOCKER_BUILDKIT", "1")
            .env("HOME", context.path());
        command.arg("build").arg(context.path());
        process::run(command).await.map(drop)
    }

    pub async fn has(&self, reference: &str) -> bool {
        self.get(&format!("/images/{reference}/json")).await.is_ok()
    }

    /// Checks the digest that dockerd computed for the image, and with containerd's store all
    /// bytes.
    pub async fn check(&self, image: &TestImage, reference: &str) -> Result<()> {
        let response = self.get(&format!("/images/{reference}/json")).await?;
        let response: Value = serde_json::from_str(&response)?;
        let id = response["Id"].as_str().context("no id")?;
        let wanted = match self.blobs {
            None => image.own_config()?.digest.to_string(),
            Some(_) => image.digest.to_string(),
        };
        ensure!(id == wanted, "it is {id}, not {wanted}");
        let layers = response["RootFS"]["Layers"].as_array().map_or(0, Vec::len);
        ensure!(layers == image.own_layers()?.len(), "{layers} layers");
        let Some(blobs) = &self.blobs else {
            return Ok(());
        };
        for blob in image.own_layers()? {
            let path = blobs.join(blob.digest.hex());
            let bytes = fs::read(&path).with_context(|| path.display().to_string())?;
            ensure!(blob.digest.matches(&bytes), "{} is wrong", path.display());
        }
        Ok(())
    }

    /// Removes an image and waits until its layers are gone, so that the next pull downloads it
    /// again.
    pub async fn remove(&self, image: &TestImage, reference: &str) -> Result<()> {
        let path = format!("/images/{reference}?force=true");
        self.send_request("DELETE", &path, "").await?;
        let Some(blobs) = &self.blobs else {
            return Ok(());
        };
        wait::until_true("dockerd drops what it removed", || {
            let mut files = image.blobs.iter().map(|blob| blobs.join(blob.digest.hex()));
            !files.any(|file| file.exists())
        })
        .await
    }

    async fn get(&self, path: &str) -> Result<String> {
        self.send_request("GET", path, "").await
    }

    async fn send_request(&self, method: &str, path: &str, headers: &str) -> Result<String> {
        let socket: PathBuf = self.directory.path().join("socket");
        let mut stream = UnixStream::connect(socket).await?;
        let request = format!("{method} {path} HTTP/1.0\r\nHost: docker\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
        ensure!(head.contains(" 200 "), "{method} {path}: {answer}");
        Ok(body.to_owned())
    }
}
