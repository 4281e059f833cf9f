//! The pieces of a download that stay in memory, for one client and for children. The download's
//! state machine decides which.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_piece_planner::download::{WindowExtent, WindowRole};
use darner_proto::hash_states::{CheckedPiece, DigestChain, PieceEvidence, StateTable};
use darner_proto::piece_map::{self, PieceRun};
use darner_proto::piece_set::PieceSet;
use darner_proto::position::DownloadPosition;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use crate::DownloadFailure;
use crate::buffers::Buffers;
use crate::ingest::RuntimeIngest;
use crate::shared::{DownloadProgress, SharedDownloadPhase};

/// A shorter window would stand still while one of its pieces is withheld from a child.
const MIN_SPREAD_PIECES: u32 = 8;
/// A piece that has left the memory may still be in the client's socket. Children wait longer than
/// this for a piece.
const WRITTEN_WITHIN: Duration = Duration::from_secs(1);
const WRITTEN_CHECK_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub struct PieceWindow {
    pub(crate) progress: Arc<DownloadProgress>,
    pub(crate) role: WindowRole,
    pub(crate) states: StateTable,
    /// The bytes that upstream is asked for. A guest's first and last piece may be incomplete.
    pub(crate) wanted: Range<u64>,
    /// The download fails if upstream ignores ranges.
    pub(crate) needs_ranges: bool,
    /// The first piece that has no room yet.
    end: watch::Sender<u32>,
    content: Mutex<WindowContent>,
    changed: Notify,
}

#[derive(Debug)]
struct WindowContent {
    missing: PieceSet,
    /// Pieces, and the early parts of missing ones, by offset.
    chunks: BTreeMap<u64, (Bytes, ServedFrom)>,
    /// How each piece that has arrived was checked.
    checked: BTreeMap<u32, CheckedPiece>,
    position: DownloadPosition,
    /// How many pieces may be in memory, and the piece after the last one that has begun to arrive.
    length: u32,
    begun: u32,
    /// See [`WindowExtent::first_useful`].
    first_useful: u32,
    /// `None` once a piece could not be read there.
    ingest: Option<RuntimeIngest>,
    failure: Option<DownloadFailure>,
}

// For the download.
impl PieceWindow {
    /// A window for a client that reads `bytes`, which is not empty.
    pub(crate) fn new(
        progress: Arc<DownloadProgress>,
        role: WindowRole,
        bytes: Range<u64>,
        ingest: Option<RuntimeIngest>,
    ) -> Self {
        let geometry = progress.geometry;
        let first = geometry.piece_at(bytes.start);
        let mut missing = PieceSet::empty(geometry.pieces());
        missing.insert_range(first..geometry.piece_at(bytes.end - 1) + 1);
        let position = DownloadPosition {
            is_window: true,
            first_kept: first,
            first_missing: first,
            end: first,
            has_slow_client: false,
        };
        Self {
            states: StateTable::new(progress.digest, geometry.size()),
            progress,
            role,
            wanted: match role {
                WindowRole::Member => geometry.bytes_of(first).start..bytes.end,
                WindowRole::Guest => bytes,
            },
            needs_ranges: false,
            end: watch::Sender::new(first),
            content: Mutex::new(WindowContent {
                missing,
                chunks: BTreeMap::new(),
                checked: BTreeMap::new(),
                position,
                length: 0,
                begun: first,
                first_useful: first,
                ingest,
                failure: None,
            }),
            changed: Notify::new(),
        }
    }

    pub(crate) fn lacks(&self, index: u32) -> bool {
        self.content.lock().missing.contains(index)
    }

    pub(crate) fn is_backed(&self) -> bool {
        self.content.lock().ingest.is_some()
    }

    /// Closes the runtime's file if the runtime has removed it, and `is_needed` says that its
    /// blocks must be free.
    pub(crate) fn release_removed_file(&self, is_needed: impl FnOnce() -> bool) {
        let ingest = self.content.lock().ingest.clone();
        if let Some(ingest) = ingest.filter(|ingest| ingest.is_removed() && is_needed()) {
            self.content.lock().ingest = None;
            // Freeing the blocks of a large file takes a while.
            tokio::task::spawn_blocking(move || drop(ingest));
        }
    }

    pub(crate) async fn until_room_for(&self, index: u32) {
        // The sender is in `self`.
        let _ = self.end.subscribe().wait_for(|end| index < *end).await;
        let mut content = self.content.lock();
        content.begun = content.begun.max(index + 1);
        self.free_oldest(&mut content);
    }

    pub(crate) fn move_to(&self, extent: &WindowExtent) {
        let Range { start, end } = extent.in_memory;
        let mut content = self.content.lock();
        content.length = extent.length.max(end - start);
        content.first_useful = extent.first_useful;
        self.free_oldest(&mut content);
        let before = std::mem::replace(&mut content.position, extent.position);
        drop(content);
        self.end
            .send_if_modified(|old| std::mem::replace(old, end) != end);
        if before.has_slow_client != extent.position.has_slow_client {
            self.progress.change(|_| ());
        }
    }

    /// Adds a whole piece that was `checked`, or a guest's piece from upstream.
    pub(crate) fn add_piece(
        &self,
        index: u32,
        piece: Bytes,
        from: ServedFrom,
        checked: Option<CheckedPiece>,
    ) {
        self.progress.view().reads |= from == ServedFrom::Upstream;
        let mut content = self.content.lock();
        if !content.missing.remove(index) {
            return;
        }
        let bytes = self.progress.geometry.bytes_of(index);
        let offset = if checked.is_some() {
            bytes.start
        } else {
            self.first_wanted_of(index)
        };
        content
            .checked
            .extend(checked.map(|checked| (index, checked)));
        content.chunks.extract_if(bytes, |_, _| true).for_each(drop);
        content.chunks.insert(offset, (piece, from));
        self.changed.notify_one();
    }

    /// Adds a part of a piece that is still arriving from upstream, after `earlier` bytes of it.
    pub(crate) fn add_part(&self, index: u32, earlier: u64, part: Bytes) {
        let mut content = self.content.lock();
        if content.missing.contains(index) {
            content.chunks.insert(
                self.first_wanted_of(index) + earlier,
                (part, ServedFrom::Upstream),
            );
            self.changed.notify_one();
        }
    }

    /// The download has ended. Without a `failure`, its last piece may be about to be added.
    pub(crate) fn close(&self, failure: Option<DownloadFailure>) {
        self.content.lock().failure = failure;
        self.changed.notify_one();
        let failure = failure.unwrap_or(DownloadFailure::Stopping);
        self.progress
            .change(|view| view.phase = SharedDownloadPhase::Failed(failure));
    }

    /// A piece stays until its memory is needed, or children can read it from the runtime's file.
    fn free_oldest(&self, content: &mut WindowContent) {
        let geometry = self.progress.geometry;
        let mut first = geometry
            .bytes_of(content.begun.saturating_sub(content.length))
            .start;
        let useful = geometry.bytes_of(content.first_useful).start;
        let oldest = content.chunks.keys().next();
        if let Some(ingest) = content
            .ingest
            .as_ref()
            .filter(|_| oldest.is_some_and(|at| *at < useful))
        {
            let written = ingest.written();
            first = first.max(useful.min(written - written % geometry.piece_length()));
        }
        while let Some(oldest) = content.chunks.first_entry().filter(|it| *it.key() < first) {
            oldest.remove();
        }
    }

    fn first_wanted_of(&self, index: u32) -> u64 {
        self.progress
            .geometry
            .bytes_of(index)
            .start
            .max(self.wanted.start)
    }
}

// For the client.
impl PieceWindow {
    /// Waits for the bytes at `position`.
    pub(crate) async fn read(&self, position: u64) -> Result<(Bytes, ServedFrom), DownloadFailure> {
        loop {
            if let Some(read) = self.try_read(position) {
                return read;
            }
            self.changed.notified().await;
        }
    }

    /// Continues `chain` with the bytes that [`PieceWindow::read`] has returned for its position.
    pub(crate) fn hash(&self, chain: &mut DigestChain, bytes: &[u8]) {
        let index = self.progress.geometry.piece_at(chain.position());
        let is_whole = self.progress.geometry.bytes_of(index)
            == (chain.position()..chain.position() + bytes.len() as u64);
        let evidence = self
            .content
            .lock()
            .checked
            .get(&index)
            .map(|it| it.evidence.clone());
        // Early parts come from upstream, so a parent's copy of their piece says nothing about
        // them.
        let evidence = evidence.filter(|it| is_whole || matches!(it, PieceEvidence::Upstream));
        if !evidence.is_some_and(|evidence| chain.skip(&evidence)) {
            self.states.hash_piece(chain, index, bytes);
        }
        if self.states.record(chain) {
            self.progress.change(|_| ());
        }
    }

    fn try_read(&self, position: u64) -> Option<Result<(Bytes, ServedFrom), DownloadFailure>> {
        let content = self.content.lock();
        if let Some((offset, (bytes, from))) = content.chunks.range(..=position).next_back() {
            let end = self.wanted.end.min(offset + bytes.len() as u64);
            if position < end {
                return Some(Ok((
                    bytes.slice((position - offset) as usize..(end - offset) as usize),
                    *from,
                )));
            }
        }
        content.failure.map(Err)
    }
}

// For children.
impl PieceWindow {
    pub(crate) fn is_cramped(&self) -> bool {
        self.content.lock().length < MIN_SPREAD_PIECES.min(self.progress.geometry.pieces())
    }

    pub(crate) fn offered(&self) -> (PieceSet, DownloadPosition) {
        let content = self.content.lock();
        let mut pieces = content.missing.complement();
        let position = DownloadPosition {
            first_missing: pieces.end_of_run(0),
            ..content.position
        };
        pieces.remove_range(0..position.first_kept);
        (pieces, position)
    }

    pub(crate) fn runs_of(&self, pieces: &PieceSet) -> Vec<PieceRun> {
        let content = self.content.lock();
        let runs = pieces
            .iter()
            .filter_map(|index| Some(&content.checked.get(&index)?.run));
        let different: BTreeMap<_, _> = runs
            .map(|run| ((run.first, run.hashes.len()), run))
            .collect();
        different
            .into_values()
            .map(|run| PieceRun::clone(run))
            .collect()
    }

    /// A piece that has arrived; `None` if it has been dropped. If it is in memory now, the window
    /// may move on meanwhile.
    pub fn piece(
        self: &Arc<Self>,
        index: u32,
        buffers: &Buffers,
    ) -> impl Future<Output = Option<Bytes>> + Send + use<> {
        let content = self.content.lock();
        let in_memory = content
            .chunks
            .get(&self.progress.geometry.bytes_of(index).start)
            .map(|(piece, _)| piece.clone());
        let (run, window, buffers) = (
            content.checked.get(&index).map(|it| it.run.clone()),
            self.clone(),
            buffers.clone(),
        );
        async move {
            let run = run?;
            if in_memory.is_some() {
                return in_memory;
            }
            let ingest = window.content.lock().ingest.clone()?;
            let read = window.read_back(ingest, index, &buffers).await;
            let read = read.filter(|piece| {
                run.hashes.get((index - run.first) as usize) == Some(&piece_map::hash(piece))
            });
            if read.is_none() && window.content.lock().ingest.take().is_some() {
                tracing::info!(digest = %window.progress.digest, index, "the container runtime's file lacks a piece; offering only the pieces in memory");
            }
            read
        }
    }

    async fn read_back(
        &self,
        ingest: RuntimeIngest,
        index: u32,
        buffers: &Buffers,
    ) -> Option<Bytes> {
        let bytes = self.progress.geometry.bytes_of(index);
        let deadline = Instant::now() + WRITTEN_WITHIN;
        while ingest.written() < bytes.end {
            if Instant::now() >= deadline {
                return None;
            }
            sleep(WRITTEN_CHECK_INTERVAL).await;
        }
        let length = (bytes.end - bytes.start) as usize;
        let mut piece = buffers.take(length, self.progress.geometry.size()).await;
        piece.set_len(length);
        let read = tokio::task::spawn_blocking(move || {
            ingest.read(bytes.start, piece.as_mut()).map(|()| piece)
        });
        Some(read.await.ok()?.ok()?.freeze())
    }
}

#[cfg(test)]
mod tests;
