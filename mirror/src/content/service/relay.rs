//! What a relay gives its sites. It reads with its own credentials, and trusts no site: a private blob needs the proof of its
//! key, and a patch needs access to both of its blobs.

use std::ops::Range;
use std::time::Duration;

use darner_mirror_limits::relay::{MAX_LAYER, MIN_LAYER};
use darner_mirror_store::StoredContent;
use darner_mirror_swarm::Prover;
use darner_proto::digest::Digest;
use darner_proto::peer::ResolveTarget;
use darner_service::identity::TlsSessionId;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::{Caller, ContentBody, ContentService, Descriptor};
use crate::content::downloads::{ClientKind, DownloadScope, OpenedContent};
use crate::content::patches::{PatchKey, PatchState, Patches, earlier_layers};
use crate::relay::{ANSWER_WITHIN, MAX_PATCH_WAIT, PatchOffer, RelayRequest, RelayRequestKind};

/// Clones share the state.
#[derive(Debug, Clone)]
pub(crate) struct RelayService {
    pub(crate) content: ContentService,
    pub(crate) patches: Patches,
}

pub(crate) enum RelayAnswer {
    /// With its length.
    Blob(u64, ContentBody),
    Patch(u64, ContentBody),
    Offer(PatchOffer),
}

/// A request on one connection.
struct SiteCall<'a> {
    request: &'a RelayRequest,
    session: &'a TlsSessionId,
    deadline: Instant,
}

impl RelayService {
    /// `None` if the site must read the registry. It does not learn why, so that a refusal tells nothing about a private blob.
    pub(crate) async fn answer(
        &self,
        request: &RelayRequest,
        session: &TlsSessionId,
    ) -> Option<RelayAnswer> {
        let now = Instant::now();
        let call = SiteCall {
            request,
            session,
            deadline: now + ANSWER_WITHIN,
        };
        match &request.kind {
            RelayRequestKind::Blob { range } => {
                let opened = timeout_at(call.deadline, self.blob(&call, range.clone()));
                opened.await.ok()?
            }
            RelayRequestKind::Offer { format, .. } if *format != darner_patch::FORMAT => {
                Some(RelayAnswer::Offer(PatchOffer::Never))
            }
            RelayRequestKind::Offer { bases, wait_ms, .. } => {
                let until = now + MAX_PATCH_WAIT.min(Duration::from_millis(*wait_ms));
                let offer = timeout_at(until, self.offer(&call, bases)).await;
                offer
                    .unwrap_or(Some(PatchOffer::Later))
                    .map(RelayAnswer::Offer)
            }
            RelayRequestKind::Patch { base, range } => {
                let both = async {
                    tokio::join!(self.admit(&call, base), self.admit(&call, &request.digest))
                };
                let (base, target) = timeout_at(call.deadline, both).await.ok()?;
                let patch = self.patches.ready(&key_of(&base?, &target?)?)?;
                let (length, chunks) = patch.segments(range)?;
                Some(RelayAnswer::Patch(length, ContentBody::Chunks(chunks)))
            }
        }
    }

    /// Begins the patch that sites with the previous image will ask for.
    pub(crate) fn prepare(&self, target: &Descriptor) {
        let (store, named) = (self.content.store_of(target), (&target.digest, target.size));
        let earlier = target
            .repository()
            .map(|it| earlier_layers(store, it, named));
        if let Some(base) = earlier.unwrap_or_default().first() {
            let base = Descriptor {
                digest: base.digest(),
                size: base.size(),
                ..target.clone()
            };
            self.follow(&base, target);
        }
    }

    /// The blob, if the site may have it.
    async fn admit(&self, call: &SiteCall<'_>, digest: &Digest) -> Option<Descriptor> {
        let (repository, proofs) = (&call.request.repository, &call.request.proofs);
        let upstreams = &self.content.0.public.parts().upstreams;
        upstreams.is_named(&repository.registry).then_some(())?;
        let caller = if proofs.is_empty() {
            Caller::anonymous(call.deadline)
        } else {
            Caller::operator()
        };
        let target = ResolveTarget::Blob(*digest);
        let blob = Box::pin(self.content.resolve(repository, &target, caller)).await;
        let blob = blob
            .inspect_err(|error| tracing::debug!(%repository, %digest, ?error, "cannot read a blob for a site"))
            .ok()?;
        let is_allowed = match self.content.scope_of(&blob).await {
            DownloadScope::Public => true,
            DownloadScope::Private(key) => {
                let mut proofs = proofs.iter();
                proofs.any(|proof| key.is_proof(Prover::Site, call.session, proof.as_bytes()))
            }
            DownloadScope::Node => false,
        };
        is_allowed.then_some(blob)
    }

    async fn blob(&self, call: &SiteCall<'_>, range: Range<u64>) -> Option<RelayAnswer> {
        let blob = self.admit(call, &call.request.digest).await?;
        let length = (range.end <= blob.size).then_some(range.end - range.start)?;
        let opening = self
            .content
            .open(&blob, vec![range], ClientKind::Verifying, call.deadline);
        Some(RelayAnswer::Blob(length, Box::pin(opening).await.ok()?.0))
    }

    /// Returns once it is known whether there is a patch.
    async fn offer(&self, call: &SiteCall<'_>, bases: &[Digest]) -> Option<PatchOffer> {
        let bases = join_all(bases.iter().map(|base| self.admit(call, base)));
        let (target, bases) = tokio::join!(self.admit(call, &call.request.digest), bases);
        let (target, bases) = (target?, Vec::from_iter(bases.into_iter().flatten()));
        let ready = |base: &Descriptor| {
            let size = self.patches.ready(&key_of(base, &target)?)?.size();
            let base = base.digest;
            Some(PatchOffer::Ready { base, size })
        };
        if let Some(offer) = bases.iter().find_map(ready) {
            return Some(offer);
        }
        for base in bases.iter().filter(|base| may_patch(base, &target)) {
            let Some(mut state) = self.follow(base, &target) else {
                // The relay is busy, and the site asks again after its wait.
                return std::future::pending().await;
            };
            // Fails only while the process ends.
            drop(
                state
                    .wait_for(|it| !matches!(it, PatchState::Pending))
                    .await,
            );
            if let Some(offer) = ready(base) {
                return Some(offer);
            }
        }
        Some(PatchOffer::Never)
    }

    fn follow(
        &self,
        base: &Descriptor,
        target: &Descriptor,
    ) -> Option<watch::Receiver<PatchState>> {
        let key = key_of(base, target)?;
        let (content, base, target) = (self.content.clone(), base.clone(), target.clone());
        self.patches.follow(key, async move {
            // A site may be reading the target, which so goes first.
            let target = Box::pin(stored(&content, &target)).await?;
            Some([Box::pin(stored(&content, &base)).await?, target])
        })
    }
}

fn may_patch(base: &Descriptor, target: &Descriptor) -> bool {
    let sizes = MIN_LAYER..=MAX_LAYER;
    sizes.contains(&base.size) && sizes.contains(&target.size)
}

fn key_of(base: &Descriptor, target: &Descriptor) -> Option<PatchKey> {
    let blobs = [base, target].map(|blob| (blob.digest, blob.is_private));
    Some((target.repository()?.registry.clone(), blobs))
}

async fn stored(service: &ContentService, blob: &Descriptor) -> Option<StoredContent> {
    service.fetch(blob, None).await.ok()?;
    match service.find_or_download(blob, None).await.ok()? {
        OpenedContent::Stored(content) => Some(content),
        OpenedContent::Arriving(_) | OpenedContent::Bypass => None,
    }
}
