//! The parts that serve private content, and what the service does with them for other nodes.
//!
//! A node without room names a private blob to a seed. The seed reads it if it has credentials of
//! its own and the node proves the key.

use darner_mirror_download::sharing::PrivateSharing;
use darner_mirror_download::{DownloadScope, Downloads, OpenedContent};
use darner_mirror_name_lookup::access::checker::AccessChecker;
use darner_mirror_name_lookup::access::links::PrivateLinks;
use darner_mirror_peer_client::SwarmKey;
use darner_mirror_store::ContentStore;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::peer::ResolveTarget;
use futures_util::future::BoxFuture;

use crate::{Caller, ContentService, Descriptor};

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct PrivateContent {
    /// Decides which clients may read what.
    pub checker: AccessChecker,
    pub downloads: Downloads,
    /// Decides which nodes may read what.
    pub sharing: PrivateSharing,
}

impl PrivateContent {
    pub fn links(&self) -> &PrivateLinks {
        self.checker.access().links()
    }

    pub fn store(&self) -> &ContentStore {
        self.checker.access().store()
    }

    /// Announces what is stored until the process drains. Then it waits for running downloads, and
    /// flushes the store.
    pub async fn run(self) {
        self.sharing.announce().await;
        self.downloads.idle().await;
        self.checker.access().store().flush().await;
    }
}

impl ContentService {
    /// Starts the download of a private blob with this node's own credentials, if `is_wanted`
    /// accepts its key. So a node can have a seed read only what it may read itself.
    pub async fn start_as_operator(
        &self,
        repository: &Repository,
        digest: Digest,
        is_wanted: impl Fn(&SwarmKey) -> bool,
    ) -> Option<()> {
        let target = ResolveTarget::Blob(digest);
        let blob = self.resolve(repository, &target, Caller::operator());
        let blob = blob.await.ok()?;
        match self.scope_of(&blob).await {
            DownloadScope::Private(key) if is_wanted(&key) => {
                if let OpenedContent::Arriving(download) =
                    self.find_or_download(&blob, None).await.ok()?
                {
                    // The descriptor lets the download renew its token.
                    self.0.public.parts().shutdown.spawn(async move {
                        let _ = download.stored().await;
                        drop(blob);
                    });
                }
                Some(())
            }
            _ => None,
        }
    }

    /// With which nodes the content is exchanged. For a private blob that may cost a request to
    /// upstream.
    pub fn scope_of<'a>(&'a self, content: &'a Descriptor) -> BoxFuture<'a, DownloadScope> {
        Box::pin(async move {
            match (self.private_of(content), content.repository()) {
                (None, _) => DownloadScope::Public,
                (Some(private), Some(repository)) if content.manifest.is_none() => {
                    let (digest, size) = (content.digest, content.size);
                    match &content.given {
                        Some(given) => given.scope(private, repository, digest),
                        None => private.sharing.scope(repository, digest, size).await,
                    }
                }
                (Some(_), _) => DownloadScope::Node,
            }
        })
    }
}
