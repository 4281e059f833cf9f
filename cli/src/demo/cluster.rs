//! The demonstration's cluster: each part with its own settings, data directory, metrics, health
//! and shutdown, as if it were a process.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use darner_manager::authority::Authority;
use darner_manager_server::ManagerInstance;
use darner_mirror::server::MirrorServer;
use darner_proto::id::Role;
use darner_proto::name::RegistryName;
use darner_scheduler::server::BoundScheduler;
use darner_service::health::ProcessHealth;
use darner_service::metrics::MetricsRegistry;
use darner_service::secret::Secret;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::{IdentityMetrics, ProcessIdentity};
use darner_service_settings::config::{self, Flag, ProcessCommand, Sources};
use darner_service_settings::{Settings, UpstreamSettings};
use futures_util::future::join_all;

use super::counts::{Fetched, sum};
use super::image;
use super::link::DemoThrottledLink;

/// Short, because no requests are running when the cluster stops.
const GRACE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The zones of a cluster that keeps running.
const ZONES: [&str; 2] = ["east", "west"];
/// The kernel picks free ports, because other demos may run on this machine.
const ANY_PORT: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

#[derive(Debug, Default)]
pub(super) struct DemoCluster {
    parts: Vec<DemoProcess>,
    console: Option<SocketAddr>,
    scheduler_metrics: MetricsRegistry,
    seed: Option<DemoNode>,
    mirrors: Vec<DemoNode>,
}

/// The metrics and shutdown signal of one demo process.
#[derive(Debug, Clone, Default)]
pub(super) struct DemoProcess {
    pub(super) metrics: MetricsRegistry,
    pub(super) health: ProcessHealth,
    pub(super) shutdown: ProcessShutdown,
}

/// A mirror or seed.
#[derive(Debug)]
pub(super) struct DemoNode {
    pub(super) name: String,
    /// The address of its registry listener.
    pub(super) address: SocketAddr,
    metrics: MetricsRegistry,
}

impl DemoCluster {
    /// A new part; it is stopped with the others.
    pub(super) fn add(&mut self) -> DemoProcess {
        let part = DemoProcess::default();
        self.parts.push(part.clone());
        part
    }

    pub(super) fn seed(&self) -> anyhow::Result<&DemoNode> {
        self.seed.as_ref().context("the seed has not been started")
    }

    pub(super) fn console(&self) -> anyhow::Result<SocketAddr> {
        self.console.context("the manager has not been started")
    }

    /// The mirrors, in order.
    pub(super) fn mirrors(&self) -> &[DemoNode] {
        &self.mirrors
    }

    /// Starts everything, in the order in which the parts need each other, and returns when the
    /// scheduler knows all nodes.
    pub(super) async fn start(
        &mut self,
        base: &mut DemoBaseSettings<'_>,
        mirrors: u16,
    ) -> anyhow::Result<()> {
        let (settings, part) = (base.settings("manager", Role::Mirror)?, self.add());
        let manager = ManagerInstance::bind(
            &settings,
            &part.metrics,
            &part.health,
            &IdentityMetrics::default(),
            &part.shutdown,
        )
        .await?;
        let address = address_of("manager", manager.addresses())?;
        base.manager = Some(manager.url(address));
        base.authority = manager.authority().cloned();
        self.console = Some(address_of("api", manager.addresses())?);
        manager.serve();
        let (settings, scheduler) = (base.settings("scheduler", Role::Scheduler)?, self.add());
        let DemoProcess {
            metrics,
            health,
            shutdown,
        } = &scheduler;
        let identity = base.identity(&settings, Role::Scheduler, shutdown).await?;
        BoundScheduler::bind(&settings, metrics, health, identity, shutdown)
            .await?
            .serve();
        // Start the seed first, so that mirrors learn of it at once.
        self.seed = Some(self.node(base, "seed", Role::Seed).await?);
        wait_for_nodes(metrics, "seed", 1).await?;
        self.scheduler_metrics = metrics.clone();
        self.add_mirrors(base, mirrors).await
    }

    /// Starts further mirrors with empty stores, and returns when the scheduler knows them.
    pub(super) async fn add_mirrors(
        &mut self,
        base: &DemoBaseSettings<'_>,
        count: u16,
    ) -> anyhow::Result<()> {
        for _ in 0..count {
            let name = format!("node-{}", self.mirrors.len() + 1);
            let node = self.node(base, &name, Role::Mirror).await?;
            self.mirrors.push(node);
        }
        wait_for_nodes(&self.scheduler_metrics, "mirror", self.mirrors.len() as u64).await?;
        for part in &self.parts {
            part.health.ready().await;
        }
        Ok(())
    }

    async fn node(
        &mut self,
        base: &DemoBaseSettings<'_>,
        name: &str,
        role: Role,
    ) -> anyhow::Result<DemoNode> {
        let (mut settings, part) = (base.settings(name, role)?, self.add());
        if base.kept.is_some() && role == Role::Mirror {
            let zone = ZONES[self.mirrors.len() % ZONES.len()];
            settings
                .node
                .labels
                .insert("zone".to_owned(), zone.to_owned());
        }
        let link = DemoThrottledLink::bind(base.link_rate).await?;
        settings.pieces.advertise = Some(link.address().to_string());
        let identity = base.identity(&settings, role, &part.shutdown).await?;
        let mirror = MirrorServer::bind(
            Default::default(),
            &settings,
            &part.metrics,
            &part.health,
            identity,
            &part.shutdown,
        )
        .await?;
        let address = address_of("registry", mirror.addresses())?;
        link.serve(address_of("pieces", mirror.addresses())?, &part.shutdown);
        mirror.serve();
        Ok(DemoNode {
            name: name.to_owned(),
            address,
            metrics: part.metrics,
        })
    }

    /// Stops everything. Nothing runs, and nothing writes, when it returns.
    pub(super) async fn stop(&self) {
        join_all(self.parts.iter().map(|part| part.shutdown.finish(GRACE))).await;
    }
}

impl DemoNode {
    /// The bytes that the node has fetched so far, by source.
    pub(super) fn fetched(&self) -> anyhow::Result<Fetched> {
        let text = self.metrics.encode();
        Ok(Fetched::read(&text.context("metrics cannot be read")?))
    }
}

/// What a cluster needs that keeps running.
#[derive(Debug, Clone)]
pub(super) struct KeptDemo {
    pub(super) admin_password: Secret,
    pub(super) store_capacity: u64,
}

/// What the parts have in common.
#[derive(Debug)]
pub(super) struct DemoBaseSettings<'a> {
    dir: &'a Path,
    upstream: SocketAddr,
    /// Bytes a second that a node sends to its peers; 0 is without limit.
    link_rate: u64,
    /// The manager's URL; `None` until it has started.
    manager: Option<String>,
    authority: Option<Authority>,
    kept: Option<KeptDemo>,
}

impl DemoBaseSettings<'_> {
    /// Parts with their data below `dir`.
    pub(super) fn new(
        dir: &Path,
        upstream: SocketAddr,
        link_rate: u64,
        kept: Option<KeptDemo>,
    ) -> DemoBaseSettings<'_> {
        DemoBaseSettings {
            dir,
            upstream,
            link_rate,
            manager: None,
            authority: None,
            kept,
        }
    }

    /// The defaults of `darner up`, which listens on loopback, with free ports.
    fn settings(&self, name: &str, role: Role) -> anyhow::Result<Settings> {
        let data_dir = self.dir.join(name);
        std::fs::create_dir(&data_dir).context("cannot create a data directory")?;
        let text = data_dir.to_str().context("TMPDIR is not UTF-8")?;
        // Ignore settings files and variables, so that the demo is the same everywhere.
        let sources = Sources {
            flags: vec![
                Flag::named("--data-dir", "data_dir", text),
                Flag::named("--node-id", "node.id", name),
            ],
            ..Sources::default()
        };
        let mut settings = config::load(ProcessCommand::Up, &sources)?;
        settings.mirror.role = role;
        let registry: RegistryName = image::REGISTRY.parse()?;
        settings.registry.listen = ANY_PORT;
        settings.registry.default_upstream = registry.clone();
        let url = format!("http://{}", self.upstream);
        settings.upstreams = vec![UpstreamSettings::new(registry.into(), url, 16)];
        settings.pieces.listen = ANY_PORT;
        settings.scheduler.listen = ANY_PORT;
        settings.manager.listen = ANY_PORT;
        settings.manager.api_listen = ANY_PORT;
        settings.manager.address.clone_from(&self.manager);
        settings.admin.listen = ANY_PORT;
        if let Some(kept) = &self.kept {
            settings.manager.admin_password = Some(kept.admin_password.clone());
            settings.store.capacity = Some(kept.store_capacity);
        }
        Ok(settings)
    }

    async fn identity(
        &self,
        settings: &Settings,
        role: Role,
        shutdown: &ProcessShutdown,
    ) -> anyhow::Result<ProcessIdentity> {
        let authority = self.authority.as_ref();
        let authority = authority.context("the manager has not been started")?;
        let issuer = authority.issuer(role.into(), settings.node.id.clone());
        Ok(ProcessIdentity::issued(issuer, &IdentityMetrics::default(), shutdown).await?)
    }
}

/// The address of the named listener.
fn address_of(
    listener: &str,
    bound: Vec<(&'static str, SocketAddr)>,
) -> anyhow::Result<SocketAddr> {
    let found = bound.into_iter().find(|(name, _)| *name == listener);
    let (_, address) = found.with_context(|| format!("{listener} does not listen"))?;
    Ok(address)
}

/// Waits until the scheduler has sessions with `count` nodes of a role.
async fn wait_for_nodes(scheduler: &MetricsRegistry, role: &str, count: u64) -> anyhow::Result<()> {
    loop {
        let text = scheduler.encode().context("metrics cannot be read")?;
        if sum(&text, "darner_scheduler_hosts", "role", role) >= count {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
