//! Decides whether a node may take a layer from its holders without joining the swarm. Pure.
//!
//! Such a node passes nothing on while it reads. So there is one for every two mirrors that hold the layer, and none while a swarm
//! runs. In a burst, all other nodes form a swarm.
//!
//! The same limit holds within the node's zone, whose holders will serve it. A zone with fewer holders gets one transfer.

use std::collections::BTreeMap;
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::id::Role;

use super::{SchedulerState, SessionId, mix};

const HOLDERS_FOR_ONE_TRANSFER: usize = 2;
/// Holders that are counted.
const MAX_HOLDERS: usize = 256;
/// A transfer ends when its node holds the layer. One that was cancelled counts for this long.
const LIFETIME: Duration = Duration::from_secs(60);
const MAX_TRANSFERS: usize = 16_384;

/// When each transfer began.
#[derive(Debug, Default)]
pub(super) struct SparedTransfers(BTreeMap<(Digest, SessionId), Duration>);

impl SchedulerState {
    /// Counts the transfer if the answer is yes. A node that asks again counts once.
    pub(super) fn can_spare(&mut self, session: SessionId, key: Digest) -> bool {
        let holders = self.inventory.holders(&key);
        let is_mirror = |it: &SessionId| {
            self.hosts
                .get(*it)
                .is_some_and(|node| node.host.role == Role::Mirror)
        };
        let mirrors: Vec<_> = holders
            .sample(mix(session.0, 0), MAX_HOLDERS)
            .filter(is_mirror)
            .collect();
        // A node with all pieces needs no swarm. It stays in the task until its disk has synced, long after its client's pull.
        let has_swarm = self.tasks.get(&key).is_some_and(|task| {
            let mut joined = task.participants.iter();
            joined.any(|(session, node)| !node.held.is_full() && !holders.contains(*session))
        });
        if mirrors.len() < HOLDERS_FOR_ONE_TRANSFER || has_swarm {
            return false;
        }
        let (transfers, now) = (&mut self.searches.spared.0, self.now);
        if transfers.len() >= MAX_TRANSFERS {
            transfers.retain(|_, began| now < *began + LIFETIME);
        }
        let of_key = transfers.range((key, SessionId(0))..=(key, SessionId(u64::MAX)));
        let others = of_key.filter(|((_, it), began)| {
            *it != session && !holders.contains(*it) && now < **began + LIFETIME
        });
        let zone_of = |it| self.hosts.get(it).and_then(|node| node.overlay_node.zone());
        let is_near = |it: &SessionId| zone_of(*it) == zone_of(session);
        let near_mirrors = mirrors.iter().copied().filter(is_near).count();
        let near_others = others.clone().filter(|((_, it), _)| is_near(it)).count();
        let is_spare = others.count() < mirrors.len() / HOLDERS_FOR_ONE_TRANSFER
            && near_others < (near_mirrors / HOLDERS_FOR_ONE_TRANSFER).max(1)
            && transfers.len() < MAX_TRANSFERS;
        if is_spare {
            transfers.insert((key, session), now);
        }
        is_spare
    }
}
