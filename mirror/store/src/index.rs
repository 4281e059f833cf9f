//! The index: a redb file with the metadata that file names do not contain.
//!
//! This module stores keys and values without interpreting them. A single thread writes: it
//! collects changes by key and writes them together, immediately if a caller waits, otherwise
//! within seconds. Reads include changes that are not written yet. If writing fails it is retried;
//! meanwhile the changes stay in memory, and after a restart the files are verified again.

mod writer;

use std::io;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redb::backends::{FileBackend, InMemoryBackend};
use redb::{
    Database, ReadableDatabase as _, ReadableTable as _, StorageBackend as _, TableDefinition,
    TableError,
};

use super::disk;
use super::error::StoreError;
use writer::IndexWriter;

/// redb's cache. Most tables are kept in memory by the store itself, and only piece maps are read
/// from here.
const CACHE: usize = 8 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum IndexTable {
    /// Digest to size and last use.
    Blobs,
    /// Digest to signed piece hashes.
    PieceMaps,
    /// Key of a file to the digest of its content.
    Contents,
    /// Digest to its TTL.
    Ttls,
    /// Repository to whether it is public, and last use.
    Repositories,
    /// Repository and tag to the digest.
    Tags,
    /// Repository and digest to the media type and size.
    Links,
    /// Repository and name to the time at which upstream refused it.
    Withdrawals,
    /// Digest to the registries that have sent the content.
    Senders,
    /// The store's own state.
    State,
}

type IndexTableDefinition = TableDefinition<'static, &'static [u8], &'static [u8]>;

impl IndexTable {
    const ALL: [Self; 10] = [
        Self::Blobs,
        Self::PieceMaps,
        Self::Contents,
        Self::Ttls,
        Self::Repositories,
        Self::Tags,
        Self::Links,
        Self::Withdrawals,
        Self::Senders,
        Self::State,
    ];

    fn definition(self) -> IndexTableDefinition {
        TableDefinition::new(match self {
            Self::Blobs => "blobs",
            Self::PieceMaps => "piece_maps",
            Self::Contents => "contents",
            Self::Ttls => "terms",
            Self::Repositories => "repositories",
            Self::Tags => "tags",
            Self::Links => "links",
            Self::Withdrawals => "withdrawals",
            Self::Senders => "senders",
            Self::State => "state",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IndexChange {
    pub(super) table: IndexTable,
    pub(super) key: Vec<u8>,
    pub(super) value: Option<Vec<u8>>,
}

impl IndexChange {
    pub(super) fn set(table: IndexTable, key: Vec<u8>, value: Vec<u8>) -> Self {
        let value = Some(value);
        Self { table, key, value }
    }

    pub(super) fn remove(table: IndexTable, key: Vec<u8>) -> Self {
        let value = None;
        Self { table, key, value }
    }
}

#[derive(Debug)]
pub(super) struct StoreIndex {
    shared: Arc<writer::IndexShared>,
    writer: Option<std::thread::JoinHandle<()>>,
}

/// The keys and values of a table.
type IndexRows = Vec<(Vec<u8>, Vec<u8>)>;

/// The contents of an index when it was opened.
#[derive(Debug, Default)]
pub(super) struct LoadedIndex {
    pub(super) blobs: IndexRows,
    pub(super) repositories: IndexRows,
    pub(super) tags: IndexRows,
    pub(super) links: IndexRows,
    pub(super) ttls: IndexRows,
    pub(super) withdrawals: IndexRows,
    pub(super) senders: IndexRows,
}

impl StoreIndex {
    /// Opens the index at `path`. One that can be read but not written, as on a full disk, is
    /// opened by a later write. One that is damaged or unreadable is moved to `aside`, and an empty
    /// one takes its place.
    pub(super) fn open(path: &Path, aside: &Path) -> Result<(Self, LoadedIndex), StoreError> {
        let opened = match load_from(|| open_database(path)) {
            Ok((database, loaded)) => Ok((Some(database), loaded)),
            Err(IndexFault::Io(_)) => {
                load_from(|| copy_to_memory(path)).map(|(_, loaded)| (None, loaded))
            }
            Err(damaged) => Err(damaged),
        };
        let (database, loaded) = match opened {
            Ok(opened) => opened,
            Err(IndexFault::Io(error)) if disk::is_shortage(&error) => {
                return Err(StoreError::io("open the index", path, error));
            }
            Err(fault) => {
                move_aside(path, aside, &fault)
                    .map_err(|error| StoreError::io("move aside", path, error))?;
                (open_database(path).ok(), LoadedIndex::default())
            }
        };
        let shared = writer::IndexShared::new(path.to_owned(), aside.to_owned(), database);
        let shared = Arc::new(shared);
        let writer = IndexWriter(shared.clone());
        let thread = std::thread::Builder::new()
            .name("store-index".to_owned())
            .spawn(move || writer.run())
            .map_err(|error| StoreError::io("start a thread for", path, error))?;
        let index = Self {
            shared,
            writer: Some(thread),
        };
        Ok((index, loaded))
    }

    /// Queues changes, which are written within seconds. Fails after a failed write: until a later
    /// one succeeds, changes are only in memory.
    pub(super) fn submit(&self, changes: Vec<IndexChange>) -> Result<(), StoreError> {
        self.shared.submit(changes)
    }

    /// Has the queued changes written at once, and does not wait for that.
    pub(super) fn write_now(&self) {
        self.shared.write_now();
    }

    /// Writes changes and blocks until they are durable.
    pub(super) fn commit(&self, changes: Vec<IndexChange>) -> Result<(), StoreError> {
        self.shared.commit(changes)
    }

    /// The current value, including changes that are not written yet.
    pub(super) fn get(&self, table: IndexTable, key: &[u8]) -> Option<Vec<u8>> {
        self.shared.get(table, key)
    }
}

impl Drop for StoreIndex {
    fn drop(&mut self) {
        self.shared.close();
        if let Some(thread) = self.writer.take()
            && thread.join().is_err()
        {
            tracing::error!("the index writer panicked");
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum IndexFault {
    /// The file has to be replaced.
    #[error("{0}")]
    Damaged(String),
    /// The file may be intact.
    #[error(transparent)]
    Io(io::Error),
}

impl From<redb::Error> for IndexFault {
    fn from(error: redb::Error) -> Self {
        use io::ErrorKind::{InvalidData, UnexpectedEof};
        match error {
            redb::Error::Io(error) if !matches!(error.kind(), InvalidData | UnexpectedEof) => {
                Self::Io(error)
            }
            redb::Error::PreviousIo | redb::Error::DatabaseAlreadyOpen => {
                Self::Io(io::Error::other(error.to_string()))
            }
            error => Self::Damaged(error.to_string()),
        }
    }
}

/// Runs `work` on the database. redb may panic when it reads a damaged file.
fn guarded<T>(work: impl FnOnce() -> Result<T, redb::Error>) -> Result<T, IndexFault> {
    match std::panic::catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => Ok(result?),
        Err(_) => Err(IndexFault::Damaged("the database panicked".to_owned())),
    }
}

fn move_aside(path: &Path, aside: &Path, fault: &IndexFault) -> io::Result<()> {
    tracing::error!(path = %path.display(), why = %fault, "the index cannot be used and is replaced; after a start, blobs that it does not list are verified");
    std::fs::rename(path, aside)
}

fn load_from(
    open: impl FnOnce() -> Result<Database, redb::Error>,
) -> Result<(Database, LoadedIndex), IndexFault> {
    guarded(|| {
        let database = open()?;
        let loaded = load(&database)?;
        Ok((database, loaded))
    })
}

fn open_database(path: &Path) -> Result<Database, redb::Error> {
    let backend = FileBackend::new(disk::open_writable(path)?);
    let mut builder = Database::builder();
    Ok(builder.set_cache_size(CACHE).create_with_backend(backend)?)
}

/// redb writes even to open a database, so a file that cannot be written is read from a copy.
fn copy_to_memory(path: &Path) -> Result<Database, redb::Error> {
    let backend = InMemoryBackend::new();
    match disk::open(path) {
        Ok(file) => {
            let length = file.metadata()?.len();
            backend.set_len(length)?;
            for at in (0..length).step_by(disk::CHUNK as usize) {
                backend.write(at, &disk::read(&file, at..length.min(at + disk::CHUNK))?)?;
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error.into()),
    }
    let mut builder = Database::builder();
    Ok(builder.set_cache_size(CACHE).create_with_backend(backend)?)
}

fn load(database: &Database) -> Result<LoadedIndex, redb::Error> {
    Ok(LoadedIndex {
        blobs: rows(database, IndexTable::Blobs)?,
        repositories: rows(database, IndexTable::Repositories)?,
        tags: rows(database, IndexTable::Tags)?,
        links: rows(database, IndexTable::Links)?,
        ttls: rows(database, IndexTable::Ttls)?,
        withdrawals: rows(database, IndexTable::Withdrawals)?,
        senders: rows(database, IndexTable::Senders)?,
    })
}

fn rows(database: &Database, table: IndexTable) -> Result<IndexRows, redb::Error> {
    let read = database.begin_read()?;
    let table = match read.open_table(table.definition()) {
        Ok(table) => table,
        Err(TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
        Err(error) => return Err(error.into()),
    };
    let mut rows = Vec::new();
    for row in table.iter()? {
        let (key, value) = row?;
        rows.push((key.value().to_vec(), value.value().to_vec()));
    }
    Ok(rows)
}

/// The path to which a damaged index is moved.
pub(super) fn damaged_name(quarantine: &Path) -> PathBuf {
    quarantine.join("index.redb")
}

#[cfg(test)]
mod tests;
