//! Removals: content that every node has to delete, and their progress.
//!
//! Each removal has a number and is stored in the database. With every keep-alive a node reports
//! the number up to which it has carried out removals, and the response has the following ones. So
//! a node that was away catches up when it returns, as long as removals are kept ([`RETENTION`]).
//! Of several managers over one database, each knows the progress of the nodes that it hears.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::id::Role;
use darner_proto_reports::removal::{MAX_REMOVALS, Removal};
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;

use crate::database::poll::poll_every;
use crate::database::{DatabaseError, ManagerDatabase};
use crate::members::Members;
use crate::membership::unheard::{NodeContact, summarise};
use crate::membership::{MemberKey, MembershipState};
use crate::time::now;

mod rows;
#[cfg(test)]
mod tests;

/// Interval between reads of the database and checks for nodes that have left.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The same without other managers: then only this process adds removals.
const SOLE_POLL_INTERVAL: Duration = Duration::from_secs(15);
/// How long removals are kept; a node that is away for longer misses them.
pub const RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Maximum number of active removals; more are refused. A new node receives all of them.
pub const MAX_ACTIVE: usize = 1000;
/// Retries when other managers take the same number.
const MAX_TRIES: usize = 5;
/// Higher numbers cannot come from counting and are ignored.
const MAX_NUMBER: u64 = 1 << 53;

/// The removals. Clones share them.
#[derive(Debug, Clone)]
pub struct Removals {
    shared: Arc<RemovalsShared>,
}

#[derive(Debug)]
struct RemovalsShared {
    board: Mutex<RemovalBoard>,
    /// Held while the database is read, so that an older list never replaces a newer one.
    reading: tokio::sync::Mutex<()>,
    database: ManagerDatabase,
    members: Members,
}

/// An active removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestedRemoval {
    /// Increases with every removal.
    pub number: u64,
    /// The digest or key of the content.
    pub key: Digest,
    pub name: String,
    /// The actor that requested it.
    pub actor: String,
    /// Unix time in ms.
    pub asked_ms: i64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RemovalProgress {
    pub cluster_nodes: usize,
    /// Nodes that have carried it out.
    pub done: usize,
    /// The names of the nodes that report to this manager and are not done.
    pub waiting: Vec<String>,
    /// A summary of the remaining nodes.
    pub unconfirmed: Option<String>,
}

#[derive(Debug, Clone)]
pub struct RemovalRequest {
    /// The digest or key of the content.
    pub key: Digest,
    pub name: String,
}

#[derive(Debug, thiserror::Error)]
pub enum RemovalError {
    #[error("the database cannot be used")]
    Database(#[from] DatabaseError),
    /// The limit is reached.
    #[error("there are {MAX_ACTIVE} removals already: wait until the oldest is a week old")]
    Full,
    /// Other managers create removals all the time.
    #[error("another manager is creating a removal: try again")]
    Busy,
}

#[derive(Debug, Default)]
struct RemovalBoard {
    active: Vec<RequestedRemoval>,
    /// The last removal that each node has carried out.
    done: HashMap<MemberKey, u64>,
}

impl RemovalBoard {
    /// The next removals for node `key`, which has carried out all up to `done`.
    fn keep_alive(&mut self, key: &MemberKey, done: u64, now: i64) -> Vec<Removal> {
        self.done.insert(key.clone(), done);
        let beyond = self.active.iter().filter(|removal| removal.number > done);
        let selected = beyond.take(MAX_REMOVALS).map(|removal| Removal {
            number: removal.number,
            key: removal.key,
            age: Duration::from_millis((now - removal.asked_ms).max(0).unsigned_abs()),
        });
        selected.collect()
    }

    /// The highest number that any node has carried out.
    fn max_done(&self) -> u64 {
        let selected = self.done.values().filter(|done| **done < MAX_NUMBER);
        selected.max().copied().unwrap_or(0)
    }

    fn progress(&self, number: u64, nodes: &[NodeContact]) -> RemovalProgress {
        let (mut done, mut waiting, mut unheard) = (0, Vec::new(), Vec::new());
        for (host, cause) in nodes {
            match cause {
                _ if self.done.get(&MemberKey::of(host)) >= Some(&number) => done += 1,
                None => waiting.push(host.id.to_string()),
                Some(cause) => unheard.push((cause, host.id.as_str())),
            }
        }
        RemovalProgress {
            cluster_nodes: nodes.len(),
            done,
            waiting,
            unconfirmed: summarise(unheard),
        }
    }
}

impl Removals {
    /// No removals are known until [`Removals::run`] has read the database.
    pub fn new(database: ManagerDatabase, members: Members) -> Self {
        Self {
            shared: Arc::new(RemovalsShared {
                board: Mutex::default(),
                reading: tokio::sync::Mutex::default(),
                database,
                members,
            }),
        }
    }

    /// Handles a node's keep-alive: it has carried out all removals up to `done`. Returns the next
    /// ones.
    pub fn keep_alive(&self, key: &MemberKey, done: u64) -> Vec<Removal> {
        match key.role {
            Role::Scheduler => Vec::new(),
            Role::Mirror | Role::Seed => self.shared.board.lock().keep_alive(key, done, now()),
        }
    }

    /// What a node that has carried out the removals up to `done` has removed since its last
    /// keep-alive.
    pub fn newly_removed(&self, key: &MemberKey, done: u64) -> Vec<Digest> {
        let board = self.shared.board.lock();
        let Some(&before) = board.done.get(key).filter(|before| **before < done) else {
            return Vec::new();
        };
        let new = board
            .active
            .iter()
            .filter(|it| before < it.number && it.number <= done);
        new.map(|removal| removal.key).collect()
    }

    /// Creates a removal for every node.
    ///
    /// # Errors
    /// There are too many removals, or the database cannot be used.
    pub async fn create(
        &self,
        request: &RemovalRequest,
        actor: &str,
    ) -> Result<RequestedRemoval, RemovalError> {
        if self.shared.board.lock().active.len() >= MAX_ACTIVE {
            return Err(RemovalError::Full);
        }
        for _ in 0..MAX_TRIES {
            // A database restored from a backup may lack removals that nodes have carried out:
            // number above those.
            let max_done = self.shared.board.lock().max_done();
            let written = rows::add(&self.shared.database, request, actor, now(), max_done).await;
            match written {
                Ok(removal) => {
                    self.reload().await?;
                    return Ok(removal);
                }
                Err(error) if error.is_duplicate() => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(RemovalError::Busy)
    }

    /// All active removals with their progress, latest first.
    pub fn active(&self) -> Vec<(RequestedRemoval, RemovalProgress)> {
        let nodes = self.nodes();
        let board = self.shared.board.lock();
        let latest = board.active.iter().rev();
        let with_progress = latest.map(|removal| {
            let progress = board.progress(removal.number, &nodes);
            (removal.clone(), progress)
        });
        with_progress.collect()
    }

    /// An active removal with its progress.
    pub fn get(&self, number: u64) -> Option<(RequestedRemoval, RemovalProgress)> {
        let nodes = self.nodes();
        let board = self.shared.board.lock();
        let removal = board
            .active
            .iter()
            .find(|removal| removal.number == number)?;
        Some((removal.clone(), board.progress(number, &nodes)))
    }

    /// Polls the database until the process drains.
    pub async fn run(self, shutdown: ProcessShutdown) {
        let error_message = "removals cannot be read; the known ones stay in use";
        let database = &self.shared.database;
        let interval = if database.is_shared() {
            POLL_INTERVAL
        } else {
            SOLE_POLL_INTERVAL
        };
        poll_every(database, interval, &shutdown, error_message, || {
            self.reload()
        })
        .await;
    }

    async fn reload(&self) -> Result<(), DatabaseError> {
        let _reading = self.shared.reading.lock().await;
        let since = now().saturating_sub(rows::retention_ms());
        let active = rows::read(&self.shared.database, since).await?;
        let nodes: HashSet<_> = self
            .nodes()
            .iter()
            .map(|(host, _)| MemberKey::of(host))
            .collect();
        let mut board = self.shared.board.lock();
        board.active = active;
        board.done.retain(|key, _| nodes.contains(key));
        Ok(())
    }

    fn nodes(&self) -> Vec<NodeContact> {
        self.shared.members.with_state(MembershipState::contacts)
    }
}
