//! The bytes of a download that wait in memory for one client, and the bound on that memory.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use darner_mirror_exchange::download::WindowLength;
use darner_proto::geometry::{Geometry, MIN_PIECE_LENGTH};
use darner_proto::piece_map::PieceRun;
use darner_proto::piece_set::PieceSet;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};

use super::{DownloadFailure, ServedFrom};

/// The memory of all windows of a store. Further windows are queued.
const MAX_MEMORY: u64 = 192 << 20;
/// While this much is in use, new windows are as short as possible.
const SHORT_ABOVE: u64 = 64 << 20;
const UNIT: u64 = MIN_PIECE_LENGTH;

/// It is separate from the limit on [buffers](super::buffers), which slow clients would withhold from other downloads.
#[derive(Debug)]
pub(super) struct WindowMemory(Arc<Semaphore>);

impl Default for WindowMemory {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new((MAX_MEMORY / UNIT) as usize)))
    }
}

impl WindowMemory {
    /// Waits for memory. `wanted` is not empty.
    pub(super) async fn open(&self, geometry: Geometry, wanted: Range<u64>) -> PieceWindow {
        let in_use = MAX_MEMORY - self.0.available_permits() as u64 * UNIT;
        let length = if in_use < SHORT_ABOVE {
            WindowLength::of(geometry)
        } else {
            WindowLength::SHORTEST
        };
        let pieces = geometry.piece_at(wanted.start)..geometry.piece_at(wanted.end - 1) + 1;
        let bytes =
            u64::from(length.pieces().min(pieces.end - pieces.start)) * geometry.piece_length();
        let memory = self
            .0
            .clone()
            .acquire_many_owned((bytes.min(MAX_MEMORY) / UNIT) as u32)
            .await;
        let mut missing = PieceSet::empty(geometry.pieces());
        missing.insert_range(pieces.clone());
        PieceWindow {
            geometry,
            wanted,
            length,
            needs_ranges: false,
            end: watch::Sender::new(length.end_at(pieces.start)),
            pieces,
            content: Mutex::new(WindowContent {
                missing,
                chunks: BTreeMap::new(),
                runs: BTreeMap::new(),
                failure: None,
            }),
            changed: Notify::new(),
            // The semaphore is never closed.
            _memory: memory.ok(),
        }
    }
}

#[derive(Debug)]
pub(super) struct PieceWindow {
    geometry: Geometry,
    /// The bytes that the client reads. Upstream is asked for no others, so its first and last piece may be incomplete.
    pub(super) wanted: Range<u64>,
    pub(super) pieces: Range<u32>,
    pub(super) length: WindowLength,
    /// The download fails if upstream ignores ranges.
    pub(super) needs_ranges: bool,
    /// The first piece that has no room yet.
    end: watch::Sender<u32>,
    content: Mutex<WindowContent>,
    changed: Notify,
    _memory: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
struct WindowContent {
    missing: PieceSet,
    /// By offset. A piece overlaps the parts of it that came early.
    chunks: BTreeMap<u64, (Bytes, ServedFrom)>,
    /// The signed hashes that pieces were checked with, by their first piece and their length.
    runs: BTreeMap<(u32, usize), Arc<PieceRun>>,
    failure: Option<DownloadFailure>,
}

// For the download.
impl PieceWindow {
    pub(super) fn lacks(&self, index: u32) -> bool {
        self.content.lock().missing.contains(index)
    }

    pub(super) async fn until_room_for(&self, index: u32) {
        // The sender is in `self`.
        let _ = self.end.subscribe().wait_for(|end| index < *end).await;
    }

    /// Adds a piece from upstream, or one from a parent that has matched `run`.
    pub(super) fn add_piece(
        &self,
        index: u32,
        piece: Bytes,
        from: ServedFrom,
        run: Option<Arc<PieceRun>>,
    ) {
        let mut content = self.content.lock();
        if !content.missing.remove(index) {
            return;
        }
        let offset = match run {
            Some(run) => {
                content.runs.insert((run.first, run.hashes.len()), run);
                self.geometry.bytes_of(index).start
            }
            None => self.first_wanted_of(index),
        };
        content.chunks.insert(offset, (piece, from));
        self.changed.notify_one();
    }

    /// Adds a part of a piece that is still arriving from upstream, after `earlier` bytes of it.
    pub(super) fn add_part(&self, index: u32, earlier: u64, part: Bytes) {
        let mut content = self.content.lock();
        if content.missing.contains(index) {
            content.chunks.insert(
                self.first_wanted_of(index) + earlier,
                (part, ServedFrom::Upstream),
            );
            self.changed.notify_one();
        }
    }

    pub(super) fn fail(&self, failure: DownloadFailure) {
        self.content.lock().failure = Some(failure);
        self.changed.notify_one();
    }

    fn first_wanted_of(&self, index: u32) -> u64 {
        self.geometry.bytes_of(index).start.max(self.wanted.start)
    }
}

// For the client.
impl PieceWindow {
    /// The client has read everything before this piece. Returns whether that moves the window.
    pub(super) fn move_to(&self, piece: u32) -> bool {
        let new = self.length.end_at(piece);
        self.end
            .send_if_modified(|end| std::mem::replace(end, new) != new)
    }

    /// Waits for the bytes at `position`, and takes them out.
    pub(super) async fn take(&self, position: u64) -> Result<(Bytes, ServedFrom), DownloadFailure> {
        loop {
            if let Some(taken) = self.try_take(position) {
                return taken;
            }
            self.changed.notified().await;
        }
    }

    fn try_take(&self, position: u64) -> Option<Result<(Bytes, ServedFrom), DownloadFailure>> {
        let mut content = self.content.lock();
        while let Some(first) = content
            .chunks
            .first_entry()
            .filter(|first| *first.key() <= position)
        {
            let (offset, (bytes, from)) = first.remove_entry();
            let end = self.wanted.end.min(offset + bytes.len() as u64);
            if position < end {
                let part = (position - offset) as usize..(end - offset) as usize;
                return Some(Ok((bytes.slice(part), from)));
            }
        }
        content.failure.map(Err)
    }

    pub(super) fn runs(&self) -> Vec<PieceRun> {
        let content = self.content.lock();
        content
            .runs
            .values()
            .map(|run| PieceRun::clone(run))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn open(memory: &WindowMemory, wanted: Range<u64>) -> Option<PieceWindow> {
        memory.open(Geometry::of(64 * UNIT), wanted).now_or_never()
    }

    #[test]
    fn windows_get_shorter_and_are_then_queued() {
        let memory = WindowMemory::default();
        let mut windows: Vec<_> = std::iter::from_fn(|| open(&memory, 0..64 * UNIT))
            .take(1000)
            .collect();
        let pieces: u32 = windows.iter().map(|window| window.length.pieces()).sum();
        assert_eq!(
            (windows.len(), u64::from(pieces) * UNIT),
            (16 + 256, MAX_MEMORY)
        );
        windows.pop();
        assert!(open(&memory, 0..64 * UNIT).is_some());
    }

    #[test]
    fn upstream_is_held_up_until_the_client_reads() {
        let window = open(&WindowMemory::default(), 0..64 * UNIT).unwrap();
        let has_room = |index| window.until_room_for(index).now_or_never().is_some();
        assert!(!window.move_to(3) && has_room(15) && !has_room(16));
        assert!(window.move_to(4) && has_room(19) && !has_room(20));
    }

    #[test]
    fn the_client_gets_each_byte_once_and_a_failure_last() {
        let window = open(&WindowMemory::default(), UNIT - 4..3 * UNIT).unwrap();
        let take = |position| Some(window.try_take(position)?.map(|(bytes, _)| bytes));
        window.add_piece(1, vec![7; UNIT as usize].into(), ServedFrom::Upstream, None);
        assert_eq!(take(UNIT - 4), None);
        window.add_part(0, 0, "a".into());
        window.add_part(0, 1, "b".into());
        assert_eq!(take(UNIT - 4), Some(Ok("a".into())));
        window.add_piece(0, "abcd".into(), ServedFrom::Upstream, None);
        window.add_part(0, 0, "a".into());
        window.fail(DownloadFailure::Stopping);
        assert_eq!(take(UNIT - 3), Some(Ok("bcd".into())));
        assert_eq!(take(UNIT).unwrap().unwrap().len() as u64, UNIT);
        assert_eq!(take(2 * UNIT), Some(Err(DownloadFailure::Stopping)));
    }
}
