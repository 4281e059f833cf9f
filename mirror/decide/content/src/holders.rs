//! Finds the nodes that hold a blob.

use darner_proto::digest::Digest;
use darner_proto::id::Host;
use darner_proto::name::Repository;

use tokio::time::{Instant, timeout_at};

use crate::{ContentBlocked, ContentService};

/// The nodes that hold public content.
#[derive(Debug)]
pub struct ContentHolders {
    pub is_here: bool,
    /// A limited number, the nearest first.
    pub nodes: Vec<Host>,
}

impl ContentService {
    /// The repository's owners in rendezvous order. This node may be one of them.
    pub fn owners_of(&self, repository: &Repository) -> Vec<Host> {
        self.0.resolver.owners_of(repository)
    }

    /// The holders that the scheduler names by `deadline`.
    pub async fn holders(
        &self,
        digest: &Digest,
        deadline: Instant,
    ) -> Result<ContentHolders, ContentBlocked> {
        self.0.blocked.check_digest(digest)?;
        let parts = self.0.public.parts();
        let is_here = parts.store.size_of(digest).is_some();
        let found = timeout_at(deadline, parts.swarm.find(digest)).await;
        let nodes = found.unwrap_or_default();
        Ok(ContentHolders { is_here, nodes })
    }
}
