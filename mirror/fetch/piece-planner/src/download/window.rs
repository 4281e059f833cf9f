//! A download whose pieces go to a *window* in memory, which follows one client.
//!
//! ```text
//!   dropped, or in the    kept for children    fetched ahead
//!   runtime's file      |--------------------|---------------|
//!                                          client           end
//! ```
//!
//! A window is usually a [member](WindowRole::Member) of the swarm like any download. It fetches
//! only pieces before its end, and the driver holds up a read that reaches beyond. It drops a piece
//! only to make room, and then waits a little for [neighbours that still need
//! it](super::exchange::followers). If the container runtime writes the layer to a file that the
//! node can read, the window is *backed*: it offers all pieces that have passed, and waits for no
//! neighbour. It frees them once the runtime has written them, and spends all of its memory ahead
//! of the client.
//!
//! Untrusted hashes are never used, since the bytes cannot wait for the whole digest: see
//! [`sources`].

mod choice;
mod sources;

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use darner_proto::geometry::Geometry;
use darner_proto::id::Host;
use darner_proto::position::DownloadPosition;
use darner_proto::scheduler::Parent;
use darner_proto::timeouts;

use super::{DownloadAction, DownloadCore, DownloadEvent, DownloadState};
pub use choice::{RuntimeLayer, has_enough_holders};
use sources::WindowSources;

/// A new window. Enough for 10 Gbit/s at a round trip of 2 ms.
const SHORT_BYTES: u64 = 4 << 20;
const SHORT_PIECES: u32 = 8;
/// A member that only takes pieces from holders. A request for a step of it costs a tenth of the
/// CPU time of its bytes.
const STREAM_BYTES: u64 = 8 << 20;
/// A window that reads parallel ranges, or exchanges pieces and is not backed.
const LONG_BYTES: u64 = 32 << 20;
/// What a node's backed windows fetch ahead together while they exchange pieces. A piece must reach
/// all nodes while their windows move by this much, and each hop takes the time of some pieces.
const AHEAD_BYTES: u64 = 24 << 20;
const AHEAD_PIECES: RangeInclusive<u32> = 12..=64;
/// A backed window keeps this much behind its client, since partners ask for those pieces next.
const SPARE_BYTES: u64 = 2 << 20;
/// A long window that is not backed keeps at least 1/N of its pieces behind its client.
const KEPT_SHARE: u32 = 8;
/// A window moves by this part of what it fetches ahead, so that one request brings several pieces.
pub(super) const STEPS: u32 = 4;
/// A client is slow if most of the pieces ahead have lately waited for it, this much longer than
/// not.
const SLOW_CLIENT: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WindowRole {
    /// It joins the swarm, offers its pieces, and may hold a lease. A node has one member for each
    /// content.
    Member,
    /// It only takes pieces, and reads upstream with one request. For ranges, and for further
    /// clients of the node.
    Guest,
}

#[derive(Debug, Clone)]
pub struct WindowPlan {
    pub role: WindowRole,
    /// The pieces that the client reads; not empty.
    pub pieces: Range<u32>,
    /// The pieces that there is memory for.
    pub length: u32,
    /// The nodes that a scheduler has found, the best first.
    pub parents: Vec<Parent>,
    /// The candidates for owning the content, in any order.
    pub owners: Vec<Host>,
    /// The node has room, so the window gives way to a download into the store if hashes are
    /// untrusted.
    pub can_store: bool,
}

impl WindowPlan {
    /// One piece arrives while the client reads another.
    pub const MIN_LENGTH: u32 = 2;

    /// The length that a new window asks for. A guest keeps it, since its client may not read all
    /// that it has requested.
    pub fn first_length(geometry: Geometry) -> u32 {
        geometry.pieces_in(SHORT_BYTES).max(Self::MIN_LENGTH)
    }
}

fn short_length(geometry: Geometry) -> u32 {
    WindowPlan::first_length(geometry)
        .max(SHORT_PIECES)
        .min(long_length(geometry))
}

fn stream_length(geometry: Geometry) -> u32 {
    geometry.pieces_in(STREAM_BYTES).max(short_length(geometry))
}

fn long_length(geometry: Geometry) -> u32 {
    geometry.pieces_in(LONG_BYTES).max(WindowPlan::MIN_LENGTH)
}

/// The length of a backed window that exchanges pieces, on a node with this many `downloads`.
fn ahead_length(geometry: Geometry, downloads: u32) -> u32 {
    let of_node = geometry
        .pieces_in(AHEAD_BYTES)
        .clamp(*AHEAD_PIECES.start(), *AHEAD_PIECES.end());
    (of_node / downloads.max(1)).max(short_length(geometry))
}

/// What the driver must know of a window after each event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WindowExtent {
    /// Earlier pieces are to be freed, and later ones must wait.
    pub in_memory: Range<u32>,
    /// Earlier pieces are to be freed once the runtime has written them, although there is memory
    /// for them.
    pub first_useful: u32,
    /// The pieces that there is memory for.
    pub length: u32,
    /// The length that the window has a use for.
    pub wanted_length: u32,
    pub position: DownloadPosition,
}

#[derive(Debug)]
pub(super) struct DownloadWindow {
    role: WindowRole,
    pieces: Range<u32>,
    length: u32,
    is_long: bool,
    is_backed: bool,
    /// See [`DownloadEvent::WindowSuperseded`].
    is_superseded: bool,
    in_memory: Range<u32>,
    /// The piece that the client reads; `None` when it has finished.
    cursor: Option<u32>,
    /// See [`SLOW_CLIENT`].
    client_delay: Duration,
    pub(super) last_full_at: Option<Duration>,
    /// When the client or a child last got a piece.
    used_at: Duration,
    ticked_at: Duration,
    sources: WindowSources,
}

impl DownloadWindow {
    pub(super) fn end(&self) -> u32 {
        self.in_memory.end
    }

    /// The pieces that it fetches ahead of its client, unless neighbours need more of the earlier
    /// ones.
    pub(super) fn ahead(&self) -> u32 {
        let keeps_some =
            self.is_long && !self.is_backed && (self.length as usize) < self.pieces.len();
        if keeps_some {
            self.length - self.length / KEPT_SHARE
        } else {
            self.length
        }
    }

    pub(super) fn step(&self, geometry: Geometry) -> u32 {
        let steps = if self.is_long {
            WindowPlan::first_length(geometry)
        } else {
            stream_length(geometry)
        };
        self.ahead().min(steps).div_ceil(STEPS)
    }

    /// The pieces that it would have in memory if no neighbour needed earlier ones.
    fn wanted(&self, geometry: Geometry) -> Range<u32> {
        let cursor = self.cursor.unwrap_or(self.pieces.end);
        let end = cursor - (cursor - self.pieces.start) % self.step(geometry) + self.ahead();
        let end = end.clamp(self.end(), self.pieces.end);
        let start = if self.is_backed {
            cursor
        } else {
            end.saturating_sub(self.length).min(cursor)
        };
        start.max(self.in_memory.start)..end
    }

    /// Takes note of the events that concern it.
    pub(super) fn observe(&mut self, now: Duration, event: &DownloadEvent) {
        match *event {
            DownloadEvent::Cursor { piece, .. } => (self.cursor, self.used_at) = (piece, now),
            DownloadEvent::Copied { .. } => self.used_at = now,
            DownloadEvent::WindowLength(length) => self.length = length,
            DownloadEvent::WindowBacked(is_backed) => self.is_backed = is_backed,
            DownloadEvent::WindowSuperseded => self.is_superseded = true,
            _ => {}
        }
    }
}

impl DownloadCore {
    pub(super) fn first_missing(&self) -> u32 {
        self.held.end_of_run(0)
    }

    /// The first piece that there is no room for yet.
    pub(super) fn end_of_room(&self) -> u32 {
        self.window.as_ref().map_or(u32::MAX, DownloadWindow::end)
    }

    /// Whether the download waits for its client, or for its neighbours.
    pub(super) fn is_window_full(&self) -> bool {
        self.window.is_some() && self.first_missing() >= self.end_of_room()
    }

    pub(super) fn is_guest(&self) -> bool {
        self.window
            .as_ref()
            .is_some_and(|window| window.role == WindowRole::Guest)
    }

    pub(super) fn window_position(&self) -> Option<DownloadPosition> {
        let window = self.window.as_ref()?;
        Some(DownloadPosition {
            is_window: true,
            first_kept: if window.is_backed {
                window.pieces.start
            } else {
                window.in_memory.start
            },
            first_missing: self.first_missing(),
            end: window.end(),
            has_slow_client: window.client_delay >= SLOW_CLIENT,
        })
    }
}

impl DownloadState {
    /// The reader in the [`DownloadEvent::Cursor`] that moves a window.
    pub const WINDOW_READER: u64 = 0;

    /// Starts a download into a window, in place of [`DownloadState::start`].
    pub fn start_in_window(&mut self, plan: WindowPlan) -> Vec<DownloadAction> {
        let core = &mut self.core;
        let first = plan.pieces.start;
        // Pieces that the client does not need count as held, as do those that it has read.
        core.held.insert_range(0..first);
        core.held
            .insert_range(plan.pieces.end..core.geometry.pieces());
        core.demand
            .move_cursor(&core.held, Self::WINDOW_READER, Some(first));
        core.window = Some(DownloadWindow {
            role: plan.role,
            sources: WindowSources::new(core, &plan),
            pieces: plan.pieces,
            length: plan.length,
            is_long: false,
            is_backed: false,
            is_superseded: false,
            in_memory: first..first,
            cursor: Some(first),
            client_delay: Duration::ZERO,
            last_full_at: None,
            used_at: core.now,
            ticked_at: core.now,
        });
        self.exchange
            .allow_more_hedges(WindowPlan::first_length(core.geometry));
        match plan.role {
            WindowRole::Guest => self.new_parents = Some(plan.parents),
            // No scheduler invites a seed to private content, but one with credentials can keep it
            // for later nodes.
            WindowRole::Member
                if core.id.is_private_task() && plan.parents.is_empty() && !plan.can_store =>
            {
                self.ask_next_owner();
            }
            WindowRole::Member => {}
        }
        self.advance()
    }

    pub fn window(&self) -> Option<WindowExtent> {
        let (window, geometry) = (self.core.window.as_ref()?, self.core.geometry);
        let useful = match window.is_long {
            _ if self.core.held.is_full() => window.in_memory.len() as u32,
            true if window.is_backed && !self.upstream.has_duty() => {
                ahead_length(geometry, self.core.demand.downloads)
            }
            true => long_length(geometry),
            false if self.core.is_guest() => WindowPlan::first_length(geometry),
            false => stream_length(geometry),
        };
        let spare = if self.upstream.lead.has_children() {
            geometry.pieces_in(SPARE_BYTES)
        } else {
            0
        };
        Some(WindowExtent {
            in_memory: window.in_memory.clone(),
            first_useful: window.in_memory.start.saturating_sub(spare),
            length: window.length,
            wanted_length: useful.min(window.pieces.len() as u32),
            position: self.core.window_position()?,
        })
    }

    /// Moves the window as far as its client and its neighbours allow.
    pub(super) fn move_window(&mut self) {
        let Some(window) = &mut self.core.window else {
            return;
        };
        let is_member = window.role == WindowRole::Member;
        window.is_long =
            is_member && (self.upstream.has_duty() || self.exchange.has_downloading_parent());
        let Range { mut start, end } = window.wanted(self.core.geometry);
        if is_member && !window.is_backed {
            // A node that starts later can follow only while the first piece is there.
            let has_room_left = window.is_long
                && self.core.held.end_of_run(0) < window.length - window.length / STEPS;
            let is_early = self.core.now < timeouts::WINDOW_START && self.upstream.reads_for_all();
            let is_starting = window.sources.has_cluster && (has_room_left || is_early);
            let first = window.in_memory.start;
            start = if is_starting {
                first
            } else {
                start.min(self.exchange.first_needed_from(first))
            };
        }
        window.in_memory = start..end.min(start + window.length).max(window.end());
    }

    /// Books the time since the last tick to the client or the neighbours that the window waits
    /// for.
    pub(super) fn tick_window(&mut self) {
        let (now, is_full, first_missing) = (
            self.core.now,
            self.core.is_window_full(),
            self.core.first_missing(),
        );
        let Some(window) = &mut self.core.window else {
            return;
        };
        let passed = now.saturating_sub(std::mem::replace(&mut window.ticked_at, now));
        let unread = window
            .cursor
            .map_or(0, |cursor| first_missing.saturating_sub(cursor));
        let is_cramped = window
            .cursor
            .is_some_and(|cursor| STEPS * (window.end() - cursor) <= window.ahead());
        let client_waits = is_cramped && window.end() < window.wanted(self.core.geometry).end;
        // The node's other clients have its memory, which would hold up other nodes just as much.
        let lacks_memory = 2 * window.length
            < WindowPlan::first_length(self.core.geometry).min(window.pieces.len() as u32);
        window.client_delay = if lacks_memory || 2 * unread > window.ahead() {
            (window.client_delay + passed).min(2 * SLOW_CLIENT)
        } else {
            window.client_delay.saturating_sub(passed)
        };
        window.last_full_at = is_full.then_some(now).or(window.last_full_at);
        let first = window.in_memory.start;
        let in_the_way = if client_waits {
            first..first + window.step(self.core.geometry)
        } else {
            first..first
        };
        self.exchange.book_delay(in_the_way, window.end(), passed);
    }

    /// A member that has all pieces stays for nodes that are behind, until they are silent or its
    /// memory is needed.
    pub(super) fn linger(&mut self) {
        let Some(window) = &mut self.core.window else {
            return;
        };
        if window.is_backed {
            window.in_memory.start = window.cursor.unwrap_or(window.end());
        }
        let is_in_the_way = (window.length as usize) < window.in_memory.len();
        let is_whole = window.is_backed || window.in_memory.start == 0 && !is_in_the_way;
        let timeout = match self.upstream.lead.has_children() {
            true if is_in_the_way && !is_whole => timeouts::SLOW_FOLLOWER,
            false if window.is_superseded || !(is_whole && window.sources.has_cluster) => {
                Duration::ZERO
            }
            _ => timeouts::FINISHED_WINDOW,
        };
        if window.cursor.is_none() && self.core.now >= window.used_at + timeout {
            self.end(DownloadAction::Complete);
        } else if self.reporter.is_due(self.core.now) {
            self.report();
        }
    }
}
