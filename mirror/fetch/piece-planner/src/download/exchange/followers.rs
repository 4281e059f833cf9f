//! Keeps the windows of one rollout together. Neighbours are each other's parents, so each knows
//! the others' positions.
//!
//! A window keeps the pieces that a neighbour still needs, since a node that falls behind all
//! windows costs another copy from upstream. That can hold up the window's own client. The time is
//! booked to the neighbours that are in the way, and half of all other time is credited. A
//! neighbour with a balance of one second is left behind. So a slow client costs the others one
//! second, or slows them by a third at most.
//!
//! If most neighbours are in the way although their clients keep up, this node's uplink is the
//! likely cause. Leaving them behind would only repeat that at the next reader, so such time counts
//! less.

use std::ops::Range;
use std::time::Duration;

use darner_proto::id::HostId;
use darner_proto::position::DownloadPosition;
use darner_proto::timeouts;

use super::PeerExchange;
use super::link::{ParentLink, ParentStreamState};
use crate::download::DownloadCore;

/// The time in which most neighbours are in the way counts 1/N.
const COMMON_DELAY_SHARE: u32 = 8;

impl ParentLink {
    pub(super) fn is_window(&self) -> bool {
        self.position.is_some_and(|position| position.is_window)
    }

    pub(super) fn has_dropped(&self, index: u32) -> bool {
        self.position
            .is_some_and(|position| index < position.first_kept)
    }

    pub(super) fn has_slow_client(&self) -> bool {
        self.position
            .is_some_and(|position| position.has_slow_client)
    }

    /// Whether it fetches the pieces around `index` at about this time.
    pub(super) fn keeps_pace_at(&self, index: u32) -> bool {
        self.position
            .is_none_or(|it| (it.first_kept..=it.end).contains(&index) && !it.has_slow_client)
    }

    /// The next piece that it needs, if that is `first` or a later one.
    fn needs_from(&self, first: u32) -> Option<u32> {
        Some(self.position?.first_missing)
            .filter(|next| *next >= first && self.stream == ParentStreamState::Open)
    }
}

impl PeerExchange {
    pub(in super::super) fn parent_moved(
        &mut self,
        core: &mut DownloadCore,
        parent: &HostId,
        position: DownloadPosition,
    ) {
        let Some(link) = self.links.get_mut(parent) else {
            return;
        };
        link.position = Some(position);
        if position.first_kept > core.first_missing() {
            link.has.remove_range(0..position.first_kept);
            link.untrusted = link.untrusted.split_off(&position.first_kept);
            self.unqueue_at(core, |asked, index| {
                asked == parent && index < position.first_kept
            });
        }
    }

    /// Whether the parent has dropped a piece that this node still lacks. Its progress then
    /// promises nothing.
    pub(in super::super) fn is_ahead(&self, core: &DownloadCore, parent: &HostId) -> bool {
        self.links
            .get(parent)
            .is_some_and(|link| link.has_dropped(core.next_needed()))
    }

    /// The first piece from `first` on that a window keeps for its neighbours.
    pub(in super::super) fn first_needed_from(&self, first: u32) -> u32 {
        let awaited = self
            .links
            .values()
            .filter(|link| link.delay < timeouts::SLOW_FOLLOWER);
        awaited
            .filter_map(|link| link.needs_from(first))
            .min()
            .unwrap_or(u32::MAX)
    }

    /// `in_the_way` begins with the window's first piece, and is empty unless the client waits for
    /// pieces to be dropped.
    pub(in super::super) fn book_delay(
        &mut self,
        in_the_way: Range<u32>,
        window_end: u32,
        passed: Duration,
    ) {
        let followers = self
            .links
            .values()
            .filter_map(|link| link.needs_from(in_the_way.start));

        let is_behind = |next: &u32| *next < in_the_way.end.midpoint(window_end);
        let has_holder = self
            .links
            .values()
            .any(|link| link.stream == ParentStreamState::Done);
        let is_common =
            !has_holder && 2 * followers.clone().filter(is_behind).count() > followers.count();
        for link in self.links.values_mut() {
            link.delay = match link
                .needs_from(in_the_way.start)
                .filter(|next| in_the_way.contains(next))
            {
                None => link.delay.saturating_sub(passed / 2),
                Some(_) if is_common && !link.has_slow_client() => {
                    link.delay + passed / COMMON_DELAY_SHARE
                }
                Some(_) => link.delay + passed,
            };
        }
    }

    /// The next piece that the node needs, if no parent offers it and windows may be the cause. The
    /// node has needed it for `waited`.
    pub(in super::super) fn stuck_at(&self, core: &DownloadCore, waited: Duration) -> Option<u32> {
        let links = || self.links.values().filter(|link| link.is_connected());
        if core.window.is_none() && !links().any(ParentLink::is_window) {
            return None;
        }
        let next = core.next_needed();
        let has_cause =
            links().any(|link| link.has_dropped(next) || link.is_source && link.has_slow_client());
        let is_offered = links().any(|link| link.has.contains(next))
            || self
                .requests
                .values()
                .any(|request| request.pieces.contains(&next));
        (!is_offered && (has_cause || waited >= timeouts::DROPPED_PIECE)).then_some(next)
    }
}
