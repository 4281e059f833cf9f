//! The members of a simulated cluster, each started as `darner` starts it. They have default
//! settings, and share a cluster key unless an event has given them another
//! [identity](crate::identity).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use darner_e2e::data::image::TestImage;
use darner_manager::images::outage::ForecastNode;
use darner_manager::membership::MemberKey;
use darner_mirror::server::{MirrorProcess, MirrorServer, RuntimeSettings};
use darner_proto::id::Role;
use darner_proto_reports::outage::report::OutageReport;
use darner_proto_reports::outage::runtimes::{RuntimeCover, RuntimeCovers};
use darner_scheduler::server::BoundScheduler;
use darner_service::clock::now_seconds;
use darner_service::health::ProcessHealth;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::{CertificateSource, IdentityMetrics, ProcessIdentity};
use darner_service_settings::Settings;
use darner_service_settings::config::{self, ProcessCommand, Sources};
use tempfile::TempDir;

use crate::event::{
    Disturbance, DrawnNode, FOREIGN, HUB, Member, Opening, REGISTRIES, RuntimeKind, RuntimeSetup,
    Topology,
};
use crate::identity::{CLUSTER_KEY, EXPIRED_AGE_SECONDS, FixedCertificate};
use crate::registry::CACHE_PREFIX;
use crate::runtime::AgingRuntime;
use crate::sidecar::SimulatedSidecar;
use crate::simulation::{OutsideServers, Pace, Simulation};

/// Has room for all images of a history, except the fillers.
pub(super) const SMALL_STORE: usize = 4 << 20;
pub(super) const FRONT_END: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 5000);
const SCHEDULER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 1, 1));
const PIECES_PORT: u16 = 4001;
const SCHEDULER_PORT: u16 = 4002;
/// The default of `[shutdown] grace`.
const GRACE: Duration = Duration::from_secs(30);

/// Fields are dropped in this order, so the stores are closed before their files are removed.
pub(super) struct AgingNodes {
    members: BTreeMap<Member, RunningMember>,
    /// The addresses of the members that are [stopped](Disturbance::Stopped).
    stopped: BTreeMap<Member, IpAddr>,
    /// The members whose `url` names a cache.
    behind_cache: BTreeSet<Member>,
    sidecars: BTreeMap<DrawnNode, Arc<SimulatedSidecar>>,
    /// The settings of the members that do not use the cluster key.
    identities: BTreeMap<Member, String>,
    scheduler: Option<ProcessShutdown>,
    pub(super) simulation: Simulation,
    pub(super) runtimes: BTreeMap<DrawnNode, AgingRuntime>,
    pub(super) topology: Topology,
    opening: Opening,
    /// The registry that the liar takes the foreign one for.
    lied_about: Option<&'static str>,
    last_address: u8,
    folder: TempDir,
}

struct RunningMember {
    address: IpAddr,
    shutdown: ProcessShutdown,
    metrics: MetricsRegistry,
    outage_report: Box<dyn Fn() -> OutageReport + Send + Sync>,
}

impl AgingNodes {
    /// Starts the scheduler and the seeds, if the topology has them.
    pub(super) fn start(
        topology: Topology,
        opening: Opening,
        servers: Arc<dyn OutsideServers>,
    ) -> Result<Self> {
        let mut nodes = Self {
            members: BTreeMap::new(),
            stopped: BTreeMap::new(),
            behind_cache: BTreeSet::new(),
            sidecars: BTreeMap::new(),
            identities: BTreeMap::new(),
            scheduler: None,
            simulation: Simulation::new(servers)?,
            runtimes: BTreeMap::new(),
            topology,
            opening,
            lied_about: None,
            last_address: 0,
            folder: tempfile::tempdir()?,
        };
        fs::write(nodes.path("cluster.key"), CLUSTER_KEY)?;
        if topology != Topology::WithoutServers {
            nodes.restart_scheduler()?;
        }
        for seed in topology.seeds() {
            nodes.start_at_new_address(seed)?;
        }
        Ok(nodes)
    }

    pub(super) fn path(&self, name: impl ToString) -> PathBuf {
        self.folder.path().join(name.to_string())
    }

    pub(super) fn join(&mut self, node: DrawnNode, runtime: AgingRuntime) -> Result<()> {
        self.runtimes.insert(node, runtime);
        self.start_at_new_address(Member::Mirror(node))?;
        if node.setup == RuntimeSetup::Sidecar {
            let mirror = self.front_end(Member::Mirror(node));
            let sidecar = self
                .simulation
                .run(async { SimulatedSidecar::start(mirror) });
            self.sidecars.insert(node, Arc::new(sidecar));
        }
        Ok(())
    }

    pub(super) fn sidecar(&self, node: DrawnNode) -> Option<Arc<SimulatedSidecar>> {
        self.sidecars.get(&node).cloned()
    }

    pub(super) fn start_liar(&mut self, registry: &'static str) -> Result<()> {
        if self.lied_about.replace(registry).is_none() {
            self.start_at_new_address(Member::Liar)?;
        }
        Ok(())
    }

    pub(super) fn leave(&mut self, node: DrawnNode) -> Result<()> {
        self.runtimes.remove(&node);
        self.sidecars.remove(&node);
        self.stop(Member::Mirror(node)).map(drop)
    }

    pub(super) fn restart(&mut self, member: Member) -> Result<()> {
        let address = self.stop(member)?;
        self.start_member(member, address)
    }

    pub(super) fn keep_stopped(&mut self, member: Member) -> Result<()> {
        let address = self.stop(member)?;
        self.stopped.insert(member, address);
        Ok(())
    }

    pub(super) fn start_again(&mut self, member: Member) -> Result<()> {
        let address = self.stopped.remove(&member).context("the member runs")?;
        self.start_member(member, address)
    }

    /// Restarts the member with a `url` that names a cache, or the registry itself.
    pub(super) fn set_cache(&mut self, member: Member, has_cache: bool) -> Result<()> {
        if has_cache {
            self.behind_cache.insert(member);
        } else {
            self.behind_cache.remove(&member);
        }
        self.restart(member)
    }

    pub(super) fn replace_seed(&mut self, seed: Member, keeps_store: bool) -> Result<()> {
        let address = self.members.remove(&seed).context("no such seed")?.address;
        self.simulation.kill(address);
        if !keeps_store {
            fs::remove_dir_all(self.path(seed))?;
            self.identities.remove(&seed);
        }
        self.start_at_new_address(seed)
    }

    pub(super) fn restart_scheduler(&mut self) -> Result<()> {
        if let Some(shutdown) = self.scheduler.take() {
            self.simulation.run(shutdown.finish(GRACE));
            self.simulation.kill(SCHEDULER);
        }
        let text =
            self.shared_key() + &format!("scheduler.listen = '{SCHEDULER}:{SCHEDULER_PORT}'\n");
        let settings = self.settings(ProcessCommand::Scheduler, "scheduler", &text)?;
        let start = start_scheduler(settings);
        self.scheduler = Some(self.simulation.start("scheduler", SCHEDULER, start)??);
        Ok(())
    }

    /// Restarts the member with a certificate that no process renews.
    pub(super) fn fix_certificate(&mut self, member: Member, is_expired: bool) -> Result<()> {
        let address = self.stop(member)?;
        let age = if is_expired { EXPIRED_AGE_SECONDS } else { 0 };
        let certificate = FixedCertificate {
            id: &member.to_string(),
            role: role(member),
            issued_at: self.simulation.run(async { now_seconds() }) - age,
            data_dir: &self.path(member),
        };
        let settings = match self.topology {
            Topology::WithoutServers => certificate.in_files()?,
            _ => certificate.of_missing_manager((SCHEDULER, SCHEDULER_PORT).into())?,
        };
        self.identities.insert(member, settings);
        self.start_member(member, address)
    }

    pub(super) fn renew_certificate(&mut self, member: Member) -> Result<()> {
        self.identities.remove(&member);
        self.restart(member)
    }

    pub(super) fn disturb(&mut self, member: Member, how: Option<Disturbance>) {
        let address = self.members[&member].address;
        let pace = match how {
            Some(Disturbance::Slow(stall)) => Pace::Slow(stall),
            Some(Disturbance::Frozen) => Pace::Frozen,
            _ => Pace::Normal,
        };
        self.simulation.set_pace(address, pace);
        let is_partitioned = how == Some(Disturbance::Partitioned);
        self.simulation
            .network
            .set_partitioned(address, is_partitioned);
    }

    pub(super) fn front_end(&self, mirror: Member) -> SocketAddr {
        let running = self.members.get(&mirror).map(|it| it.address);
        (
            running.unwrap_or_else(|| self.stopped[&mirror]),
            FRONT_END.port(),
        )
            .into()
    }

    pub(super) fn has_evicted(&self, node: DrawnNode) -> bool {
        let metrics = self.members[&Member::Mirror(node)]
            .metrics
            .encode()
            .unwrap_or_default();
        let mut lines = metrics.lines();
        lines.any(|it| it.starts_with("darner_store_evictions_total") && !it.ends_with(" 0"))
    }

    /// Whether the member's store has files for all of a public image.
    pub(super) fn stores(&self, member: Member, image: &TestImage) -> bool {
        let folder = self.path(member).join("store/blobs/sha256");
        let mut blobs = image.manifests.iter().chain(&image.blobs);
        blobs.all(|blob| folder.join(blob.digest.hex()).exists())
    }

    /// What a manager would know of the members.
    pub(super) fn reports(&self) -> Result<Vec<ForecastNode>> {
        let node = |(member, running): (&Member, &RunningMember)| {
            let report = self
                .simulation
                .within(running.address, &running.outage_report);
            Ok(ForecastNode {
                key: MemberKey {
                    role: role(*member),
                    id: member.to_string().parse()?,
                },
                cluster: String::new(),
                is_up: true,
                has_scheduler: true,
                report: Some(Arc::new(report.into())),
            })
        };
        self.members.iter().map(node).collect()
    }

    /// Returns its address.
    fn stop(&mut self, member: Member) -> Result<IpAddr> {
        let running = self.members.remove(&member).context("no such member")?;
        self.simulation.run(running.shutdown.finish(GRACE));
        self.simulation.kill(running.address);
        Ok(running.address)
    }

    fn start_at_new_address(&mut self, member: Member) -> Result<()> {
        self.last_address += 1;
        self.start_member(member, [10, 0, 0, self.last_address].into())
    }

    fn start_member(&mut self, member: Member, address: IpAddr) -> Result<()> {
        fs::create_dir_all(self.path(member))?;
        if let Member::Mirror(node) = member {
            self.runtimes[&node].list_images(&self.path(member))?;
        }
        let (name, text) = (member.to_string(), self.member_settings(member, address)?);
        let start = start_mirror(member, self.settings(ProcessCommand::Mirror, &name, &text)?);
        let running = self.simulation.start(&name, address, start)?;
        self.members.insert(member, running.context(name)?);
        Ok(())
    }

    fn member_settings(&self, member: Member, address: IpAddr) -> Result<String> {
        let identity = self.identities.get(&member);
        let mut text = identity.cloned().unwrap_or_else(|| self.shared_key());
        writeln!(text, "mirror.role = '{}'", role(member))?;
        writeln!(text, "registry.listen = '{FRONT_END}'")?;
        writeln!(text, "pieces.listen = '{address}:{PIECES_PORT}'")?;
        if self.opening.covers(member) {
            writeln!(text, "registry.open_in_outage = ['{}']", Opening::PATTERN)?;
        }
        if self.topology == Topology::WithoutServers {
            let others = self.members.values();
            let others = Vec::from_iter(others.map(|it| format!("{}:{PIECES_PORT}", it.address)));
            writeln!(text, "gossip = {{ enabled = true, join = {others:?} }}")?;
            writeln!(text, "scheduler.listen = '{address}:{SCHEDULER_PORT}'")?;
        } else if identity.is_none() {
            writeln!(
                text,
                "scheduler.addresses = ['https://{SCHEDULER}:{SCHEDULER_PORT}']"
            )?;
        }
        // The real disk may be nearly full, and the scrub's thread waits in real time.
        writeln!(text, "store.keep_free = 0\nstore.scrub_every = '0s'")?;
        let mut capacity = 1 << 30;
        if let Member::Mirror(node) = member {
            if let Some(folder) = self.runtimes[&node].folder() {
                writeln!(text, "store.runtime_content = {folder:?}")?;
            }
            if node.runtime == RuntimeKind::DiscardingContainerd {
                capacity = SMALL_STORE;
            }
        }
        writeln!(text, "store.capacity = {capacity}")?;
        for registry in REGISTRIES {
            let lies = member == Member::Liar && self.lied_about == Some(registry);
            let host = if lies { FOREIGN } else { registry };
            let has_cache = self.behind_cache.contains(&member);
            let cache = if has_cache { CACHE_PREFIX } else { "" };
            writeln!(
                text,
                "[[upstream]]\nname = '{registry}'\nurl = 'https://{cache}{host}'"
            )?;
            writeln!(text, "public_registry = {}", registry == HUB)?;
        }
        Ok(text)
    }

    fn shared_key(&self) -> String {
        format!(
            "identity.cluster_key_file = {:?}\n",
            self.path("cluster.key")
        )
    }

    fn settings(&self, command: ProcessCommand, name: &str, text: &str) -> Result<Settings> {
        let data = self.path(name);
        let file = self.path(format!("{name}.toml"));
        let common = format!("data_dir = {data:?}\nnode.id = '{name}'");
        fs::write(&file, format!("{common}\n{text}"))?;
        let sources = Sources {
            file: Some(file),
            ..Sources::default()
        };
        Ok(config::load(command, &sources)?)
    }
}

impl RuntimeSettings for RuntimeSetup {
    fn covers(&self) -> RuntimeCovers {
        RuntimeCovers::for_all(match self {
            Self::Named | Self::Sidecar => RuntimeCover::HeldTags,
            Self::FirstEntryOnly => RuntimeCover::NeedsFlag,
        })
    }
}

fn role(member: Member) -> Role {
    match member {
        Member::Mirror(_) | Member::Liar => Role::Mirror,
        Member::Seed(_) => Role::Seed,
    }
}

async fn start_scheduler(settings: Settings) -> Result<ProcessShutdown> {
    let (metrics, health, shutdown) = Default::default();
    let counted = IdentityMetrics::registered(&metrics);
    let identity = ProcessIdentity::open(&settings, Role::Scheduler, &counted, &shutdown).await?;
    let scheduler = BoundScheduler::bind(&settings, &metrics, &health, identity, &shutdown);
    scheduler.await?.serve();
    Ok(shutdown)
}

async fn start_mirror(member: Member, settings: Settings) -> Result<RunningMember> {
    let (metrics, health, shutdown): (_, ProcessHealth, _) = Default::default();
    let (counted, role) = (IdentityMetrics::registered(&metrics), settings.mirror.role);
    let source = CertificateSource::new(&settings, role, None)?;
    let identity = source.start(&counted, &health, &shutdown).await?;
    if settings.gossip.enabled {
        BoundScheduler::bind_embedded(&settings, &metrics, &health, identity.clone(), &shutdown)
            .await?
            .serve();
    }
    let process = MirrorProcess::default();
    let mirror = MirrorServer::bind(process, &settings, &metrics, &health, identity, &shutdown);
    let mut mirror = mirror.await?;
    if let Member::Mirror(node) = member {
        mirror.report_runtimes(Arc::new(node.setup));
    }
    let outage_report = mirror.outage_reporter();
    mirror.serve();
    Ok(RunningMember {
        address: settings.pieces.listen.ip(),
        shutdown,
        metrics,
        outage_report,
    })
}
