//! The members as rows: those that report to this manager, and those that report to other managers
//! over the same database.
//!
//! The rows follow [`MembershipSnapshot`]s: [`StoredMembers::write`] writes the difference between
//! the stored and the given one, so a failed write is retried with whatever is current by then. A
//! row belongs to the manager that heard its host last ([`Replica`]), by the database's clock
//! ([`ClockOffset`]). The other managers trust it as long as that manager reports itself alive.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::HostId;
use sqlx::{AnyConnection, Row as _};

use super::{DatabaseError, ManagerDatabase, WriteTransaction};
use crate::membership::{MemberKey, MemberRecord, MembershipSnapshot, RemoteMembers};
use crate::time::now;

pub mod departures;
mod rows;

use rows::{ClockOffset, hosts, parse_member, put, put_version, remove, version};

/// Resolution of the stored time of the last keep-alive, so that keep-alives do not become disk
/// writes.
pub const LAST_SEEN_STEP: Duration = Duration::from_secs(60);
/// How often a manager that shares its database reports itself alive and reads what the others
/// hear.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// A manager is taken for dead after this time without a report: three beats.
const DEAD_AFTER: Duration = Duration::from_secs(6);
/// The rows of a dead manager are removed after this time: its hosts have moved to another manager,
/// or are gone too.
const REMOVED_AFTER: Duration = Duration::from_secs(60);

/// Identifies a manager among those over one database. With a database of its own a manager keeps
/// its identity over restarts; with a shared one it gets a new one each time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica(String);

/// This process's view of the rows.
#[derive(Debug)]
pub struct StoredMembers {
    replica: Replica,
    /// The rows stored under this replica's name, with the database's generation they were read in.
    stored: Option<(u64, MembershipSnapshot)>,
    clock_offset: ClockOffset,
    changed: i64,
    others: OtherManagers,
    /// The process's clock, Unix time in ms.
    pub(super) clock: fn() -> i64,
}

/// The members of the other managers, cached while their counts of changes stay the same.
#[derive(Debug, Default)]
struct OtherManagers {
    /// The managers that are alive, with their counts of changes.
    replicas: Vec<(String, i64)>,
    remote: RemoteMembers,
}

impl Replica {
    /// A name for this process; empty if the database is not shared.
    pub fn new(shared: bool) -> Self {
        if !shared {
            return Self(String::new());
        }
        Self(crate::random::hexadecimal::<16>())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl StoredMembers {
    /// Reads the members of all managers, to start from.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn read(
        database: &ManagerDatabase,
    ) -> Result<(Self, MembershipSnapshot), DatabaseError> {
        let stored_members = Self {
            replica: Replica::new(database.is_shared()),
            stored: None,
            clock_offset: ClockOffset::default(),
            changed: 0,
            others: OtherManagers::default(),
            clock: now,
        };
        let mut connection = database.read().await?;
        let all = async {
            Ok(MembershipSnapshot {
                version: version(&mut connection).await?,
                hosts: hosts(
                    &mut connection,
                    "SELECT * FROM host",
                    &[],
                    ClockOffset::default(),
                )
                .await?,
            })
        };
        let all = all.await.map_err(|error| database.failed(error))?;
        Ok((stored_members, all))
    }

    /// Stores `wanted` in one transaction. Returns the other managers' members if the database is
    /// shared.
    ///
    /// # Errors
    /// The database fails, and is unchanged.
    pub async fn write(
        &mut self,
        database: &ManagerDatabase,
        wanted: &MembershipSnapshot,
    ) -> Result<Option<RemoteMembers>, DatabaseError> {
        let shared = database.is_shared();
        let unchanged = match &self.stored {
            Some((generation, stored)) => {
                *generation == database.generation()
                    && MemberChanges::between(stored, wanted).is_empty()
            }
            None => false,
        };
        if unchanged && !shared {
            return Ok(None);
        }
        let written = self.try_write(database, wanted).await;
        if written.is_err() {
            // A commit that reported an error may have succeeded: read the rows again next time.
            self.stored = None;
        }
        written.map(|remote| shared.then_some(remote))
    }

    async fn try_write(
        &mut self,
        database: &ManagerDatabase,
        wanted: &MembershipSnapshot,
    ) -> Result<RemoteMembers, DatabaseError> {
        let failed = |error| database.failed(error);
        let mut tx = database.begin().await?;
        let generation = tx.generation();
        if database.is_shared() {
            let clock_offset = ClockOffset::of(self.clock, &mut tx).await;
            self.clock_offset = clock_offset.map_err(failed)?;
        }
        let mut stored = match self.stored.take() {
            Some((of, stored)) if of == generation => stored,
            _ => self.read_own_rows(&mut tx).await.map_err(failed)?,
        };
        let mut changes = MemberChanges::between(&stored, wanted);
        changes
            .write(&mut tx, &self.replica, self.clock_offset)
            .await
            .map_err(failed)?;
        if database.is_shared() {
            self.changed += i64::from(!changes.is_empty());
            self.heartbeat(&mut tx).await.map_err(failed)?;
            self.others
                .read(&mut tx, &self.replica, self.clock_offset)
                .await
                .map_err(failed)?;
        }
        tx.commit().await?;
        self.others.remove(&changes.put);
        changes.apply_to(&mut stored);
        // These hosts have moved to other managers. If they come back, they must be written again.
        let remote_hosts = &self.others.remote.hosts;
        stored
            .hosts
            .retain(|key, _| !remote_hosts.contains_key(key));
        self.stored = Some((generation, stored));
        Ok(self.others.remote.clone())
    }

    async fn read_own_rows(
        &self,
        tx: &mut WriteTransaction,
    ) -> Result<MembershipSnapshot, sqlx::Error> {
        let sql = "SELECT * FROM host WHERE replica = $1";
        Ok(MembershipSnapshot {
            version: version(tx).await?,
            hosts: hosts(tx, sql, &[self.replica.as_str()], self.clock_offset).await?,
        })
    }

    /// Reports this manager as alive, by the database's clock, and removes the rows of managers
    /// that died long ago.
    async fn heartbeat(&self, tx: &mut WriteTransaction) -> Result<(), sqlx::Error> {
        let sql = "INSERT INTO replica (id, heard, changed)
            VALUES ($1, CAST(extract(epoch FROM clock_timestamp()) * 1000 AS BIGINT), $2)
            ON CONFLICT (id) DO UPDATE SET heard = excluded.heard, changed = excluded.changed";
        sqlx::query(sql)
            .bind(self.replica.as_str())
            .bind(self.changed)
            .execute(&mut **tx)
            .await?;
        let sql = "DELETE FROM replica WHERE heard + $1 <
            (SELECT heard FROM replica WHERE id = $2)";
        let removed = sqlx::query(sql)
            .bind(milliseconds(REMOVED_AFTER))
            .bind(self.replica.as_str())
            .execute(&mut **tx)
            .await?;
        if removed.rows_affected() > 0 {
            let sql = "DELETE FROM host WHERE replica NOT IN (SELECT id FROM replica)";
            sqlx::query(sql).execute(&mut **tx).await?;
        }
        Ok(())
    }
}

impl OtherManagers {
    async fn read(
        &mut self,
        tx: &mut WriteTransaction,
        me: &Replica,
        clock_offset: ClockOffset,
    ) -> Result<(), sqlx::Error> {
        let sql = "SELECT id, changed FROM replica WHERE id <> $1 AND heard + $2 >
            (SELECT heard FROM replica WHERE id = $1) ORDER BY id";
        let rows = sqlx::query(sql)
            .bind(me.as_str())
            .bind(milliseconds(DEAD_AFTER))
            .fetch_all(&mut **tx)
            .await?;
        let replicas = rows
            .iter()
            .map(|row| Ok((row.try_get("id")?, row.try_get("changed")?)))
            .collect::<Result<Vec<(String, i64)>, sqlx::Error>>()?;
        if replicas != self.replicas {
            let sql = "SELECT host.* FROM host JOIN replica ON replica.id = host.replica
                WHERE replica.id <> $1";
            let mut found = BTreeMap::new();
            let rows = sqlx::query(sql)
                .bind(me.as_str())
                .fetch_all(&mut **tx)
                .await?;
            for row in rows {
                let replica: String = row.try_get("replica")?;
                if replicas.iter().any(|(id, _)| *id == replica) {
                    found.extend(parse_member(&row, clock_offset)?);
                }
            }
            self.remote.hosts = Arc::new(found);
            self.replicas = replicas;
        }
        self.remote.version = version(tx).await?;
        Ok(())
    }

    /// Drops hosts that have moved to this manager: the previous one may not have noticed, so its
    /// count of changes stays the same.
    fn remove(&mut self, hosts: &BTreeMap<MemberKey, MemberRecord>) {
        let known = &mut self.remote.hosts;
        if hosts.keys().any(|key| known.contains_key(key)) {
            Arc::make_mut(known).retain(|key, _| !hosts.contains_key(key));
        }
    }
}

/// The rows to write. Writing them twice does no harm.
pub(super) struct MemberChanges {
    version: Option<u64>,
    put: BTreeMap<MemberKey, MemberRecord>,
    remove: Vec<MemberKey>,
}

impl MemberChanges {
    pub(super) fn between(stored: &MembershipSnapshot, wanted: &MembershipSnapshot) -> Self {
        let is_stored = |key: &MemberKey, record: &MemberRecord| {
            let stored = stored.hosts.get(key);
            stored.is_some_and(|stored| is_up_to_date(stored, record))
        };
        let put = wanted
            .hosts
            .iter()
            .filter(|(key, record)| !is_stored(key, record));
        let removed = stored.hosts.keys();
        Self {
            version: (wanted.version != stored.version).then_some(wanted.version),
            put: put
                .map(|(key, record)| (key.clone(), record.clone()))
                .collect(),
            remove: removed
                .filter(|key| !wanted.hosts.contains_key(key))
                .cloned()
                .collect(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.version.is_none() && self.put.is_empty() && self.remove.is_empty()
    }

    /// Writes the changes, and drops from them the hosts that another manager has heard since.
    async fn write(
        &mut self,
        connection: &mut AnyConnection,
        replica: &Replica,
        clock_offset: ClockOffset,
    ) -> Result<(), sqlx::Error> {
        for key in &self.remove {
            remove(connection, replica, key).await?;
        }
        for (key, record) in std::mem::take(&mut self.put) {
            if put(connection, replica, &record, clock_offset).await? {
                self.put.insert(key, record);
            }
        }
        if let Some(version) = self.version {
            put_version(connection, version).await?;
        }
        Ok(())
    }

    fn apply_to(self, stored: &mut MembershipSnapshot) {
        stored.version = self.version.unwrap_or(stored.version);
        stored.hosts.extend(self.put);
        for key in self.remove {
            stored.hosts.remove(&key);
        }
    }
}

fn is_up_to_date(stored: &MemberRecord, wanted: &MemberRecord) -> bool {
    let apart = Duration::from_millis(stored.last_seen.abs_diff(wanted.last_seen));
    stored.host == wanted.host && apart < LAST_SEEN_STEP
}

/// Whether a host of this id is a member in any role, at any manager.
pub(crate) async fn is_member(
    database: &ManagerDatabase,
    id: &HostId,
) -> Result<bool, DatabaseError> {
    let mut connection = database.read().await?;
    let found = sqlx::query("SELECT id FROM host WHERE id = $1")
        .bind(id.as_str().to_owned())
        .fetch_optional(&mut *connection)
        .await;
    let found = found.map_err(|error| database.failed(error))?;
    Ok(found.is_some())
}

fn milliseconds(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}
