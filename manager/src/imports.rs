//! The list of imported images: changes by administrators go to the database, and from there to all managers and nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use darner_proto::imports::{ChangedImports, ImportList, ImportSelector, ImportedImage};
use darner_proto::invalid::Invalid;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::database::poll::poll_every;
use crate::database::{DatabaseError, ManagerDatabase};
use crate::members::Members;
use crate::membership::MemberKey;

mod rows;

/// The interval between reads of the database, if other managers write to it.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const SOLE_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// A node needs one keep-alive to hear of a change, and one to confirm it.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(100);

/// Clones share the list.
#[derive(Debug, Clone)]
pub struct Imports(Arc<ImportsShared>);

#[derive(Debug)]
struct ImportsShared {
    list: Mutex<Arc<ImportList>>,
    /// The summary that each node has confirmed.
    confirmed: Mutex<BTreeMap<MemberKey, u64>>,
    /// Held while the database is used, so that no change is lost.
    turn: tokio::sync::Mutex<()>,
    database: ManagerDatabase,
    members: Members,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ImportError {
    #[error("the database cannot be used")]
    Database(#[from] DatabaseError),
    #[error(transparent)]
    Invalid(#[from] Invalid),
}

impl Imports {
    /// The list is empty until [`Imports::run`] has read the database. A node takes no empty list for a removal.
    pub fn new(database: ManagerDatabase, members: Members) -> Self {
        Self(Arc::new(ImportsShared {
            list: Mutex::default(),
            confirmed: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            database,
            members,
        }))
    }

    pub(crate) fn list(&self) -> Arc<ImportList> {
        self.0.list.lock().clone()
    }

    /// Notes the summary that a member has confirmed, and returns the current one.
    pub(crate) fn keep_alive(&self, key: &MemberKey, confirmed: Option<u64>) -> u64 {
        let mut all = self.0.confirmed.lock();
        match confirmed {
            Some(summary) => all.insert(key.clone(), summary),
            None => all.remove(key),
        };
        self.list().summary()
    }

    pub(crate) async fn add(
        &self,
        images: Vec<ImportedImage>,
        actor: &str,
    ) -> Result<ChangedImports, ImportError> {
        let change = |list: &mut ImportList| list.add(images, now_ms());
        let added = self.change(actor, "image.import", change).await?;
        Ok(ChangedImports {
            items: added.iter().map(ImportedImage::row).collect(),
            nodes_behind: self.nodes_behind().await,
        })
    }

    pub(crate) async fn remove(
        &self,
        selector: &ImportSelector,
        actor: &str,
    ) -> Result<ChangedImports, ImportError> {
        let mut items = Vec::new();
        let change = |list: &mut ImportList| {
            items.extend(list.selected(selector).map(ImportedImage::row));
            list.remove(selector, now_ms())
        };
        let removed = self.change(actor, "import.remove", change).await?;
        let nodes_behind = if removed.is_empty() {
            0
        } else {
            self.nodes_behind().await
        };
        Ok(ChangedImports {
            items,
            nodes_behind,
        })
    }

    async fn change(
        &self,
        actor: &str,
        action: &str,
        change: impl FnOnce(&mut ImportList) -> Result<Vec<ImportedImage>, Invalid>,
    ) -> Result<Vec<ImportedImage>, ImportError> {
        let _turn = self.0.turn.lock().await;
        let (mut list, stored) = self.read().await?;
        let changed = change(&mut list)?;
        if !changed.is_empty() {
            let outdated = &stored - &list.ids();
            rows::write(&self.0.database, &changed, &outdated, actor, action).await?;
        }
        *self.0.list.lock() = Arc::new(list);
        Ok(changed)
    }

    /// The list with what other managers have written, and the ids in the database.
    async fn read(&self) -> Result<(ImportList, BTreeSet<u64>), DatabaseError> {
        let (mut list, stored) = ((*self.list()).clone(), rows::ids(&self.0.database).await?);
        for image in rows::read(&self.0.database, &(&stored - &list.ids())).await? {
            if let Err(error) = list.merge(image) {
                tracing::warn!(%error, "an imported image in the database is left out");
            }
        }
        Ok((list, stored))
    }

    /// Waits for the nodes that report to this manager to confirm the list. Returns the number that have not.
    async fn nodes_behind(&self) -> usize {
        let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
        loop {
            self.forget_absent_nodes();
            let summary = self.list().summary();
            let behind = |all: &BTreeMap<_, u64>| all.values().filter(|it| **it != summary).count();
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
            let (list, _) = self.read().await?;
            *self.0.list.lock() = Arc::new(list);
            self.forget_absent_nodes();
            Ok::<_, DatabaseError>(())
        };
        let problem = "imported images cannot be read; the known ones stay in use";
        poll_every(database, interval, &shutdown, problem, reload).await;
    }
}
