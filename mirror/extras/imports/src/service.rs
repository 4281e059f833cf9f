//! The service for imported images. The registry is not asked, unless the cluster has lost a part:
//! that is then read by its digest.

use bytes::Bytes;
use darner_mirror_content::{ImageSource, ResolveError};
use darner_mirror_download::DownloadDependencies;
use darner_mirror_name_lookup::blocked::{Blocklist, ContentBlocked};
use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_peer_client::{Peers, SwarmHandle};
use darner_mirror_store::ContentStore;
use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::name::{Reference, RegistryName, Repository, Tag};
use darner_proto::oci::{MAX_MANIFEST, Manifest};
use darner_proto::peer::ResolveTarget;
use darner_proto_reports::imports::{ImportedContent, ImportedImage, platform_of_config};
use futures_util::future::BoxFuture;

use crate::KnownImports;

/// Checks new imports, and describes imported content for pulls. Clones share the state.
#[derive(Debug, Clone)]
pub struct ImportService {
    known: KnownImports,
    blocked: Blocklist,
    /// The public store.
    store: ContentStore,
    swarm: SwarmHandle,
    peers: Peers,
}

impl ImportService {
    pub fn new(known: KnownImports, public: &DownloadDependencies, blocked: Blocklist) -> Self {
        Self {
            known,
            blocked,
            store: public.store.clone(),
            swarm: public.swarm.clone(),
            peers: public.peers.clone(),
        }
    }

    pub(crate) fn check_digest(&self, digest: &Digest) -> Result<(), ContentBlocked> {
        self.blocked.check_digest(digest)
    }

    /// A manifest or a configuration of any imported image.
    pub(crate) async fn read_small(&self, digest: &Digest) -> Option<Bytes> {
        self.check_digest(digest).ok()?;
        let listed = self
            .store
            .listed(digest)
            .filter(|it| it.is_confirmed && it.size <= MAX_MANIFEST as u64)?;
        let (bytes, _) = self.read(*digest, listed.size).await?;
        Some(bytes)
    }

    /// Fails if an import of `images` would take a platform from a tag. Stored entries may name no
    /// platforms, so theirs are read from their content.
    pub(crate) async fn check_platforms(&self, images: &[ImportedImage]) -> Result<(), Invalid> {
        let lists = self.known.lists();
        for (replaced, mut successor) in lists.confirmed().replaced_by(images) {
            let mut replaced = replaced.clone();
            self.add_platforms(&mut replaced).await;
            if replaced.check_successor(&successor).is_err() {
                self.add_platforms(&mut successor).await;
                replaced.check_successor(&successor)?;
            }
        }
        Ok(())
    }

    async fn add_platforms(&self, image: &mut ImportedImage) {
        for content in &mut image.contents {
            if content.is_manifest() && content.platform.is_none() {
                content.platform = self.read_platform(content).await;
            }
        }
    }

    async fn read_platform(&self, manifest: &ImportedContent) -> Option<String> {
        let (bytes, _) = self.read(manifest.digest, manifest.size).await?;
        let manifest = Manifest::parse(&bytes).ok()?;
        let config = manifest
            .config()
            .filter(|it| it.size <= MAX_MANIFEST as u64)?;
        let (bytes, _) = self.read(config.digest, config.size).await?;
        platform_of_config(&bytes)
    }

    /// Reads a small content from this node or another. That works without room in the store.
    async fn read_from_cluster(&self, digest: &Digest, size: u64) -> Option<(Bytes, ServedFrom)> {
        if let Some(stored) = self.store.get(digest).filter(|it| it.size() == size)
            && let Ok(bytes) = stored.read_verified().await
        {
            return Some((bytes, ServedFrom::Store));
        }
        let mut hosts = self.swarm.find(digest).await;
        if hosts.is_empty() {
            // The schedulers may be down, and copies prefer the seeds.
            hosts = self.swarm.owners();
        }
        for host in hosts {
            if host.id != self.swarm.me().id
                && let Ok(bytes) = self.peers.imported_manifest(&host, digest).await
            {
                // The answer does not depend on it.
                let _ = self.store.put(digest, bytes.clone()).await;
                return Some((bytes, ServedFrom::Peer));
            }
        }
        None
    }
}

impl ImageSource for ImportService {
    fn has_registry(&self, registry: &RegistryName) -> bool {
        self.known.lists().confirmed().has_registry(registry)
    }

    fn tags(&self, repository: &Repository) -> Vec<Tag> {
        let lists = self.known.lists();
        lists
            .confirmed()
            .images_of(repository)
            .filter_map(|it| it.tag.clone())
            .collect()
    }

    fn with_subject(&self, repository: &Repository, subject: &Digest) -> Option<Vec<Digest>> {
        let lists = self.known.lists();
        let list = lists.confirmed();
        list.find(
            repository,
            &ResolveTarget::Manifest(Reference::Digest(*subject)),
        )?;
        let contents = list.images_of(repository).flat_map(|it| &it.contents);
        let referrers = contents.filter(|it| it.subject == Some(*subject));
        let mut digests: Vec<_> = referrers.map(|it| it.digest).collect();
        digests.sort_unstable();
        digests.dedup();
        Some(digests)
    }

    fn find(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Option<Result<ImportedContent, ResolveError>> {
        let lists = self.known.lists();
        let list = lists.confirmed();
        if let Some(content) = list.find(repository, target) {
            return Some(Ok(content.clone()));
        }
        // Runtimes look for signatures under such tags, and fail unless they get a clear answer.
        let ResolveTarget::Manifest(Reference::Tag(tag)) = target else {
            return None;
        };
        let subject = target.by_digest(subject_of(tag)?);
        list.find(repository, &subject)
            .map(|_| Err(ResolveError::NotFound))
    }

    fn read(&self, digest: Digest, size: u64) -> BoxFuture<'_, Option<(Bytes, ServedFrom)>> {
        Box::pin(async move { self.read_from_cluster(&digest, size).await })
    }
}

/// The digest in a tag such as `sha256-….sig`.
fn subject_of(tag: &Tag) -> Option<Digest> {
    let hex = tag.as_str().strip_prefix("sha256-")?.split('.').next()?;
    Digest::from_hex("sha256", hex).ok()
}
