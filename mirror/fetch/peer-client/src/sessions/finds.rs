//! Decides which schedulers are asked for the holders of a key. Pure.
//!
//! The first two schedulers in the key's order know its holders. The second is asked too if the
//! first knows none (it may have just started), disconnects, or is slow (it may have failed
//! silently).

use std::collections::{BTreeMap, BTreeSet};

use darner_proto::digest::Digest;
use darner_proto::id::{Host, HostId};
use darner_proto::rendezvous;
use darner_proto::scheduler::{NodeMessage, WantedNodes};

use super::{KEEPERS, SessionOutput};

/// Ticks (tenths of a second) before the next scheduler is asked too. One that must first ask the
/// nodes takes up to eight.
const HEDGE_TICKS: u32 = 3;
/// The limit on schedulers asked for one search, which matters while they connect and disconnect.
const MAX_ASKED: usize = 4;

/// Searches in progress. They are few, since callers time out.
#[derive(Debug, Default)]
pub(super) struct Finds {
    open: BTreeMap<u64, PendingFind>,
}

#[derive(Debug)]
struct PendingFind {
    key: Digest,
    wanted: WantedNodes,
    asked: BTreeSet<HostId>,
    /// The asked schedulers that have not answered yet.
    waiting: BTreeSet<HostId>,
    ticks: u32,
}

impl Finds {
    pub(super) fn begin(
        &mut self,
        connected: &BTreeSet<HostId>,
        request: u64,
        key: Digest,
        wanted: WantedNodes,
        out: &mut Vec<SessionOutput>,
    ) {
        let mut find = PendingFind {
            key,
            wanted,
            asked: BTreeSet::new(),
            waiting: BTreeSet::new(),
            ticks: 0,
        };
        if find.ask(connected, request, out) {
            self.open.insert(request, find);
        } else {
            out.push(SessionOutput::Found(request, Vec::new()));
        }
    }

    pub(super) fn answered(
        &mut self,
        connected: &BTreeSet<HostId>,
        scheduler: &HostId,
        request: u64,
        holders: Vec<Host>,
        out: &mut Vec<SessionOutput>,
    ) {
        let waits_for_scheduler = |find: &&mut PendingFind| find.waiting.contains(scheduler);
        let Some(find) = self.open.get_mut(&request).filter(waits_for_scheduler) else {
            return;
        };
        if !holders.is_empty() {
            self.open.remove(&request);
            out.push(SessionOutput::Found(request, holders));
        } else if !find.continues_without(connected, scheduler, request, out) {
            self.open.remove(&request);
            out.push(SessionOutput::Found(request, Vec::new()));
        }
    }

    /// Handles the loss of `scheduler`, which is no longer in `connected`.
    pub(super) fn down(
        &mut self,
        connected: &BTreeSet<HostId>,
        scheduler: &HostId,
        out: &mut Vec<SessionOutput>,
    ) {
        self.open.retain(|request, find| {
            let continues = !find.waiting.contains(scheduler)
                || find.continues_without(connected, scheduler, *request, out);
            if !continues {
                out.push(SessionOutput::Found(*request, Vec::new()));
            }
            continues
        });
    }

    /// Whether any search is in progress.
    pub(super) fn waits(&self) -> bool {
        !self.open.is_empty()
    }

    pub(super) fn tick(&mut self, connected: &BTreeSet<HostId>, out: &mut Vec<SessionOutput>) {
        for (request, find) in &mut self.open {
            find.ticks += 1;
            if find.ticks == HEDGE_TICKS {
                find.ask(connected, *request, out);
            }
        }
    }
}

impl PendingFind {
    /// Asks one more scheduler; `false` if none is left.
    fn ask(
        &mut self,
        connected: &BTreeSet<HostId>,
        request: u64,
        out: &mut Vec<SessionOutput>,
    ) -> bool {
        if self.asked.len() >= MAX_ASKED {
            return false;
        }
        let order = rendezvous::order(&self.key, connected, |id| id);
        let mut knowing = order.into_iter().take(KEEPERS);
        let Some(next) = knowing.find(|scheduler| !self.asked.contains(*scheduler)) else {
            return false;
        };
        self.asked.insert(next.clone());
        self.waiting.insert(next.clone());
        let (key, wanted) = (self.key, self.wanted);
        out.push(SessionOutput::Send(
            next.clone(),
            NodeMessage::Find {
                request,
                key,
                wanted,
            },
        ));
        true
    }

    fn continues_without(
        &mut self,
        connected: &BTreeSet<HostId>,
        scheduler: &HostId,
        request: u64,
        out: &mut Vec<SessionOutput>,
    ) -> bool {
        self.waiting.remove(scheduler);
        self.ask(connected, request, out) || !self.waiting.is_empty()
    }
}
