//! Where a download puts its pieces.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use darner_mirror_store::{Senders, StoreError};
use darner_proto::geometry::Geometry;
use darner_proto::hash_states::StateTable;
use darner_proto::id::Role;
use darner_proto::piece_map::PieceRun;
use darner_proto::piece_set::PieceSet;
use darner_proto::position::DownloadPosition;
use tokio::sync::watch;

use crate::shared::{DownloadProgress, SharedDownload};
use crate::window::PieceWindow;

#[derive(Debug, Clone)]
pub enum PiecePlace {
    /// In the store, for any number of clients and children.
    File(Arc<SharedDownload>),
    /// In memory, for one client and for children.
    Window(Arc<PieceWindow>),
}

/// What children may be offered of the pieces that are there.
#[derive(Debug)]
pub(crate) struct PieceOffers {
    /// See [`darner_mirror_piece_planner::download::DownloadState::awaiting_states`].
    awaiting_states: Range<u32>,
    /// An offer stands, since a child may have requested the piece.
    made: PieceSet,
    /// The first piece that a child has not been offered for lack of its states.
    first_withheld: Option<u32>,
}

impl PieceOffers {
    pub(crate) fn new(geometry: Geometry) -> Self {
        Self {
            awaiting_states: 0..0,
            made: PieceSet::empty(geometry.pieces()),
            first_withheld: None,
        }
    }

    fn select(&mut self, mut pieces: PieceSet, states: &StateTable) -> PieceSet {
        let waits = |index: &u32| !self.made.contains(*index) && states.will_cover(*index);
        let withheld = Vec::from_iter(pieces.range(self.awaiting_states.clone()).filter(waits));
        for index in &withheld {
            pieces.remove(*index);
        }
        self.first_withheld = withheld.first().copied().or(self.first_withheld);
        self.made.union(&pieces);
        pieces
    }
}

impl PiecePlace {
    /// Wakes the children's streams if that releases a piece.
    pub(crate) fn await_states(&self, pieces: Range<u32>) {
        let mut offers = self.progress().offers.lock();
        let released = offers
            .first_withheld
            .take_if(|first| !pieces.contains(first));
        offers.awaiting_states = pieces;
        drop(offers);
        if released.is_some() {
            self.progress().change(|_| ());
        }
    }

    pub(crate) fn lacks(&self, index: u32) -> bool {
        match self {
            Self::File(file) => !file.partial.holds(index),
            Self::Window(window) => window.lacks(index),
        }
    }

    /// The part of `bytes` that upstream is asked for.
    pub(crate) fn wanted_of(&self, bytes: Range<u64>) -> Range<u64> {
        match self {
            Self::File(_) => bytes,
            Self::Window(window) => {
                bytes.start.max(window.wanted.start)..bytes.end.min(window.wanted.end)
            }
        }
    }

    pub(crate) fn is_window(&self) -> bool {
        matches!(self, Self::Window(_))
    }

    pub fn states(&self) -> &StateTable {
        match self {
            Self::File(file) => file.partial.states(),
            Self::Window(window) => &window.states,
        }
    }

    pub(crate) fn has_untrusted_hashes(&self) -> bool {
        matches!(self, Self::File(file) if file.partial.has_untrusted_hashes())
    }

    pub(crate) fn needs_ranges(&self) -> bool {
        matches!(self, Self::Window(window) if window.needs_ranges)
    }

    /// Gives clients a part of a piece that is still arriving from upstream, after `earlier` bytes
    /// of it.
    pub(crate) async fn expose(
        &self,
        index: u32,
        earlier: u64,
        part: Bytes,
    ) -> Result<(), StoreError> {
        match self {
            Self::File(file) => {
                file.partial.write_part(index, earlier, part).await?;
                // Wakes the readers.
                file.change(|_| ());
            }
            Self::Window(window) => window.add_part(index, earlier, part),
        }
        Ok(())
    }

    /// Withholds all bytes from clients until the whole digest has matched. Returns `false` if it
    /// cannot.
    pub(crate) async fn mark_untrusted(&self) -> bool {
        let Self::File(file) = self else {
            return false;
        };
        let marked = file.partial.mark_untrusted().await;
        if let Err(error) = &marked {
            tracing::warn!(%error, "cannot mark the download as using untrusted hashes");
        }
        marked.is_ok()
    }
}

// For children.
impl PiecePlace {
    pub fn progress(&self) -> &DownloadProgress {
        match self {
            Self::File(file) => file,
            Self::Window(window) => &window.progress,
        }
    }

    /// The pieces that children may request.
    pub fn offered(&self) -> PieceSet {
        let pieces = match self {
            Self::File(file) => file.partial.held(),
            Self::Window(window) => window.offered().0,
        };
        self.progress().offers.lock().select(pieces, self.states())
    }

    pub fn position(&self) -> DownloadPosition {
        match self {
            Self::File(file) => DownloadPosition::of_file(&file.partial.held()),
            Self::Window(window) => window.offered().1,
        }
    }

    /// Changes when this node has computed states that its progress does not report.
    pub fn watch_states(&self) -> Option<watch::Receiver<()>> {
        match self {
            Self::File(file) => Some(file.partial.watch_states()),
            Self::Window(_) => None,
        }
    }

    /// Whether new pieces may go to one child first, or be announced in batches.
    pub fn can_withhold(&self) -> bool {
        !matches!(self, Self::Window(window) if window.is_cramped())
    }

    /// Whether pieces enter the swarm here, and are to be spread among the children.
    pub fn is_source(&self, role: Role) -> bool {
        self.can_withhold() && (role == Role::Seed || self.progress().view().reads)
    }

    pub fn runs_of(&self, pieces: &PieceSet) -> Vec<PieceRun> {
        match self {
            Self::File(file) => file.partial.runs_of(pieces),
            Self::Window(window) => window.runs_of(pieces),
        }
    }

    pub fn senders(&self) -> Option<Senders> {
        match self {
            Self::File(file) => file.senders(),
            Self::Window(window) => window.progress.provenance.senders(),
        }
    }
}
