//! The expected hashes of missing pieces: trusted ones where available, otherwise untrusted ones.
//!
//! A hash is trusted if a trusted host has signed it, or if its parent has proved the key of a
//! private blob. A download falls back to other hashes when only untrusted peers have had pieces
//! for 1.5 s. For content of up to 4 MiB it waits 0.1 s, once all parents have announced pieces. It
//! does not wait if the scheduler says that only mirrors hold the blob, and none of them has
//! trusted hashes.
//!
//! With untrusted hashes, no client gets a byte before the whole digest matches. No peer is
//! reported for a mismatch, and no piece survives a restart.

use std::sync::Arc;

use darner_proto::piece_map::PieceRun;
use darner_proto::piece_set::PieceSet;

/// The signed hash run of each missing piece, if known.
#[derive(Debug)]
pub(super) struct ExpectedHashes {
    runs: Vec<Option<Arc<PieceRun>>>,
    /// The pieces that have a run. Most lookups need only this compact set.
    known: PieceSet,
    /// The known pieces whose hash is untrusted.
    untrusted: PieceSet,
}

impl ExpectedHashes {
    pub(super) fn new(pieces: u32) -> Self {
        Self {
            runs: vec![None; pieces as usize],
            known: PieceSet::empty(pieces),
            untrusted: PieceSet::empty(pieces),
        }
    }

    pub(super) fn known(&self) -> &PieceSet {
        &self.known
    }

    pub(super) fn get(&self, index: u32) -> Option<&Arc<PieceRun>> {
        self.runs.get(index as usize)?.as_ref()
    }

    /// Keeps the first hash for a piece, except that a trusted hash replaces an untrusted one.
    pub(super) fn learn(&mut self, index: u32, run: &Arc<PieceRun>, trusted: bool) {
        let Some(expected) = self.runs.get_mut(index as usize) else {
            return;
        };
        let better = trusted && self.untrusted.contains(index);
        if self.known.insert(index) || better {
            *expected = Some(run.clone());
            if trusted {
                self.untrusted.remove(index)
            } else {
                self.untrusted.insert(index)
            };
        }
    }

    /// Whether none of these pieces has an untrusted hash.
    pub(super) fn are_trusted(&self, indexes: &[u32]) -> bool {
        !indexes.iter().any(|index| self.untrusted.contains(*index))
    }

    /// Drops the expected hash of a piece that is now held.
    pub(super) fn forget(&mut self, index: u32) {
        if let Some(expected) = self.runs.get_mut(index as usize) {
            *expected = None;
            self.known.remove(index);
            self.untrusted.remove(index);
        }
    }
}
