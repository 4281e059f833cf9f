//! A SQLite file, readable by its owner only, with a write-ahead log if the file system allows one.
//!
//! Opening a log takes disk space, even to read. On a full disk the file is therefore opened with a
//! single exclusive connection that keeps the log's index in memory: reads work and writes fail.
//! Once there is space, the file is reopened normally.

use std::fs::TryLockError;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use sqlx::any::{AnyConnectOptions, AnyPoolOptions};
use sqlx::migrate::Migrator;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{AnyConnection, AnyPool, ConnectOptions as _, Connection as _};
use tokio::fs;
use tokio::time::Instant;

use super::{CONNECTIONS, DatabaseError};

/// The migrations. A released one is never changed.
pub(super) static MIGRATIONS: LazyLock<Migrator> = LazyLock::new(super::migrations::sqlite);

/// Timeout for the file's lock, which another program (a backup, an operator's shell) may hold, and
/// for getting a connection.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for another process that migrates the schema.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(30);
const MIGRATION_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// For every connection: [`LOCK_TIMEOUT`] as the lock timeout, and commits that are on disk when
/// they return.
const PRAGMAS: &str = "PRAGMA busy_timeout = 2000; PRAGMA synchronous = FULL;";
/// Must run before the first read, so that the log is never shared.
const EXCLUSIVE_PRAGMAS: &str =
    "PRAGMA locking_mode = EXCLUSIVE; PRAGMA busy_timeout = 2000; PRAGMA synchronous = FULL;";

/// The open file and the journal mode it was opened with.
#[derive(Debug)]
pub(super) struct SqliteFile {
    path: PathBuf,
    id: FileId,
    journal: JournalMode,
}

/// Identifies a file by device and inode, whatever its name.
type FileId = (u64, u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JournalMode {
    /// The normal mode: a write-ahead log.
    Log,
    /// A rollback journal, on file systems without shared memory.
    Rollback,
    /// An exclusive connection without a log, as the disk is full.
    Exclusive,
}

impl SqliteFile {
    /// Whether the path still leads to the open file.
    pub(super) async fn is_in_place(&self) -> bool {
        file_id(&self.path).await.ok() == Some(self.id)
    }

    /// Why the database works only in part, if so.
    pub(super) fn shortcoming(&self) -> Option<&'static str> {
        match self.journal {
            JournalMode::Log | JournalMode::Rollback => None,
            JournalMode::Exclusive => {
                Some("there is no disk space for the database's log: it is read-only")
            }
        }
    }
}

pub(super) async fn open(path: &Path) -> Result<(AnyPool, SqliteFile), DatabaseError> {
    let name = || path.display().to_string();
    let failed = |source| DatabaseError::File {
        path: path.to_owned(),
        source,
    };
    refuse_newer(path).await?;
    let id = private_file(path).await.map_err(failed)?;
    let migration_lock = migration_lock(path).await;
    let (pool, journal) = connect(path).await.map_err(|source| DatabaseError::Open {
        name: name(),
        source,
    })?;
    let migrated = async {
        MIGRATIONS.run(&pool).await?;
        super::migrations::sqlite_additions().run(&pool).await
    };
    migrated.await.map_err(|source| DatabaseError::Migrate {
        name: name(),
        source,
    })?;
    drop(migration_lock);
    let path = path.to_owned();
    Ok((pool, SqliteFile { path, id, journal }))
}

/// Takes the lock that lets one of several processes migrate the schema. It is a lock on the
/// directory, as one on the file would conflict with SQLite's own. If it cannot be taken, the
/// migration runs without it and fails if another one is running.
async fn migration_lock(path: &Path) -> Option<std::fs::File> {
    let directory = std::fs::File::open(path.parent()?).ok()?;
    let end = Instant::now() + MIGRATION_TIMEOUT;
    while let Err(TryLockError::WouldBlock) = directory.try_lock() {
        if Instant::now() >= end {
            return None;
        }
        tokio::time::sleep(MIGRATION_POLL_INTERVAL).await;
    }
    Some(directory)
}

/// Opens the connections, with a log if possible.
async fn connect(path: &Path) -> Result<(AnyPool, JournalMode), sqlx::Error> {
    // Tested with a single connection, as a pool retries and hides the error.
    let error = match has_log(path).await {
        Ok(true) => return Ok((pool(path, PRAGMAS, CONNECTIONS)?, JournalMode::Log)),
        Ok(false) => {
            tracing::warn!(
                path = %path.display(),
                "this file system does not support a write-ahead log; the database uses a rollback journal"
            );
            return Ok((pool(path, PRAGMAS, CONNECTIONS)?, JournalMode::Rollback));
        }
        Err(error) => error,
    };
    if !may_be_full(&error) {
        return Err(error);
    }
    let exclusive = pool(path, EXCLUSIVE_PRAGMAS, 1)?;
    match probe_read(&exclusive).await {
        Ok(()) => {
            tracing::warn!(path = %path.display(), %error, "no room for the database's log");
            Ok((exclusive, JournalMode::Exclusive))
        }
        Err(error) => {
            exclusive.close().await;
            Err(error)
        }
    }
}

fn pool(path: &Path, pragmas: &'static str, max_connections: u32) -> Result<AnyPool, sqlx::Error> {
    let options = options(&SqliteConnectOptions::new().filename(path))?;
    let pool = AnyPoolOptions::new()
        .max_connections(max_connections)
        .acquire_timeout(LOCK_TIMEOUT)
        .idle_timeout(None)
        .max_lifetime(None)
        .after_connect(move |connection, _| {
            Box::pin(async move {
                sqlx::raw_sql(pragmas).execute(connection).await?;
                Ok(())
            })
        })
        .after_release(|connection, _| Box::pin(is_clean(connection)));
    Ok(pool.connect_lazy_with(options))
}

/// Whether a released connection can be reused. After a failed rollback it cannot: on a full disk
/// SQLite usually rolls back by itself, but the driver still counts the transaction as open.
async fn is_clean(connection: &mut AnyConnection) -> Result<bool, sqlx::Error> {
    // The ping is answered after the rollback that a dropped transaction has queued.
    connection.ping().await?;
    Ok(!connection.is_in_transaction())
}

fn options(options: &SqliteConnectOptions) -> Result<AnyConnectOptions, sqlx::Error> {
    AnyConnectOptions::from_url(&options.to_url_lossy())
}

/// Tries to switch the file to a write-ahead log and to read it.
async fn has_log(path: &Path) -> Result<bool, sqlx::Error> {
    let options = options(&SqliteConnectOptions::new().filename(path))?;
    let mut connection = options.connect().await?;
    let probe = async {
        sqlx::raw_sql(PRAGMAS).execute(&mut connection).await?;
        let journal: String = sqlx::query_scalar("PRAGMA journal_mode = WAL")
            .fetch_one(&mut connection)
            .await?;
        probe_read(&mut connection).await?;
        Ok::<_, sqlx::Error>(journal == "wal")
    };
    let probe = probe.await;
    let closed = connection.close().await;
    let has = probe?;
    closed.map(|()| has)
}

async fn probe_read(
    with: impl sqlx::Executor<'_, Database = sqlx::Any>,
) -> Result<(), sqlx::Error> {
    let sql = "SELECT count(*) FROM sqlite_master";
    let _: i64 = sqlx::query_scalar(sql).fetch_one(with).await?;
    Ok(())
}

/// Whether an error can come from a full disk: SQLite reports "full", "I/O error" or "cannot open".
fn may_be_full(error: &sqlx::Error) -> bool {
    const PRIMARY: i32 = 0xff;
    let code = error.as_database_error().and_then(|error| error.code());
    let code: Option<i32> = code.and_then(|code| code.parse().ok());
    matches!(code.map(|code| code & PRIMARY), Some(10 | 13 | 14))
}

/// Checks the schema version before anything that could write to the file; even a change of the
/// journal mode would.
async fn refuse_newer(path: &Path) -> Result<(), DatabaseError> {
    if !matches!(fs::metadata(path).await, Ok(file) if file.len() > 0) {
        return Ok(());
    }
    let name = path.display().to_string();
    let found = match found_version(path, true).await {
        // The log cannot be opened or a journal must be rolled back: see the module's description.
        Err(error) if may_be_full(&error) || is_read_only(&error) => {
            found_version(path, false).await
        }
        found => found,
    };
    match found {
        Ok(found) => super::refuse_newer(name, found, &MIGRATIONS),
        Err(source) => Err(DatabaseError::Open { name, source }),
    }
}

fn is_read_only(error: &sqlx::Error) -> bool {
    let code = error.as_database_error().and_then(|error| error.code());
    code.is_some_and(|code| code.parse::<i32>().is_ok_and(|code| code & 0xff == 8))
}

async fn found_version(path: &Path, read_only: bool) -> Result<Option<i64>, sqlx::Error> {
    // A crash during a write leaves a journal, which must be rolled back before reading.
    let mut journal = path.as_os_str().to_owned();
    journal.push("-journal");
    let crashed = fs::try_exists(journal).await.unwrap_or(true);
    let read_only = read_only && !crashed;
    let file = SqliteConnectOptions::new()
        .filename(path)
        .read_only(read_only);
    let mut connection = options(&file)?.connect().await?;
    if !read_only {
        sqlx::raw_sql(EXCLUSIVE_PRAGMAS)
            .execute(&mut connection)
            .await?;
    }
    let version = schema_version(&mut connection).await;
    connection.close().await?;
    version
}

/// The schema version; `None` in a database without a schema.
async fn schema_version(connection: &mut AnyConnection) -> Result<Option<i64>, sqlx::Error> {
    let has =
        "SELECT count(*) FROM sqlite_master WHERE type = 'table' AND name = '_sqlx_migrations'";
    let tables: i64 = sqlx::query_scalar(has).fetch_one(&mut *connection).await?;
    if tables == 0 {
        return Ok(None);
    }
    sqlx::query_scalar("SELECT max(version) FROM _sqlx_migrations")
        .fetch_one(connection)
        .await
}

/// Creates the file before SQLite does, which would make it world-readable. SQLite gives its log
/// files the same mode.
async fn private_file(path: &Path) -> io::Result<FileId> {
    if let Some(directory) = path.parent().filter(|path| !path.as_os_str().is_empty()) {
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(directory).await?;
    }
    let mut options = fs::OpenOptions::new();
    options.read(true).write(true).create(true).mode(0o600);
    let file = options.open(path).await?;
    file.set_permissions(std::fs::Permissions::from_mode(0o600))
        .await?;
    file_id(path).await
}

async fn file_id(path: &Path) -> io::Result<FileId> {
    let metadata = fs::metadata(path).await?;
    Ok((metadata.dev(), metadata.ino()))
}
