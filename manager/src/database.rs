//! The manager's database: a SQLite file that only its owner can read, or PostgreSQL for several
//! managers at once.
//!
//! SQL is written once for both, with `$1` for parameters, `BIGINT` or `INTEGER` for numbers and
//! `TEXT` and `BLOB` or `BYTEA` for the rest; only the schema (`migrations/`) and opening a
//! database ([`sqlite`], [`postgres`]) differ. Each module has the statements for its own tables;
//! those for members are in [`members`].
//!
//! A write is one transaction, from [`ManagerDatabase::begin`] to its commit. If the database is
//! unavailable, full or locked, the write fails within seconds and nothing is written.
//!
//! `begin` and `read` return boxed futures, because they contain all of opening and migrating. The
//! compiler would otherwise prove again for each handler that all of this is `Send`, which takes a
//! third of this crate's debug build.
//!
//! While the database is unavailable, membership goes on from memory. The manager reports itself as
//! degraded, and its API answers 503. Several managers have no leader: they merge their members and
//! jobs through the database.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use darner_service::secret::Secret;
use darner_service_settings::Settings;
use futures_util::future::BoxFuture;
use prometheus_client::metrics::counter::Counter;
use sqlx::error::ErrorKind;
use sqlx::migrate::Migrator;
use sqlx::pool::PoolConnection;
use sqlx::{Any, AnyConnection, AnyPool, Transaction};
use tokio::sync::{Mutex, Notify, OwnedMutexGuard};

pub mod audit;
pub mod authority;
pub mod backup;
pub(crate) mod batch;
pub(crate) mod conditions;
mod error;
pub mod members;
pub mod members_writer;
mod migrations;
pub mod named;
pub(crate) mod poll;
mod postgres;
mod sqlite;
pub(crate) mod statement;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use error::DatabaseError;
pub use members::LAST_SEEN_STEP;

/// The SQLite file's name in the data directory.
const FILE: &str = "manager.db";
/// Size of the connection pool: API requests and the few tasks of this process. SQLite has one
/// writer at a time in any case.
pub const CONNECTIONS: u32 = 8;

/// Timeout of a series of statements. If the database's host disappears, its connections would stay
/// open for a quarter of an hour; PostgreSQL itself cancels statements long before this.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a write to SQLite waits for the earlier writes of this process.
const WRITE_QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub enum DatabaseLocation {
    File(PathBuf),
    /// The URL of a PostgreSQL database.
    Postgres(Secret),
}

/// An open database. Clones share it.
#[derive(Debug, Clone)]
pub struct ManagerDatabase {
    shared: Arc<DatabaseShared>,
}

#[derive(Debug)]
struct DatabaseShared {
    location: DatabaseLocation,
    /// Locked while it is reopened, so that only one task does it.
    open: Mutex<OpenDatabase>,
    reopen_count: AtomicU64,
    /// Admits this process's writes to SQLite in order. SQLite's own lock has no queue, so on a
    /// slow disk a write could time out while later ones pass it.
    write_queue: Arc<Mutex<()>>,
    /// Notified when a statement has failed.
    failed: Notify,
    /// The last write or test of the members' writer has failed, or takes too long.
    is_failing: AtomicBool,
    errors: Counter,
}

#[derive(Debug)]
struct OpenDatabase {
    pool: AnyPool,
    /// Set for SQLite.
    file: Option<sqlite::SqliteFile>,
    generation: u64,
}

/// A write transaction. Dropping it rolls it back.
#[derive(Debug)]
pub struct WriteTransaction {
    transaction: Transaction<'static, Any>,
    database: ManagerDatabase,
    /// Its lines of the audit log, which go to the process's log after the commit.
    pub(crate) audited: Vec<PendingAuditLine>,
    generation: u64,
    /// `None` in PostgreSQL.
    _write_permit: Option<OwnedMutexGuard<()>>,
}

#[derive(Debug)]
pub(crate) struct PendingAuditLine {
    pub actor: String,
    pub action: String,
    pub object: String,
    pub detail: String,
}

impl PendingAuditLine {
    fn log(&self) {
        let Self {
            actor,
            action,
            object,
            detail,
        } = self;
        tracing::info!(target: "audit", actor, action, object, detail, "audited change");
    }
}

impl DatabaseLocation {
    /// The configured location.
    pub fn of(settings: &Settings) -> Self {
        let manager = &settings.manager;
        match &manager.postgres_url {
            Some(url) => Self::Postgres(url.clone()),
            None => {
                let default = || settings.data_dir.join(FILE);
                Self::File(manager.database.clone().unwrap_or_else(default))
            }
        }
    }

    /// Its name for messages, without a password.
    pub fn name(&self) -> String {
        match self {
            Self::File(path) => path.display().to_string(),
            Self::Postgres(url) => postgres::name(url),
        }
    }

    /// Whether several managers may share it.
    pub fn is_shared(&self) -> bool {
        matches!(self, Self::Postgres(_))
    }
}

impl ManagerDatabase {
    /// Opens the database and migrates its schema. A missing SQLite file and its directory are
    /// created with modes 0600 and 0700. `errors` counts later failures.
    ///
    /// # Errors
    /// The database was written by a later version (it is not changed), is damaged, or the file
    /// system, SQLite or PostgreSQL fails.
    pub async fn open(location: DatabaseLocation, errors: Counter) -> Result<Self, DatabaseError> {
        let open = open(&location, 0).await?;
        Ok(Self {
            shared: Arc::new(DatabaseShared {
                location,
                open: Mutex::new(open),
                reopen_count: AtomicU64::new(0),
                write_queue: Arc::default(),
                failed: Notify::new(),
                is_failing: AtomicBool::new(false),
                errors,
            }),
        })
    }

    /// Its name for messages, without a password.
    pub fn name(&self) -> String {
        self.shared.location.name()
    }

    /// Whether several managers may share it.
    pub fn is_shared(&self) -> bool {
        self.shared.location.is_shared()
    }

    /// Counts how often the database was reopened: whatever was cached of its content is void then.
    pub fn generation(&self) -> u64 {
        self.shared.reopen_count.load(Ordering::Acquire)
    }

    /// Begins a write transaction. No other transaction changes what it reads before it ends; in
    /// PostgreSQL that holds only for rows it has written or read `FOR UPDATE`.
    ///
    /// # Errors
    /// The database is unavailable, locked for too long, or cannot be reopened.
    pub fn begin(&self) -> BoxFuture<'_, Result<WriteTransaction, DatabaseError>> {
        Box::pin(async move {
            let (statement, write_permit) = match self.shared.location {
                DatabaseLocation::File(_) => ("BEGIN IMMEDIATE", Some(self.write_permit().await?)),
                DatabaseLocation::Postgres(_) => ("BEGIN", None),
            };
            let (pool, generation) = self.pool().await?;
            let started = pool.begin_with(statement).await;
            Ok(WriteTransaction {
                database: self.clone(),
                audited: Vec::new(),
                transaction: started.map_err(|error| self.failed(error))?,
                generation,
                _write_permit: write_permit,
            })
        })
    }

    async fn write_permit(&self) -> Result<OwnedMutexGuard<()>, DatabaseError> {
        let permit = Arc::clone(&self.shared.write_queue).lock_owned();
        let permit = tokio::time::timeout(WRITE_QUEUE_TIMEOUT, permit).await;
        permit.map_err(|_| {
            self.timed_out();
            DatabaseError::Busy { name: self.name() }
        })
    }

    /// Takes a connection for reading.
    ///
    /// # Errors
    /// The database is unavailable or cannot be reopened.
    pub fn read(&self) -> BoxFuture<'_, Result<PoolConnection<Any>, DatabaseError>> {
        Box::pin(async move {
            let (pool, _) = self.pool().await?;
            pool.acquire().await.map_err(|error| self.failed(error))
        })
    }

    /// Runs database work with a timeout. The work must tolerate being cancelled at any point.
    ///
    /// # Errors
    /// The error of the work, or that it timed out.
    pub(crate) async fn with_timeout<T, Failed: From<DatabaseError>>(
        &self,
        work: impl Future<Output = Result<T, Failed>>,
    ) -> Result<T, Failed> {
        tokio::time::timeout(QUERY_TIMEOUT, work)
            .await
            .unwrap_or_else(|_| {
                self.timed_out();
                let name = self.name();
                Err(DatabaseError::Lost { name }.into())
            })
    }

    /// Converts the error of a statement or commit, and counts it.
    pub fn failed(&self, source: sqlx::Error) -> DatabaseError {
        self.shared.errors.inc();
        if let sqlx::Error::Decode(what) = source {
            return DatabaseError::Content {
                name: self.name(),
                what: what.to_string(),
            };
        }
        let error_kind = source.as_database_error().map(|error| error.kind());
        // Other kinds mean that the statement was wrong, not the database.
        if error_kind.is_none_or(|kind| matches!(kind, ErrorKind::Other)) {
            self.shared.failed.notify_one();
        }
        DatabaseError::Failed {
            name: self.name(),
            source,
        }
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.shared.is_failing.load(Ordering::Relaxed)
    }

    fn set_failing(&self, is_failing: bool) {
        self.shared.is_failing.store(is_failing, Ordering::Relaxed);
    }

    /// Notes that a caller has stopped waiting, so that the database is tested.
    pub(crate) fn timed_out(&self) {
        self.shared.errors.inc();
        self.shared.failed.notify_one();
    }

    /// Waits until any statement has failed.
    async fn failure(&self) {
        self.shared.failed.notified().await;
    }

    /// Tests writing without changing anything: a full disk can be read, but not written.
    async fn probe_write(&self) -> Result<(), DatabaseError> {
        let mut tx = self.begin().await?;
        for statement in [
            "UPDATE configuration SET version = version + 1",
            "UPDATE configuration SET version = version - 1",
        ] {
            tx.run(sqlx::query(statement)).await?;
        }
        tx.commit().await
    }

    /// How often members are written even without a change.
    fn write_interval(&self) -> Duration {
        if self.is_shared() {
            members::HEARTBEAT_INTERVAL
        } else {
            LAST_SEEN_STEP
        }
    }

    /// Why the database works only in part, if so.
    pub async fn shortcoming(&self) -> Option<&'static str> {
        let open = self.shared.open.lock().await;
        open.file.as_ref().and_then(sqlite::SqliteFile::shortcoming)
    }

    /// Reopens a SQLite file that was opened in a degraded mode, or connects to the PostgreSQL
    /// server that accepts writes now.
    ///
    /// # Errors
    /// It cannot be reopened.
    pub async fn recover(&self) -> Result<(), DatabaseError> {
        if let DatabaseLocation::Postgres(url) = &self.shared.location {
            // Closing the old pool would wait for connections to a dead server. They end with their
            // last use.
            if let Some(pool) = Box::pin(postgres::writable_pool(url)).await {
                self.shared.open.lock().await.pool = pool;
            }
            return Ok(());
        }
        let mut open = self.shared.open.lock().await;
        let degraded = open.file.as_ref().and_then(sqlite::SqliteFile::shortcoming);
        match degraded {
            Some(_) => self.reopen(&mut open).await,
            None => Ok(()),
        }
    }

    /// Closes every connection. SQLite then merges its write-ahead log into the file.
    pub async fn close(&self) {
        self.shared.open.lock().await.pool.close().await;
    }

    /// The connection pool. A SQLite file that was deleted or replaced is reopened first, as writes
    /// to the old one would be lost.
    async fn pool(&self) -> Result<(AnyPool, u64), DatabaseError> {
        let mut open = self.shared.open.lock().await;
        let in_place = match &open.file {
            Some(file) => file.is_in_place().await,
            None => true,
        };
        if !in_place {
            self.shared.errors.inc();
            let name = self.name();
            tracing::error!(name, "the database was deleted or replaced; reopening it");
            self.reopen(&mut open).await?;
        }
        Ok((open.pool.clone(), open.generation))
    }

    /// SQLite removes a log by its name, so the old connections must be closed before the new ones
    /// open.
    async fn reopen(&self, open: &mut OpenDatabase) -> Result<(), DatabaseError> {
        open.pool.close().await;
        let generation = open.generation + 1;
        *open = self::open(&self.shared.location, generation).await?;
        self.shared
            .reopen_count
            .store(generation, Ordering::Release);
        Ok(())
    }
}

impl WriteTransaction {
    /// The [`ManagerDatabase::generation`] that this transaction belongs to.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Commits the transaction.
    ///
    /// # Errors
    /// The commit failed; as far as we know nothing was written.
    pub fn commit(self) -> BoxFuture<'static, Result<(), DatabaseError>> {
        Box::pin(async move {
            let committed = self.transaction.commit().await;
            committed.map_err(|error| self.database.failed(error))?;
            self.audited.iter().for_each(PendingAuditLine::log);
            Ok(())
        })
    }
}

impl std::ops::Deref for WriteTransaction {
    type Target = AnyConnection;

    fn deref(&self) -> &AnyConnection {
        &self.transaction
    }
}

impl std::ops::DerefMut for WriteTransaction {
    fn deref_mut(&mut self) -> &mut AnyConnection {
        &mut self.transaction
    }
}

fn open(
    location: &DatabaseLocation,
    generation: u64,
) -> BoxFuture<'_, Result<OpenDatabase, DatabaseError>> {
    Box::pin(async move {
        sqlx::any::install_default_drivers();
        let (pool, file) = match location {
            DatabaseLocation::File(path) => {
                let (pool, file) = sqlite::open(path).await?;
                (pool, Some(file))
            }
            DatabaseLocation::Postgres(url) => (postgres::open(url).await?, None),
        };
        Ok(OpenDatabase {
            pool,
            file,
            generation,
        })
    })
}

/// Refuses a schema of a later version: its rows may have another meaning.
fn refuse_newer(
    name: String,
    found: Option<i64>,
    migrations: &Migrator,
) -> Result<(), DatabaseError> {
    let known = migrations.iter().map(|migration| migration.version).max();
    match (found, known.unwrap_or(0)) {
        (Some(found), known) if found > known => Err(DatabaseError::Newer { name, found, known }),
        _ => Ok(()),
    }
}
