//! A scheduler stops returning a vanished host within five seconds.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::darner::Darner;
use darner_e2e::data::image::TestBlob;
use darner_e2e::peers::simulated_node::SimulatedNode;
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene;
use darner_e2e::wait::WAIT_LIMIT;
use darner_proto::geometry::Geometry;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Join, NodeMessage, SchedulerMessage};
use rustix::process::Signal;
use tokio::time::Instant;

/// How long a scheduler may keep returning a vanished host.
const REMOVAL_LIMIT: Duration = Duration::from_secs(5);
/// How many further lookups must not return the host.
const EXTRA_LOOKUPS: usize = 20;

/// The scheduler's latest replies to a node that looks up and downloads a blob.
struct SchedulerObserver {
    session: SimulatedNode,
    blob: TestBlob,
    last_request: u64,
    holders: BTreeSet<String>,
    parents: BTreeSet<String>,
    owners: BTreeSet<String>,
}

impl SchedulerObserver {
    async fn start(scheduler: &Darner, blob: &TestBlob) -> Result<Self> {
        let address = "127.0.0.1:9".parse()?;
        let session =
            SimulatedNode::open_session(&scheduler.url("scheduler")?, "onlooker", address).await?;
        let keys = Vec::new();
        let listed = NodeMessage::Inventory { keys, listed: true };
        session.send(listed).await?;
        let pieces = Geometry::of(blob.size).pieces();
        let join = Join {
            task: blob.digest,
            size: blob.size,
            repositories: Vec::new(),
            held: PieceSet::empty(pieces),
            lease: None,
            window: None,
        };
        session.send(NodeMessage::Join(join)).await?;
        Ok(Self {
            session,
            blob: blob.clone(),
            last_request: 0,
            holders: BTreeSet::new(),
            parents: BTreeSet::new(),
            owners: BTreeSet::new(),
        })
    }

    /// Looks up the blob's holders, and processes messages until the reply arrives.
    async fn look_up(&mut self) -> Result<()> {
        self.last_request += 1;
        let (request, key) = (self.last_request, self.blob.digest);
        self.session
            .send(NodeMessage::Find {
                request,
                key,
                wanted: darner_proto::scheduler::WantedNodes::Holders,
            })
            .await?;
        loop {
            match self.session.receive().await? {
                SchedulerMessage::Found {
                    request: answered,
                    holders,
                } if answered == request => {
                    self.holders = names(holders.iter().map(|host| &host.id));
                    return Ok(());
                }
                SchedulerMessage::Parents { parents, .. } => {
                    self.parents = names(parents.iter().map(|parent| &parent.host.id));
                }
                SchedulerMessage::Members(owners) => {
                    self.owners = names(owners.iter().map(|host| &host.id));
                }
                _ => {}
            }
        }
    }

    fn names(&self, host: &str) -> bool {
        let replies = [&self.holders, &self.parents, &self.owners];
        replies.iter().any(|reply| reply.contains(host))
    }

    /// Polls until `condition` holds, and returns the time elapsed since `since`.
    async fn until(
        &mut self,
        since: Instant,
        what: &str,
        condition: impl Fn(&Self) -> bool,
    ) -> Result<Duration> {
        loop {
            self.look_up().await?;
            if condition(self) {
                return Ok(since.elapsed());
            }
            ensure!(
                since.elapsed() < WAIT_LIMIT,
                "{what}: holders {:?}, parents {:?}, owners {:?}",
                self.holders,
                self.parents,
                self.owners
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Checks that `host`, which vanished at `since`, disappears from all replies in time and does
    /// not return.
    async fn check_disappears(&mut self, host: &str, since: Instant) -> Result<()> {
        let after = self
            .until(since, "the host is still listed", |all| !all.names(host))
            .await?;
        println!("{host}: out of every answer after {after:?}");
        ensure!(after <= REMOVAL_LIMIT, "{host} was listed for {after:?}");
        for _ in 0..EXTRA_LOOKUPS {
            self.look_up().await?;
            ensure!(!self.names(host), "{host} is listed again");
        }
        Ok(())
    }
}

fn names<'a>(ids: impl Iterator<Item = &'a darner_proto::id::HostId>) -> BTreeSet<String> {
    ids.map(ToString::to_string).collect()
}

mod timed {
    use super::*;

    #[test]
    fn a_killed_or_stopped_host_disappears_from_replies_within_five_seconds() {
        scene::run("vanish", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let mut cluster =
                TestCluster::start(scene, &upstream, seeds(2).mirrors(4).plain()).await?;
            let image = &upstream.images.small;
            cluster.pull_everywhere(image).await?;
            let blob = image.blobs.iter().max_by_key(|blob| blob.size);
            let blob = blob.context("an image without blobs")?;
            let mut observer = SchedulerObserver::start(&cluster.scheduler, blob).await?;
            let mirrors = ["mirror-1", "mirror-2", "mirror-3", "mirror-4"];
            observer
                .until(Instant::now(), "not all hosts are listed yet", |all| {
                    let owners = ["seed-1", "seed-2"]
                        .iter()
                        .all(|id| all.owners.contains(*id));
                    let held = mirrors.iter().all(|id| all.holders.contains(*id));
                    owners && held && mirrors.iter().all(|id| all.parents.contains(*id))
                })
                .await?;

            // A killed process closes its connections.
            cluster.mirrors[0].kill()?;
            observer
                .check_disappears("mirror-1", Instant::now())
                .await?;
            // A stopped process keeps its connections open, but sends nothing.
            for stopped in [&cluster.mirrors[1], &cluster.seeds[0]] {
                stopped.signal(Signal::STOP)?;
                observer
                    .check_disappears(stopped.name(), Instant::now())
                    .await?;
            }
            // A host that comes back is returned again.
            cluster.mirrors[1].signal(Signal::CONT)?;
            observer
                .until(Instant::now(), "the host is not listed again", |all| {
                    all.holders.contains("mirror-2") && all.parents.contains("mirror-2")
                })
                .await?;
            Ok(())
        });
    }
}
