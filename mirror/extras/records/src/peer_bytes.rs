//! Which nodes have sent the bytes of a layer or a pull. Pure.

use std::cmp::Reverse;

use darner_proto::id::HostId;
use darner_proto_reports::pulls::{MAX_PEERS, PullPeer};

/// A download has about twelve parents at a time. Further nodes are not counted.
const MAX_COUNTED: usize = 32;

#[derive(Debug, Clone, Default)]
pub(crate) struct PeerBytes(Vec<(HostId, u64)>);

impl PeerBytes {
    pub(crate) fn add(&mut self, peer: &HostId, bytes: u64) {
        if let Some((_, sum)) = self.0.iter_mut().find(|(known, _)| known == peer) {
            *sum += bytes;
        } else if self.0.len() < MAX_COUNTED {
            self.0.push((peer.clone(), bytes));
        }
    }

    /// The nodes that have sent most of all `layers`.
    pub(crate) fn largest<'a>(layers: impl Iterator<Item = &'a Self>) -> Vec<PullPeer> {
        let mut all = Self::default();
        for (peer, bytes) in layers.flat_map(|it| &it.0) {
            all.add(peer, *bytes);
        }
        all.0.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let largest = all.0.into_iter().take(MAX_PEERS);
        largest
            .map(|(peer, bytes)| PullPeer {
                node: peer.to_string(),
                bytes,
            })
            .collect()
    }
}
