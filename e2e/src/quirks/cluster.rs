//! The axis "state of the cluster": the registry is well, and something else is not.

mod firewall;
mod lying_scheduler;
mod origin;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use rustix::process::Signal;

pub use firewall::{ClosedPorts, Packets};
pub use lying_scheduler::{LyingScheduler, SchedulerLie};
pub use origin::{ContentKind, Origin, SeedsWay};

use crate::cluster;
use crate::darner::{Darner, TestSettings};
use crate::members;
use crate::scene::Scene;

/// The mirrors of a cluster, which pull at the same time.
const MIRRORS: usize = 2;

#[derive(Debug, Clone, Copy)]
pub enum ClusterLayout {
    /// A manager, a scheduler and this many seeds.
    Seeds(usize),
    Gossip,
    /// A scheduler that follows a script, in plain text.
    Lying(SchedulerLie),
}

/// What breaks after the cluster has formed.
#[derive(Debug, Clone, Copy)]
pub enum ClusterFault {
    None,
    /// A firewall closes the ports for pieces of all nodes.
    Ports(Packets),
    SeedPorts(Packets),
    /// The processes are stopped, and their connections stay open.
    SilentSeeds,
    SilentScheduler,
    /// The seeds have another way to the registry than the mirrors.
    Seeds(SeedsWay),
}

/// A running cluster that can be broken.
#[derive(Debug, Default)]
pub struct BreakableCluster {
    pub mirrors: Vec<Darner>,
    pub seeds: Vec<Darner>,
    /// The manager and the scheduler.
    pub servers: Option<(Darner, Darner)>,
    pub closed: Option<ClosedPorts>,
}

impl BreakableCluster {
    pub async fn start(scene: &Scene, layout: ClusterLayout, origin: &Origin) -> Result<Self> {
        let mut cluster = Self::default();
        let mirrors = node_settings(scene, origin, "mirror", MIRRORS)?;
        match layout {
            ClusterLayout::Seeds(seeds) => {
                let settings = cluster::manager_settings(scene)?;
                let manager = Darner::start(scene, "manager", "manager", &settings).await?;
                let scheduler = cluster::add_scheduler(scene, &manager, "scheduler").await?;
                let join = async |role: &str, nodes: Vec<(String, TestSettings)>| {
                    try_join_all(nodes.into_iter().map(async |(name, settings)| {
                        cluster::join_with(scene, &manager, settings, role, &name).await
                    }))
                    .await
                };
                cluster.seeds = join("seed", node_settings(scene, origin, "seed", seeds)?).await?;
                cluster.mirrors = join("mirror", mirrors).await?;
                cluster::wait_for_nodes(&scheduler, seeds + MIRRORS).await?;
                cluster.servers = Some((manager, scheduler));
            }
            ClusterLayout::Gossip => {
                let key = members::key(scene)?.display().to_string();
                for (name, settings) in mirrors {
                    let settings = settings.set("identity.cluster_key_file", key.as_str());
                    let settings = members::gossiping(settings, cluster.mirrors.first())?;
                    let member = Darner::start(scene, &name, "mirror", &settings).await?;
                    cluster.mirrors.push(member);
                }
                members::settled(&cluster.mirrors.iter().collect::<Vec<_>>()).await?;
            }
            ClusterLayout::Lying(lie) => {
                let scheduler = LyingScheduler::start(lie).await?;
                for (name, settings) in mirrors {
                    let mirror = scheduler.add_mirror(scene, &name, settings).await?;
                    cluster.mirrors.push(mirror);
                }
            }
        }
        Ok(cluster)
    }

    pub async fn inject(&mut self, fault: ClusterFault, origin: &Origin) -> Result<()> {
        match fault {
            ClusterFault::None => {}
            ClusterFault::Ports(packets) => {
                let nodes = self.seeds.iter().chain(&self.mirrors);
                self.closed = Some(ClosedPorts::of(nodes, packets)?);
            }
            ClusterFault::SeedPorts(packets) => {
                self.closed = Some(ClosedPorts::of(&self.seeds, packets)?);
            }
            ClusterFault::SilentSeeds => {
                for seed in &self.seeds {
                    seed.signal(Signal::STOP)?;
                }
            }
            ClusterFault::SilentScheduler => {
                let (_, scheduler) = self.servers.as_ref().context("no scheduler")?;
                scheduler.signal(Signal::STOP)?;
            }
            ClusterFault::Seeds(way) => origin.change_for_seeds(way).await,
        }
        Ok(())
    }
}

/// The names and settings of `count` nodes of a role.
fn node_settings(
    scene: &Scene,
    origin: &Origin,
    role: &str,
    count: usize,
) -> Result<Vec<(String, TestSettings)>> {
    let names = (1..=count).map(|number| format!("{role}-{number}"));
    let nodes = names.map(|name| {
        let settings = cluster::settings_without_upstream(scene, &name)?;
        Ok((name, origin.configure(settings, role == "seed")))
    });
    nodes.collect()
}
