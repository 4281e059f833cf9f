//! The list of imported images: changes by administrators go to the database, and from there to all
//! managers and nodes.
//!
//! Entries that only nodes know, as after a restore, stay unconfirmed and in memory until an
//! administrator recovers them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use darner_proto::invalid::Invalid;
use darner_proto_reports::imports::{
    ChangedImports, ImportExchange, ImportLists, ImportRow, ImportSelector, ImportedImage,
    RecoveredImports, TagChange,
};
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::database::poll::poll_every;
use crate::database::{DatabaseError, ManagerDatabase};
use crate::members::Members;
use crate::membership::MemberKey;

mod reports;
mod rows;

use reports::NodeReports;

/// The interval between reads of the database, if other managers write to it.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const SOLE_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// A node needs one keep-alive to hear of a change, and at most one to confirm it.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(100);

/// Clones share the list.
#[derive(Debug, Clone)]
pub struct Imports(Arc<ImportsShared>);

#[derive(Debug)]
struct ImportsShared {
    /// `None` until the database has been read.
    lists: Mutex<Option<Arc<ImportLists>>>,
    reports: Mutex<NodeReports>,
    /// The summary that each node has confirmed.
    confirmed: Mutex<HashMap<MemberKey, u64>>,
    /// Held while the database is used, so that no change is lost.
    turn: tokio::sync::Mutex<()>,
    database: ManagerDatabase,
    members: Members,
}

#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("the database cannot be used")]
    Database(#[from] DatabaseError),
    #[error(transparent)]
    Invalid(#[from] Invalid),
}

impl Imports {
    /// The list is empty until [`Imports::run`] has read the database. A node takes no empty list
    /// for a removal.
    pub fn new(database: ManagerDatabase, members: Members) -> Self {
        Self(Arc::new(ImportsShared {
            lists: Mutex::default(),
            reports: Mutex::default(),
            confirmed: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            database,
            members,
        }))
    }

    pub(crate) fn lists(&self) -> Arc<ImportLists> {
        self.0.lists.lock().clone().unwrap_or_default()
    }

    pub fn rows(&self) -> Vec<ImportRow> {
        let lists = self.lists();
        let now = Instant::now();
        let reports = self.0.reports.lock();
        lists.confirmed().rows(|id| reports.copies(id, now))
    }

    /// Answers a node, and notes what it reports. Returns `None` until the database has been read.
    pub(crate) async fn exchange(
        &self,
        node: MemberKey,
        mut theirs: ImportExchange,
    ) -> Option<ImportExchange> {
        self.0.lists.lock().as_ref()?;
        if theirs.summary == self.lists().confirmed().summary() {
            self.0
                .confirmed
                .lock()
                .entry(node.clone())
                .and_modify(|it| *it = theirs.summary);
        }
        if !theirs.images.is_empty() {
            let _turn = self.0.turn.lock().await;
            let mut lists = (*self.lists()).clone();
            if let Err(error) = lists.take_unconfirmed(std::mem::take(&mut theirs.images)) {
                tracing::warn!(%error, node = %node.id, "an imported image of a node is left out");
            }
            self.set(lists);
        }
        let lists = self.lists();
        self.0
            .reports
            .lock()
            .note(&node, &theirs, &lists, Instant::now());
        Some(ImportExchange {
            unconfirmed: Some(lists.unconfirmed().ids()),
            ..lists.confirmed().answer(&theirs)
        })
    }

    fn set(&self, lists: ImportLists) {
        *self.0.lists.lock() = Some(Arc::new(lists));
    }

    /// Notes the summary that a member has confirmed, and returns the current one.
    pub fn keep_alive(&self, key: &MemberKey, confirmed: Option<u64>) -> u64 {
        let mut all = self.0.confirmed.lock();
        match confirmed {
            Some(summary) => all.insert(key.clone(), summary),
            None => all.remove(key),
        };
        self.lists().confirmed().summary()
    }

    pub async fn add(
        &self,
        images: Vec<ImportedImage>,
        tags: TagChange,
        actor: &str,
    ) -> Result<ChangedImports, ImportError> {
        self.change(actor, "image.import", |lists| {
            lists.add(images, tags, now_ms())
        })
        .await
    }

    pub async fn remove(
        &self,
        selector: &ImportSelector,
        actor: &str,
    ) -> Result<ChangedImports, ImportError> {
        self.change(actor, "import.remove", |lists| lists.remove(selector))
            .await
    }

    /// What a recovery would take back and leave out, and the entries that it would confirm.
    pub(crate) fn recoverable(
        &self,
        with_unverified: bool,
    ) -> (RecoveredImports, Vec<ImportedImage>) {
        let nodes = self.0.members.with_state(|members| members.nodes().count());
        let lists = self.lists();
        self.0
            .reports
            .lock()
            .recoverable(&lists, nodes, with_unverified)
    }

    /// Confirms the imports and removals that only nodes know.
    pub(crate) async fn recover(
        &self,
        with_unverified: bool,
        actor: &str,
    ) -> Result<RecoveredImports, ImportError> {
        let (recovered, entries) = self.recoverable(with_unverified);
        let rows = entries.iter().map(ImportedImage::row).collect();
        self.change(actor, "import.recover", |lists| {
            lists.confirm(entries).map(|()| rows)
        })
        .await?;
        Ok(recovered)
    }

    async fn change(
        &self,
        actor: &str,
        action: &str,
        change: impl FnOnce(&mut ImportLists) -> Result<Vec<ImportRow>, Invalid>,
    ) -> Result<ChangedImports, ImportError> {
        let turn = self.0.turn.lock().await;
        let (mut lists, stored) = self.read().await?;
        let items = change(&mut lists)?;
        if !items.is_empty() {
            rows::write(
                &self.0.database,
                lists.confirmed(),
                &stored,
                &items,
                actor,
                action,
            )
            .await?;
        }
        self.set(lists);
        drop(turn);
        let nodes_behind = if items.is_empty() {
            0
        } else {
            self.nodes_behind().await
        };
        Ok(ChangedImports {
            items,
            nodes_behind,
        })
    }

    /// The lists with what other managers have written, and the ids in the database.
    async fn read(&self) -> Result<(ImportLists, BTreeSet<u64>), DatabaseError> {
        let mut lists = (*self.lists()).clone();
        let stored = rows::ids(&self.0.database).await?;
        let new = rows::read(&self.0.database, &(&stored - &lists.confirmed().ids())).await?;
        if let Err(error) = lists.confirm(new) {
            tracing::warn!(%error, "an imported image in the database is left out");
        }
        Ok((lists, stored))
    }

    /// Waits for the nodes that report to this manager to confirm the list. Returns the number that
    /// have not.
    async fn nodes_behind(&self) -> usize {
        let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
        loop {
            self.forget_absent_nodes();
            let summary = self.lists().confirmed().summary();
            let behind = |all: &HashMap<_, u64>| all.values().filter(|it| **it != summary).count();
            let behind = behind(&self.0.confirmed.lock());
            if behind == 0 || Instant::now() >= deadline {
                return behind;
            }
            sleep(CONFIRMATION_INTERVAL).await;
        }
    }

    fn forget_absent_nodes(&self) {
        let members = &self.0.members;
        let present = &members.keys() - &members.with_state(|it| it.nodes_elsewhere());
        self.0
            .confirmed
            .lock()
            .retain(|key, _| present.contains(key));
    }

    /// Polls the database until the process drains.
    pub async fn run(self, shutdown: ProcessShutdown) {
        let database = &self.0.database;
        let interval = if database.is_shared() {
            POLL_INTERVAL
        } else {
            SOLE_POLL_INTERVAL
        };
        let reload = || async {
            let _turn = self.0.turn.lock().await;
            let (lists, _) = self.read().await?;
            self.0.reports.lock().forget_outdated(&lists);
            self.set(lists);
            self.forget_absent_nodes();
            Ok::<_, DatabaseError>(())
        };
        let problem = "imported images cannot be read; the known ones stay in use";
        poll_every(database, interval, &shutdown, problem, reload).await;
    }
}
