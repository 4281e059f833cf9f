//! Finds the *base* of a patch: the layers of a repository's old images, wherever in the site they
//! lie.
//!
//! The node that reads a layer asks the others which images of the repository they [hold](held),
//! [chooses](selection) among these, and asks the scheduler for the holders of the layers that it
//! lacks. It [reads](rebuild) only the pieces that a patch refers to.
//!
//! A request names the repository by a hash, and of a private image the answer has only the
//! manifest's digest. The reader gets that manifest and the samples of its layers from the
//! registry, with its own client's credentials. So it uses only what that client may read.

pub mod held;
mod rebuild;
mod selection;

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_download::sharing::{key_from_upstream, key_of_stored};
use darner_mirror_imports::{KnownImports, NodeGroup};
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_name_lookup::access::credentials::CredentialCache;
use darner_mirror_peer_client::{Peers, SwarmHandle, SwarmKey};
use darner_mirror_store::{ContentStore, StoredContent};
use darner_mirror_upstream::{MAX_MANIFEST, RegistryRequest, RequestedObject, Upstreams};
use darner_proto::digest::Digest;
use darner_proto::id::{Host, TaskId, repository_key};
use darner_proto::name::{Reference, Repository};
use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::patches::may_patch;
use held::{SiteImage, SizedLayer};
use selection::BaseSelection;

/// Each takes a processor, and up to 30 MiB of memory.
const MAX_REBUILDS: usize = 2;
/// The layers of one pull share a survey of the site.
const SURVEY_LIFETIME: Duration = Duration::from_secs(1);
/// For manifests and samples, which have crossed the link.
const READ_LIFETIME: Duration = Duration::from_secs(3600);
const MAX_CACHED: u64 = 1024;
const MAX_PRIVATE_MANIFESTS: usize = 2;
const MAX_CONCURRENT_LOOKUPS: usize = 16;
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct SiteBases(Arc<SiteBasesInner>);

#[derive(Debug)]
struct SiteBasesInner {
    public: ContentStore,
    imports: KnownImports,
    upstreams: Upstreams,
    swarm: SwarmHandle,
    peers: Peers,
    surveys: LazyCache<Repository, Vec<SiteImage>>,
    private_manifests: LazyCache<(Repository, Digest), Vec<SizedLayer>>,
    keys: LazyCache<(Repository, SizedLayer), Option<SwarmKey>>,
    rebuilds: Arc<Semaphore>,
}

/// A layer that this node can read.
#[derive(Debug, Clone)]
pub(crate) struct BaseLayer {
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    /// For the proof to the relay; `None` in a public repository.
    pub(crate) key: Option<SwarmKey>,
    place: BasePlace,
}

#[derive(Debug, Clone)]
enum BasePlace {
    /// The file stays open, so that no eviction ends a patch.
    Here(StoredContent),
    Peers(TaskId, Vec<Host>),
}

pub(crate) struct BaseSearch<'a> {
    pub(crate) site: &'a SiteBases,
    pub(crate) repository: &'a Repository,
    /// The private store and its clients' credentials; `None` for a public layer.
    pub(crate) private: Option<(&'a ContentStore, &'a CredentialCache)>,
}

impl SiteBases {
    pub fn new(
        public: &ContentStore,
        imports: &KnownImports,
        upstreams: &Upstreams,
        swarm: &SwarmHandle,
        peers: &Peers,
    ) -> Self {
        Self(Arc::new(SiteBasesInner {
            public: public.clone(),
            imports: imports.clone(),
            upstreams: upstreams.clone(),
            swarm: swarm.clone(),
            peers: peers.clone(),
            surveys: LazyCache::expiring(MAX_CACHED, SURVEY_LIFETIME),
            private_manifests: LazyCache::expiring(MAX_CACHED, READ_LIFETIME),
            keys: LazyCache::expiring(MAX_CACHED, READ_LIFETIME),
            rebuilds: Arc::new(Semaphore::new(MAX_REBUILDS)),
        }))
    }

    /// The images of the repository that other nodes hold.
    async fn survey(&self, repository: &Repository, is_public: bool) -> Vec<SiteImage> {
        let SiteBasesInner {
            swarm,
            peers,
            surveys,
            ..
        } = &*self.0;
        let survey = async {
            let key = repository_key(repository);
            let mut hosts = NodeGroup::Members.find(swarm).await;
            if is_public {
                // A large site does not list all of its members.
                hosts.extend(swarm.find(&key).await);
            }
            let mut asked = HashSet::from([swarm.me().id.clone()]);
            hosts.retain(|host| asked.insert(host.id.clone()));
            let answers = join_all(hosts.iter().map(|host| peers.held_images(host, &key))).await;
            let images = answers
                .into_iter()
                .flatten()
                .flat_map(|json| held::parse(&json));
            Ok::<_, Infallible>(held::newest(images))
        };
        surveys
            .try_get_with(repository.clone(), survey)
            .await
            .unwrap_or_default()
    }
}

impl BaseSearch<'_> {
    /// The likeliest layer comes first.
    pub(crate) async fn base_of(&self, digest: Digest, size: u64) -> Vec<BaseLayer> {
        if !may_patch(size) {
            return Vec::new();
        }
        let store = self.private.map_or(&self.site.0.public, |it| it.0);
        let linked = store.blobs_of(self.repository);
        let sized = linked
            .iter()
            .filter_map(|digest| Some((*digest, store.size_of(digest)?)));
        let stored = held::patchable(sized);
        let mut selection = BaseSelection::new((digest, size), &self.images().await, stored);
        let mut located = HashMap::new();
        while let Some(layers) = selection.next_image() {
            let lookups = Vec::from_iter(
                layers
                    .into_iter()
                    .map(|it| self.locate(it, linked.contains(&it.0)).boxed()),
            );
            let found: Vec<_> = stream::iter(lookups)
                .buffered(MAX_CONCURRENT_LOOKUPS)
                .collect()
                .await;
            selection.site_holds(
                found
                    .iter()
                    .flatten()
                    .map(|it| (it.digest, it.size))
                    .collect(),
            );
            located.extend(found.into_iter().flatten().map(|it| (it.digest, it)));
        }
        selection
            .base()
            .iter()
            .filter_map(|it| located.remove(it))
            .collect()
    }

    /// The newest first.
    async fn images(&self) -> Vec<SiteImage> {
        let (site, key) = (&self.site.0, repository_key(self.repository));
        let mut images = held::imported(&site.imports, self.repository);
        images.extend(held::stored(&site.public, key).await);
        if let Some((store, _)) = self.private {
            images.extend(held::stored(store, key).await);
        }
        images.extend(
            self.site
                .survey(self.repository, self.private.is_none())
                .await,
        );
        let mut images = held::newest(images);
        let unread = Vec::from_iter(
            images
                .iter_mut()
                .filter(|it| it.layers.is_empty())
                .take(MAX_PRIVATE_MANIFESTS),
        );
        for image in unread {
            let read = async {
                timeout(REGISTRY_TIMEOUT, self.read_manifest(&image.manifest))
                    .await
                    .ok()
                    .flatten()
                    .ok_or(())
            };
            let layers = site
                .private_manifests
                .try_get_with((self.repository.clone(), image.manifest), read)
                .await;
            image.layers = layers.unwrap_or_default();
        }
        images
    }

    async fn read_manifest(&self, digest: &Digest) -> Option<Vec<SizedLayer>> {
        let credential = self.private?.1.get(self.repository).into_iter().next()?;
        let manifest = RequestedObject::Manifest(Reference::Digest(*digest));
        let request = RegistryRequest::get(&self.repository.name, manifest)
            .authorized(Some(credential), None);
        let upstream = self.site.0.upstreams.get(&self.repository.registry)?;
        let mut body = upstream.forward(request).await.ok()?.body;
        let mut bytes = Vec::new();
        while bytes.len() <= MAX_MANIFEST
            && let Some(chunk) = body.try_next().await.ok()?
        {
            bytes.extend_from_slice(&chunk);
        }
        digest
            .matches(&bytes)
            .then(|| held::layers_of(digest, &bytes))
    }

    /// `None` if no node holds the layer. A manifest can list any blob, so a private one counts
    /// only if it `is_linked` to the repository.
    async fn locate(&self, (digest, size): SizedLayer, is_linked: bool) -> Option<BaseLayer> {
        let site = &self.site.0;
        let private = self
            .private
            .filter(|_| is_linked)
            .and_then(|it| it.0.get_without_use(&digest));
        let here = private.or_else(|| site.public.get_without_use(&digest));
        let key = match (self.private, &here) {
            (None, _) => None,
            (Some((store, _)), Some(blob)) => key_of_stored(store, self.repository, blob).await,
            (Some((_, credentials)), None) => {
                let sampling = key_from_upstream(
                    &site.upstreams,
                    Some(credentials),
                    self.repository,
                    &digest,
                    size,
                );
                let key = site
                    .keys
                    .try_get_with((self.repository.clone(), (digest, size)), sampling);
                Some(timeout(REGISTRY_TIMEOUT, key).await.ok()?.ok()??)
            }
        };
        let place = match here {
            Some(blob) => (blob.size() == size).then_some(BasePlace::Here(blob))?,
            None => {
                let task = key
                    .as_ref()
                    .filter(|_| !site.public.is_imported(&digest))
                    .map_or(digest, SwarmKey::task);
                let holders = site.swarm.find(&task).await;
                (!holders.is_empty()).then_some(BasePlace::Peers(task, holders))?
            }
        };
        Some(BaseLayer {
            digest,
            size,
            key,
            place,
        })
    }
}
