//! Finds the nodes that hold a blob, and the images that this one holds.

use darner_mirror_swarm::MAX_OWNERS;
use darner_proto::digest::Digest;
use darner_proto::id::{Host, repository_key};
use darner_proto::name::Repository;
use darner_proto::rendezvous;
use tokio::time::{Instant, timeout_at};

use super::{ContentBlocked, ContentService};
use crate::content::bases::held::{self, SiteImage};

/// The nodes that hold public content.
#[derive(Debug)]
pub(crate) struct ContentHolders {
    pub(crate) is_here: bool,
    /// A limited number, the nearest first.
    pub(crate) nodes: Vec<Host>,
}

impl ContentService {
    /// The repository's owners in rendezvous order. This node may be one of them.
    pub(super) fn owners_of(&self, repository: &Repository) -> Vec<Host> {
        let candidates = self.0.public.parts().swarm.owners_for(repository);
        let ordered =
            rendezvous::order_by_weight(&repository_key(repository), &candidates, |host| host);
        ordered.into_iter().take(MAX_OWNERS).cloned().collect()
    }

    /// This node's images of the repository that has this key; `None` unless the node is part of a site.
    pub(crate) async fn held_images(&self, key: Digest) -> Option<Vec<SiteImage>> {
        let parts = self.0.public.parts();
        parts.relay.as_ref()?;
        let private = self
            .0
            .private
            .as_ref()
            .map(|it| it.checker.access().store());
        Some(held::for_peer(&parts.store, private, key).await)
    }

    /// The holders that the scheduler names by `deadline`.
    pub(crate) async fn holders(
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
