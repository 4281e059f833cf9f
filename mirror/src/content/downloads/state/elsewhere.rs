//! Probes an idle parent for pieces that have been queued for long at another.
//!
//! A parent's queue is first come, first served, and a child cannot see it. Of two parents with the same piece, one may
//! have thirty requests and the other none, because all children asked the one that had it first. So the child asks an
//! idle parent to send the piece at once or refuse, and keeps its queued request meanwhile. When all uplinks are
//! saturated, probes are refused and back off: giving up a queue position would cost more than it gains.
//!
//! The request is copied, not moved. Moved requests let nodes that are nearly done overtake those that started
//! later (1,000 simulated nodes, starts over 3 s: p99 1.22 times the limit instead of 1.09), and an abandoned
//! request costs a connection.

use std::time::Duration;

use darner_proto::id::HostId;

use super::links::ParentLink;
use super::requests::{ParentRequest, ParentRequestKind, ParentRequestStage};
use super::{DownloadAction, DownloadState};

/// A reservation is probed for once it has waited both this long and `PROBE_AFTER_PIECES` piece transfer times.
const PROBE_AFTER: Duration = Duration::from_millis(30);
const PROBE_AFTER_PIECES: u32 = 2;
/// The backoff after a refused probe; it doubles.
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// How soon to check again if no idle parent has the queued pieces.
const RECHECK_AFTER: Duration = Duration::from_millis(5);

/// The backoff between probes.
#[derive(Debug, Default)]
pub(super) struct ParentProbeBackoff {
    pause: Duration,
    not_before: Duration,
}

impl ParentProbeBackoff {
    /// The earliest time for the next probe.
    pub(super) fn not_before(&self) -> Duration {
        self.not_before
    }

    /// The probed parent is sending.
    pub(super) fn found(&mut self) {
        self.pause = Duration::ZERO;
    }

    /// The probed parent cannot send at once.
    pub(super) fn refused(&mut self, now: Duration) {
        self.pause = (self.pause * 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
        self.not_before = now + self.pause;
    }
}

impl DownloadState {
    /// Probes for the longest-queued pieces, if an idle parent has them.
    pub(super) fn probe_idle_parent(&mut self, now: Duration, out: &mut Vec<DownloadAction>) {
        if self.gives_way || now < self.elsewhere.not_before {
            return;
        }
        let long = PROBE_AFTER.max(self.piece_time.unwrap_or(MAX_BACKOFF) * PROBE_AFTER_PIECES);
        let waiting =
            |request: &&ParentRequest| matches!(request.stage, ParentRequestStage::Waiting(_));
        let waiting = self.requests.values().filter(waiting);
        let first = waiting.map(|request| request.moved_at).min();
        let due = first.unwrap_or(now) + long;
        if due > now {
            // No request is due earlier. Recheck soon anyway, because the piece transfer time may change.
            self.elsewhere.not_before = due.min(now + PROBE_AFTER);
            return;
        }
        let Some((parent, wanted)) = self.find_probe(now, long) else {
            self.elsewhere.not_before = now + RECHECK_AFTER;
            return;
        };
        self.ask(now, parent, wanted, ParentRequestKind::Probe, out);
    }

    fn find_probe(&self, now: Duration, long: Duration) -> Option<(HostId, Vec<u32>)> {
        if self.requests.values().any(ParentRequest::is_pending_probe) {
            return None;
        }
        let waits = |request: &&ParentRequest| {
            matches!(request.stage, ParentRequestStage::Waiting(_))
                && now.saturating_sub(request.moved_at) >= long
        };
        let mut waiting = self.requests.values().filter(waits);
        let free = |link: &&ParentLink| {
            link.in_flight == 0 && link.can_be_asked(now) && !link.slow && !link.is_seed
        };
        let mut free: Vec<_> = self.links.values().filter(free).collect();
        free.sort_by_key(|link| (link.refused_at, link.rank()));
        waiting.find_map(|request| {
            free.iter().find_map(|link| {
                let has = request.pieces().filter(|index| link.has.contains(*index));
                let has: Vec<_> = has.collect();
                (!has.is_empty()).then(|| (link.host.id.clone(), has))
            })
        })
    }
}
