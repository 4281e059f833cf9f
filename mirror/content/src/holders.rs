//! Finds the nodes that hold a blob.

use darner_mirror_swarm::MAX_OWNERS;
use darner_proto::digest::Digest;
use darner_proto::id::{Host, repository_key};
use darner_proto::name::Repository;
use darner_proto::rendezvous;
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
        let candidates = self.0.public.parts().swarm.owners_for(repository);
        let ordered =
            rendezvous::order_by_weight(&repository_key(repository), &candidates, |host| host);
        ordered.into_iter().take(MAX_OWNERS).cloned().collect()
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
