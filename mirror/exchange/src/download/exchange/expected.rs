//! The expected hashes of missing pieces: trusted ones where available, otherwise untrusted ones.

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
