//! Drives [`crate::membership`]: gives it the clock, publishes configurations to all subscribers
//! and returns the other results to the caller.
//!
//! Everything here answers from memory. The database writer ([`crate::database::members_writer`])
//! stores [`Members::snapshot`] when [`Members::changes`] changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::{Host, HostId};
use darner_proto::manager::Configuration;
use darner_proto::trust::Trust;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::clusters::assignment::ClusterSet;
use crate::membership::roster::{Departure, RosterChanges};
use crate::membership::{
    EventTime, MemberKey, MembershipAction, MembershipEvent, MembershipRefusal, MembershipSnapshot,
    MembershipState, ROLES, RemoteMembers, Timing,
};
use crate::metrics::ManagerMetrics;

/// How often deadlines are checked; a dead host is dropped at most this much late.
const TICK: Duration = Duration::from_millis(500);

/// The cluster's members. Clones share them.
#[derive(Debug, Clone)]
pub struct Members {
    shared: Arc<MembersShared>,
}

#[derive(Debug)]
struct MembersShared {
    membership: Mutex<MembershipState>,
    started_at: Instant,
    published: watch::Sender<Arc<Configuration>>,
    settled: watch::Sender<bool>,
    /// Counts changes to store. Only the latest matters: one write stores them all.
    changes: watch::Sender<u64>,
    metrics: ManagerMetrics,
}

#[derive(Debug)]
pub struct ConfigurationWatch {
    /// Becomes `true` when members had time to report after a start.
    pub settled: watch::Receiver<bool>,
    /// Whether the subscriber has to wait for `settled` before its first configuration.
    pub waits: bool,
    pub published: watch::Receiver<Arc<Configuration>>,
}

impl Members {
    /// Starts from the stored members; `remote`: other managers over the database may hear them.
    pub fn new(
        snapshot: MembershipSnapshot,
        remote: bool,
        timing: Timing,
        metrics: ManagerMetrics,
    ) -> Self {
        let started_at = Instant::now();
        let membership = MembershipState::new(snapshot, remote, timing, time(started_at));
        let published = watch::Sender::new(membership.published().clone());
        let members = Self {
            shared: Arc::new(MembersShared {
                membership: Mutex::new(membership),
                started_at,
                published,
                settled: watch::Sender::new(false),
                changes: watch::Sender::new(0),
                metrics,
            }),
        };
        members.update_metrics(&members.read());
        members
    }

    /// Registers a host and returns its keep-alive interval.
    ///
    /// # Errors
    /// The limit of hosts in its role is reached.
    pub fn register(&self, host: Host) -> Result<Duration, MembershipRefusal> {
        let role = host.role;
        let actions = self.apply(MembershipEvent::Register(host));
        refusal(&actions)?;
        self.shared.metrics.registrations.inc();
        Ok(self.read().keep_alive_interval(role))
    }

    /// Notes a host's keep-alive and returns the interval to the next one; `None` if it is not a
    /// member.
    pub fn keep_alive(&self, key: MemberKey) -> Option<Duration> {
        let role = key.role;
        let unknown = self
            .apply(MembershipEvent::KeepAlive(key))
            .contains(&MembershipAction::Unknown);
        (!unknown).then(|| self.read().keep_alive_interval(role))
    }

    /// Removes a host that shuts down.
    pub fn deregister(&self, key: MemberKey) {
        self.apply(MembershipEvent::Deregister(key));
    }

    /// Takes an absent node out of the cluster's count. It counts again if it returns.
    pub fn leave(&self, id: HostId, why: &str) {
        tracing::info!(host = %id, why, "a node has left for good");
        self.apply(MembershipEvent::Leave(id));
    }

    pub fn roster_stored(&self, written: RosterChanges) {
        self.apply(MembershipEvent::RosterStored(written));
    }

    pub fn roster_read(&self, stored: Vec<Departure>) {
        self.apply(MembershipEvent::RosterRead(stored));
    }

    /// Publishes the trusted CAs and revocations, if they changed.
    pub fn trust(&self, trust: Trust) {
        if *self.read().published().trust != trust {
            self.apply(MembershipEvent::Trust(trust));
        }
    }

    /// Replaces the clusters that hosts are divided into.
    pub fn set_clusters(&self, clusters: ClusterSet) {
        self.apply(MembershipEvent::SetClusters(clusters));
    }

    /// Updates the members that other managers over the same database hear.
    pub fn update_remote(&self, remote: RemoteMembers) {
        self.apply(MembershipEvent::RemoteMembers(remote));
    }

    /// Subscribes a member that holds `known_version` to the configuration.
    ///
    /// # Errors
    /// No manager can have published that version.
    pub fn watch(&self, known_version: u64) -> Result<ConfigurationWatch, MembershipRefusal> {
        // Subscribe before deciding, so that no change is missed in between.
        let settled = self.shared.settled.subscribe();
        let published = self.shared.published.subscribe();
        let actions = self.apply(MembershipEvent::Watch { known_version });
        refusal(&actions)?;
        Ok(ConfigurationWatch {
            settled,
            waits: actions.contains(&MembershipAction::Wait),
            published,
        })
    }

    pub fn keys(&self) -> BTreeSet<MemberKey> {
        self.with_state(|membership| {
            let records = ROLES
                .into_iter()
                .flat_map(|role| membership.of_role(role, None));
            records.map(|record| MemberKey::of(&record.host)).collect()
        })
    }

    /// Reads the members under their lock: `read` must be quick.
    pub fn with_state<T>(&self, read: impl FnOnce(&MembershipState) -> T) -> T {
        read(&self.read())
    }

    /// The state to store.
    pub fn snapshot(&self) -> MembershipSnapshot {
        self.read().snapshot()
    }

    /// Changes with every change of [`Members::snapshot`] except keep-alives.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changes.subscribe()
    }

    /// Checks deadlines until the process drains.
    pub async fn run_ticks(self, shutdown: ProcessShutdown) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => { self.apply(MembershipEvent::Tick); }
                () = shutdown.draining() => return,
            }
        }
    }

    fn read(&self) -> MutexGuard<'_, MembershipState> {
        self.shared.membership.lock()
    }

    fn apply(&self, event: MembershipEvent) -> Vec<MembershipAction> {
        let shared = &self.shared;
        // Published under the lock, so that subscribers see versions in order.
        let mut membership = self.read();
        let actions = membership.apply(time(shared.started_at), event);
        for action in &actions {
            match action {
                MembershipAction::Publish(configuration) => {
                    let (version, schedulers, seeds) = (
                        configuration.version,
                        configuration.schedulers.len(),
                        configuration.seeds.len(),
                    );
                    tracing::info!(version, schedulers, seeds, "configuration");
                    shared.published.send_replace(configuration.clone());
                }
                MembershipAction::Settled => {
                    shared.settled.send_replace(true);
                }
                MembershipAction::Store => {
                    shared.changes.send_modify(|count| *count += 1);
                    self.update_metrics(&membership);
                }
                MembershipAction::Wait
                | MembershipAction::Unknown
                | MembershipAction::Refuse(_) => {}
            }
        }
        actions
    }

    fn update_metrics(&self, membership: &MembershipState) {
        let metrics = &self.shared.metrics;
        metrics.version(membership.published().version);
        for role in ROLES {
            metrics.hosts(role, membership.count(role));
        }
    }
}

fn refusal(actions: &[MembershipAction]) -> Result<(), MembershipRefusal> {
    let refusal = actions.iter().find_map(|action| match action {
        MembershipAction::Refuse(refusal) => Some(refusal.clone()),
        _ => None,
    });
    refusal.map_or(Ok(()), Err)
}

fn time(started_at: Instant) -> EventTime {
    EventTime {
        up: started_at.elapsed(),
        unix_ms: now_ms(),
    }
}
