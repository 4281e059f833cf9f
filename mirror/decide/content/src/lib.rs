//! The one way to content, for front ends, preheating, [`repair`] and [`prefetch`].
//! [`ContentService`] alone knows what is blocked, which caller may read what, which store holds
//! it, and what happens when that store has no room.
//!
//! A caller first gets a [`Descriptor`], and then uses it. Pieces for other nodes are the
//! exception: the front end for peers is given the stores and the downloads, and asks here only
//! what is blocked.
//!
//! | module | its calls of [`ContentService`] |
//! |---|---|
//! | [`name_request`] | turn a name in a repository into a descriptor, if the caller may read the content |
//! | [`image_source`] | describe imported images |
//! | [`listed`] | describe what a manifest lists |
//! | [`referrers`] | hold lists of referrers for an outage, and list those of imported images |
//! | [`open`] | read ranges of content for a client |
//! | [`proofs`] | let held content pass as public only if the registry has sent it |
//! | [`protection`] | keep pods from displacing the records of what other clients use |
//! | [`unrequested`] | keep the blobs that a runtime never requests |
//! | [`renewals`] | keep the names of held images ready for an outage |
//! | [`outage`] | open listed private images while their registry is down |
//! | [`held_answers`] | follow the registries for which held content stands in, and tell operators |
//! | [`failure_count`] | tell an outage from a brief failure |
//! | [`blocks`] | check content against the operator's blocks |
//! | [`holders`] | list the nodes that hold a blob |
//! | this one | `fetch` content to the store, and report what is stored or downloading |

mod blocks;
pub mod chunks;
mod failure_count;
pub mod held_answers;
pub mod held_manifest;
mod holders;
mod image_source;
mod listed;
mod no_storage;
pub mod observer;
mod open;
pub mod outage;

mod peek;
pub mod prefetch;
mod private;
pub mod proofs;
mod protection;
mod reason;
mod referrers;
mod renewals;
pub mod repair;

mod name_request;

mod unrequested;
mod unstored;

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_download::pass_through::{PassThrough, PassThroughReason, PassThroughRequest};
use darner_mirror_download::provenance::Provenance;
use darner_mirror_download::{DownloadError, Downloads, OpenedContent};
use darner_mirror_limits::bandwidth::BandwidthLimit;
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_name_lookup::access::challenges::Challenges;
use darner_mirror_name_lookup::access::checker::AccessRequest;
use darner_mirror_name_lookup::access::logins::ClientLogins;
use darner_mirror_name_lookup::access::renewal::WaitingLogin;
use darner_mirror_name_lookup::blocked::Blocklist;
use darner_mirror_name_lookup::names::{MAX_MANIFEST, Resolver};
use darner_mirror_store::{ContentStore, StoreError, StoredContent};
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::name::Repository;
use darner_proto::oci::manifest_digest;
use darner_service::metrics::MetricsRegistry;
use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;

pub use darner_mirror_name_lookup::blocked::ContentBlocked;

pub use failure_count::OUTAGE_AFTER;
pub use image_source::ImageSource;
use name_request::DecisionMetrics;
use name_request::failed_names::FailedNames;
pub use name_request::{Caller, CallerKind, HeldTags, RegistryFailure, ResolveError};
pub use open::{ContentBody, OpenError};
use peek::SentPeeks;
pub use private::PrivateContent;
pub use reason::ResolutionReason;

// The front ends for images and models do not depend on the crates behind the service. This is all
// that they need of them.
pub use darner_mirror_download::waits::Bottleneck;
pub use darner_mirror_download::{ClientKind, PartRequest, PartedFetches};
pub use darner_mirror_name_lookup::access::logins::ClientLogin;
pub use darner_mirror_name_lookup::access::{RandomKeyError, is_basic};
pub use darner_mirror_name_lookup::names::MAX_STALE_AGE;
pub use darner_mirror_name_lookup::served_from::{ManifestBytes, ServedFrom};

/// How long a repository is remembered as private, for clients that send credentials or would
/// follow a challenge.
const NOT_PUBLIC_TTL: Duration = Duration::from_secs(60);
/// A runtime sends its first `GET` within this time after it has resolved a name.
const FIRST_GET_WITHIN: Duration = Duration::from_secs(10);
/// The limit on remembered private repositories.
const MAX_NOT_PUBLIC: u64 = 10_000;

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct ContentService(Arc<ContentServiceInner>);

#[derive(Debug)]
struct ContentServiceInner {
    resolver: Resolver,
    public: Downloads,
    /// `None` if this node keeps no private content.
    private: Option<PrivateContent>,
    blocked: Blocklist,
    imports: Arc<dyn ImageSource>,
    /// Repositories for which an anonymous request was recently refused.
    not_public: LazyCache<Repository, ()>,
    /// Repositories in which a runtime has just resolved a name to private content.
    private_heads: LazyCache<Repository, ()>,
    failed_names: FailedNames,
    hangs: name_request::wait::Hangs,
    logins: ClientLogins,
    /// The only permit for a download that tests the way to a storage host.
    storage_probe: Arc<Semaphore>,
    peeks: SentPeeks,
    proofs: proofs::ProofState,
    used_names: protection::UsedNames,
    outage: outage::OutageCover,
    held_answers: held_answers::HeldAnswers,
    decisions: DecisionMetrics,
}

/// Content that its holder may read.
#[derive(Debug, Clone)]
pub struct Descriptor {
    pub digest: Digest,
    pub size: u64,
    /// `None` for blobs and files.
    pub manifest: Option<ManifestBytes>,
    pub freshness: Freshness,
    /// Set if it stands in for the registry's response.
    pub failure: Option<RegistryFailure>,
    /// Where upstream has it; `None` for a file that was put into the cluster.
    origin: Option<ContentOrigin>,
    is_private: bool,
    /// Set if the caller may read the content only because it is public in its registry.
    proof: Option<proofs::ProofDemand>,
    /// Collects the sources of one response, while the store has no proof.
    provenance: Option<Provenance>,
    /// The check of a private blob that upstream has not answered yet. No byte is sent before it
    /// succeeds.
    unchecked: Option<Box<AccessRequest>>,
    /// Set for a private blob that is open because of an outage.
    given: Option<outage::GivenBlob>,
    /// Lets the download of a private blob renew its token, as long as the caller holds this
    /// descriptor.
    _login: Option<Arc<WaitingLogin>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    Current,
    /// The tag may have moved, but upstream cannot be reached.
    Stale,
    /// Upstream has removed it; this is the last public version.
    Removed,
}

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("the rules of this cluster block it")]
    Blocked,
    #[error("the store has no room for {0}")]
    NoRoom(Digest),
    #[error("the store cannot store it")]
    Store(#[source] StoreError),
    #[error(
        "{0} is held from another registry already, and is read from this one when it is pulled"
    )]
    OtherRegistry(Digest),
    #[error("{digest} could not be downloaded: {error}")]
    Download {
        digest: Digest,
        error: Box<DownloadError>,
    },
}

impl Descriptor {
    /// Content that needs no permission: a file that its host has just described to the client, one
    /// that was put into the cluster, or a blob that the public store has held.
    pub fn public(digest: Digest, size: u64, origin: Option<ContentOrigin>) -> Self {
        Self {
            digest,
            size,
            manifest: None,
            freshness: Freshness::Current,
            failure: None,
            origin,
            is_private: false,
            proof: None,
            provenance: None,
            unchecked: None,
            given: None,
            _login: None,
        }
    }

    /// The same content, in the private store.
    pub fn into_private(self) -> Self {
        Self {
            is_private: true,
            proof: None,
            ..self
        }
    }

    pub fn is_private(&self) -> bool {
        self.is_private
    }

    /// The bytes of a manifest; empty for other content.
    pub fn manifest_bytes(&self) -> Bytes {
        let manifest = self.manifest.as_ref();
        manifest.map(|one| one.bytes.clone()).unwrap_or_default()
    }

    /// The digest by which the registry and its clients know it.
    pub fn registry_digest(&self) -> Digest {
        match &self.manifest {
            Some(manifest) => manifest_digest(self.digest, &manifest.media_type, &manifest.bytes),
            None => self.digest,
        }
    }

    pub fn repository(&self) -> Option<&Repository> {
        self.origin.as_ref()?.repository()
    }
}

impl ContentService {
    pub fn new(
        resolver: Resolver,
        public: Downloads,
        private: Option<PrivateContent>,
        blocked: Blocklist,
        imports: Arc<dyn ImageSource>,
        outage: outage::OutageCover,
        metrics: &MetricsRegistry,
    ) -> Self {
        Self(Arc::new(ContentServiceInner {
            logins: ClientLogins::new(&public.parts().shutdown),
            failed_names: FailedNames::default(),
            hangs: Default::default(),
            storage_probe: Arc::new(Semaphore::new(1)),
            resolver,
            public,
            private,
            blocked,
            imports,
            not_public: LazyCache::expiring(MAX_NOT_PUBLIC, NOT_PUBLIC_TTL),
            private_heads: LazyCache::expiring(MAX_NOT_PUBLIC, FIRST_GET_WITHIN),
            peeks: SentPeeks::default(),
            proofs: Default::default(),
            used_names: Default::default(),
            outage,
            held_answers: Default::default(),
            decisions: DecisionMetrics::new(metrics),
        }))
    }

    /// Returns when the store holds the content. `limit` throttles the download while no client
    /// waits for it.
    pub fn fetch<'a>(
        &'a self,
        content: &'a Descriptor,
        limit: Option<BandwidthLimit>,
    ) -> BoxFuture<'a, Result<(), FetchError>> {
        Box::pin(async move {
            let digest = content.digest;
            let failed = |error| FetchError::Download {
                digest,
                error: Box::new(error),
            };
            match self.find_or_download(content, limit).await? {
                OpenedContent::Stored(_) => {}
                OpenedContent::Arriving(download) => download.stored().await.map_err(failed)?,
                OpenedContent::Bypass => self.require_stored(content)?,
            }
            // For a later outage. After a failure, the first client's request tries again.
            self.may_send_stored(content).await;
            Ok(())
        })
    }

    /// Fails with the reason why the store lacks content that was fetched.
    pub fn require_stored(&self, content: &Descriptor) -> Result<(), FetchError> {
        if self.is_stored(content) {
            return Ok(());
        }
        let problem = self.store_of(content).write_problem();
        Err(problem.map_or(FetchError::NoRoom(content.digest), FetchError::Store))
    }

    /// See [`ContentStore::set_pinned`].
    pub fn set_pinned(&self, digests: HashSet<Digest>) {
        if let Some(private) = &self.0.private {
            private.downloads.parts().store.set_pinned(digests.clone());
        }
        self.0.public.parts().store.set_pinned(digests);
    }

    /// Fetches the content, and opens its file if the caller may be sent those bytes.
    pub async fn fetch_file(&self, content: &Descriptor) -> Option<StoredContent> {
        self.fetch(content, None).await.ok()?;
        if !self.may_send_stored(content).await {
            return None;
        }
        match self.find_or_download(content, None).await.ok()? {
            OpenedContent::Stored(stored) => Some(stored),
            OpenedContent::Arriving(_) | OpenedContent::Bypass => None,
        }
    }

    pub fn is_stored(&self, content: &Descriptor) -> bool {
        self.store_of(content).size_of(&content.digest).is_some()
    }

    /// The bytes of stored content that is no larger than a manifest.
    pub fn stored_bytes(&self, content: &Descriptor) -> Option<Bytes> {
        let limit = darner_mirror_name_lookup::names::MAX_MANIFEST;
        self.store_of(content).peek(&content.digest, limit)
    }

    /// Ends a download in progress as soon as no client and no other task waits for it.
    pub fn cancel_download(&self, content: &Descriptor) {
        if let Some(download) = self.downloads_of(content).running(&content.digest) {
            download.cancel();
        }
    }

    /// The verified bytes of a download in progress.
    pub fn downloaded_bytes(&self, content: &Descriptor) -> Option<u64> {
        let download = self.downloads_of(content).running(&content.digest)?;
        Some(download.held_bytes())
    }

    /// Whether an anonymous request for the repository was refused a moment ago.
    pub fn is_known_private(&self, repository: &Repository) -> bool {
        self.0.not_public.contains_key(repository)
    }

    /// How registries have demanded credentials; `None` if this node keeps no private content.
    pub fn challenges(&self) -> Option<&Challenges> {
        Some(self.0.private.as_ref()?.checker.access().challenges())
    }

    pub fn logins(&self) -> &ClientLogins {
        &self.0.logins
    }

    fn find_or_download<'a>(
        &'a self,
        content: &'a Descriptor,
        limit: Option<BandwidthLimit>,
    ) -> BoxFuture<'a, Result<OpenedContent, FetchError>> {
        Box::pin(async move {
            let digest = content.digest;
            self.check(content).map_err(|_| FetchError::Blocked)?;
            if content.is_private
                && self.has_public_copy(content)
                && let Some(copy) = self.0.public.parts().store.get(&digest)
            {
                return Ok(OpenedContent::Stored(copy));
            }
            let failed = |error| FetchError::Download {
                digest,
                error: Box::new(error),
            };
            let private = self.private_of(content).zip(content.repository());
            if let (Some(given), Some((private, repository))) = (&content.given, private) {
                let found =
                    given.find_or_download(private, repository, (digest, content.size), limit);
                return Box::pin(found).await.map_err(failed);
            }
            let _permit = match private {
                Some((private, repository)) => {
                    let permit = private.checker.access().links().open(repository, &digest);
                    Some(permit.ok_or(FetchError::OtherRegistry(digest))?)
                }
                None => None,
            };
            let origins = content.origin.iter().cloned().collect();
            let downloads = self.own_downloads(content);
            if let Some(stored) = downloads.parts().store.get(&digest) {
                return Ok(OpenedContent::Stored(stored));
            }
            let scope = self.scope_of(content).await;
            if private.is_some_and(|(private, _)| private.sharing.is_contested(&digest, &scope)) {
                return Ok(OpenedContent::Bypass);
            }
            let found = downloads.find_or_start_in(scope, (&digest, content.size), origins, limit);
            found.await.map_err(failed)
        })
    }

    async fn pass_through(
        &self,
        content: &Descriptor,
        origin: &ContentOrigin,
        ranges: &[Range<u64>],
        reason: PassThroughReason,
    ) -> PassThrough {
        let request = PassThroughRequest {
            reason,
            scope: self.scope_of(content).await,
            origin: origin.clone(),
            digest: content.digest,
            size: content.size,
            provenance: content.provenance.clone().unwrap_or_default(),
        };
        self.own_downloads(content)
            .pass_through(request, ranges)
            .await
    }

    fn private_of(&self, content: &Descriptor) -> Option<&PrivateContent> {
        let private = self.0.private.as_ref();
        assert!(
            private.is_some() || !content.is_private,
            "private content is described only if there is a store for it"
        );
        private.filter(|_| content.is_private)
    }

    fn private_size_of(&self, digest: &Digest) -> Option<u64> {
        self.0
            .private
            .as_ref()?
            .downloads
            .parts()
            .store
            .size_of(digest)
    }

    /// A manifest in the public store. Reading it does not count as a use.
    async fn read_held_manifest(&self, digest: &Digest) -> Option<Bytes> {
        let held = self.0.public.parts().store.get_without_use(digest);
        let held = held.filter(|it| it.size() <= MAX_MANIFEST)?;
        held.read(0..held.size()).await.ok()
    }

    /// Whether the public store has the same blob, as it has the base layers of many private
    /// images.
    fn has_public_copy(&self, content: &Descriptor) -> bool {
        let size = self.0.public.parts().store.size_of(&content.digest);
        content.manifest.is_none() && content.digest.is_of_content() && size == Some(content.size)
    }

    /// The downloads that read the content upstream.
    fn own_downloads(&self, content: &Descriptor) -> &Downloads {
        let private = self.private_of(content);
        private.map_or(&self.0.public, |private| &private.downloads)
    }

    /// The downloads of the store that has the content, or would get it.
    fn downloads_of(&self, content: &Descriptor) -> &Downloads {
        if content.is_private && self.has_public_copy(content) {
            &self.0.public
        } else {
            self.own_downloads(content)
        }
    }

    fn store_of(&self, content: &Descriptor) -> &ContentStore {
        &self.downloads_of(content).parts().store
    }
}
