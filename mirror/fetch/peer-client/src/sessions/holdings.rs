//! Decides which held keys are announced to which scheduler, and at what pace. Pure.
//!
//! ```text
//! scheduler: --(up)--> listing, part by part --(the last part)--> listed --(deltas)--+
//!                         ^                                          ^________________|
//!                         +--(what it takes over from one that is gone joins the queue)
//! ```
//! A key belongs to the first two schedulers in rendezvous order among those connected: the one
//! that keeps its task, and the one that would keep it next.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use darner_proto::digest::Digest;
use darner_proto::id::HostId;
use darner_proto::rendezvous;
use darner_proto::scheduler::NodeMessage;

use super::SessionOutput;

/// Schedulers that know of one key.
pub(super) const KEEPERS: usize = 2;
/// Keys in one part: 35 KB. A part goes out every tick, a tenth of a second, so 50,000 keys, the
/// most a scheduler keeps, take five seconds, half of what it waits for a listing.
const PART: usize = 1024;
/// The number of changes between two ticks that are announced immediately; later ones are batched.
/// Eviction or a scan of the store causes thousands of changes at once, and a scheduler ends a
/// session that sends too many.
const MAX_IMMEDIATE: u32 = 8;

/// The held keys and the pending announcements.
#[derive(Debug, Default)]
pub(super) struct KeyAnnouncer {
    keys: BTreeSet<Digest>,
    /// Added or removed keys that have not been announced yet.
    unannounced: BTreeSet<Digest>,
    /// Announcements since the last tick.
    sent_this_tick: u32,
    listings: BTreeMap<HostId, PendingListing>,
    /// Schedulers that were connected before: all nodes reconnect to them at the same moment.
    seen: BTreeSet<HostId>,
    reconnect_delay: u32,
}

/// The pending announcements for one scheduler.
#[derive(Debug)]
struct PendingListing {
    /// Ticks to wait before the first part.
    wait: u32,
    parts: VecDeque<NodeMessage>,
}

impl KeyAnnouncer {
    pub(super) fn with_delay(reconnect_delay: u32) -> Self {
        Self {
            reconnect_delay,
            ..Self::default()
        }
    }

    /// Handles a new session with `scheduler`, which is not in `connected` yet. `keys` is
    /// everything the node holds.
    pub(super) fn up(
        &mut self,
        connected: &BTreeSet<HostId>,
        scheduler: &HostId,
        keys: Vec<Digest>,
        out: &mut Vec<SessionOutput>,
    ) {
        self.replace(keys);
        if connected.is_empty() {
            // No connected scheduler has an earlier announcement to correct.
            self.unannounced.clear();
        }
        let mut with = connected.clone();
        with.insert(scheduler.clone());
        let (mut its, mut lost): (Vec<_>, BTreeMap<_, Vec<_>>) = Default::default();
        for key in &self.keys {
            let keepers = keepers(&with, key);
            if !keepers.contains(&scheduler) {
                continue;
            }
            its.push(*key);
            let before = self::keepers(connected, key).into_iter();
            for old in before.filter(|old| !keepers.contains(old)) {
                lost.entry(old.clone()).or_default().push(*key);
            }
        }
        let is_new = self.seen.insert(scheduler.clone());
        let listing = PendingListing {
            wait: if is_new { 0 } else { self.reconnect_delay },
            parts: listing(&its),
        };
        self.listings.insert(scheduler.clone(), listing);
        for (old, keys) in lost {
            let parts = keys.chunks(PART);
            self.queue(old, parts.map(|part| NodeMessage::Withdraw(part.to_vec())));
        }
        if is_new {
            self.next_part(scheduler, out);
        }
    }

    /// Handles the loss of `scheduler`: its keys go to the next in order among those still
    /// `connected`.
    pub(super) fn down(&mut self, connected: &BTreeSet<HostId>, scheduler: &HostId) {
        self.listings.remove(scheduler);
        let mut with = connected.clone();
        with.insert(scheduler.clone());
        let mut taken: BTreeMap<HostId, Vec<Digest>> = BTreeMap::new();
        for key in &self.keys {
            let before = keepers(&with, key);
            if !before.contains(&scheduler) {
                continue;
            }
            let now = keepers(connected, key).into_iter();
            for new in now.filter(|new| !before.contains(new)) {
                taken.entry(new.clone()).or_default().push(*key);
            }
        }
        for (new, keys) in taken {
            self.queue(new, listing(&keys));
        }
    }

    /// Records newly held keys.
    pub(super) fn held(
        &mut self,
        connected: &BTreeSet<HostId>,
        keys: Vec<Digest>,
        out: &mut Vec<SessionOutput>,
    ) {
        self.keys.extend(&keys);
        self.changes(connected, keys, out);
    }

    /// The node no longer holds these.
    pub(super) fn withdrawn(
        &mut self,
        connected: &BTreeSet<HostId>,
        keys: Vec<Digest>,
        out: &mut Vec<SessionOutput>,
    ) {
        for key in &keys {
            self.keys.remove(key);
        }
        self.changes(connected, keys, out);
    }

    /// Replaces the set of held keys; the difference is announced in the next ticks.
    pub(super) fn replace(&mut self, keys: Vec<Digest>) {
        let keys = keys.into_iter().collect();
        self.unannounced
            .extend(self.keys.symmetric_difference(&keys));
        self.keys = keys;
    }

    fn changes(
        &mut self,
        connected: &BTreeSet<HostId>,
        keys: Vec<Digest>,
        out: &mut Vec<SessionOutput>,
    ) {
        if self.unannounced.is_empty() && self.sent_this_tick < MAX_IMMEDIATE && keys.len() <= PART
        {
            self.announce(connected, keys, out);
        } else {
            self.unannounced.extend(keys);
        }
    }

    /// Announces or withdraws each key, according to whether it is held now.
    fn announce(
        &mut self,
        connected: &BTreeSet<HostId>,
        keys: Vec<Digest>,
        out: &mut Vec<SessionOutput>,
    ) {
        self.sent_this_tick += 1;
        let (held, gone): (Vec<_>, _) = keys.into_iter().partition(|key| self.keys.contains(key));
        for (scheduler, keys) in by_keeper(connected, &held) {
            // A scheduler must not take an unfinished listing for complete.
            let listed = !self.listings.contains_key(scheduler);
            let message = NodeMessage::Inventory { keys, listed };
            out.push(SessionOutput::Send(scheduler.clone(), message));
        }
        for (scheduler, keys) in by_keeper(connected, &gone) {
            out.push(SessionOutput::Send(
                scheduler.clone(),
                NodeMessage::Withdraw(keys),
            ));
        }
    }

    /// Sends the next batch of changes, and the next part of each listing.
    pub(super) fn tick(&mut self, connected: &BTreeSet<HostId>, out: &mut Vec<SessionOutput>) {
        self.sent_this_tick = 0;
        let changes: Vec<_> = self.unannounced.iter().take(PART).copied().collect();
        if let Some(last) = changes.last() {
            self.unannounced = self.unannounced.split_off(last);
            self.unannounced.remove(last);
            self.announce(connected, changes, out);
        }
        let waiting: Vec<_> = self.listings.keys().cloned().collect();
        for scheduler in waiting {
            match self.listings.get_mut(&scheduler) {
                Some(listing) if listing.wait > 0 => listing.wait -= 1,
                _ => self.next_part(&scheduler, out),
            }
        }
    }

    /// Whether a listing or a change is pending.
    pub(super) fn waits(&self) -> bool {
        !(self.listings.is_empty() && self.unannounced.is_empty())
    }

    fn next_part(&mut self, scheduler: &HostId, out: &mut Vec<SessionOutput>) {
        let Some(listing) = self.listings.get_mut(scheduler) else {
            return;
        };
        if let Some(part) = listing.parts.pop_front() {
            let part = without_withdrawn(part, &self.keys);
            out.push(SessionOutput::Send(scheduler.clone(), part));
        }
        if listing.parts.is_empty() {
            self.listings.remove(scheduler);
        }
    }

    fn queue(&mut self, scheduler: HostId, parts: impl IntoIterator<Item = NodeMessage>) {
        let listing = self
            .listings
            .entry(scheduler)
            .or_insert_with(|| PendingListing {
                wait: 0,
                parts: VecDeque::new(),
            });
        // Only the last part may mark the listing as complete, so new parts go before it.
        let ends =
            |part: &mut NodeMessage| matches!(part, NodeMessage::Inventory { listed: true, .. });
        let open = listing.parts.pop_back_if(ends);
        listing
            .parts
            .extend(parts.into_iter().map(|part| match part {
                NodeMessage::Inventory { keys, .. } if open.is_some() => NodeMessage::Inventory {
                    keys,
                    listed: false,
                },
                part => part,
            }));
        listing.parts.extend(open);
    }
}

/// Between queueing and sending keys may have been lost.
fn without_withdrawn(part: NodeMessage, held: &BTreeSet<Digest>) -> NodeMessage {
    match part {
        NodeMessage::Inventory { mut keys, listed } => {
            keys.retain(|key| held.contains(key));
            NodeMessage::Inventory { keys, listed }
        }
        part => part,
    }
}

/// Splits a listing into parts. There is always a last one, marked `listed`.
fn listing(keys: &[Digest]) -> VecDeque<NodeMessage> {
    let count = keys.len().div_ceil(PART).max(1);
    let mut chunks = keys.chunks(PART);
    let part = |number| NodeMessage::Inventory {
        keys: chunks.next().unwrap_or_default().to_vec(),
        listed: number + 1 == count,
    };
    (0..count).map(part).collect()
}

fn by_keeper<'a>(
    connected: &'a BTreeSet<HostId>,
    keys: &[Digest],
) -> BTreeMap<&'a HostId, Vec<Digest>> {
    let mut by_keeper: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for key in keys {
        for keeper in keepers(connected, key) {
            by_keeper.entry(keeper).or_default().push(*key);
        }
    }
    by_keeper
}

fn keepers<'a>(connected: &'a BTreeSet<HostId>, key: &Digest) -> Vec<&'a HostId> {
    if connected.len() <= KEEPERS {
        return connected.iter().collect();
    }
    let mut order = rendezvous::order(key, connected, |id| id);
    order.truncate(KEEPERS);
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies the announcements in `out` to a model of what each scheduler knows.
    fn apply_announcements(out: &[SessionOutput], knows: &mut BTreeMap<HostId, BTreeSet<Digest>>) {
        for output in out {
            match output {
                SessionOutput::Send(to, NodeMessage::Inventory { keys, .. }) => {
                    knows.entry(to.clone()).or_default().extend(keys);
                }
                SessionOutput::Send(to, NodeMessage::Withdraw(keys)) => {
                    let known = knows.entry(to.clone()).or_default();
                    known.retain(|key| !keys.contains(key));
                }
                _ => {}
            }
        }
    }

    fn drain(holdings: &mut KeyAnnouncer, knows: &mut BTreeMap<HostId, BTreeSet<Digest>>) {
        for _ in 0..40 {
            let mut out = Vec::new();
            holdings.tick(&BTreeSet::new(), &mut out);
            apply_announcements(&out, knows);
        }
        assert!(holdings.listings.is_empty());
    }

    #[test]
    fn each_key_is_known_to_exactly_its_first_two_schedulers() {
        let keys: Vec<_> = (0u32..3000)
            .map(|n| Digest::sha256(&n.to_be_bytes()))
            .collect();
        let mut holdings = KeyAnnouncer::with_delay(3);
        let mut connected = BTreeSet::new();
        let mut knows: BTreeMap<HostId, BTreeSet<Digest>> = BTreeMap::new();
        for (name, comes) in [
            ("a", true),
            ("b", true),
            ("c", true),
            ("d", true),
            ("b", false),
            ("a", false),
            ("a", true),
            ("e", true),
            ("d", false),
        ] {
            let scheduler: HostId = name.parse().expect("valid");
            let mut out = Vec::new();
            if comes {
                holdings.up(&connected, &scheduler, keys.clone(), &mut out);
                connected.insert(scheduler);
            } else {
                connected.remove(&scheduler);
                holdings.down(&connected, &scheduler);
                knows.remove(&scheduler);
            }
            apply_announcements(&out, &mut knows);
            drain(&mut holdings, &mut knows);
            for key in &keys {
                let known = knows.iter().filter(|(_, keys)| keys.contains(key));
                let known: BTreeSet<_> = known.map(|(scheduler, _)| scheduler).collect();
                assert_eq!(known, keepers(&connected, key).into_iter().collect());
            }
        }
    }

    /// A store that evicts or finds thousands of files has an event for each.
    #[test]
    fn thousands_of_changes_are_batched() {
        let keys = (0u32..20_000).map(|n| Digest::sha256(&n.to_be_bytes()));
        let (mut holdings, mut knows) = (KeyAnnouncer::default(), BTreeMap::new());
        let scheduler: HostId = "a".parse().expect("valid");
        let connected = BTreeSet::from([scheduler.clone()]);
        let mut expected = BTreeSet::new();
        for (tick, key) in keys.enumerate() {
            let mut out = Vec::new();
            holdings.held(&connected, vec![key], &mut out);
            // One key is soon withdrawn, another is withdrawn and added again.
            match tick % 4 {
                0 => holdings.withdrawn(&connected, vec![key], &mut out),
                1 => {
                    holdings.withdrawn(&connected, vec![key], &mut out);
                    holdings.held(&connected, vec![key], &mut out);
                }
                _ => {}
            }
            if tick % 4 > 0 {
                expected.insert(key);
            }
            if tick % 500 == 499 {
                holdings.tick(&connected, &mut out);
            }
            assert!(out.len() <= 4, "{} messages", out.len());
            apply_announcements(&out, &mut knows);
        }
        let mut messages = 0;
        while holdings.waits() {
            let mut out = Vec::new();
            holdings.tick(&connected, &mut out);
            messages += out.len();
            apply_announcements(&out, &mut knows);
        }
        assert_eq!(knows[&scheduler], expected);
        assert!(messages <= 2, "{messages}");
    }

    /// The store's event queue has overflowed.
    #[test]
    fn missed_changes_are_announced_after_a_full_inventory() {
        let keys: Vec<_> = (0u32..3000)
            .map(|n| Digest::sha256(&n.to_be_bytes()))
            .collect();
        for another_comes in [false, true] {
            let (mut holdings, mut knows) = (KeyAnnouncer::default(), BTreeMap::new());
            let [first, second] = ["a", "b"].map(|name| name.parse::<HostId>().expect("valid"));
            let mut connected = BTreeSet::from([first.clone()]);
            let mut out = Vec::new();
            holdings.up(&BTreeSet::new(), &first, keys[..2000].to_vec(), &mut out);
            if another_comes {
                holdings.up(&connected, &second, keys[1000..].to_vec(), &mut out);
                connected.insert(second);
            } else {
                holdings.replace(keys[1000..].to_vec());
            }
            apply_announcements(&out, &mut knows);
            while holdings.waits() {
                let mut out = Vec::new();
                holdings.tick(&connected, &mut out);
                apply_announcements(&out, &mut knows);
            }
            for known in knows.values() {
                assert!(
                    known
                        .iter()
                        .eq(&keys[1000..].iter().copied().collect::<BTreeSet<_>>())
                );
            }
        }
    }

    #[test]
    fn a_reconnected_scheduler_gets_a_delayed_listing_in_parts() {
        let keys: Vec<_> = (0u32..3000)
            .map(|n| Digest::sha256(&n.to_be_bytes()))
            .collect();
        let mut holdings = KeyAnnouncer::with_delay(2);
        let (none_connected, scheduler) = (BTreeSet::new(), "a".parse().expect("valid"));
        let mut out = Vec::new();
        holdings.up(&none_connected, &scheduler, keys.clone(), &mut out);
        assert_eq!(out.len(), 1, "the first part goes out at once");
        holdings.down(&none_connected, &scheduler);
        out.clear();
        holdings.up(&none_connected, &scheduler, keys, &mut out);
        let mut parts = Vec::new();
        for _ in 0..5 {
            assert!(out.len() <= 1);
            parts.push(out.iter().any(|output| {
                matches!(
                    output,
                    SessionOutput::Send(_, NodeMessage::Inventory { listed: true, .. })
                )
            }));
            out.clear();
            holdings.tick(&none_connected, &mut out);
        }
        assert_eq!(parts, [false; 5]);
        assert!(matches!(
            out.as_slice(),
            [SessionOutput::Send(
                _,
                NodeMessage::Inventory { listed: true, .. }
            )]
        ));
    }
}
