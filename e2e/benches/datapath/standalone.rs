//! One node with its own registry: a standalone mirror, or a process with all roles.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context as _, Result};
use darner_e2e::darner::TestSettings;
use darner_e2e::registry::distribution::DistributionRegistry;

use crate::content::{self, Blob};
use crate::load::{self, Target};
use crate::servers::{self, NAME, Server};
use crate::{local, wait};

/// The first port of the next node. Each node gets three ports, since several may run at once.
static NEXT_PORT: AtomicU16 = AtomicU16::new(15_300);

/// The roles that the node runs.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Node {
    Mirror,
    AllRoles,
}

/// A node and a registry with some blobs, independent of the shared servers.
#[derive(Debug)]
pub(crate) struct StandaloneNode {
    pub(crate) mirror: Server,
    pub(crate) blobs: Vec<Blob>,
    /// The URL path of the manifest that lists the blobs.
    pub(crate) manifest: String,
    admin: SocketAddr,
    directory: PathBuf,
    children: Vec<std::process::Child>,
    pub(crate) registry: DistributionRegistry,
    _runtime: tokio::runtime::Runtime,
}

impl StandaloneNode {
    /// Starts the node in the data directory `data-<name>`, which may already exist.
    pub(crate) fn start(directory: &Path, name: &str, node: Node, sizes: &[u64]) -> Result<Self> {
        Self::start_with(directory, name, node, sizes, |settings| settings)
    }

    /// As [`StandaloneNode::start`]; `customise` adds settings.
    pub(crate) fn start_with(
        directory: &Path,
        name: &str,
        node: Node,
        sizes: &[u64],
        customise: impl FnOnce(TestSettings) -> TestSettings,
    ) -> Result<Self> {
        let runtime = tokio::runtime::Runtime::new()?;
        let storage = directory.join(format!("registry-{name}"));
        std::fs::create_dir_all(&storage)?;
        let (registry, blobs, manifest) = runtime.block_on(async {
            let registry = DistributionRegistry::start(directory, &storage, false).await?;
            let pusher = registry.pusher();
            let mut blobs = Vec::new();
            for (number, size) in sizes.iter().enumerate() {
                blobs.push(content::push_blob(&pusher, (1 << 40) + number as u64, *size).await?);
            }
            let manifest = content::push_manifest(&pusher, blobs.iter()).await?;
            Ok::<_, anyhow::Error>((registry, blobs, manifest))
        })?;
        let mut settings = TestSettings::new(&directory.join(format!("data-{name}")));
        let mut command = "mirror";
        if let Node::AllRoles = node {
            command = "up";
            settings = settings
                .set("scheduler.listen", "127.0.0.1:0")
                .set("manager.listen", "127.0.0.1:0")
                .set("manager.api_listen", "127.0.0.1:0");
        }
        let first = NEXT_PORT.fetch_add(3, Ordering::Relaxed);
        let [address, pieces, admin] = [0, 1, 2].map(|offset| local(first + offset));
        let settings = settings
            .set("admin.listen", admin.to_string())
            .set("identity.insecure", true)
            .set("registry.listen", address.to_string())
            .set("registry.default_upstream", NAME)
            .set("pieces.listen", pieces.to_string())
            .upstream(NAME, &format!("http://{}", registry.address()));
        let settings = customise(settings);
        let mut children = Vec::new();
        let pid = servers::spawn(directory, name, command, &settings, &mut children)?;
        let standalone = Self {
            mirror: Server {
                name: name.to_owned(),
                address,
                pids: vec![pid],
            },
            blobs,
            manifest,
            admin,
            directory: directory.to_owned(),
            children,
            registry,
            _runtime: runtime,
        };
        wait(name, || Ok(std::net::TcpStream::connect(address).is_ok()))?;
        load::read(&Target::file(address, &standalone.manifest))?;
        Ok(standalone)
    }

    /// The node's response to `GET /metrics`.
    pub(crate) fn metrics(&self) -> Result<String> {
        let target = Target::file(self.admin, "/metrics");
        let mut stream = target.connect()?;
        let host = self.admin;
        let request = format!("GET /metrics HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    }

    /// The value of a metric without labels.
    pub(crate) fn metric(&self, name: &str) -> Result<f64> {
        let metrics = self.metrics()?;
        let mut lines = metrics.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value.context("no such metric")?.parse()?)
    }

    /// Waits until a blob is in the store.
    pub(crate) fn wait_held(&self, blob: &Blob) -> Result<()> {
        servers::wait_held(&self.directory, &self.mirror, blob)
    }
}

impl Drop for StandaloneNode {
    fn drop(&mut self) {
        servers::end(&mut self.children);
    }
}
