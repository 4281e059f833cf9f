//! Lets a node find out whether other nodes can reach it: two others ping it, and their results are
//! passed on.
//!
//! Only nodes that ask are pinged, and only results count.
//!
//! A node asks every ten seconds, and less often above 500 nodes.

use std::time::Duration;

use darner_proto::id::HostId;
use darner_proto::scheduler::{MAX_SAME_ADDRESS, PingFailure, SchedulerMessage};

use super::hosts::ConnectedNode;
use super::{SchedulerState, SessionId};

/// With two, one node that can reach no other does not get its neighbour reported.
const PINGERS: usize = 2;
/// The interval between a node's rounds grows by this much with each node, so a cluster has fifty
/// rounds a second at most.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(20);
const MIN_INTERVAL: Duration = Duration::from_secs(10);
/// Rounds of a node that follow each other faster are ignored: they make other nodes work.
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// A node's latest round.
#[derive(Debug, Default)]
pub(super) struct PingRound {
    next_allowed_at: Duration,
    /// The nodes whose results are outstanding.
    pingers: Vec<SessionId>,
}

impl SchedulerState {
    /// Orders the nodes that follow `session` in a ring of all nodes to ping it. Each round number
    /// has other nodes.
    pub(super) fn order_pings(&mut self, session: SessionId, round: u32) {
        let node = self.hosts.get(session);
        let Some(node) = node.filter(|node| self.now >= node.pings.next_allowed_at) else {
            return;
        };
        let host = node.host.clone();
        let all: Vec<_> = self.hosts.live().collect();
        let same_address = all.iter().filter(|one| one.host.address == host.address);
        let mut same_address: Vec<_> = same_address.map(|one| &one.host.id).collect();
        same_address.sort_unstable();
        let named = match same_address.len() {
            1 => 0,
            _ => MAX_SAME_ADDRESS,
        };
        let nodes = u32::try_from(all.len()).unwrap_or(u32::MAX);
        let ordered = SchedulerMessage::PingsOrdered {
            same_address: same_address.into_iter().take(named).cloned().collect(),
            interval: (INTERVAL_PER_NODE * nodes).max(MIN_INTERVAL),
        };
        let pingers = pingers(&all, session, round);
        self.send(session, ordered);
        for pinger in &pingers {
            self.send(*pinger, SchedulerMessage::Ping(host.clone()));
        }
        let next_allowed_at = self.now + MIN_PAUSE;
        if let Some(node) = self.hosts.get_mut(session) {
            node.pings = PingRound {
                next_allowed_at,
                pingers,
            };
        }
    }

    /// Passes a result on, if the ping was ordered.
    pub(super) fn pinged(&mut self, by: SessionId, host: &HostId, failure: Option<PingFailure>) {
        let pinger = self.hosts.get(by).map(|node| node.host.id.clone());
        let session = self.hosts.session_of(host);
        let node = session.and_then(|session| self.hosts.get_mut(session));
        let (Some(pinger), Some(node)) = (pinger, node) else {
            return;
        };
        if node.pings.pingers.contains(&by) {
            node.pings.pingers.retain(|one| *one != by);
            let session = node.session();
            let by = pinger;
            self.send(session, SchedulerMessage::Pinged { by, failure });
        }
    }
}

fn pingers(all: &[&ConnectedNode], session: SessionId, round: u32) -> Vec<SessionId> {
    let position = all.iter().position(|node| node.session() == session);
    let others = all.len() - 1;
    let skipped = round as usize * PINGERS;
    (0..PINGERS.min(others))
        .map(|nth| position.unwrap_or(0) + 1 + (skipped + nth) % others)
        .map(|index| all[index % all.len()].session())
        .collect()
}
