//! The processes of an aging cluster. They share one fake clock.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use darner_e2e::cluster::clock::Clock;
use darner_e2e::cluster::{self, members};
use darner_e2e::commands::operator;
use darner_e2e::darner::{self, Darner, TestSettings};
use darner_e2e::data::image::TestImage;
use darner_e2e::machine;
use darner_e2e::scene::Scene;

use super::event::{DrawnNode, HUB, Opening, RuntimeKind, Topology};
use super::runtime::AgingRuntime;

/// Has room for all images of a history, except the fillers.
pub(super) const SMALL_STORE: usize = 4 << 20;
/// Shows each renewal, also one that a seed answers from its records.
const LOG_FILTER: &str = "info,darner_mirror_content::renewals=debug,darner_mirror_content::outage=debug,darner_mirror_resolve=debug";

pub(super) struct AgingNodes<'a> {
    scene: &'a Scene,
    /// The name and URL of each registry.
    upstreams: Vec<(&'static str, String)>,
    opening: Opening,
    clock: Clock,
    /// How far the clock is ahead of the real time.
    pub(super) ahead: Duration,
    /// The manager and the scheduler.
    servers: Option<(Darner, Darner)>,
    seed: Option<Darner>,
    started_seeds: usize,
    mirrors: BTreeMap<DrawnNode, (Darner, AgingRuntime)>,
}

impl<'a> AgingNodes<'a> {
    /// Starts the servers and the seed, if the topology has them.
    pub(super) async fn start(
        scene: &'a Scene,
        topology: Topology,
        opening: Opening,
        upstreams: Vec<(&'static str, String)>,
    ) -> Result<Self> {
        let mut nodes = Self {
            scene,
            upstreams,
            opening,
            clock: Clock::new(scene, "cluster")?,
            ahead: Duration::ZERO,
            servers: None,
            seed: None,
            started_seeds: 0,
            mirrors: BTreeMap::new(),
        };
        if topology != Topology::WithoutServers {
            nodes.start_servers().await?;
        }
        if topology == Topology::WithSeed {
            nodes.replace_seed().await?;
        }
        Ok(nodes)
    }

    async fn start_servers(&mut self) -> Result<()> {
        let scene = self.scene;
        let settings = cluster::manager_settings(scene)?;
        let manager = self.start_process("manager", "manager", &settings).await?;
        operator::set_up(scene, &manager)?;
        // The usual tokens would expire before the last node joins.
        for role in ["seed", "mirror"] {
            let role_flag = format!("--role={role}");
            let create = ["token", "create", &role_flag, "--uses=100", "--expires=60d"];
            let path = scene.path(format!("{role}.token"));
            std::fs::write(path, manager.manage(&create)?)?;
        }
        let name = "scheduler";
        let settings = cluster::node(scene, name)?.set("scheduler.listen", machine::fixed_port()?);
        let settings = cluster::member_settings(scene, &manager, settings, name)?;
        self.servers = Some((manager, self.start_process(name, name, &settings).await?));
        Ok(())
    }

    pub(super) async fn join(&mut self, node: DrawnNode, runtime: AgingRuntime) -> Result<()> {
        let name = node.to_string();
        let mut settings = self.settings(&name, "mirror")?;
        if self.opening.covers(node) {
            settings = settings.set("registry.open_in_outage", vec![Opening::PATTERN]);
        }
        if let Some(folder) = runtime.folder() {
            settings = settings.set("store.runtime_content", folder.display().to_string());
        }
        if node.runtime == RuntimeKind::DiscardingContainerd {
            settings = settings.set("store.capacity", SMALL_STORE as i64);
        }
        runtime.list_images(&self.scene.path(format!("data-{node}")))?;
        let mirror = self.start_process(&name, "mirror", &settings).await?;
        self.mirrors.insert(node, (mirror, runtime));
        self.until_connected().await
    }

    pub(super) async fn leave(&mut self, node: DrawnNode) -> Result<()> {
        let (mut mirror, _) = self.mirrors.remove(&node).context("no such node")?;
        mirror.stop().await?;
        self.until_connected().await
    }

    pub(super) async fn restart(&mut self, node: DrawnNode) -> Result<()> {
        let (command, scene) = (self.command()?, self.scene);
        let others = self.contacts(Some(node))?;
        let (mirror, runtime) = self.node(node)?;
        mirror.stop().await?;
        runtime.list_images(&scene.path(format!("data-{node}")))?;
        // The members that it first joined through may have left.
        let path = scene.path(format!("{node}.toml"));
        let mut settings: toml::Table = std::fs::read_to_string(&path)?.parse()?;
        if let Some(gossip) = settings.get_mut("gossip") {
            gossip["join"] = others.into();
        }
        std::fs::write(path, settings.to_string())?;
        mirror.restart_by(command).await?;
        self.until_connected().await
    }

    pub(super) async fn restart_seed(&mut self) -> Result<()> {
        let command = self.command()?;
        let seed = self.seed.as_mut().context("no seed")?;
        seed.stop().await?;
        seed.restart_by(command).await?;
        self.until_connected().await
    }

    pub(super) async fn replace_seed(&mut self) -> Result<()> {
        if let Some(mut old) = self.seed.take() {
            old.stop().await?;
        }
        self.started_seeds += 1;
        let name = format!("seed-{}", self.started_seeds);
        let settings = self.settings(&name, "seed")?;
        self.seed = Some(self.start_process(&name, "mirror", &settings).await?);
        self.until_connected().await
    }

    pub(super) async fn advance_clock(&mut self, by: Duration) -> Result<()> {
        self.ahead += by;
        self.clock.set_ahead(self.ahead)?;
        // A process notices the new time only when something wakes it.
        let servers = self.servers.iter().flat_map(|(one, other)| [one, other]);
        for process in servers.chain(self.members()) {
            // The jump may time this very connection out.
            let _ = process.admin("/healthz").await;
        }
        Ok(())
    }

    /// Sessions end when a node stops, and when the clock jumps.
    pub(super) async fn until_connected(&self) -> Result<()> {
        let members = Vec::from_iter(self.members());
        match &self.servers {
            Some((_, scheduler)) => cluster::wait_for_nodes(scheduler, members.len()).await,
            None => members::settled(&members).await,
        }
    }

    pub(super) fn mirror(&self, node: DrawnNode) -> Result<&Darner> {
        Ok(&self.mirrors.get(&node).context("no such node")?.0)
    }

    pub(super) fn node(&mut self, node: DrawnNode) -> Result<&mut (Darner, AgingRuntime)> {
        self.mirrors.get_mut(&node).context("no such node")
    }

    pub(super) fn seed_stores(&self, image: &TestImage) -> bool {
        let folder = format!("data-seed-{}/store/blobs/sha256", self.started_seeds);
        let mut blobs = image.manifests.iter().chain(&image.blobs);
        blobs.all(|blob| self.scene.path(&folder).join(blob.digest.hex()).exists())
    }

    pub(super) fn logged_bytes(&self) -> usize {
        self.members().map(|member| member.output().len()).sum()
    }

    fn members(&self) -> impl Iterator<Item = &Darner> {
        let mirrors = self.mirrors.values().map(|(mirror, _)| mirror);
        self.seed.iter().chain(mirrors)
    }

    /// The addresses through which a member joins by gossip.
    fn contacts(&self, except: Option<DrawnNode>) -> Result<Vec<String>> {
        let mirrors = self.mirrors.iter();
        let others = mirrors.filter(|(node, _)| Some(**node) != except);
        others
            .map(|(_, (mirror, _))| Ok(mirror.address("pieces")?.to_string()))
            .collect()
    }

    fn settings(&self, name: &str, role: &str) -> Result<TestSettings> {
        let mut settings = cluster::settings_without_upstream(self.scene, name)?;
        for (registry, url) in &self.upstreams {
            settings = settings
                .upstream(registry, url)
                .of_upstream("public_registry", *registry == HUB);
        }
        settings = settings.set("log.filter", LOG_FILTER);
        if let Some((manager, _)) = &self.servers {
            let settings = settings.set("mirror.role", role);
            return cluster::member_settings(self.scene, manager, settings, role);
        }
        let settings = members::gossiping(members::with_key(self.scene, settings)?, None)?;
        Ok(settings.set("gossip.join", self.contacts(None)?))
    }

    async fn start_process(
        &self,
        name: &str,
        subcommand: &str,
        settings: &TestSettings,
    ) -> Result<Darner> {
        Darner::start_by(self.scene, name, subcommand, settings, self.command()?).await
    }

    fn command(&self) -> Result<Command> {
        let mut command = darner::command()?;
        self.clock.apply_to(&mut command);
        Ok(command)
    }
}
