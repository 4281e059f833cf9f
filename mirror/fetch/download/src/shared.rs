//! The progress of one download, shared by its readers, its children and its driver.
//!
//! The [`PartialContent`] (`store/partial.rs`) owns the set of held pieces and their signed hashes.
//! Watchers read them there after each [`DownloadProgress::change`]. Three pure state machines keep
//! copies of the set, fed by events: `DownloadState`, `Uploads` and `Sessions`.

use std::collections::BTreeSet;
use std::ops::{Deref, Range};
use std::sync::Arc;

use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_piece_planner::download::SourceFailure;
use darner_mirror_store::{ContentStore, PartialContent, Senders, StoredContent};
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::geometry::Geometry;
use darner_proto::peer::{Availability, ReaderReport};
use darner_proto::piece_set::PieceSet;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::interest::DownloadInterest;
use crate::place::PieceOffers;
use crate::provenance::Provenance;
use crate::throttle::DownloadThrottle;
use crate::waits::DownloadWaits;

/// A download into the store.
#[derive(Debug)]
pub struct SharedDownload {
    pub(crate) progress: Arc<DownloadProgress>,
    /// Where it is written.
    pub partial: PartialContent,
    /// The pieces that the provenance covers. An upload of the same digest writes to the same file.
    pub(crate) own_pieces: Mutex<PieceSet>,
    /// The registries that have proved to have these bytes in another way than by sending them to
    /// the download.
    proved: Mutex<Senders>,
}

impl Deref for SharedDownload {
    type Target = DownloadProgress;

    fn deref(&self) -> &DownloadProgress {
        &self.progress
    }
}

/// The progress of a download, wherever its pieces go.
#[derive(Debug)]
pub struct DownloadProgress {
    pub digest: Digest,
    /// How it is cut into pieces.
    pub geometry: Geometry,
    pub(crate) waits: Arc<DownloadWaits>,
    pub(crate) provenance: Provenance,
    view: Mutex<DownloadView>,
    pub(crate) offers: Mutex<PieceOffers>,
    /// This download's own rate limit, in addition to the node's.
    pub(crate) pace: DownloadThrottle,
    pub(crate) interest: Mutex<DownloadInterest>,
    version: watch::Sender<u64>,
}

/// The current state of the download.
#[derive(Debug)]
pub struct DownloadView {
    /// Where each held piece came from.
    pub from: Vec<ServedFrom>,
    /// Pieces that a reader needs for its first byte.
    pub awaited: BTreeSet<u32>,
    /// Whether this node reads some of it from upstream.
    pub reads: bool,
    /// The sources that this node has read from.
    pub read_at: Vec<ContentOrigin>,
    /// Bytes received, whole pieces or not.
    pub received_bytes: u64,
    /// Whether this node or another has received bytes.
    pub has_begun: bool,
    /// Whether a reader has been at work, here or at another node.
    pub has_reader: bool,
    /// When a lease holder last received a byte.
    pub last_byte_at: Option<Instant>,
    /// Whether a reader has found the registry unavailable.
    pub found_unavailable: bool,
    /// Whether a trusting client may have bytes that the digest has not confirmed.
    pub has_sent_unverified: bool,
    /// Whether an earlier download of it had wrong bytes, so that a range may be the rest of those.
    pub follows_mismatch: bool,
    pub phase: SharedDownloadPhase,
}

impl DownloadView {
    /// Whether a client should wait for its first byte beyond its deadline: the source may be slow,
    /// but is not dead.
    pub(crate) fn is_worth_waiting_for(&self) -> bool {
        self.has_begun || (self.has_reader && !self.found_unavailable)
    }
}

#[derive(Debug, Clone)]
pub enum SharedDownloadPhase {
    /// Pieces are coming.
    Arriving,
    /// The whole digest has matched.
    Verified,
    Stored(StoredContent),
    /// It has ended without the content.
    Failed(DownloadFailure),
}

/// Why a download ended without the content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DownloadFailure {
    /// See [`SourceFailure`].
    Source(SourceFailure),
    /// The received content does not match the digest.
    Mismatch,
    /// The store cannot write the content.
    Store,
    Stopping,
    /// See [`crate::interest`].
    Unwanted,
}

impl DownloadProgress {
    pub(crate) fn new(digest: Digest, geometry: Geometry, provenance: Provenance) -> Self {
        let pieces = geometry.pieces() as usize;
        Self {
            digest,
            geometry,
            view: Mutex::new(DownloadView {
                received_bytes: 0,
                has_begun: false,
                has_reader: false,
                last_byte_at: None,
                found_unavailable: false,
                from: vec![ServedFrom::Store; pieces],
                awaited: BTreeSet::new(),
                reads: false,
                read_at: Vec::new(),
                has_sent_unverified: false,
                follows_mismatch: false,
                phase: SharedDownloadPhase::Arriving,
            }),
            offers: Mutex::new(PieceOffers::new(geometry)),
            waits: Arc::default(),
            provenance,
            pace: DownloadThrottle::default(),
            interest: Mutex::default(),
            version: watch::channel(0).0,
        }
    }

    /// The view as it is now.
    pub fn view(&self) -> MutexGuard<'_, DownloadView> {
        self.view.lock()
    }

    /// Changes the view and wakes all watchers.
    pub fn change<T>(&self, change: impl FnOnce(&mut DownloadView) -> T) -> T {
        let changed = change(&mut self.view());
        self.version.send_modify(|version| *version += 1);
        changed
    }

    /// What children are told of the readers.
    pub fn reader_report(&self) -> ReaderReport {
        let (wait, is_rate_limited) = (self.waits.reader_wait(), self.waits.is_rate_limited());
        let view = self.view();
        ReaderReport {
            wait,
            last_byte: view.last_byte_at.map(|at| at.elapsed()),
            found_unavailable: view.found_unavailable,
            is_rate_limited,
        }
    }

    /// Keeps a parent's report, to pass it on unchanged.
    pub(crate) fn parent_announced(&self, frame: &Availability) {
        self.waits.parent_announced(frame);
        let reader = frame.reader;
        let last_byte_at = reader
            .last_byte
            .and_then(|age| Instant::now().checked_sub(age));
        self.note(|view| {
            view.last_byte_at = view.last_byte_at.max(last_byte_at);
            view.has_begun |= frame.received_bytes > 0 || last_byte_at.is_some();
            view.has_reader |= reader.wait.is_some();
            view.found_unavailable |= reader.found_unavailable;
        });
    }

    /// Changes the view, and wakes the watchers only if that gives clients a reason to wait.
    pub(crate) fn note(&self, change: impl FnOnce(&mut DownloadView)) {
        let mut view = self.view();
        let before = view.is_worth_waiting_for();
        change(&mut view);
        if view.is_worth_waiting_for() && !before {
            drop(view);
            self.change(|_| ());
        }
    }

    /// Wakes at every change.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }
}

impl SharedDownload {
    /// A download into `partial`, with what that already holds.
    pub(crate) fn new(digest: Digest, partial: PartialContent) -> Self {
        let progress = Arc::new(DownloadProgress::new(
            digest,
            partial.geometry(),
            Provenance::default(),
        ));
        let mut on_disk = partial.unchecked();
        on_disk.union(&partial.held());
        let new = Self {
            progress,
            partial,
            own_pieces: Mutex::new(on_disk),
            proved: Mutex::default(),
        };
        let held_bytes = new.held_bytes();
        new.view().received_bytes = held_bytes;
        // An earlier process may have sent them.
        new.view().has_sent_unverified = held_bytes > 0 || !new.partial.unchecked().is_empty();
        new
    }

    /// The senders of all bytes that can be read now; `None` before the first source.
    pub fn senders(&self) -> Option<Senders> {
        let held = self.partial.held();
        if !held.is_subset(&self.own_pieces.lock()) {
            return Some(Senders::default());
        }
        let mut senders = self.provenance.senders()?;
        senders.add(&self.proved.lock());
        Some(senders)
    }

    /// Adds senders whose bytes match those of this download. The store records them only once the
    /// digest has matched too.
    pub fn add_proved(&self, senders: &Senders, store: &ContentStore) {
        self.proved.lock().add(senders);
        let is_verified = matches!(
            self.view().phase,
            SharedDownloadPhase::Verified | SharedDownloadPhase::Stored(_)
        );
        if is_verified {
            store.add_senders(&self.digest, senders);
        }
    }

    /// Ends the download as soon as no client and no other task waits for it.
    pub fn cancel(&self) {
        self.interest.lock().cancel();
    }

    /// Marks a download that a seed has started for other nodes, so that it ends if they cancel
    /// theirs.
    pub fn keep_only_for_children(&self) {
        self.interest.lock().keep_only_for_children();
    }

    /// Bytes of the verified pieces.
    pub fn held_bytes(&self) -> u64 {
        let held = self.partial.held();
        let pieces = held.iter();
        pieces
            .map(|index| length(&self.geometry.bytes_of(index)))
            .sum()
    }

    /// Ends the download without the content.
    pub(crate) fn fail(&self, failure: DownloadFailure) {
        self.change(|view| {
            // Before clients learn of the failure and try to resume.
            if failure == DownloadFailure::Mismatch && view.has_sent_unverified {
                self.partial.record_wrong_bytes();
            }
            view.phase = SharedDownloadPhase::Failed(failure);
        });
    }

    /// Records the source of pieces that are about to be written, so that it is known as soon as
    /// they are held.
    pub(crate) fn note_source(&self, pieces: impl Iterator<Item = u32>, from: ServedFrom) {
        let mut view = self.view();
        for index in pieces.filter(|index| !self.partial.holds(*index)) {
            self.own_pieces.lock().insert(index);
            view.from[index as usize] = from;
            view.reads |= from == ServedFrom::Upstream;
        }
    }
}

fn length(range: &Range<u64>) -> u64 {
    range.end - range.start
}
