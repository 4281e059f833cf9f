//! Finds the nodes that could keep imported content, and those that do, by keys that they announce
//! to the schedulers.
//!
//! A scheduler names only a few holders of a key. So each node also announces the key of one part
//! of its group.

use darner_mirror_peer_client::SwarmHandle;
use darner_proto::digest::Digest;
use darner_proto::id::{Host, HostId};
use darner_proto::rendezvous;
use futures_util::future::join_all;

use crate::KnownImports;

/// An answer with this many nodes may be incomplete.
const FULL_ANSWER: usize = 8;
const PARTS: u64 = 16;

#[derive(Debug, Clone, Copy)]
pub enum NodeGroup {
    Members,
    Holders,
}

impl NodeGroup {
    fn key(self) -> Digest {
        Digest::sha256(match self {
            Self::Members => b"darner: nodes that know of imported images",
            Self::Holders => b"darner: nodes that keep imported images",
        })
    }

    fn key_of_part(self, part: u64) -> Digest {
        Digest::sha256(&[self.key().hash(), &part.to_be_bytes()].concat())
    }

    /// Other nodes of the group, some of them twice: nearly all of up to a hundred.
    pub async fn find(self, swarm: &SwarmHandle) -> Vec<Host> {
        let mut hosts = swarm.find(&self.key()).await;
        if hosts.len() >= FULL_ANSWER {
            let parts =
                (0..PARTS).map(|part| async move { swarm.find(&self.key_of_part(part)).await });
            hosts.extend(join_all(parts).await.into_iter().flatten());
        }
        hosts
    }
}

/// An order of nodes that is the same everywhere; the lowest comes first.
pub(crate) fn position(id: &HostId) -> u64 {
    rendezvous::rank(&NodeGroup::Members.key(), id)
}

/// The keys of the groups that the node `me` is in.
pub fn announced_keys(known: &KnownImports, me: &HostId) -> Vec<Digest> {
    let holder = known
        .store
        .has_counted_copies()
        .then_some(NodeGroup::Holders);
    let keys = |group: NodeGroup| [group.key(), group.key_of_part(position(me) % PARTS)];
    [NodeGroup::Members]
        .into_iter()
        .chain(holder)
        .flat_map(keys)
        .collect()
}
