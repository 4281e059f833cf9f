//! Which blobs a site may have. The relay reads with its own credentials, and trusts no site: a
//! private blob needs the proof of its key.
//!
//! So does each layer of a base, since a patch shows what its layers have in common. No byte of a
//! base is sent, so the registry is not asked about a stored one. It may have removed that release
//! long ago.

use std::collections::HashSet;
use std::time::Duration;

use darner_mirror_content::{Caller, Descriptor, ResolveError};
use darner_mirror_download::DownloadScope;
use darner_mirror_download::sharing::key_of_stored;
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_limits::relay::MAX_BASE_BYTES;
use darner_mirror_peer_client::{Prover, SwarmKey};
use darner_mirror_store::StoredContent;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::peer::ResolveTarget;
use futures_util::future::join_all;

use super::{RelayService, SiteCall};
use crate::patches::may_patch;

/// Each follows the registry's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum SiteRefusal {
    #[error("the relay does not read this registry; add an [[upstream]] entry to its settings")]
    Unnamed,
    #[error("the registry refuses the relay; give the relay credentials of its own for it")]
    Denied,
    #[error(
        "the registry does not show the relay the layer; check the relay's url and credentials for it"
    )]
    Missing,
    #[error("the relay cannot read the registry; run `darner doctor` at the relay")]
    Unavailable,
    #[error("the rules of the relay's cluster block the layer")]
    Blocked,
    #[error("the site has not proved its access to a private layer")]
    Unproved,
    #[error(
        "the relay does not share this private layer; see keep_private_on_node and [identity] insecure"
    )]
    NotShared,
}

#[derive(Debug, Clone)]
pub(super) enum AdmittedLayer {
    Stored(StoredContent),
    Upstream(Box<Descriptor>),
}

/// Layers of bases that the registry lacks, with whether it was asked anonymously. A site names
/// them again for each layer of its pull.
#[derive(Debug)]
pub(super) struct MissingBases(LazyCache<(Repository, Digest, bool), ()>);

impl Default for MissingBases {
    fn default() -> Self {
        Self(LazyCache::expiring(10_000, Duration::from_secs(60)))
    }
}

impl AdmittedLayer {
    pub(super) fn digest(&self) -> Digest {
        match self {
            Self::Stored(stored) => stored.digest(),
            Self::Upstream(blob) => blob.digest,
        }
    }

    fn size(&self) -> u64 {
        match self {
            Self::Stored(stored) => stored.size(),
            Self::Upstream(blob) => blob.size,
        }
    }
}

impl SiteCall<'_> {
    fn proves(&self, key: &SwarmKey) -> bool {
        let mut proofs = self.request.proofs.iter();
        proofs.any(|proof| key.is_proof(Prover::Site, self.session, proof.as_bytes()))
    }
}

impl RelayService {
    pub(super) async fn admit(
        &self,
        call: &SiteCall<'_>,
        digest: &Digest,
    ) -> Result<Descriptor, SiteRefusal> {
        let repository = &call.request.repository;
        if !self.upstreams.is_named(&repository.registry) {
            return Err(SiteRefusal::Unnamed);
        }
        let caller = if call.request.proofs.is_empty() {
            Caller::anonymous(call.deadline)
        } else {
            Caller::operator()
        };
        let target = ResolveTarget::Blob(*digest);
        let blob = self.content.resolve(repository, &target, caller).await;
        let blob = blob.map_err(|error| match error {
            _ if error.is_about_credentials() => SiteRefusal::Denied,
            ResolveError::Blocked => SiteRefusal::Blocked,
            ResolveError::NotFound | ResolveError::Refused(_) => SiteRefusal::Missing,
            _ => SiteRefusal::Unavailable,
        })?;
        match self.content.scope_of(&blob).await {
            DownloadScope::Private(key) if !call.proves(&key) => Err(SiteRefusal::Unproved),
            DownloadScope::Public | DownloadScope::Private(_) => Ok(blob),
            DownloadScope::Node => Err(SiteRefusal::NotShared),
        }
    }

    /// Those of the layers that a patch for this site may refer to, in their order.
    pub(super) async fn admit_base(
        &self,
        call: &SiteCall<'_>,
        layers: &[Digest],
    ) -> Vec<AdmittedLayer> {
        let admitted = join_all(layers.iter().map(|it| self.admit_layer(call, it))).await;
        let (mut seen, mut bytes) = (HashSet::new(), 0);
        let usable = admitted
            .into_iter()
            .flatten()
            .filter(|it| may_patch(it.size()) && seen.insert(it.digest()));
        let within_limit = usable.take_while(|it| {
            bytes += it.size();
            bytes <= MAX_BASE_BYTES
        });
        within_limit.collect()
    }

    async fn admit_layer(&self, call: &SiteCall<'_>, digest: &Digest) -> Option<AdmittedLayer> {
        if let Some(stored) = self.stored_layer(call, digest).await {
            return Some(AdmittedLayer::Stored(stored));
        }
        let name = (
            call.request.repository.clone(),
            *digest,
            call.request.proofs.is_empty(),
        );
        if self.missing.0.contains_key(&name) {
            return None;
        }
        let admitted = self.admit(call, digest).await;
        if matches!(admitted, Err(SiteRefusal::Missing)) {
            self.missing.0.insert(name, ()).await;
        }
        Some(AdmittedLayer::Upstream(Box::new(admitted.ok()?)))
    }

    async fn stored_layer(&self, call: &SiteCall<'_>, digest: &Digest) -> Option<StoredContent> {
        let (repository, public) = (&call.request.repository, &self.public);
        let copy = public.get(digest);
        // Imports are in the public store too, but need not be public. Their own repository admits
        // them.
        if copy.is_some() && !public.is_imported(digest) {
            return copy;
        }
        let private = self.private.as_ref()?;
        let _permit = private.links().open(repository, digest)?;
        let stored = private
            .store()
            .get(digest)
            .filter(|it| may_patch(it.size()))?;
        let key = key_of_stored(private.store(), repository, &stored).await?;
        call.proves(&key).then_some(stored)
    }
}
