//! Nodes, as a manager sees them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::scene::Scene;
use darner_proto::id::{Host, Role};
use darner_proto_reports::figures::Figures;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::holdings::HoldingsSnapshot;
use darner_service_directory::{ClusterView, Directory};
use darner_service_identity::{IdentityMetrics, ProcessIdentity};
use darner_service_settings::config::{ProcessCommand, Sources, load};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::watch;
use tokio::time::Instant;

/// Nodes that join at once: more would overflow the handshake queue.
const CONCURRENT_JOINS: usize = 32;
const WAIT_LIMIT: Duration = Duration::from_secs(120);
/// Registries that each node has figures of.
const REGISTRIES: [&str; 3] = ["docker.io", "ghcr.io", "quay.io"];

pub(crate) struct Fleet {
    url: String,
    directory: std::path::PathBuf,
    nodes: Vec<Node>,
    shutdown: ProcessShutdown,
}

struct Node {
    directory: Directory,
    view_updates: watch::Receiver<Arc<ClusterView>>,
}

impl Fleet {
    /// Joins `count` nodes and waits until each follows the configuration.
    pub(crate) async fn join(scene: &Scene, manager: &Darner, count: usize) -> Result<Self> {
        let mut fleet = Self {
            url: format!("https://{}", manager.address("manager")?),
            directory: scene.path(""),
            nodes: Vec::new(),
            shutdown: ProcessShutdown::default(),
        };
        let joining = (0..count).map(|number| fleet.node(Role::Mirror, number));
        let joined = stream::iter(joining).buffer_unordered(CONCURRENT_JOINS);
        let nodes: Vec<Node> = joined.try_collect().await?;
        fleet.nodes = nodes;
        // One seed, so that there is something to follow.
        fleet.change(usize::MAX).await?;
        Ok(fleet)
    }

    /// Adds a seed. Returns the time until every node lists it, from the moment it
    /// begins to register.
    pub(crate) async fn change(&self, number: usize) -> Result<Duration> {
        let id = name(Role::Seed, number);
        let identity = self.identity(Role::Seed, number).await?;
        let started_at = Instant::now();
        let seed = self.follow(Role::Seed, number, &identity)?;
        seed.directory.holdings().hold(HoldingsSnapshot::default());
        for node in &self.nodes {
            let mut view_updates = node.view_updates.clone();
            let has_seed =
                view_updates.wait_for(|view| view.seeds.iter().any(|seed| seed.id.as_str() == id));
            let has_seed = tokio::time::timeout(WAIT_LIMIT, has_seed).await;
            has_seed.context("timed out waiting for a node to receive the change")??;
        }
        let took = started_at.elapsed();
        // Keep the seed registered until the benchmark ends.
        std::mem::forget(seed);
        Ok(took)
    }

    pub(crate) fn mirrors(&self) -> usize {
        self.nodes.len()
    }

    /// Has every node report these images.
    pub(crate) fn hold(&self, snapshot: &HoldingsSnapshot) {
        for node in &self.nodes {
            node.directory.holdings().hold(snapshot.clone());
        }
    }

    async fn node(&self, role: Role, number: usize) -> Result<Node> {
        let identity = self.identity(role, number).await?;
        self.follow(role, number, &identity)
    }

    /// Gets a certificate with the role's join token.
    async fn identity(&self, role: Role, number: usize) -> Result<ProcessIdentity> {
        let name = name(role, number);
        let data = self.data(&name);
        std::fs::create_dir_all(&data)?;
        let file = data.join("darner.toml");
        let token = self.directory.join(format!("{role}.token"));
        let settings = TestSettings::new(&data)
            .set("node.id", &*name)
            .set("mirror.role", role.to_string())
            .set("pieces.listen", "127.0.0.1:0")
            .set("manager.address", &*self.url)
            .set("identity.token_file", token.display().to_string());
        std::fs::write(&file, settings.text())?;
        let sources = Sources {
            file: Some(file),
            ..Sources::default()
        };
        let settings = load(ProcessCommand::Mirror, &sources)?;
        let metrics = IdentityMetrics::default();
        Ok(ProcessIdentity::open(&settings, role, &metrics, &self.shutdown).await?)
    }

    fn follow(&self, role: Role, number: usize, identity: &ProcessIdentity) -> Result<Node> {
        let name = name(role, number);
        let address = format!(
            "10.{}.{}.{}:7421",
            number >> 16 & 255,
            number >> 8 & 255,
            number & 255
        );
        let zone = format!("zone-{}", number % 3);
        let host = Host {
            id: name.parse()?,
            address,
            role,
            labels: [("zone".to_owned(), zone)].into(),
            signing_key: None,
            upload_slots: 16,
        };
        let data = self.data(&name);
        let directory = Directory::managed(&self.url, host, &data, identity, &self.shutdown)?;
        let upstreams = REGISTRIES.map(|registry| registry.parse().map(upstream));
        let upstreams: Result<_, _> = upstreams.into_iter().collect();
        let figures = Figures {
            requests: number as u64,
            upstreams: upstreams?,
            version: "bench".to_owned(),
            ..Figures::default()
        };
        directory.orders().count(move || Some(figures.clone()));
        let view_updates = directory.watch();
        ensure!(data.exists());
        Ok(Node {
            directory,
            view_updates,
        })
    }

    fn data(&self, name: &str) -> std::path::PathBuf {
        Path::new("/dev/shm")
            .join(format!("darner-bench-{}", std::process::id()))
            .join(name)
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.shutdown.drain();
        let all = self.data("");
        let _ = std::fs::remove_dir_all(all);
    }
}

fn name(role: Role, number: usize) -> String {
    format!("{role}-{number}")
}

fn upstream(
    registry: darner_proto::pattern::RegistryPattern,
) -> darner_proto_reports::figures::UpstreamFigures {
    darner_proto_reports::figures::UpstreamFigures {
        requests: 1000,
        bytes: 1 << 30,
        limit: Some(100),
        remaining: Some(42),
        ..darner_proto_reports::figures::UpstreamFigures::new(registry)
    }
}
