//! Keeps slow parents out of a [window](super::super::window).
//!
//! A download into a file gains from every parent, however slow. In a window, one late piece holds
//! up all other parents. So a parent that *lags* behind the fastest is asked only for pieces that
//! no other can send, and later gets another trial. The other parents take turns.
//!
//! A *partner* is a parent that fetches the same pieces at the same time. A window with partners
//! requests pieces out of order, so that they have different ones to exchange.

use std::time::Duration;

use darner_proto::id::Host;
use darner_proto::id::{HostId, Role};
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::FailureKind;

use super::super::window::STEPS;
use super::link::{ParentLink, ParentStreamState};
use super::{DownloadAction, DownloadCore, ParentRequestStage, PeerExchange};

/// Shorter times for a piece say more about the two processes' threads than about the link.
const MIN_LAGGING_TIME: Duration = Duration::from_millis(5);
const MIN_TIME_TO_HEDGE: Duration = Duration::from_millis(50);
/// A parent's next trial comes after this many times the time of its last piece, so trials cost a
/// few percent at most.
const TRIAL_AFTER: u32 = 50;

/// How long a parent took for each piece of its last request, the time in its queue included.
#[derive(Debug, Clone, Copy)]
pub(super) struct ParentPace {
    pub(super) piece_time: Duration,
    pub(super) measured_at: Duration,
}

impl PeerExchange {
    /// Trials of slow parents end in hedges, however short the content is.
    pub(in super::super) fn allow_more_hedges(&mut self, pieces: u32) {
        self.hedges_left += pieces;
    }

    /// Whether a parent has the piece with a usable hash, or may yet announce it.
    pub(in super::super) fn may_deliver(&self, index: u32) -> bool {
        self.links.values().any(|link| {
            let may_announce = link.stream == ParentStreamState::Open
                && (link.told.is_answered || link.is_reliable())
                && (link.host.role == Role::Seed || !link.untrusted.contains_key(&index))
                && !link.has_dropped(index)
                && !link.has_slow_client();
            may_announce || link.has.contains(index) && self.expected.known().contains(index)
        })
    }

    /// Whether the node takes pieces strictly in order. Nodes that download together must fetch
    /// different ones to exchange any.
    pub(super) fn is_in_order(&self, core: &DownloadCore) -> bool {
        core.window.is_some() && !self.has_partners
    }

    /// On a fast link a window has pieces for a tenth of a second, so a request is late much sooner
    /// than otherwise.
    pub(super) fn late_after_in_window(&self, stage: ParentRequestStage) -> Option<Duration> {
        let piece_time = self.piece_time.filter(|_| self.has_partners)?;
        Some(match stage {
            ParentRequestStage::Queued => (piece_time / 2).max(MIN_LAGGING_TIME),
            ParentRequestStage::Receiving => (piece_time * 2).max(MIN_TIME_TO_HEDGE),
        })
    }

    pub(super) fn update_partners(&mut self, core: &DownloadCore) {
        let Some(window) = &core.window else {
            return;
        };
        let is_partner = |link: &ParentLink| {
            link.stream == ParentStreamState::Open
                && !link.is_holder
                && link.host.role != Role::Seed
                && link
                    .position
                    .is_none_or(|it| it.first_missing < window.end())
                && link.keeps_pace_at(core.first_missing())
        };
        self.has_partners = !core.is_guest() && self.links.values().any(is_partner);
    }

    pub(in super::super) fn has_downloading_parent(&self) -> bool {
        self.links.values().any(|link| {
            link.stream == ParentStreamState::Open
                && !link.is_holder
                && link.host.role != Role::Seed
        })
    }

    /// A seed signs what it reads upstream at once. What it fetches with untrusted hashes, it signs
    /// after the last byte.
    pub(in super::super) fn follows_downloading_seed(&self, waits_for_last_byte: bool) -> bool {
        self.links.values().any(|link| {
            link.stream == ParentStreamState::Open
                && link.host.role == Role::Seed
                && (waits_for_last_byte || link.untrusted.is_empty())
                && (link.told.is_answered || link.is_reliable())
        })
    }

    pub(in super::super) fn is_only_untrusted(&self, index: u32) -> bool {
        !self.expected.known().contains(index)
            && self
                .links
                .values()
                .any(|link| link.untrusted.contains_key(&index))
    }

    /// Adds a parent that stays although the scheduler's list lacks it.
    pub(in super::super) fn add_owner(&mut self, core: &mut DownloadCore, owner: Host) {
        let id = owner.id.clone();
        if self.add_parent(core, owner, 0)
            && let Some(link) = self.links.get_mut(&id)
        {
            link.is_owner = true;
        }
    }

    /// Closes the stream of a parent that has no source itself. It is opened again like one that
    /// broke.
    pub(in super::super) fn leave_parent(&mut self, core: &mut DownloadCore, parent: &HostId) {
        core.out.push(DownloadAction::Unsubscribe(parent.clone()));
        self.link_closed(core, parent, Some(FailureKind::NotHeld));
    }

    /// Sorts the parents that can be asked now, and removes those that lag unless only they have
    /// pieces that are not `taken`.
    pub(super) fn choose_for_window(
        &self,
        core: &DownloadCore,
        taken: &PieceSet,
        links: &mut Vec<&ParentLink>,
    ) {
        let can_send = |link: &ParentLink| {
            core.now >= link.busy_until && self.new_pieces(core, link, taken).is_some()
        };
        if links.iter().any(|link| self.lags(core.now, link))
            && self
                .links
                .values()
                .any(|link| !self.lags(core.now, link) && can_send(link))
        {
            links.retain(|link| !self.lags(core.now, link));
        }
        if self.has_partners {
            // A second request would wait at the busiest parents for pieces that partners will have
            // sooner.
            return links.retain(|link| link.in_flight == 0 || !link.is_source && !link.is_holder);
        }
        links.sort_by_key(|link| {
            let used_at = link.pace.map(|pace| pace.measured_at);
            (link.in_flight, link.host.role == Role::Seed, used_at)
        });
    }

    /// A piece is hedged only once, so it waits for a parent that keeps up, if one is about to be
    /// idle.
    pub(super) fn choose_for_late_pieces(&self, now: Duration, idle: &mut Vec<&ParentLink>) {
        let stages = [ParentRequestStage::Queued, ParentRequestStage::Receiving];
        let late: Vec<_> = stages
            .into_iter()
            .flat_map(|stage| self.late_requests(now, stage))
            .collect();
        let is_on_time = |link: &ParentLink| {
            link.in_flight > 0 && late.iter().all(|request| request.parent != link.host.id)
        };
        // A holder from standby may have had no trial, if the window was full when it joined.
        let keeps_up = |link: &ParentLink| link.pace.is_some() && !self.lags(now, link);
        if self
            .links
            .values()
            .any(|link| is_on_time(link) && keeps_up(link))
        {
            idle.retain(|link| keeps_up(link));
        }
        idle.sort_by_key(|link| (!keeps_up(link), self.lags(now, link)));
    }

    /// The first of the `useful` pieces: one as a trial, and a `step` of the window for a parent
    /// that has kept up.
    pub(super) fn first_pieces(
        &self,
        link: &ParentLink,
        useful: &PieceSet,
        step: u32,
    ) -> Option<Vec<u32>> {
        let has_kept_up = link.pace.is_some_and(|pace| !self.is_too_slow(pace));
        let first = useful.iter().next()?;
        let end = if has_kept_up {
            (first + 1).next_multiple_of(step)
        } else {
            first + 1
        };
        Some(useful.range(first..end).collect())
    }

    fn lags(&self, now: Duration, link: &ParentLink) -> bool {
        let is_recent = |pace: &ParentPace| now < pace.measured_at + pace.piece_time * TRIAL_AFTER;
        !link.is_reliable()
            || link
                .pace
                .filter(is_recent)
                .is_some_and(|pace| self.is_too_slow(pace))
    }

    /// Whether another parent would send a whole window in the time of one step.
    fn is_too_slow(&self, pace: ParentPace) -> bool {
        let reliable = self.links.values().filter(|link| link.is_reliable());
        let mut paces = reliable.filter_map(|link| link.pace);
        pace.piece_time > MIN_LAGGING_TIME
            && paces.any(|other| other.piece_time * STEPS < pace.piece_time)
    }
}
