//! Which nodes hold which complete content and repository records.
//!
//! A holding costs two numbers of four bytes: the session's in the key's list, and the key's in the
//! session's list.

use std::collections::HashMap;

use darner_proto::digest::Digest;

use super::numbers::NumberMap;
use super::{SchedulerState, SessionId};

/// Keys kept per host. Beyond this a new key evicts another. The host still serves the evicted key,
/// but the scheduler finds it only by asking.
const MAX_KEYS_PER_HOST: usize = 50_000;
/// Pairs of key and holder in all, at 8 to 16 bytes each.
const MAX_ENTRIES: usize = 20_000_000;
/// Different keys, at some 200 bytes each.
const MAX_KEYS: usize = 1_000_000;

/// Holders by key, and the other way round.
#[derive(Debug, Default)]
pub(super) struct HolderIndex {
    numbers: HashMap<Digest, u32>,
    keys: Vec<HeldKey>,
    free_keys: Vec<u32>,
    slots: NumberMap<SessionId, u32>,
    sessions: Vec<SessionHoldings>,
    free_slots: Vec<u32>,
    entries: usize,
}

/// A key and the slots of the sessions that hold it, ascending.
#[derive(Debug)]
struct HeldKey {
    digest: Digest,
    holders: Vec<u32>,
}

/// A session and the numbers of the keys it holds, in no order.
#[derive(Debug)]
struct SessionHoldings {
    id: SessionId,
    keys: Vec<u32>,
}

/// The holders of one key, in an order that is the same in every run.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyHolders<'a> {
    slots: &'a [u32],
    inventory: &'a HolderIndex,
}

impl<'a> KeyHolders<'a> {
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn contains(&self, session: SessionId) -> bool {
        !self.slots.is_empty()
            && self
                .inventory
                .slots
                .get(&session)
                .is_some_and(|slot| self.slots.binary_search(slot).is_ok())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = SessionId> + use<'a> {
        let sessions = &self.inventory.sessions;
        self.slots.iter().map(|slot| sessions[*slot as usize].id)
    }

    /// At most `count` consecutive holders, from a place that `random` selects.
    pub(super) fn sample(
        &self,
        random: u64,
        count: usize,
    ) -> impl Iterator<Item = SessionId> + use<'a> {
        let sessions = &self.inventory.sessions;
        let start = random % self.slots.len().max(1) as u64;
        let (before, after) = self.slots.split_at(start as usize);
        let sample = after.iter().chain(before).take(count);
        sample.map(|slot| sessions[*slot as usize].id)
    }
}

impl HolderIndex {
    /// The sessions whose hosts hold `key`.
    pub(super) fn holders(&self, key: &Digest) -> KeyHolders<'_> {
        let number = self.numbers.get(key);
        KeyHolders {
            slots: number.map_or(&[], |number| &self.keys[*number as usize].holders),
            inventory: self,
        }
    }

    /// Pairs of key and holder.
    pub(super) fn len(&self) -> usize {
        self.entries
    }

    pub(super) fn count(&self, key: &Digest) -> usize {
        self.holders(key).len()
    }

    pub(super) fn holds(&self, session: SessionId, key: &Digest) -> bool {
        self.holders(key).contains(session)
    }

    /// Returns whether the holding was added.
    pub(super) fn add(&mut self, session: SessionId, digest: Digest) -> bool {
        if let Some(other) = self.key_to_evict(session, &digest) {
            self.remove(session, &other);
        }
        if self.entries >= MAX_ENTRIES {
            return false;
        }
        let Some(number) = self.key(digest) else {
            return false;
        };
        let slot = self.slot(session);
        let keys = &mut self.sessions[slot as usize].keys;
        let holders = &mut self.keys[number as usize].holders;
        let Err(at) = holders.binary_search(&slot) else {
            return false;
        };
        holders.insert(at, slot);
        keys.push(number);
        self.entries += 1;
        true
    }

    /// The key to evict for `new` if the host is at its limit. The choice is random, because the
    /// scheduler does not know which key is used least.
    fn key_to_evict(&self, session: SessionId, new: &Digest) -> Option<Digest> {
        let keys = &self.sessions[*self.slots.get(&session)? as usize].keys;
        if keys.len() < MAX_KEYS_PER_HOST || self.holds(session, new) {
            return None;
        }
        // A digest's bytes are random enough.
        let bytes = new.hash().iter().take(4);
        let random = bytes.fold(0, |sum, byte| sum << 8 | usize::from(*byte));
        let number = *keys.get(random % keys.len())?;
        Some(self.keys[number as usize].digest)
    }

    /// Returns whether the session held the key.
    pub(super) fn remove(&mut self, session: SessionId, digest: &Digest) -> bool {
        let (Some(number), Some(slot)) = (self.numbers.get(digest), self.slots.get(&session))
        else {
            return false;
        };
        let (number, slot) = (*number, *slot);
        if !self.remove_holder(number, slot) {
            return false;
        }
        let keys = &mut self.sessions[slot as usize].keys;
        if let Some(at) = keys.iter().position(|key| *key == number) {
            keys.swap_remove(at);
        }
        true
    }

    /// Removes the session. Returns those of its keys that match `is_wanted`.
    pub(super) fn forget(
        &mut self,
        session: SessionId,
        is_wanted: impl Fn(&Digest) -> bool,
    ) -> Vec<Digest> {
        let Some(slot) = self.slots.remove(&session) else {
            return Vec::new();
        };
        let keys = std::mem::take(&mut self.sessions[slot as usize].keys);
        let digests = keys.iter().map(|number| self.keys[*number as usize].digest);
        let wanted = digests.filter(is_wanted).collect();
        for number in keys {
            self.remove_holder(number, slot);
        }
        self.free_slots.push(slot);
        wanted
    }

    fn key(&mut self, digest: Digest) -> Option<u32> {
        if let Some(number) = self.numbers.get(&digest) {
            return Some(*number);
        }
        if self.numbers.len() >= MAX_KEYS {
            return None;
        }
        let holders = Vec::new();
        let key = HeldKey { digest, holders };
        let number = match self.free_keys.pop() {
            Some(number) => {
                self.keys[number as usize] = key;
                number
            }
            None => {
                self.keys.push(key);
                u32::try_from(self.keys.len() - 1).ok()?
            }
        };
        self.numbers.insert(digest, number);
        Some(number)
    }

    fn slot(&mut self, session: SessionId) -> u32 {
        if let Some(slot) = self.slots.get(&session) {
            return *slot;
        }
        let keys = Vec::new();
        let new = SessionHoldings { id: session, keys };
        let slot = match self.free_slots.pop() {
            Some(slot) => {
                self.sessions[slot as usize] = new;
                slot
            }
            None => {
                self.sessions.push(new);
                u32::try_from(self.sessions.len() - 1).unwrap_or(u32::MAX)
            }
        };
        self.slots.insert(session, slot);
        slot
    }

    fn remove_holder(&mut self, number: u32, slot: u32) -> bool {
        let holders = &mut self.keys[number as usize].holders;
        let Ok(at) = holders.binary_search(&slot) else {
            return false;
        };
        holders.remove(at);
        self.entries -= 1;
        self.drop_key_if_unheld(number);
        true
    }

    fn drop_key_if_unheld(&mut self, number: u32) {
        let key = &mut self.keys[number as usize];
        if key.holders.is_empty() && self.numbers.remove(&key.digest).is_some() {
            key.holders = Vec::new();
            self.free_keys.push(number);
        }
    }
}

impl SchedulerState {
    pub(super) fn holds(&mut self, session: SessionId, keys: &[Digest], listed: bool) {
        for key in keys {
            self.holder_found(session, key);
            self.searches.answered(session, key);
        }
        if listed && self.hosts.unlisted().contains(&session) {
            self.hosts.set_listed(session);
            self.searches.forget(session);
            self.close_searches();
        } else if !listed {
            self.close_answered(keys);
        }
    }

    /// Records that the host of `session` holds `key`, and answers pending lookups for it.
    pub(super) fn holder_found(&mut self, session: SessionId, key: &Digest) {
        if !self.inventory.add(session, *key) {
            return;
        }
        self.answer_finds(key);
        if self.tasks.contains_key(key) {
            self.finish_lease(key, session);
            self.holder_appeared(key, session);
            // For example, a restarted seed is back: nodes that read upstream in its place can
            // fetch from it again.
            if self.has_holder(key) {
                self.revoke_all(key);
            }
            self.maintain_task(key);
        }
    }

    /// The host of `session` has removed these keys, or answers a query that it does not hold them.
    pub(super) fn withdrawn(&mut self, session: SessionId, keys: &[Digest]) {
        let Some(overlay_node) = self.hosts.get(session).map(|node| node.overlay_node) else {
            return;
        };
        for key in keys {
            self.searches.answered(session, key);
            if self.inventory.remove(session, key) && self.tasks.contains_key(key) {
                if !self.is_participant(session, key) {
                    self.unlink(key, overlay_node);
                }
                self.maintain_task(key);
            }
        }
        self.close_answered(keys);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarm::mix;
    use std::collections::BTreeSet;

    fn key(n: u64) -> Digest {
        Digest::sha256(&n.to_be_bytes())
    }

    #[test]
    fn new_keys_evict_old_ones_at_the_per_host_limit() {
        let mut inventory = HolderIndex::default();
        let (host, limit) = (SessionId(1), MAX_KEYS_PER_HOST as u64);
        let known = |inventory: &HolderIndex, keys: std::ops::Range<u64>| {
            keys.filter(|n| inventory.holds(host, &key(*n))).count()
        };
        (0..limit + 1000).for_each(|n| assert!(inventory.add(host, key(n))));
        assert!(!inventory.add(host, key(limit + 999)));
        assert_eq!(known(&inventory, 0..limit + 1000), MAX_KEYS_PER_HOST);
        assert!(known(&inventory, limit..limit + 1000) > 900);
    }

    #[test]
    fn behaves_as_a_set_of_pairs() {
        let mut inventory = HolderIndex::default();
        let mut model: BTreeSet<(SessionId, u64)> = BTreeSet::new();
        for step in 0..5000 {
            let random = mix(7, step);
            let (session, n) = (SessionId(random % 13), random / 13 % 40);
            match random >> 32 & 7 {
                0 => assert_eq!(
                    inventory.remove(session, &key(n)),
                    model.remove(&(session, n))
                ),
                1 if random >> 40 & 7 == 0 => {
                    let gone = inventory.forget(session, |_| true);
                    let before = model.len();
                    model.retain(|(one, _)| *one != session);
                    assert_eq!(gone.len(), before - model.len());
                }
                _ => assert_eq!(inventory.add(session, key(n)), model.insert((session, n))),
            }
            assert_eq!(inventory.entries, model.len());
        }
        for n in 0..40 {
            let holders: BTreeSet<_> = inventory.holders(&key(n)).iter().collect();
            let expected = model.iter().filter(|(_, one)| *one == n);
            assert_eq!(holders, expected.map(|(session, _)| *session).collect());
        }
    }
}
