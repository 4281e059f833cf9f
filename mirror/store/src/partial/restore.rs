//! The pieces of an interrupted download. After a crash the journal may name pieces that never
//! reached the disk, so each is checked against its signed hash before it is held.

use darner_proto::piece_map;
use darner_proto::piece_set::PieceSet;

use super::super::{blocking, disk};
use super::{PartialContent, PartialShared};

impl PartialShared {
    fn restore(&self, index: u32) {
        if !matches!(self.claim(index), Ok(true)) {
            return;
        }
        let run = self.state().unchecked.get(&index).cloned();
        let run = run.filter(|run| {
            let position = index.checked_sub(run.first);
            let expected = position.and_then(|position| run.hashes.get(position as usize));
            // An unreadable piece counts as missing.
            let piece = disk::read(&self.file, self.geometry.bytes_of(index));
            piece.is_ok_and(|piece| expected == Some(&piece_map::hash(&piece)))
        });
        let mut state = self.state();
        state.writing.remove(&index);
        state.unchecked.remove(&index);
        if let Some(run) = run {
            state.held.insert(index);
            state.checked.insert(index, run.into());
        }
        drop(state);
        self.settled.notify_all();
        self.hash_available();
    }
}

impl PartialContent {
    /// The pieces that wait for [`PartialContent::restore`].
    pub fn unchecked(&self) -> PieceSet {
        let mut pieces = PieceSet::empty(self.geometry().pieces());
        for index in self.shared.state().unchecked.keys() {
            pieces.insert(*index);
        }
        pieces
    }

    /// Checks a piece that the journal names, and returns whether it is held.
    pub async fn restore(&self, index: u32) -> bool {
        let shared = self.shared.clone();
        blocking(move || shared.restore(index)).await.is_ok() && self.holds(index)
    }

    /// Checks all pieces that the journal names. Returns the held ones, with their signed hashes.
    #[cfg(test)]
    pub(crate) async fn restored(&self) -> (PieceSet, Vec<piece_map::PieceRun>) {
        for index in self.unchecked().iter() {
            self.restore(index).await;
        }
        (self.held(), self.runs_of(&self.held()))
    }
}
