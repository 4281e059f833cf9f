//! How far a download has come, as its children and its scheduler are told.

use crate::piece_set::PieceSet;
use crate::wire;

/// The numbers are the node's own claim, and may lie beyond the content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DownloadPosition {
    /// The node keeps only a window of the pieces.
    pub is_window: bool,
    /// The node has dropped the pieces before this one. It never decreases.
    pub first_kept: u32,
    pub first_missing: u32,
    /// The first piece that the node has no room for yet.
    pub end: u32,
    /// The window mostly waits for its client, or for memory that other clients hold.
    pub has_slow_client: bool,
}

impl DownloadPosition {
    /// The position of a download into the store.
    pub fn of_file(held: &PieceSet) -> Self {
        Self {
            is_window: false,
            first_kept: 0,
            first_missing: held.end_of_run(0),
            end: held.pieces(),
            has_slow_client: false,
        }
    }
}

impl From<wire::DownloadPosition> for DownloadPosition {
    fn from(position: wire::DownloadPosition) -> Self {
        Self {
            is_window: position.is_window,
            first_kept: position.first_kept,
            first_missing: position.first_missing,
            end: position.end,
            has_slow_client: position.slow_client,
        }
    }
}

impl From<DownloadPosition> for wire::DownloadPosition {
    fn from(position: DownloadPosition) -> Self {
        Self {
            is_window: position.is_window,
            first_kept: position.first_kept,
            first_missing: position.first_missing,
            end: position.end,
            slow_client: position.has_slow_client,
        }
    }
}
