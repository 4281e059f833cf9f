//! Which hosts a child trusts to sign piece hashes.

use std::collections::BTreeMap;

use darner_proto::id::{HostId, SigningKey, TaskId};

use super::super::tasks::ScheduledTask;
use super::super::{SchedulerState, SessionId};

/// Keys named to one child.
const MAX_SIGNERS: usize = 64;
/// Of these, the limit for holders, which may have signed hashes that peers pass on.
const MAX_HOLDER_SIGNERS: usize = 16;

pub(super) type Signers<'a> = BTreeMap<&'a HostId, SigningKey>;

impl SchedulerState {
    /// The trusted signers: seeds, and hosts that have read the content under a lease. Without seeds, also the child's
    /// parents and some participants and holders.
    ///
    /// Claiming to hold the content is not enough otherwise. A malicious node can claim that too, and its hashes would
    /// let wrong bytes reach a client before the whole digest is checked.
    pub(super) fn signers<'a>(
        &'a self,
        id: &TaskId,
        task: &'a ScheduledTask,
        parents: &'a [SessionId],
    ) -> Signers<'a> {
        let no_seed = self.hosts.seed_count() == 0;
        let members = parents
            .iter()
            .copied()
            .chain(task.order.iter().take(MAX_HOLDER_SIGNERS).copied())
            .chain(self.inventory.holders(id).sample(0, MAX_HOLDER_SIGNERS))
            .filter(|_| no_seed);
        let live = self.hosts.seeds().chain(members);
        let live = live.filter_map(|session| {
            let node = self.hosts.get(session)?;
            let banned = self.reputation.is_banned(node.number, self.now);
            Some((&node.host.id, node.host.signing_key?)).filter(|_| !banned)
        });
        let past = task.readers.iter().filter(|(host, _)| {
            let number = self.hosts.number_of(host);
            number.is_none_or(|number| !self.reputation.is_banned(number, self.now))
        });
        let mut signers = Signers::new();
        for (host, key) in past.map(|(host, key)| (host, *key)).chain(live) {
            if signers.len() < MAX_SIGNERS {
                signers.insert(host, key);
            }
        }
        signers
    }
}
