//! Searches for holders of a key that has no known holder. The scheduler queries nodes whose
//! inventory may be incomplete, so that its restart causes no upstream reads.
//!
//! ```text
//! (no known holder) --> open --(all nodes listed, answered or left; or 1 s passed)--> no holder
//!                         |
//!                         +--(an Inventory or Join names the key)--> found
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::id::Host;
use darner_proto::scheduler::{MAX_FOUND, SchedulerMessage, WantedNodes};
use darner_proto::timeouts;

use super::{SchedulerState, SessionId, mix, mix_digest};

/// A node that has not finished its listing by then counts as if it had.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);
/// Queries in flight to one node, well below the capacity of its queue.
const MAX_QUERIES: usize = 256;
/// Pending lookups. Further ones get an empty answer at once.
const MAX_FINDS: usize = 4096;
/// Pending lookups per node, so that one node cannot starve the rest.
const MAX_FINDS_PER_NODE: usize = 64;
/// Holders considered for one answer.
const MAX_CONSIDERED: usize = 256;

/// Open searches, and the lookups that wait for them.
#[derive(Debug, Default)]
pub(super) struct HolderSearches {
    open: BTreeMap<Digest, HolderSearch>,
    finds: Vec<PendingHolderLookup>,
}

#[derive(Debug)]
struct HolderSearch {
    until: Duration,
    waiting: BTreeSet<SessionId>,
}

#[derive(Debug)]
struct PendingHolderLookup {
    session: SessionId,
    request: u64,
    key: Digest,
    wanted: WantedNodes,
    deadline: Duration,
}

impl HolderSearches {
    /// Stops waiting for a session that has ended or has sent its whole inventory.
    pub(super) fn forget(&mut self, session: SessionId) {
        for search in self.open.values_mut() {
            search.waiting.remove(&session);
        }
    }

    /// Drops the pending lookups of a session that has ended.
    pub(super) fn drop_finds(&mut self, session: SessionId) {
        self.finds.retain(|find| find.session != session);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.finds.is_empty()
    }

    fn is_full(&self, session: SessionId) -> bool {
        let of_one = || self.finds.iter().filter(|find| find.session == session);
        self.finds.len() >= MAX_FINDS || of_one().nth(MAX_FINDS_PER_NODE - 1).is_some()
    }

    /// The session has answered for this key.
    pub(super) fn answered(&mut self, session: SessionId, key: &Digest) {
        if let Some(search) = self.open.get_mut(key) {
            search.waiting.remove(&session);
        }
    }

    fn is_open(&self, key: &Digest) -> bool {
        !self.open.is_empty() && self.open.contains_key(key)
    }

    pub(super) fn close(&mut self, key: &Digest) {
        if self.finds.iter().all(|find| find.key != *key) {
            self.open.remove(key);
        }
    }
}

impl SchedulerState {
    /// Whether all holders of `key` are known. If not, queries the nodes that may hold it.
    pub(super) fn all_holders_known(&mut self, key: &Digest) -> bool {
        let settling = self.now < self.settled;
        if !settling && self.hosts.unlisted().is_empty() {
            return true;
        }
        if !self.searches.open.contains_key(key) {
            self.ask(key, settling);
        }
        self.searches.open.get(key).is_some_and(|search| {
            !settling && (search.waiting.is_empty() || self.now >= search.until)
        })
    }

    fn ask(&mut self, key: &Digest, settling: bool) {
        let known = |session: &SessionId| self.is_participant(*session, key);
        let unlisted = self.hosts.unlisted().iter().copied();
        let waiting: BTreeSet<_> = unlisted.filter(|session| !known(session)).collect();
        let recipients: Vec<_> = if settling {
            self.hosts.sessions().filter(|one| !known(one)).collect()
        } else {
            waiting.iter().copied().collect()
        };
        if self.searches.open.len() < MAX_QUERIES {
            for session in recipients {
                self.send(session, SchedulerMessage::Ask(*key));
            }
        }
        let search = HolderSearch {
            until: self.now.max(self.settled) + timeouts::HOLDER_QUERY,
            waiting,
        };
        self.searches.open.insert(*key, search);
    }

    /// Sends the open queries to a new session.
    pub(super) fn query_new_session(&mut self, session: SessionId) {
        let keys: Vec<_> = self
            .searches
            .open
            .keys()
            .copied()
            .take(MAX_QUERIES)
            .collect();
        for key in keys {
            self.send(session, SchedulerMessage::Ask(key));
        }
        for search in self.searches.open.values_mut() {
            search.waiting.insert(session);
        }
    }

    pub(super) fn find(
        &mut self,
        session: SessionId,
        request: u64,
        key: Digest,
        wanted: WantedNodes,
    ) {
        let holders = self.found(&key, session, wanted);
        let is_full = self.searches.is_full(session);
        if !holders.is_empty()
            || is_full
            || wanted == WantedNodes::KnownHolders
            || self.all_holders_known(&key)
        {
            return self.send(session, SchedulerMessage::Found { request, holders });
        }
        self.searches.finds.push(PendingHolderLookup {
            session,
            request,
            key,
            wanted,
            deadline: self.now + timeouts::HOLDER_SEARCH,
        });
    }

    /// Live holders of `key`, nearest first. Ties are ordered differently for each `session` and
    /// key, to spread the load over all holders. The nodes that download it follow, if they are
    /// asked for. No seed fetches private content on demand, so there they always do.
    fn found(&self, key: &Digest, session: SessionId, wanted: WantedNodes) -> Vec<Host> {
        let Some(asker) = self.hosts.get(session).map(|node| node.overlay_node) else {
            return Vec::new();
        };
        let holders = self.inventory.holders(key);
        let task = self.tasks.get(key).filter(|_| {
            wanted == WantedNodes::HoldersAndDownloads
                || wanted == WantedNodes::Holders && key.is_private_task()
        });
        let downloading = task.iter().flat_map(|task| &task.order).copied();
        let downloading = downloading.filter(|one| !holders.contains(*one));
        let salt = mix_digest(session.0, key);
        let mut found: Vec<_> = holders
            .sample(salt, MAX_CONSIDERED)
            .chain(downloading.take(MAX_FOUND))
            .filter(|holder| *holder != session && !self.is_banned(*holder))
            .filter_map(|holder| Some((holder, self.hosts.get(holder)?)))
            .collect();
        found.sort_by_key(|(holder, node)| {
            (
                !holders.contains(*holder),
                // Without seeds, only a node that is named counts as a signer.
                !self.is_reading(key, *holder),
                Reverse(asker.nearness(&node.overlay_node)),
                mix(salt, holder.0),
            )
        });
        let nearest = found.into_iter().take(MAX_FOUND);
        nearest.map(|(_, node)| node.host.clone()).collect()
    }

    /// Answers the pending lookups for `key`.
    pub(super) fn answer_finds(&mut self, key: &Digest) {
        if self.searches.finds.is_empty() {
            return;
        }
        let finds = std::mem::take(&mut self.searches.finds);
        for find in finds {
            let holders = if find.key == *key {
                self.found(key, find.session, find.wanted)
            } else {
                Vec::new()
            };
            if holders.is_empty() {
                self.searches.finds.push(find);
            } else {
                self.answer(&find, holders);
            }
        }
    }

    fn answer(&mut self, find: &PendingHolderLookup, holders: Vec<Host>) {
        let request = find.request;
        self.send(find.session, SchedulerMessage::Found { request, holders });
    }

    /// A node has answered for these keys, which may end a search.
    pub(super) fn close_answered(&mut self, keys: &[Digest]) {
        if keys.iter().any(|key| self.searches.is_open(key)) {
            self.close_searches();
        }
    }

    /// Ends the searches that have no more answer to wait for.
    pub(super) fn close_searches(&mut self) {
        let now = self.now;
        for find in std::mem::take(&mut self.searches.finds) {
            if now >= find.deadline || self.all_holders_known(&find.key) {
                self.answer(&find, Vec::new());
            } else {
                self.searches.finds.push(find);
            }
        }
        let settled = now >= self.settled;
        let done =
            |search: &HolderSearch| settled && (search.waiting.is_empty() || now >= search.until);
        let open = self.searches.open.iter();
        let answered: Vec<_> = open
            .filter(|(_, search)| done(search))
            .map(|(key, _)| *key)
            .collect();
        for key in answered {
            if self.tasks.contains_key(&key) {
                self.maintain_task(&key);
            }
        }
    }

    pub(super) fn tick_searches(&mut self) {
        let now = self.now;
        let late: Vec<_> = self
            .hosts
            .unlisted()
            .iter()
            .copied()
            .filter(|session| {
                self.hosts
                    .get(*session)
                    .is_none_or(|node| now >= node.since + LISTING_TIMEOUT)
            })
            .collect();
        for session in late {
            self.hosts.set_listed(session);
            self.searches.forget(session);
        }
        self.close_searches();
        // Expire old searches, so that their keys can be queried again.
        self.searches
            .open
            .retain(|_, search| now < search.until + timeouts::HOLDER_QUERY);
    }
}
