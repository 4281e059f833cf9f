//! A cluster and two registries, each process in a network namespace of its own, and clients that
//! pull from them.

use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use darner_e2e::clients::runtime::{PASSWORD, PASSWORD_HASH};
use darner_e2e::cluster::in_plain_text;
use darner_e2e::darner::{self, TestSettings};
use darner_e2e::machine;
use darner_e2e::registry::distribution::{Pusher, RegistryAccess};
use serde_json::json;
use tokio::time::Instant;

use crate::report::Figure;
use crate::servers::processor_time;
use crate::{wait, write};

/// Concurrent blob downloads per client: containerd's default.
const PARALLEL_BLOBS: &str = "3";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// A mirror's registry port within its namespace.
pub(crate) const MIRROR_PORT: u16 = 16_500;
const PIECES_PORT: u16 = 16_501;
pub(crate) const REGISTRY_PORT: u16 = 16_600;
const PROCESSOR_TIME: &str = "CPU s of all processes for each GB that reaches a node";
const BRIDGE: &str = "swarm0";

#[derive(Clone, Copy)]
pub(crate) struct Shape {
    /// Beside one seed.
    pub(crate) mirrors: u8,
    /// The bandwidth of each link in bit/s, in each direction; `None` for no limit.
    pub(crate) link: Option<u64>,
    pub(crate) has_tls: bool,
}

/// A registry of the benchmark.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Upstream {
    Open,
    /// Each node's client has an account of its own. Darner has none, so the seed cannot read this
    /// registry.
    WithPasswords,
}

impl Upstream {
    const ALL: [Self; 2] = [Self::Open, Self::WithPasswords];

    fn name(self) -> &'static str {
        match self {
            Self::Open => "registry.test",
            Self::WithPasswords => "private.test",
        }
    }

    fn repository(self) -> &'static str {
        match self {
            Self::Open => "bench/swarm",
            Self::WithPasswords => "bench/private",
        }
    }

    fn address(self) -> Ipv4Addr {
        match self {
            Self::Open => Ipv4Addr::new(10, 77, 0, 10),
            Self::WithPasswords => Ipv4Addr::new(10, 77, 0, 9),
        }
    }
}

/// The URL paths of an image's manifest and blobs, and the total size of the blobs.
pub(crate) struct Image {
    pub(crate) upstream: Upstream,
    manifest: String,
    blobs: Vec<String>,
    pub(crate) bytes: u64,
}

/// A process in its own network namespace, behind a link.
pub(crate) struct Node {
    child: Child,
    address: Ipv4Addr,
}

impl Node {
    pub(crate) fn processor_time(&self) -> Result<Duration> {
        processor_time(std::iter::once(self.child.id()))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        // The kernel removes the link only later, and the next cluster needs its name.
        let _ = ip(&["link", "del", &host_device(self.address)]);
    }
}

pub(crate) struct Cluster {
    pub(crate) mirrors: Vec<Node>,
    _registries: Vec<Node>,
    pub(crate) seed: Node,
    control_plane: Vec<Node>,
    directory: PathBuf,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = ip(&["link", "del", BRIDGE]);
    }
}

impl Cluster {
    pub(crate) fn start(directory: &Path, storage: &Path, shape: Shape) -> Result<Self> {
        // Keep the firewall off the simulated network: it would take CPU from the nodes. The file
        // is missing if bridges cannot be filtered.
        let _ = std::fs::write("/proc/sys/net/bridge/bridge-nf-call-iptables", "0");
        ip(&["link", "add", BRIDGE, "type", "bridge"])?;
        ip(&["address", "add", "10.77.0.1/24", "dev", BRIDGE])?;
        ip(&["link", "set", BRIDGE, "up"])?;
        let registries =
            Upstream::ALL.map(|upstream| registry(directory, shape, storage, upstream));
        let registries = registries.into_iter().collect::<Result<_>>()?;
        let mut control_plane = vec![manager(directory, shape)?];
        control_plane.push(scheduler(directory, shape)?);
        let seed = mirror(directory, shape, 11, "seed")?;
        let mirrors =
            (1..=shape.mirrors).map(|number| mirror(directory, shape, 11 + number, "mirror"));
        let cluster = Self {
            mirrors: mirrors.collect::<Result<_>>()?,
            _registries: registries,
            seed,
            control_plane,
            directory: directory.to_owned(),
        };
        // Give the nodes time to discover each other.
        std::thread::sleep(Duration::from_secs(3));
        Ok(cluster)
    }

    /// The bytes that the registry and the seed have sent, from their link counters.
    pub(crate) fn sent(&self, upstream: Upstream) -> Result<(u64, u64)> {
        Ok((sent_by(upstream.address())?, sent_by(self.seed.address)?))
    }

    pub(crate) fn processor_time(&self) -> Result<Duration> {
        let nodes = self.mirrors.iter().chain([&self.seed]);
        processor_time(nodes.chain(&self.control_plane).map(|node| node.child.id()))
    }

    /// The CPU time that it took to bring `bytes` to every mirror.
    pub(crate) fn cost_since(&self, used: Duration, bytes: u64) -> Result<Figure> {
        let gigabytes = bytes as f64 * self.mirrors.len() as f64 / 1e9;
        let seconds = (self.processor_time()? - used).as_secs_f64();
        Ok(Figure::new(PROCESSOR_TIME, seconds / gigabytes))
    }

    /// The time until every node has pulled all `images` in sequence. `port` selects the source:
    /// the node's own mirror or the registry.
    pub(crate) fn pull_all(&self, images: &[Image], port: u16) -> Result<Duration> {
        self.pull_on(&self.mirrors, images, port)
    }

    /// Like [`Cluster::pull_all`], on some nodes.
    pub(crate) fn pull_on(&self, nodes: &[Node], images: &[Image], port: u16) -> Result<Duration> {
        let started = Instant::now();
        let clients = nodes.iter().enumerate().map(|(number, node)| {
            let script = self.directory.join(format!("pull-{number}.sh"));
            write(&script, &pull_script(images, port, &user(number)))?;
            let mut client = Command::new("nsenter");
            client.args(["-t", &node.child.id().to_string(), "-n", "/bin/sh"]);
            client.arg(script).spawn().context("nsenter")
        });
        let clients: Vec<Child> = clients.collect::<Result<_>>()?;
        for mut client in clients {
            ensure!(client.wait()?.success(), "a pull has failed");
        }
        Ok(started.elapsed())
    }

    /// Makes sure that the nodes have treated the image as private.
    pub(crate) fn check_refused_without_password(&self, image: &Image) -> Result<()> {
        for (node, blob) in self.mirrors.iter().zip(image.blobs.iter().cycle()) {
            let mut client = Command::new("nsenter");
            client.args(["-t", &node.child.id().to_string(), "-n"]);
            client.args(["curl", "-s", "-o", "/dev/null", "-w", "%{http_code}"]);
            let output = client.arg(image.url(blob, MIRROR_PORT)).output()?;
            let status = String::from_utf8_lossy(&output.stdout);
            ensure!(status == "401", "a client without a password gets {status}");
        }
        Ok(())
    }
}

impl Image {
    /// The URL of `path` at the registry, or at the node's own mirror.
    fn url(&self, path: &str, port: u16) -> String {
        match port {
            REGISTRY_PORT => format!("http://{}:{port}{path}", self.upstream.address()),
            _ => format!("http://127.0.0.1:{port}{path}?ns={}", self.upstream.name()),
        }
    }
}

/// The account of a mirror's client at the registry with passwords.
fn user(mirror: usize) -> String {
    format!("node-{mirror}")
}

/// A shell script that pulls like a container runtime: the manifest, then a few blobs at a time. It
/// sends its password only after a challenge.
fn pull_script(images: &[Image], port: u16, user: &str) -> String {
    let mut script = "set -e\n".to_owned();
    for image in images {
        let login = match image.upstream {
            Upstream::Open => String::new(),
            Upstream::WithPasswords => format!("-u '{user}:{PASSWORD}'"),
        };
        let accepts = format!("-H 'Accept: {MANIFEST}'");
        let manifest = image.url(&image.manifest, port);
        script += &format!("curl -sSf --anyauth {login} {accepts} -o /dev/null '{manifest}'\n");
        script += "curl -f --no-progress-meter --fail-early --parallel --parallel-immediate";
        script += &format!(" --parallel-max {PARALLEL_BLOBS} {login}");
        for blob in &image.blobs {
            script += &format!(" -o /dev/null '{}'", image.url(blob, port));
        }
        script += "\n";
    }
    script
}

pub(crate) async fn push_image(
    pusher: &Pusher,
    upstream: Upstream,
    tag: &str,
    layers: Vec<Vec<u8>>,
) -> Result<Image> {
    let repository = upstream.repository();
    let bytes = layers.iter().map(|layer| layer.len() as u64).sum();
    let (mut blobs, mut listed) = (Vec::new(), Vec::new());
    for layer in layers {
        let size = layer.len();
        let digest = pusher.blob(repository, layer.into()).await?;
        blobs.push(format!("/v2/{repository}/blobs/{digest}"));
        let media_type = "application/vnd.oci.image.layer.v1.tar";
        listed.push(json!({"mediaType": media_type, "digest": digest.to_string(), "size": size}));
    }
    let config = pusher.blob(repository, Bytes::from_static(b"{}")).await?;
    let config_type = "application/vnd.oci.image.config.v1+json";
    let config = json!({"mediaType": config_type, "digest": config.to_string(), "size": 2});
    let manifest = json!({
        "schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": listed,
    });
    let manifest = Bytes::from(manifest.to_string());
    pusher.manifest(repository, tag, MANIFEST, manifest).await?;
    Ok(Image {
        upstream,
        manifest: format!("/v2/{repository}/manifests/{tag}"),
        blobs,
        bytes,
    })
}

/// Runs a program behind a link at `10.77.0.<number>`.
fn behind_link(
    directory: &Path,
    shape: Shape,
    number: u8,
    program: &Path,
    arguments: &[&str],
) -> Result<Node> {
    let address = Ipv4Addr::new(10, 77, 0, number);
    let log = std::fs::File::create(directory.join(format!("node-{number}.log")))?;
    let mut command = Command::new("unshare");
    // The program starts after a line on standard input signals that its link is ready.
    let startup = format!("{} read -r go && exec \"$0\" \"$@\"", copy_tcp_settings()?);
    command
        .args(["--net", "--", "/bin/sh", "-c", &startup])
        .arg(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("DARNER_") {
            command.env_remove(name);
        }
    }
    let command = command.args(arguments).stdin(Stdio::piped());
    let child = command.stdout(log.try_clone()?).stderr(log).spawn();
    let mut node = Node {
        child: child.context("unshare")?,
        address,
    };
    let pid = node.child.id().to_string();
    // Wait until `unshare` has created the namespace.
    let ours = std::fs::read_link("/proc/self/ns/net")?;
    wait("a namespace", || {
        Ok(std::fs::read_link(format!("/proc/{pid}/ns/net"))? != ours)
    })?;
    link(&pid, address, shape.link)?;
    let mut start_signal = node.child.stdin.take().context("no input")?;
    start_signal.write_all(b"\n")?;
    Ok(node)
}

/// The minimum number of TCP segments handed to a link at once, a millisecond's worth. Real cards
/// offload segmentation; here each packet costs CPU that all nodes share.
const SEGMENTS: u32 = 16;

/// Shell commands that copy this namespace's TCP settings. A new namespace has the machine's
/// defaults.
fn copy_tcp_settings() -> Result<String> {
    let mut commands = format!("echo {SEGMENTS} >/proc/sys/net/ipv4/tcp_min_tso_segs &&");
    for name in ["tcp_congestion_control", "tcp_rmem", "tcp_wmem"] {
        let file = format!("/proc/sys/net/ipv4/{name}");
        let value = std::fs::read_to_string(&file)?;
        commands += &format!("echo '{}' >{file} &&", value.trim());
    }
    Ok(commands)
}

/// Bytes that have left the link of the node at `address`.
fn sent_by(address: Ipv4Addr) -> Result<u64> {
    let device = format!("{}:", host_device(address));
    // `/proc` shows this namespace; `/sys` may not.
    let devices = std::fs::read_to_string("/proc/self/net/dev")?;
    let mut lines = devices.lines().map(str::split_whitespace);
    let line = lines.find_map(|mut words| (words.next()? == device).then_some(words));
    let received = line.and_then(|mut words| words.next());
    Ok(received.context("no such device")?.parse()?)
}

fn host_device(address: Ipv4Addr) -> String {
    format!("swarm-{}", address.octets()[3])
}

/// Connects a process's namespace to the bridge, with a rate limit in both directions.
fn link(pid: &str, address: Ipv4Addr, rate: Option<u64>) -> Result<()> {
    let device = host_device(address);
    let peer = ["type", "veth", "peer", "name", "eth0", "netns", pid];
    ip(&[&["link", "add", device.as_str()][..], &peer[..]].concat())?;
    ip(&["link", "set", device.as_str(), "master", BRIDGE, "up"])?;
    let nsenter_args = ["-t", pid, "-n"];
    let address = format!("{address}/24");
    let commands: [&[&str]; 3] = [
        &["ip", "link", "set", "lo", "up"],
        &["ip", "address", "add", &address, "dev", "eth0"],
        &["ip", "link", "set", "eth0", "up"],
    ];
    for command in commands {
        run("nsenter", &[&nsenter_args[..], command].concat())?;
    }
    let Some(rate) = rate else { return Ok(()) };
    let rate = format!("{rate}bit");
    let shaped = [
        "root", "tbf", "rate", &rate, "burst", "128kb", "latency", "50ms",
    ];
    let device = ["qdisc", "add", "dev", device.as_str()];
    run("tc", &[&device[..], &shaped[..]].concat())?;
    let device = ["tc", "qdisc", "add", "dev", "eth0"];
    run(
        "nsenter",
        &[&nsenter_args[..], &device[..], &shaped[..]].concat(),
    )
}

fn ip(arguments: &[&str]) -> Result<()> {
    run("ip", arguments)
}

fn run(program: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new(program).args(arguments).output();
    let output = output.with_context(|| program.to_owned())?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{program} {}: {}",
        arguments.join(" "),
        stderr.trim()
    );
    Ok(())
}

fn registry(directory: &Path, shape: Shape, storage: &Path, upstream: Upstream) -> Result<Node> {
    let config = directory.join(format!("{}.yml", upstream.name()));
    let access = match upstream {
        Upstream::Open => RegistryAccess::Open,
        Upstream::WithPasswords => {
            let file = directory.join("htpasswd");
            let line = |mirror| format!("{}:{PASSWORD_HASH}\n", user(mirror));
            write(
                &file,
                &(0..shape.mirrors.into()).map(line).collect::<String>(),
            )?;
            RegistryAccess::Password(file)
        }
    };
    let text = format!(
        "version: 0.1\nlog: {{level: error, accesslog: {{disabled: true}}}}\n\
         http: {{addr: ':{REGISTRY_PORT}', secret: 'not used by one instance'}}\n\
         storage:\n  filesystem: {{rootdirectory: '{}', maxthreads: 200}}\n{}",
        storage.display(),
        access.settings()
    );
    write(&config, &text)?;
    let program = machine::required_tool("docker-registry")?;
    let config = config.display().to_string();
    let number = upstream.address().octets()[3];
    let node = behind_link(directory, shape, number, &program, &["serve", &config])?;
    wait_listening("the registry", (node.address, REGISTRY_PORT).into())?;
    Ok(node)
}

fn wait_listening(what: &str, address: SocketAddr) -> Result<()> {
    wait(what, || {
        let timeout = Duration::from_millis(500);
        Ok(std::net::TcpStream::connect_timeout(&address, timeout).is_ok())
    })
}

fn manager(directory: &Path, shape: Shape) -> Result<Node> {
    let settings = TestSettings::new(&directory.join("swarm-manager"))
        .set("node.id", "manager")
        .set("manager.listen", "0.0.0.0:16110")
        .set("manager.api_listen", "127.0.0.1:16111")
        .set("identity.insecure", !shape.has_tls);
    let file = directory.join("swarm-manager.toml");
    write(&file, &settings.text())?;
    let roles = ["scheduler", "seed", "mirror"];
    for role in roles.into_iter().filter(|_| shape.has_tls) {
        let mut command = darner::command()?;
        let flags = ["--uses", "10000", "--role", role, "--config"];
        command
            .args(["manager", "token", "create"])
            .args(flags)
            .arg(&file);
        let output = command.output().context("darner")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "no join token: {stderr}");
        std::fs::write(token(directory, role), output.stdout)?;
    }
    let file = file.display().to_string();
    let node = behind_link(
        directory,
        shape,
        2,
        &machine::darner()?,
        &["manager", "--config", &file],
    )?;
    wait_listening("the manager", (node.address, 16_110).into())?;
    Ok(node)
}

fn token(directory: &Path, role: &str) -> PathBuf {
    directory.join(format!("swarm-{role}.token"))
}

fn member(directory: &Path, shape: Shape, name: &str, role: &str) -> TestSettings {
    let token = token(directory, role).display().to_string();
    let settings = TestSettings::new(&directory.join(format!("swarm-{name}"))).set("node.id", name);
    if shape.has_tls {
        settings
            .set("manager.address", "https://10.77.0.2:16110")
            .set("identity.token_file", token)
    } else {
        in_plain_text(settings).set("manager.address", "http://10.77.0.2:16110")
    }
}

fn scheduler(directory: &Path, shape: Shape) -> Result<Node> {
    let settings = member(directory, shape, "scheduler", "scheduler")
        .set("scheduler.listen", "10.77.0.3:16100")
        .set("scheduler.settle", "0s");
    let file = directory.join("swarm-scheduler.toml");
    write(&file, &settings.text())?;
    let file = file.display().to_string();
    let node = behind_link(
        directory,
        shape,
        3,
        &machine::darner()?,
        &["scheduler", "--config", &file],
    )?;
    wait_listening("the scheduler", (node.address, 16_100).into())?;
    Ok(node)
}

fn mirror(directory: &Path, shape: Shape, number: u8, role: &str) -> Result<Node> {
    let name = format!("{role}-{number}");
    let address = Ipv4Addr::new(10, 77, 0, number);
    let settings = member(directory, shape, &name, role)
        .set("mirror.role", role)
        .set(
            "registry.listen",
            SocketAddr::from((Ipv4Addr::LOCALHOST, MIRROR_PORT)).to_string(),
        )
        .set("registry.default_upstream", Upstream::Open.name())
        .set(
            "pieces.listen",
            SocketAddr::from((address, PIECES_PORT)).to_string(),
        );
    let settings = Upstream::ALL.iter().fold(settings, |settings, upstream| {
        let url = format!("http://{}:{REGISTRY_PORT}", upstream.address());
        settings.upstream(upstream.name(), &url)
    });
    let file = directory.join(format!("swarm-{name}.toml"));
    write(&file, &settings.text())?;
    let file = file.display().to_string();
    let node = behind_link(
        directory,
        shape,
        number,
        &machine::darner()?,
        &["mirror", "--config", &file],
    )?;
    wait_listening(&name, (address, PIECES_PORT).into())?;
    Ok(node)
}
