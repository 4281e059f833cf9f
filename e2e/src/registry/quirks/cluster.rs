//! The axis "state of the cluster": the registry is well, and something else is not.

mod firewall;
mod lying_scheduler;
mod origin;

use anyhow::{Context as _, Result};
use rustix::process::Signal;

pub use firewall::{ClosedPorts, Packets};
pub use lying_scheduler::{LyingScheduler, SchedulerLie};
pub use origin::{ContentKind, Origin, SeedsWay};

use crate::cluster::{TestCluster, seeds, settings_without_upstream};
use crate::darner::Darner;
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
        let with_seeds = |count| {
            TestCluster::builder(scene, seeds(count).mirrors(MIRRORS))
                .settings(|name, settings| origin.configure(settings, name.starts_with("seed")))
        };
        match layout {
            ClusterLayout::Seeds(count) => {
                let started = with_seeds(count).start().await?;
                cluster.seeds = started.seeds;
                cluster.mirrors = started.mirrors;
                cluster.servers = Some((started.manager, started.scheduler));
            }
            ClusterLayout::Gossip => {
                cluster.mirrors = with_seeds(0).start_without_servers().await?
            }
            ClusterLayout::Lying(lie) => {
                let scheduler = LyingScheduler::start(lie).await?;
                for number in 1..=MIRRORS {
                    let name = format!("mirror-{number}");
                    let settings =
                        origin.configure(settings_without_upstream(scene, &name)?, false);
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
