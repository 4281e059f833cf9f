//! Whether clients wait for a download, which decides its priority.

use super::{DownloadState, Duration};

/// A child with waiting clients sends its next request within this time.
const WANTED_FOR: Duration = Duration::from_secs(2);

impl DownloadState {
    /// Whether clients of this node read along.
    pub fn has_readers(&self) -> bool {
        !self.cursors.is_empty()
    }

    /// Whether a client waits for the download, here or at a child.
    pub fn is_awaited(&self, now: Duration) -> bool {
        let wanted = |at: Duration| now.saturating_sub(at) < WANTED_FOR;
        self.has_readers() || self.wanted_at.is_some_and(wanted)
    }

    /// Limits a background download to one transfer at a time, while clients wait for other downloads.
    pub fn give_way(&mut self, gives_way: bool) {
        self.gives_way = gives_way;
    }
}
