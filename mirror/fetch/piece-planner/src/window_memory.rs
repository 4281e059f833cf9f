//! Divides a node's memory among its windows. Pure.
//!
//! Windows get equal shares, and what a short one does not need goes to the others. A window gives
//! up memory as its client reads on, so a stalled client keeps what it has. That is why windows
//! grow only within a part of the memory: the rest lets new windows begin at their shortest length.
//! Beyond that, layers wait.
//!
//! A window has at least two pieces. Windows grow within 40 MiB, and layers wait beyond 52 MiB.

use std::collections::BTreeMap;
use std::ops::Range;

use darner_proto::geometry::{Geometry, MIN_PIECE_LENGTH};

use crate::download::{WindowExtent, WindowPlan};

/// The memory of all windows.
pub const MAX_WINDOW_MEMORY: u64 = 52 << 20;
const SHARED_MEMORY: u64 = 40 << 20;
/// Each further window leaves one piece of the shared memory for the buffers of its connections.
const USUAL_WINDOWS: u64 = 16;
/// Layers with longer pieces leave this much, so that a small image does not wait for them.
const FOR_SMALL_LAYERS: u64 = 2 << 20;

/// What one window asks for, in pieces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WindowClaim {
    piece_length: u64,
    /// With fewer it cannot go on.
    least: u32,
    wanted: u32,
    in_use: u32,
}

impl WindowClaim {
    /// The claim of a new window for `pieces`.
    pub fn first(geometry: Geometry, pieces: &Range<u32>) -> Self {
        let wanted = WindowPlan::first_length(geometry).min(pieces.len() as u32);
        Self {
            piece_length: geometry.piece_length(),
            least: wanted.min(WindowPlan::MIN_LENGTH),
            wanted,
            in_use: 0,
        }
    }

    pub fn of(geometry: Geometry, window: &WindowExtent) -> Self {
        let is_complete = window.position.first_missing == geometry.pieces();
        Self {
            piece_length: geometry.piece_length(),
            least: if is_complete {
                0
            } else {
                window.wanted_length.min(WindowPlan::MIN_LENGTH)
            },
            wanted: window.wanted_length,
            in_use: window.in_memory.len() as u32,
        }
    }

    fn bytes(&self, pieces: u32) -> u64 {
        u64::from(pieces) * self.piece_length
    }
}

#[derive(Debug, Default)]
pub struct WindowShares {
    /// By the caller's number for a window: the bytes that it wants, and those that it has.
    windows: BTreeMap<u64, (u64, u64)>,
}

impl WindowShares {
    /// Returns the window's length from now on. A new window that gets 0 must ask again later.
    /// `free` is the memory that the node's other transfers leave.
    pub fn claim(&mut self, window: u64, claim: WindowClaim, free: u64) -> u32 {
        let wanted = claim.bytes(claim.wanted);
        let (_, had) = self.windows.insert(window, (wanted, 0)).unwrap_or_default();
        let of_others: u64 = self.windows.values().map(|(_, has)| has).sum();
        let available = SHARED_MEMORY
            .saturating_sub(of_others)
            .clamp(had, had.saturating_add(free));
        let length = ((wanted.min(self.share()).min(available) / claim.piece_length) as u32)
            .max(claim.least);
        let has = claim.bytes(length.max(claim.in_use));
        let is_small = claim.piece_length == MIN_PIECE_LENGTH;
        let limit = MAX_WINDOW_MEMORY - if is_small { 0 } else { FOR_SMALL_LAYERS };
        if has > had && (of_others + has > limit || has - had > free) {
            return 0;
        }
        self.windows.insert(window, (wanted, has));
        length
    }

    /// The memory that the window may have in use.
    pub fn bytes_of(&self, window: u64) -> u64 {
        self.windows.get(&window).map_or(0, |(_, has)| *has)
    }

    pub fn release(&mut self, window: u64) {
        self.windows.remove(&window);
    }

    /// The most that any window gets.
    fn share(&self) -> u64 {
        let mut wanted: Vec<_> = self.windows.values().map(|(wanted, _)| *wanted).collect();
        wanted.sort_unstable();
        let long = wanted
            .iter()
            .filter(|bytes| **bytes >= crate::SMALL_CONTENT)
            .count() as u64;
        let connections = long.saturating_sub(USUAL_WINDOWS) * MIN_PIECE_LENGTH;
        let mut left = SHARED_MEMORY.saturating_sub(connections);
        for (served, bytes) in wanted.iter().enumerate() {
            let equal = left / (wanted.len() - served) as u64;
            if *bytes > equal {
                return equal;
            }
            left -= bytes;
        }
        SHARED_MEMORY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(wanted: u32, in_use: u32) -> WindowClaim {
        WindowClaim {
            piece_length: 1 << 20,
            least: 2,
            wanted,
            in_use,
        }
    }

    #[test]
    fn a_long_window_shrinks_for_new_ones_and_grows_again() {
        let mut shares = WindowShares::default();
        assert_eq!(shares.claim(1, claim(32, 0), u64::MAX), 32);
        assert_eq!(shares.claim(2, claim(4, 0), u64::MAX), 4);
        assert_eq!(shares.claim(3, claim(32, 0), u64::MAX), 4);
        assert_eq!(shares.claim(1, claim(32, 32), u64::MAX), 18);
        assert_eq!(
            shares.claim(3, claim(32, 4), u64::MAX),
            4,
            "the first client has not read on"
        );
        assert_eq!(shares.claim(1, claim(32, 18), u64::MAX), 18);
        assert_eq!(shares.claim(3, claim(32, 4), u64::MAX), 18);
        shares.release(3);
        assert_eq!(shares.claim(1, claim(32, 18), u64::MAX), 32);
    }

    #[test]
    fn stalled_windows_leave_room_for_short_ones_and_then_layers_wait() {
        let mut shares = WindowShares::default();
        let lengths: Vec<_> = (0..9)
            .map(|window| shares.claim(window, claim(32, 0), u64::MAX))
            .collect();
        assert_eq!(lengths, [32, 8, 2, 2, 2, 2, 2, 0, 0]);
        assert_eq!(
            shares.claim(9, WindowClaim::first(Geometry::of(1), &(0..1)), u64::MAX),
            1
        );
        shares.release(9);
        shares.release(2);
        assert_eq!(shares.claim(8, claim(32, 0), u64::MAX), 2);
    }
}
