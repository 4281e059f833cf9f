//! The slots for bodies of blobs at one registry. Downloads that clients wait for get them first.
//! Large blobs cannot take all of them, so a small pull never waits for a large one to end.
//!
//! Some registries allow a client only a few downloads at a time, and answer 429 to more. A backoff
//! would then stop the downloads that the registry does accept. So a 429 among other downloads
//! lowers the number of slots instead, and the refused download queues again.
//!
//! A gateway before a registry may count the connections of all its clients, and answer 503 or 429.
//! If the registry sends its blobs itself, further ranges then keep to half of the downloads that
//! it has accepted at once.
//!
//! Background downloads get half of the slots at most, and none of them starts just after such
//! a 429.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::bandwidth::SharedPriority;
use darner_mirror_limits::upstream::SMALL_BLOB;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::super::Access;
use crate::failures::MAX_WAIT;

/// Background downloads that start at once. Each answer allows one more, so a limit is met by one
/// request and not by a burst.
const FIRST_WINDOW: usize = 2;
/// How long background downloads keep away from a limit that the registry has shown, and ranges
/// from one that it has shown twice.
const REMEMBERED_FOR: Duration = Duration::from_secs(10 * 60);

/// How long a 429 without `Retry-After` lowers the slots. The other downloads go on meanwhile.
const SHORT_WAIT: Duration = Duration::from_secs(5);
/// One in this many slots is kept for small blobs, if there are more than two.
const SMALL_RESERVE: usize = 6;

/// What a slot is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotKind {
    Small,
    Large,
    /// A range of a blob that is being read already. The download can do without it.
    FurtherRange,
}

impl SlotKind {
    pub fn of_size(size: u64) -> Self {
        if size <= SMALL_BLOB {
            Self::Small
        } else {
            Self::Large
        }
    }
}

/// Clones share the slots.
#[derive(Debug, Clone)]
pub(super) struct DownloadSlots(Arc<(Mutex<DownloadSlotState>, Notify)>);

/// A place in the queue, and then a slot; released on drop.
#[derive(Debug)]
pub(super) struct DownloadSlot {
    slots: DownloadSlots,
    ticket: u64,
}

#[derive(Debug, Clone)]
pub(in super::super) struct DownloadRequest {
    pub(in super::super) priority: SharedPriority,
    pub(in super::super) kind: SlotKind,
    /// `None` for a client's credentials.
    pub(in super::super) account: Option<Access>,
}

#[derive(Debug)]
struct DownloadSlotState {
    max: usize,
    last_ticket: u64,
    queued: BTreeMap<u64, DownloadRequest>,
    running: BTreeMap<u64, DownloadRequest>,
    /// The present limit on background downloads.
    window: usize,
    shown: Option<ShownLimit>,
    /// The limit on further ranges after the last refusal, whatever its cause.
    for_ranges: Option<ShownLimit>,
    /// Whether the registry sends its blobs itself.
    is_direct: bool,
    /// The running downloads that have a response, and their highest number since the slots were
    /// last idle.
    accepted: BTreeSet<u64>,
    most_accepted: usize,
}

/// The downloads that may run, after the registry has refused one too many.
#[derive(Debug, Clone, Copy)]
struct ShownLimit {
    downloads: usize,
    at: Instant,
    /// Until then no download exceeds the limit, and none starts in the background.
    until: Instant,
}

impl DownloadRequest {
    fn is_background(&self) -> bool {
        !self.priority.is_awaited()
    }
}

impl DownloadSlotState {
    fn limit(&self, now: Instant, is_background: bool) -> usize {
        match self.shown {
            Some(shown) if now < shown.until && is_background => 0,
            Some(shown) if now < shown.until => shown.downloads,
            Some(shown) if now < shown.at + REMEMBERED_FOR && is_background => {
                shown.downloads.div_ceil(2)
            }
            _ => self.max,
        }
    }

    fn has_room(&self, now: Instant, is_background: bool) -> bool {
        let background = self.running.values().filter(|one| one.is_background());
        self.running.len() < self.limit(now, is_background)
            && (!is_background || background.count() < self.window.min(self.max.div_ceil(2)))
    }

    /// Limits further ranges until `until`, or for `if_repeated` after a recent refusal.
    fn limit_ranges(&mut self, limit: ShownLimit, if_repeated: Duration) {
        let until = match self.for_ranges {
            Some(last) if limit.at < last.until => last.until.max(limit.until),
            Some(last) if limit.at < last.at + REMEMBERED_FOR => limit.at + if_repeated,
            _ => limit.until,
        };
        self.for_ranges = Some(ShownLimit { until, ..limit });
    }

    /// Returns whether it has. Storage serves no other clients through a gateway, and a single
    /// download shows no limit.
    fn halve_ranges(&mut self, at: Instant) -> bool {
        let applies = self.is_direct && self.most_accepted > 1;
        if applies {
            let limit = ShownLimit {
                downloads: self.most_accepted / 2,
                at,
                until: at + MAX_WAIT,
            };
            self.limit_ranges(limit, REMEMBERED_FOR);
        }
        applies
    }

    /// How many more slots large blobs may take.
    fn left_for_large(&self) -> usize {
        let reserve = if self.max > 2 {
            self.max.div_ceil(SMALL_RESERVE)
        } else {
            0
        };
        let large = self
            .running
            .values()
            .filter(|one| one.kind != SlotKind::Small);
        (self.max - reserve).saturating_sub(large.count())
    }

    /// The queue without the large blobs that find no slot.
    fn eligible(&self) -> impl Iterator<Item = (&u64, &DownloadRequest)> {
        let takes_large = self.left_for_large() > 0;
        self.queued
            .iter()
            .filter(move |(_, one)| takes_large || one.kind == SlotKind::Small)
    }

    /// Gives the request a slot if it is the next one and there is room.
    fn start(&mut self, now: Instant, ticket: u64) -> bool {
        let awaited = self.eligible().find(|(_, one)| !one.is_background());
        let may_start = awaited
            .or(self.eligible().next())
            .is_some_and(|(next, one)| *next == ticket && self.has_room(now, one.is_background()));
        if may_start {
            self.running.extend(self.queued.remove_entry(&ticket));
        }
        may_start
    }
}

impl DownloadSlots {
    pub(super) fn new(max: usize) -> Self {
        let state = DownloadSlotState {
            max,
            last_ticket: 0,
            queued: BTreeMap::new(),
            running: BTreeMap::new(),
            window: FIRST_WINDOW,
            shown: None,
            for_ranges: None,
            is_direct: false,
            accepted: BTreeSet::new(),
            most_accepted: 0,
        };
        Self(Arc::new((Mutex::new(state), Notify::new())))
    }

    /// Whether a download that a client waits for could start without queueing. A slot that was
    /// just freed belongs to the next queued download, although its task has not woken yet.
    pub(super) fn has_room(&self, kind: SlotKind) -> bool {
        let state = self.0.0.lock();
        let now = Instant::now();
        let ahead = state.eligible().filter(|(_, one)| !one.is_background());
        let ahead = ahead.take(state.max).count();
        let limit = match state.for_ranges {
            Some(limit) if kind == SlotKind::FurtherRange && now < limit.until => limit.downloads,
            _ => state.limit(now, false),
        };
        state.running.len() + ahead < limit
            && (kind == SlotKind::Small || ahead < state.left_for_large())
    }

    pub(super) async fn take(&self, request: DownloadRequest) -> DownloadSlot {
        let (state, changed) = &*self.0;
        let priority = request.priority.clone();
        let slot = {
            let mut state = state.lock();
            state.last_ticket += 1;
            let ticket = state.last_ticket;
            state.queued.insert(ticket, request);
            let slots = self.clone();
            DownloadSlot { slots, ticket }
        };
        loop {
            // Both are made before the check, so that they see any later change.
            let (notified, reordered) = (pin!(changed.notified()), pin!(priority.changed()));
            let now = Instant::now();
            if state.lock().start(now, slot.ticket) {
                changed.notify_waiters();
                return slot;
            }
            let until = state.lock().shown.map(|shown| shown.until);
            let until = until.filter(|until| *until > now);
            tokio::select! {
                () = notified => {}
                () = reordered => changed.notify_waiters(),
                () = sleep_until(until.unwrap_or(now)), if until.is_some() => {}
            }
        }
    }

    /// Records a 429 for a running download of `account`. Returns whether other downloads may have
    /// caused it. A long wait means a quota, unless background downloads or the ranges of large
    /// blobs have added to the requests of the clients.
    pub(super) fn refused(&self, account: Option<Access>, wait: Duration) -> bool {
        let mut state = self.0.0.lock();
        let at = Instant::now();
        let shown = ShownLimit {
            downloads: state.running.len().saturating_sub(1),
            at,
            until: at
                + if wait.is_zero() {
                    SHORT_WAIT
                } else {
                    wait.min(MAX_WAIT)
                },
        };
        if !state.halve_ranges(at) {
            // This leaves a download for other pulls.
            let downloads = shown.downloads.saturating_sub(1);
            state.limit_ranges(ShownLimit { downloads, ..shown }, MAX_WAIT);
        }
        let of_account = || state.running.values().filter(|one| one.account == account);
        let has_added = of_account().any(|one| one.is_background() || one.kind != SlotKind::Small);
        if of_account().count() < 2 || (wait > SHORT_WAIT && !has_added) {
            return false;
        }
        state.shown = Some(shown);
        true
    }

    pub(super) fn set_direct(&self, is_direct: bool) {
        self.0.0.lock().is_direct = is_direct;
    }

    /// Records a 503 for a download.
    pub(super) fn overloaded(&self) {
        self.0.0.lock().halve_ranges(Instant::now());
    }

    pub(super) fn is_gateway_share_used(&self) -> bool {
        let state = self.0.0.lock();
        let is_used = |limit: ShownLimit| {
            Instant::now() < limit.until && state.running.len() >= limit.downloads
        };
        state.is_direct && state.for_ranges.is_some_and(is_used)
    }

    pub(super) fn are_lowered(&self) -> bool {
        self.0
            .0
            .lock()
            .shown
            .is_some_and(|shown| Instant::now() < shown.until)
    }

    pub(super) fn was_lowered_since(&self, when: Instant) -> bool {
        self.0.0.lock().shown.is_some_and(|shown| shown.at >= when)
    }
}

impl DownloadSlot {
    /// The registry has accepted the request.
    pub(super) fn answered(&self) {
        let (state, changed) = &*self.slots.0;
        let mut state = state.lock();
        state.accepted.insert(self.ticket);
        state.most_accepted = state.most_accepted.max(state.accepted.len());
        let request = state.running.get(&self.ticket);
        if request.is_some_and(DownloadRequest::is_background) {
            state.window += 1;
            changed.notify_waiters();
        }
    }
}

impl Drop for DownloadSlot {
    fn drop(&mut self) {
        let (state, changed) = &*self.slots.0;
        let mut state = state.lock();
        state.queued.remove(&self.ticket);
        state.running.remove(&self.ticket);
        state.accepted.remove(&self.ticket);
        if state.queued.is_empty() && state.running.is_empty() {
            (state.window, state.most_accepted) = (FIRST_WINDOW, 0);
        }
        changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::peer::Priority;

    use futures_util::FutureExt as _;
    use futures_util::poll;

    use super::*;

    const ANONYMOUS: Option<Access> = Some(Access::Anonymous);

    fn request(is_awaited: bool) -> DownloadRequest {
        DownloadRequest {
            priority: SharedPriority::new(if is_awaited {
                Priority::Awaited
            } else {
                Priority::Background
            }),
            kind: SlotKind::Small,
            account: ANONYMOUS,
        }
    }

    /// As many slots as there is room for.
    fn fill(slots: &DownloadSlots, is_awaited: bool) -> Vec<DownloadSlot> {
        std::iter::from_fn(|| slots.take(request(is_awaited)).now_or_never()).collect()
    }

    #[tokio::test]
    async fn background_downloads_start_gradually_and_leave_half_of_the_slots() {
        let slots = DownloadSlots::new(8);
        let mut background = fill(&slots, false);
        assert_eq!(background.len(), 2);
        for _ in 0..3 {
            background.iter().for_each(DownloadSlot::answered);
            background.extend(fill(&slots, false));
        }
        assert_eq!((background.len(), fill(&slots, true).len()), (4, 4));
    }

    #[tokio::test]
    async fn a_small_blob_passes_large_ones_that_wait_for_slots() {
        for (max, for_large) in [(3, 2), (12, 10), (48, 40)] {
            let slots = DownloadSlots::new(max);
            let large = || {
                slots.take(DownloadRequest {
                    kind: SlotKind::Large,
                    ..request(true)
                })
            };
            let running: Vec<_> = std::iter::from_fn(|| large().now_or_never()).collect();
            let mut queued = pin!(large());
            assert!(poll!(&mut queued).is_pending());
            assert!(slots.has_room(SlotKind::Small) && !slots.has_room(SlotKind::FurtherRange));
            assert_eq!(
                (running.len(), fill(&slots, true).len()),
                (for_large, max - for_large)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_further_range_starts_until_a_quota_is_over() {
        let slots = DownloadSlots::new(8);
        let _running = slots.take(request(true)).await;
        let refused = slots.take(request(true)).await;
        slots.refused(ANONYMOUS, MAX_WAIT);
        drop(refused);
        assert!(slots.has_room(SlotKind::Large) && !slots.has_room(SlotKind::FurtherRange));
        tokio::time::advance(MAX_WAIT).await;
        assert!(slots.has_room(SlotKind::FurtherRange));
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_for_one_range_too_many_does_not_stop_the_others() {
        let slots = DownloadSlots::new(12);
        let large = || {
            slots.take(DownloadRequest {
                kind: SlotKind::Large,
                ..request(true)
            })
        };
        let mut running: Vec<_> = (0..5).filter_map(|_| large().now_or_never()).collect();
        assert!(slots.refused(ANONYMOUS, MAX_WAIT));
        running.truncate(3);
        assert!(slots.has_room(SlotKind::Small) && !slots.has_room(SlotKind::FurtherRange));
        running.truncate(2);
        assert!(slots.has_room(SlotKind::FurtherRange));
    }

    #[tokio::test(start_paused = true)]
    async fn ranges_leave_half_of_a_full_gateway_to_other_clients() {
        let refusals: [fn(&DownloadSlots); 2] = [DownloadSlots::overloaded, |slots| {
            slots.refused(ANONYMOUS, Duration::ZERO);
        }];
        for refuse in refusals {
            let slots = DownloadSlots::new(20);
            slots.set_direct(true);
            for lasts in [MAX_WAIT, REMEMBERED_FOR] {
                let mut running = fill(&slots, true);
                running.iter().take(8).for_each(DownloadSlot::answered);
                refuse(&slots);
                tokio::time::advance(lasts - Duration::from_secs(1)).await;
                running.truncate(4);
                assert!(slots.has_room(SlotKind::Large) && !slots.has_room(SlotKind::FurtherRange));
                running.truncate(3);
                assert!(slots.has_room(SlotKind::FurtherRange));
                tokio::time::advance(Duration::from_secs(1)).await;
            }
        }
    }

    #[tokio::test]
    async fn a_503_from_storage_or_beside_one_download_limits_no_ranges() {
        for (is_direct, accepted) in [(false, 8), (true, 1)] {
            let slots = DownloadSlots::new(20);
            slots.set_direct(is_direct);
            let mut running = fill(&slots, true);
            running.truncate(accepted);
            running.iter().for_each(DownloadSlot::answered);
            slots.overloaded();
            assert!(slots.has_room(SlotKind::FurtherRange));
        }
    }

    #[tokio::test]
    async fn a_queued_download_moves_ahead_when_its_client_comes() {
        let slots = DownloadSlots::new(1);
        let running = fill(&slots, true);
        let (first, second) = (request(false), request(false));
        let priority = second.priority.clone();
        let (mut first, mut second) = (pin!(slots.take(first)), pin!(slots.take(second)));
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        priority.set(Priority::Awaited);
        drop(running);
        assert!(poll!(&mut first).is_pending());
        assert!(poll!(&mut second).is_ready());
    }

    #[tokio::test]
    async fn a_freed_slot_is_no_room_while_a_client_queues_for_it() {
        for (is_awaited, freed, has_room) in [(true, 1, false), (true, 2, true), (false, 1, true)] {
            let slots = DownloadSlots::new(2);
            let mut running = fill(&slots, true);
            let mut queued = pin!(slots.take(request(is_awaited)));
            assert!(poll!(&mut queued).is_pending());
            running.truncate(2 - freed);
            assert_eq!(
                slots.has_room(SlotKind::Large),
                has_room,
                "{is_awaited}, {freed}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_among_downloads_lowers_the_limit_and_stops_background_ones() {
        let slots = DownloadSlots::new(5);
        let running = fill(&slots, true);
        assert!(slots.refused(ANONYMOUS, SHORT_WAIT));
        drop(running);
        let room = |is_awaited| fill(&slots, is_awaited).len();
        assert_eq!((room(true), room(false)), (4, 0));
        let started_at = Instant::now();
        drop(slots.take(request(false)).await);
        assert_eq!(started_at.elapsed(), SHORT_WAIT);
        assert_eq!((room(true), room(false)), (5, 2));
        let mut clients = fill(&slots, true);
        clients.truncate(2);
        assert_eq!(room(false), 0);
    }

    #[tokio::test]
    async fn a_lone_refusal_or_a_quota_is_no_limit_on_downloads() {
        let slots = DownloadSlots::new(4);
        let _first = slots.take(request(true)).await;
        assert!(!slots.refused(ANONYMOUS, SHORT_WAIT));
        let _second = slots.take(request(true)).await;
        assert!(!slots.refused(Some(Access::Configured), SHORT_WAIT));
        assert!(!slots.refused(ANONYMOUS, MAX_WAIT));
        let _prefetch = slots.take(request(false)).await;
        assert!(slots.refused(ANONYMOUS, MAX_WAIT));
    }
}
