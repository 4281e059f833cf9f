//! The thread that writes the index, and its queue.

#![expect(
    clippy::disallowed_methods,
    reason = "a condition variable waits in real time"
)]

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
use redb::{Database, ReadableDatabase as _, ReadableTable as _};

use super::{IndexChange, IndexFault, IndexTable, StoreError, guarded, move_aside, open_database};

/// Changes for which no caller waits are written within this time: the most that a power failure
/// loses.
const WRITE_WITHIN: Duration = Duration::from_secs(2);
/// More queued bytes than this are written immediately.
const MAX_WAITING: usize = 8 << 20;

type TableKey = (IndexTable, Vec<u8>);
type PendingIndexChanges = HashMap<TableKey, Option<Vec<u8>>>;

#[derive(Debug)]
pub(super) struct IndexShared {
    queue: Mutex<WriteQueue>,
    /// Signals that there is something to write.
    wake: Condvar,
    /// Signals the end of an attempt to write a batch.
    ended: Condvar,
    /// `None` after a failed write, until it was reopened.
    database: RwLock<Option<Database>>,
    path: PathBuf,
    /// Where a damaged file is moved.
    aside: PathBuf,
}

#[derive(Debug, Default)]
struct WriteQueue {
    /// By key, so that a value that changes often takes no more space.
    waiting: PendingIndexChanges,
    waiting_bytes: usize,
    since: Option<Instant>,
    /// The batch in progress.
    writing: PendingIndexChanges,
    urgent: bool,
    /// The number of the current or next batch.
    next: u64,
    /// All batches below this number were tried.
    tried: u64,
    /// All batches below this number are durable. A failed batch is added to the next one.
    durable: u64,
    failure: Option<Arc<str>>,
    closing: bool,
}

impl WriteQueue {
    /// Returns whether the writer must be woken.
    fn add(&mut self, changes: Vec<IndexChange>) -> bool {
        let before = (self.urgent, self.since.is_some());
        for change in changes {
            self.waiting_bytes += change.key.len() + change.value.as_ref().map_or(0, Vec::len);
            self.waiting
                .insert((change.table, change.key), change.value);
        }
        self.urgent |= self.waiting_bytes > MAX_WAITING;
        if self.since.is_none() && !self.waiting.is_empty() {
            self.since = Some(Instant::now());
        }
        before != (self.urgent, self.since.is_some())
    }

    fn failed(&self) -> Option<StoreError> {
        let why = self.failure.as_ref()?;
        Some(StoreError::Index(why.to_string().into()))
    }
}

impl IndexShared {
    pub(super) fn new(path: PathBuf, aside: PathBuf, database: Option<Database>) -> Self {
        Self {
            queue: Mutex::default(),
            wake: Condvar::new(),
            ended: Condvar::new(),
            database: RwLock::new(database),
            path,
            aside,
        }
    }

    fn queue(&self) -> MutexGuard<'_, WriteQueue> {
        self.queue.lock()
    }

    pub(super) fn submit(&self, changes: Vec<IndexChange>) -> Result<(), StoreError> {
        let mut queue = self.queue();
        if queue.add(changes) {
            self.wake.notify_one();
        }
        queue.failed().map_or(Ok(()), Err)
    }

    pub(super) fn write_now(&self) {
        let mut queue = self.queue();
        queue.urgent |= !queue.waiting.is_empty();
        self.wake.notify_one();
    }

    pub(super) fn commit(&self, changes: Vec<IndexChange>) -> Result<(), StoreError> {
        let mut queue = self.queue();
        queue.add(changes);
        if queue.waiting.is_empty() && queue.writing.is_empty() {
            return Ok(());
        }
        let batch = queue.next;
        queue.urgent = true;
        self.wake.notify_one();
        while queue.tried <= batch {
            self.ended.wait(&mut queue);
        }
        if queue.durable > batch {
            return Ok(());
        }
        queue.failed().map_or(Ok(()), Err)
    }

    pub(super) fn close(&self) {
        self.queue().closing = true;
        self.wake.notify_one();
    }

    pub(super) fn get(&self, table: IndexTable, key: &[u8]) -> Option<Vec<u8>> {
        let table_key = (table, key.to_vec());
        let queue = self.queue();
        for unwritten in [&queue.waiting, &queue.writing] {
            if let Some(value) = unwritten.get(&table_key) {
                return value.clone();
            }
        }
        drop(queue);
        match guarded(|| self.read(table, key)) {
            Ok(value) => value,
            Err(error) => {
                tracing::warn!(?table, %error, "cannot read the index");
                None
            }
        }
    }

    fn read(&self, table: IndexTable, key: &[u8]) -> Result<Option<Vec<u8>>, redb::Error> {
        let database = self.database.read();
        let Some(database) = database.as_ref() else {
            return Ok(None);
        };
        let read = database.begin_read()?;
        match read.open_table(table.definition()) {
            Ok(table) => Ok(table.get(key)?.map(|value| value.value().to_vec())),
            Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

#[derive(Debug)]
pub(super) struct IndexWriter(pub(super) Arc<IndexShared>);

impl IndexWriter {
    /// Writes until the index is closed.
    pub(super) fn run(self) {
        while let Some(closing) = self.wait() {
            let result = guarded(|| self.write());
            self.end(result);
            if closing {
                return;
            }
        }
    }

    /// Waits for changes and takes them. Returns whether this is the last batch, or `None` if the
    /// index is closed and there is nothing to write.
    fn wait(&self) -> Option<bool> {
        let mut queue = self.0.queue();
        loop {
            if queue.closing && queue.waiting.is_empty() {
                return None;
            }
            if queue.urgent || queue.closing {
                break;
            }
            match queue.since.map(|since| since + WRITE_WITHIN) {
                Some(due_at) if due_at <= Instant::now() => break,
                Some(due_at) => _ = self.0.wake.wait_until(&mut queue, due_at),
                None => self.0.wake.wait(&mut queue),
            }
        }
        queue.writing = std::mem::take(&mut queue.waiting);
        queue.waiting_bytes = 0;
        queue.since = None;
        queue.urgent = false;
        queue.next += 1;
        Some(queue.closing)
    }

    fn write(&self) -> Result<(), redb::Error> {
        self.reopen()?;
        let batch: Vec<_> = {
            let queue = self.0.queue();
            let mut batch: Vec<_> = queue.writing.clone().into_iter().collect();
            // Neighbouring keys share pages.
            batch.sort_unstable();
            batch
        };
        let database = self.0.database.read();
        let database = database.as_ref().ok_or(redb::Error::PreviousIo)?;
        write_batch(database, &batch)
    }

    /// After a failed write, the database must be reopened.
    fn reopen(&self) -> Result<(), redb::Error> {
        let mut database = self.0.database.write();
        if database.is_none() {
            *database = Some(open_database(&self.0.path)?);
        }
        Ok(())
    }

    fn end(&self, result: Result<(), IndexFault>) {
        if result.is_err() {
            let mut database = self.0.database.write();
            // Dropping it writes too, and may fail like the write did.
            let failed = database.take();
            let _ = std::panic::catch_unwind(AssertUnwindSafe(|| drop(failed)));
        }
        // Damage in a part that the start does not read would fail every write. The next one
        // creates a new file.
        if let Err(fault @ IndexFault::Damaged(_)) = &result
            && let Err(error) = move_aside(&self.0.path, &self.0.aside, fault)
        {
            tracing::warn!(%error, "cannot move the damaged index to the quarantine");
        }
        let mut queue = self.0.queue();
        let batch = std::mem::take(&mut queue.writing);
        queue.tried = queue.next;
        match result {
            Ok(()) => {
                queue.durable = queue.next;
                if queue.failure.take().is_some() {
                    tracing::info!(path = %self.0.path.display(), "writing the index succeeded again");
                }
            }
            Err(why) => {
                if queue.failure.is_none() {
                    tracing::error!(path = %self.0.path.display(), %why, "cannot write the index; retrying");
                }
                queue.failure = Some(why.to_string().into());
                for (table_key, value) in batch {
                    queue.waiting.entry(table_key).or_insert(value);
                }
                queue.since = Some(Instant::now());
            }
        }
        self.0.ended.notify_all();
    }
}

fn write_batch(
    database: &Database,
    batch: &[(TableKey, Option<Vec<u8>>)],
) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    for table in IndexTable::ALL {
        let mut changes = batch.iter().filter(|((of, _), _)| *of == table).peekable();
        if changes.peek().is_none() {
            continue;
        }
        let mut open = transaction.open_table(table.definition())?;
        for ((_, key), value) in changes {
            match value {
                Some(value) => drop(open.insert(key.as_slice(), value.as_slice())?),
                None => drop(open.remove(key.as_slice())?),
            }
        }
    }
    transaction.commit()?;
    Ok(())
}

#[cfg(test)]
impl IndexShared {
    pub(super) fn lose_database(&self) {
        drop(self.database.write().take());
    }
}
