//! Scrubbing: reads everything in the store on a schedule, bypassing the page cache, so that
//! corrupt content is found before it is requested. It is quarantined and withdrawn, and listeners
//! are notified so that it is downloaded again. The container runtime's files are left out: the
//! mirror cannot repair them, and receivers check what it sends.
//!
//! Each store has a thread. Together they read and hash for a limited share of the time, and pause
//! during downloads to their disk unless they are behind schedule. The progress is stored in the
//! index, so that a restart continues it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::hash_states::DigestChain;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::time::Instant;

use super::disk::CHUNK;
use super::encoding::ScrubPass;
use super::error::StoreError;
use super::index::{IndexChange, IndexTable};
use super::{StoreInner, disk, now_ms};

/// The number of contents between two searches of the ledger.
const BATCH: usize = 256;
/// The interval at which the thread checks whether downloads have ended.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The alignment for direct reads: position, length and buffer address.
const ALIGNMENT: usize = 4096;
/// The key of the progress in the index.
const KEY: &[u8] = b"scrub";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubSchedule {
    /// The time between the starts of two passes.
    pub every: Duration,
    /// The maximum percentage of time for reading and hashing, at least 1.
    pub share: u32,
}

impl ScrubSchedule {
    /// The time until the current pass continues or the next one starts.
    fn until_due(&self, pass: &ScrubPass, now_ms: u64) -> Duration {
        if !pass.done {
            return Duration::ZERO;
        }
        // If the clock was set back, the next pass is delayed by at most the scheduled interval.
        let since = Duration::from_millis(now_ms.saturating_sub(pass.began_ms));
        self.every.saturating_sub(since)
    }

    /// Whether the next pass should have started.
    fn is_late(&self, pass: &ScrubPass, now_ms: u64) -> bool {
        Duration::from_millis(now_ms.saturating_sub(pass.began_ms)) >= self.every
    }

    /// The pause after this much work.
    fn pause_after(&self, work: Duration) -> Duration {
        let share = self.share.clamp(1, 100);
        work * (100 - share) / share
    }
}

/// Held by a store's scrub while it reads a chunk and during the pause after it, so that stores
/// share the time.
#[derive(Debug, Clone, Default)]
pub(super) struct ScrubTurn(Arc<Mutex<()>>);

/// The process is stopping, or the store was closed.
struct ScrubStopped;

/// The thread ends when the sender of `stop` is dropped.
pub(super) fn start(
    store: &Arc<StoreInner>,
    schedule: ScrubSchedule,
    stop: Receiver<()>,
) -> Result<(), StoreError> {
    store.metrics.scrub_schedule(schedule);
    let scrub = Scrub {
        store: Arc::downgrade(store),
        turn: store.scrub_turn.clone(),
        schedule,
        stop,
    };
    std::thread::Builder::new()
        .name("store-scrub".to_owned())
        .spawn(move || drop(scrub.run()))
        .map(drop)
        .map_err(|error| StoreError::io("start a thread for", store.layout.root(), error))
}

struct Scrub {
    store: Weak<StoreInner>,
    turn: ScrubTurn,
    schedule: ScrubSchedule,
    stop: Receiver<()>,
}

impl Scrub {
    fn run(&self) -> Result<(), ScrubStopped> {
        let mut pass = self.restored()?;
        loop {
            self.pause(self.schedule.until_due(&pass, now_ms()))?;
            if pass.done {
                pass = ScrubPass {
                    began_ms: now_ms(),
                    ..ScrubPass::default()
                };
            }
            self.continue_pass(&mut pass)?;
        }
    }

    /// The progress from the index. A new store counts as just scrubbed, since everything in it was
    /// verified when it was stored.
    fn restored(&self) -> Result<ScrubPass, ScrubStopped> {
        let store = self.store()?;
        let saved = store.index.get(IndexTable::State, KEY);
        if let Some(pass) = saved.and_then(|value| ScrubPass::decode(&value)) {
            return Ok(pass);
        }
        let pass = ScrubPass {
            began_ms: now_ms(),
            after: None,
            done: true,
        };
        save_progress(&store, &pass);
        Ok(pass)
    }

    /// Continues a pass to its end.
    fn continue_pass(&self, pass: &mut ScrubPass) -> Result<(), ScrubStopped> {
        let mut buffer = ScrubBuffer::new();
        loop {
            let batch = self
                .store()?
                .ledger
                .lock()
                .following(pass.after.as_ref(), BATCH);
            if batch.is_empty() {
                break;
            }
            for digest in batch {
                self.scrub_content(&digest, pass, &mut buffer)?;
                pass.after = Some(digest);
                save_progress(&*self.store()?, pass);
            }
        }
        (pass.after, pass.done) = (None, true);
        let store = self.store()?;
        save_progress(&store, pass);
        store.metrics.scrubbed_all(now_ms());
        Ok(())
    }

    fn scrub_content(
        &self,
        digest: &Digest,
        pass: &ScrubPass,
        buffer: &mut ScrubBuffer,
    ) -> Result<(), ScrubStopped> {
        let Some((mut file, size)) = self.open(digest)? else {
            return Ok(());
        };
        let mut chain = DigestChain::new(digest, size);
        let mut at = 0;
        while at < size {
            self.wait_for_downloads(pass)?;
            let _turn = self.turn.0.lock();
            let started_at = Instant::now();
            // At most a chunk, which fits.
            let length = usize::try_from((size - at).min(CHUNK)).unwrap_or(usize::MAX);
            match file.read(at, length, buffer) {
                Ok(bytes) => chain.update(bytes),
                Err(error) => {
                    self.found(digest, &file.file, Err(error))?;
                    return Ok(());
                }
            }
            at += length as u64;
            self.store()?.metrics.scrubbed(length as u64);
            self.pause(self.schedule.pause_after(started_at.elapsed()))?;
        }
        // Without a known digest, only read errors can be found.
        let expected = self.store()?.content_digest(digest);
        let intact = expected.is_none() || expected == chain.digest();
        if intact {
            self.store()?.add_states(digest, chain.into_states());
        }
        self.found(digest, &file.file, Ok(intact))
    }

    /// The file and size of a content; `None` if it was removed or cannot be opened, which readers
    /// would notice too.
    fn open(&self, digest: &Digest) -> Result<Option<(ScrubFile, u64)>, ScrubStopped> {
        let store = self.store()?;
        let Some(size) = store.ledger.lock().size_of(digest) else {
            return Ok(None);
        };
        Ok(ScrubFile::open(&store, digest)
            .ok()
            .map(|file| (file, size)))
    }

    fn found(
        &self,
        digest: &Digest,
        file: &File,
        found: io::Result<bool>,
    ) -> Result<(), ScrubStopped> {
        let store = self.store()?;
        match found {
            Ok(true) => {}
            Ok(false) => {
                tracing::error!(%digest, "scrubbing found corrupt content");
                store.quarantine_file(digest, file);
            }
            Err(error) => store.file_read_failed(digest, file, &error),
        }
        Ok(())
    }

    /// Waits while there are downloads, unless the pass is late.
    fn wait_for_downloads(&self, pass: &ScrubPass) -> Result<(), ScrubStopped> {
        while !self.schedule.is_late(pass, now_ms()) && self.is_disk_busy()? {
            self.pause(BUSY_POLL_INTERVAL)?;
        }
        Ok(())
    }

    fn is_disk_busy(&self) -> Result<bool, ScrubStopped> {
        let stores = self.store()?.disk.stores();
        Ok(stores.iter().any(|store| store.ledger.lock().is_busy()))
    }

    fn store(&self) -> Result<Arc<StoreInner>, ScrubStopped> {
        self.store.upgrade().ok_or(ScrubStopped)
    }

    fn pause(&self, time: Duration) -> Result<(), ScrubStopped> {
        match self.stop.recv_timeout(time) {
            Err(RecvTimeoutError::Timeout) => Ok(()),
            Ok(()) | Err(RecvTimeoutError::Disconnected) => Err(ScrubStopped),
        }
    }
}

fn save_progress(store: &StoreInner, pass: &ScrubPass) {
    let change = IndexChange::set(IndexTable::State, KEY.to_vec(), pass.encode());
    // Otherwise, a restart reads some content twice.
    if let Err(error) = store.submit(vec![change]) {
        tracing::debug!(%error, "cannot store the progress of scrubbing");
    }
}

/// A buffer with the alignment for direct reads.
struct ScrubBuffer {
    bytes: Vec<u8>,
    start: usize,
}

impl ScrubBuffer {
    fn new() -> Self {
        // A chunk is a mebibyte.
        let bytes = vec![0; CHUNK as usize + ALIGNMENT];
        let start = bytes.as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
        Self { bytes, start }
    }

    fn chunk(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..self.start + CHUNK as usize]
    }
}

/// A file that is read without the page cache if its file system supports that: cached bytes say
/// nothing about the disk, and these reads must not evict the cache of other readers.
struct ScrubFile {
    file: File,
    direct: bool,
}

impl ScrubFile {
    fn open(store: &StoreInner, digest: &Digest) -> io::Result<Self> {
        let path = store.blob_path(digest);
        match disk::open_direct(&path) {
            Ok(file) => Ok(Self { file, direct: true }),
            Err(error) if is_invalid(&error) => Ok(Self {
                file: disk::open(&path)?,
                direct: false,
            }),
            Err(error) => Err(error),
        }
    }

    /// Reads `length` bytes at `at`, a multiple of the chunk size.
    fn read<'a>(
        &mut self,
        at: u64,
        length: usize,
        buffer: &'a mut ScrubBuffer,
    ) -> io::Result<&'a [u8]> {
        let chunk = buffer.chunk();
        match self.fill(at, length, chunk) {
            Err(error) if self.direct && is_invalid(&error) => {
                // For example, because the file system's blocks are larger than pages.
                disk::disable_direct_io(&self.file)?;
                self.direct = false;
                self.fill(at, length, chunk)?;
            }
            filled => filled?,
        }
        Ok(&chunk[..length])
    }

    fn fill(&self, at: u64, length: usize, chunk: &mut [u8]) -> io::Result<()> {
        let mut got = 0;
        while got < length {
            // Direct reads need whole blocks, even at the end of the file.
            match self.file.read_at(&mut chunk[got..], at + got as u64) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => got += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn is_invalid(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::INVAL | Errno::OPNOTSUPP))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn schedule(share: u32) -> ScrubSchedule {
        ScrubSchedule { every: HOUR, share }
    }

    fn pass(began_ms: u64, done: bool) -> ScrubPass {
        ScrubPass {
            began_ms,
            after: None,
            done,
        }
    }

    #[test]
    fn a_pass_begins_when_the_one_before_is_old_enough() {
        let now = 10 * 3_600_000;
        let until = |pass: &ScrubPass| schedule(5).until_due(pass, now);
        assert_eq!(until(&pass(now, true)), HOUR);
        assert_eq!(until(&pass(now - 3_000_000, true)), HOUR / 6);
        assert_eq!(until(&pass(now - 4_000_000, true)), Duration::ZERO);
        assert_eq!(
            until(&pass(now, false)),
            Duration::ZERO,
            "the pass continues"
        );
        assert_eq!(until(&pass(now * 2, true)), HOUR, "the clock was set back");
    }

    #[test]
    fn only_a_pass_as_old_as_the_schedule_is_late() {
        let now = 10 * 3_600_000;
        assert!(!schedule(5).is_late(&pass(now - 3_599_000, false), now));
        assert!(schedule(5).is_late(&pass(now - 3_600_000, false), now));
    }

    #[test]
    fn pauses_keep_scrubbing_within_its_time_share() {
        let work = Duration::from_millis(10);
        for (share, rest) in [(100, 0), (50, 10), (5, 190), (1, 990), (0, 990)] {
            assert_eq!(
                schedule(share).pause_after(work),
                Duration::from_millis(rest),
                "{share}"
            );
        }
    }
}
