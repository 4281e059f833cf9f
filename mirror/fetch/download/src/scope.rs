//! With which other nodes a download exchanges pieces.

use darner_mirror_peer_client::{Peers, SwarmKey};
use darner_proto::digest::Digest;
use darner_proto::id::TaskId;

#[derive(Debug, Clone)]
pub enum DownloadScope {
    /// Every member. Schedulers learn the digest and the repositories.
    Public,
    /// The members that prove this key. Schedulers learn only a hash of it.
    Private(SwarmKey),
    /// None: this node reads upstream, and schedulers learn nothing.
    Node,
}

impl DownloadScope {
    /// The id under which schedulers and peers know the content.
    pub fn task(&self, digest: &Digest) -> TaskId {
        match self {
            Self::Private(key) => key.task(),
            Self::Public | Self::Node => *digest,
        }
    }

    /// The client for requests about the content.
    pub(crate) fn client(&self, peers: &Peers) -> Peers {
        match self {
            Self::Private(key) => peers.proving(key.clone()),
            Self::Public | Self::Node => peers.clone(),
        }
    }

    pub(crate) fn is_public(&self) -> bool {
        matches!(self, Self::Public)
    }

    /// Whether the piece hashes of every parent are trusted, whichever host signed them. A node
    /// that has the key can get the lease, and would be trusted then too.
    pub(crate) fn trusts_parents(&self) -> bool {
        matches!(self, Self::Private(_))
    }
}
