//! A download whose pieces go to a *window* in memory, which follows one client. It differs from a download into a file in
//! these ways:
//!
//! - Parents are asked only for pieces within the window. Upstream is read with one request, which the driver holds up
//!   while the window is full.
//! - It has nothing to offer, so it joins no swarm and gets no lease. Its parents are the nodes that a scheduler has found. If
//!   none of them can send the next piece, the content's owners are asked in turn, and a seed among them downloads it.
//! - Untrusted hashes are never used, since the bytes cannot wait for the whole digest.

use std::ops::Range;
use std::time::Duration;

use darner_mirror_swarm::MAX_OWNERS;
use darner_proto::geometry::Geometry;
use darner_proto::id::Host;
use darner_proto::scheduler::{Parent, ReturnReason};
use darner_proto::{rendezvous, timeouts};

use super::{DownloadAction, DownloadCore, DownloadState, SourceFailure};

/// Enough for 10 Gbit/s at a round trip of 2 ms.
const WINDOW_BYTES: u64 = 4 << 20;
/// A window moves by this part of its length, so that one request brings several pieces.
pub(super) const STEPS: u32 = 4;

/// The length of a window, in pieces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WindowLength(u32);

impl WindowLength {
    /// One piece arrives while the client reads another.
    pub const SHORTEST: Self = Self(2);

    pub fn of(geometry: Geometry) -> Self {
        Self(geometry.pieces_in(WINDOW_BYTES).max(Self::SHORTEST.0))
    }

    pub fn pieces(self) -> u32 {
        self.0
    }

    pub(super) fn step(self) -> u32 {
        self.0.div_ceil(STEPS)
    }

    /// The first piece beyond the window while the client reads `piece`.
    pub fn end_at(self, piece: u32) -> u32 {
        piece - piece % self.step() + self.0
    }
}

#[derive(Debug, Clone)]
pub struct WindowPlan {
    /// The pieces that the client reads; not empty.
    pub pieces: Range<u32>,
    pub length: WindowLength,
    /// The best first.
    pub parents: Vec<Parent>,
    /// The candidates for owning the content, in any order.
    pub owners: Vec<Host>,
    /// If no node has the first piece or gets it, the download ends instead of reading upstream.
    pub needs_parent: bool,
}

impl WindowPlan {
    /// How often the schedulers are asked for a private blob: a node with room may be about to start.
    pub const PRIVATE_FINDS: u32 = 5;
    pub const PRIVATE_FIND_INTERVAL: Duration = Duration::from_millis(200);
}

#[derive(Debug)]
pub(super) struct DownloadWindow {
    pub(super) length: WindowLength,
    pub(super) end: u32,
    /// The owners that have not been asked, the best last.
    owners: Vec<Host>,
    owner_asked_at: Duration,
    /// The piece that upstream is not asked for merely because no parent has it.
    piece_of_parent: Option<u32>,
}

impl DownloadCore {
    pub(super) fn first_missing(&self) -> u32 {
        self.held.end_of_run(0)
    }

    /// Whether the download waits for its client.
    pub(super) fn is_window_full(&self) -> bool {
        let window = self.window.as_ref();
        window.is_some_and(|window| self.first_missing() >= window.end)
    }
}

impl DownloadState {
    /// The reader in the [`super::DownloadEvent::Cursor`] that moves a window.
    pub const WINDOW_READER: u64 = 0;

    /// Starts a download into a window, in place of [`DownloadState::start`]. Without origins, it ends when its parents fail.
    pub fn start_in_window(&mut self, plan: WindowPlan) -> Vec<DownloadAction> {
        let core = &mut self.core;
        let first = plan.pieces.start;
        // Pieces that the client does not need count as held, as do those that it has read.
        core.held.insert_range(0..first);
        core.held
            .insert_range(plan.pieces.end..core.geometry.pieces());
        core.demand
            .move_cursor(&core.held, Self::WINDOW_READER, Some(first));
        let is_new = |owner: &&Host| {
            owner.id != core.me && plan.parents.iter().all(|parent| parent.host.id != owner.id)
        };
        let owners = rendezvous::order_by_weight(&core.id, &plan.owners, |host| host);
        let mut owners: Vec<_> = owners
            .into_iter()
            .filter(is_new)
            .take(MAX_OWNERS)
            .cloned()
            .collect();
        owners.reverse();
        core.window = Some(DownloadWindow {
            length: plan.length,
            end: plan.length.end_at(first),
            owners,
            owner_asked_at: core.now,
            piece_of_parent: plan.needs_parent.then_some(first),
        });
        self.exchange.allow_more_hedges(plan.length.pieces());
        self.new_parents = Some(plan.parents);
        self.advance()
    }

    /// Turns to the next owner, and then to upstream, when the parents cannot deliver. Parents that only might are left to
    /// the last step.
    pub(super) fn find_source_for_window(&mut self) {
        if self.core.window.is_none() || self.upstream.has_duty() {
            return;
        }
        let now = self.core.now;
        let next = self.core.first_missing();
        let has_parent = self.exchange.may_deliver(next);
        let Some(window) = &mut self.core.window else {
            return;
        };
        let silence = self
            .wait
            .without_contact_for(now)
            .min(now.saturating_sub(window.owner_asked_at));
        if has_parent && silence < timeouts::OWNER_PROGRESS {
            return;
        }
        if let Some(owner) = window.owners.pop() {
            window.owner_asked_at = now;
            self.exchange.add_parent(&mut self.core, owner, 0);
            self.wait.source_added(now);
        } else if !self.upstream.can_fall_back()
            || !has_parent && window.piece_of_parent == Some(next)
        {
            self.end(DownloadAction::Fail(SourceFailure::NoParent));
        } else if !has_parent {
            self.begin_fallback();
        }
    }

    /// Why a window has no source left, after a read has ended with `result`.
    pub(super) fn window_failure(&self, result: Result<(), ReturnReason>) -> Option<ReturnReason> {
        self.core.window.as_ref()?;
        let has_source =
            self.upstream.has_duty() || self.exchange.may_deliver(self.core.first_missing());
        (!has_source).then(|| result.err().unwrap_or(ReturnReason::Reader))
    }
}
