//! What a relay gives its sites: blobs, and patches for the layers to which they have
//! [access](admission).

mod admission;

use std::ops::Range;
use std::sync::Arc;

use darner_mirror_content::{ContentBody, ContentService, Descriptor, PrivateContent};
use darner_mirror_download::{ClientKind, DownloadDependencies};
use darner_mirror_store::{ContentStore, StoredContent};
use darner_mirror_upstream::Upstreams;
use darner_proto::digest::Digest;
use darner_proto::id::HostId;
use darner_service_identity::TlsSessionId;
use futures_util::future::{join_all, pending};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use tokio::time::{Instant, timeout_at};

use crate::ledger::SiteLedger;
use crate::patches::{PatchFile, PatchKey, Patches, may_patch};
use crate::request::{ANSWER_WITHIN, PatchOffer, RelayRequest, RelayRequestKind};
use admission::{AdmittedLayer, MissingBases, SiteRefusal};

const GZIP: &[u8] = b"\x1f\x8b";

#[derive(Debug)]
pub struct RelayService {
    content: ContentService,
    upstreams: Upstreams,
    public: ContentStore,
    private: Option<PrivateContent>,
    patches: Patches,
    missing: MissingBases,
    pub sites: SiteLedger,
}

pub(crate) enum RelayAnswer {
    /// With its length.
    Blob(u64, ContentBody),
    /// With the positions of its base's layers in the request.
    Patch(Vec<usize>, ContentBody),
    Offer(PatchOffer),
}

/// A request on one connection.
struct SiteCall<'a> {
    site: &'a HostId,
    request: &'a RelayRequest,
    session: &'a TlsSessionId,
    deadline: Instant,
}

impl RelayService {
    pub fn new(
        content: ContentService,
        public: &DownloadDependencies,
        private: Option<PrivateContent>,
        patches: Patches,
        sites: SiteLedger,
    ) -> Self {
        Self {
            content,
            upstreams: public.upstreams.clone(),
            public: public.store.clone(),
            private,
            patches,
            missing: MissingBases::default(),
            sites,
        }
    }

    /// `None` for a refusal. The site does not learn its reason, so that it tells nothing about a
    /// private blob.
    pub(crate) async fn answer(
        &self,
        site: &HostId,
        request: &RelayRequest,
        session: &TlsSessionId,
    ) -> Option<RelayAnswer> {
        let call = SiteCall {
            site,
            request,
            session,
            deadline: Instant::now() + ANSWER_WITHIN,
        };
        let answer = self.answer_call(&call).await;
        answer.map(Some).unwrap_or_else(|refusal| {
            let why = format!("{}: {refusal}", request.repository.registry);
            tracing::warn!(%site, source = %request.repository, task = %request.digest, why, "refusing a site a blob");
            self.sites.refused(site, why);
            None
        })
    }

    async fn answer_call(&self, call: &SiteCall<'_>) -> Result<RelayAnswer, SiteRefusal> {
        let admitted = timeout_at(call.deadline, self.admit(call, &call.request.digest)).await;
        let target = &admitted.map_err(|_| SiteRefusal::Unavailable)??;
        Ok(match &call.request.kind {
            RelayRequestKind::Blob { range } => self.blob(call, target, range.clone()).await?,
            RelayRequestKind::Segments { format, .. }
                if *format != darner_patch::FORMAT || !may_patch(target.size) =>
            {
                RelayAnswer::Offer(PatchOffer::Never)
            }
            RelayRequestKind::Segments { bases, range, .. } => {
                let segments =
                    timeout_at(call.deadline, self.segments(call, target, bases, range)).await;
                segments.unwrap_or(RelayAnswer::Offer(PatchOffer::Later))
            }
        })
    }

    async fn blob(
        &self,
        call: &SiteCall<'_>,
        blob: &Descriptor,
        range: Range<u64>,
    ) -> Result<RelayAnswer, SiteRefusal> {
        let length = (range.end <= blob.size)
            .then_some(range.end - range.start)
            .ok_or(SiteRefusal::Missing)?;
        let opening = self
            .content
            .open(blob, vec![range], ClientKind::Verifying, call.deadline);
        let (body, _) = Box::pin(opening)
            .await
            .map_err(|_| SiteRefusal::Unavailable)?;
        let count = self.counter(call, blob);
        Ok(RelayAnswer::Blob(
            length,
            body.counted(move |bytes| count(bytes, bytes)),
        ))
    }

    /// Returns once the first segment is made, or it is known that there will be none.
    async fn segments(
        &self,
        call: &SiteCall<'_>,
        target: &Descriptor,
        named: &[Digest],
        range: &Range<u64>,
    ) -> RelayAnswer {
        let base = self.admit_base(call, named).await;
        if base.is_empty() {
            return RelayAnswer::Offer(PatchOffer::Never);
        }
        let patch = self.patch(call, target, &base).await;
        if patch.segment_at(range.start).await.is_none() {
            return RelayAnswer::Offer(PatchOffer::Never);
        }
        let used = patch
            .base()
            .iter()
            .filter_map(|layer| named.iter().position(|it| it == layer));
        RelayAnswer::Patch(used.collect(), self.body_of(call, target, patch, range))
    }

    /// Never returns if the relay is too busy to begin the patch, so that the site asks again after
    /// its wait.
    async fn patch(
        &self,
        call: &SiteCall<'_>,
        target: &Descriptor,
        base: &[AdmittedLayer],
    ) -> Arc<PatchFile> {
        let layers = fetch_layers(self.content.clone(), target.clone(), base.to_vec());
        match self
            .patches
            .get_or_begin(key_of(call, target, base), layers.boxed())
        {
            Some(patch) => patch,
            None => pending().await,
        }
    }

    fn body_of(
        &self,
        call: &SiteCall<'_>,
        target: &Descriptor,
        patch: Arc<PatchFile>,
        range: &Range<u64>,
    ) -> ContentBody {
        let count = self.counter(call, target);
        let chunks = patch
            .segments(range.clone())
            .map_ok(move |(chunk, rebuilt)| {
                count(chunk.len() as u64, rebuilt);
                chunk
            });
        ContentBody::Chunks(chunks.boxed())
    }

    /// Takes bytes on the link, and the bytes of the blob that they stand for.
    fn counter(&self, call: &SiteCall<'_>, blob: &Descriptor) -> impl Fn(u64, u64) + Send + use<> {
        let (sites, site) = (self.sites.clone(), call.site.clone());
        let (repository, is_private) = (call.request.repository.clone(), blob.is_private());
        move |on_link, of_layer| sites.sent(&site, (&repository, is_private), on_link, of_layer)
    }
}

fn key_of(call: &SiteCall<'_>, target: &Descriptor, base: &[AdmittedLayer]) -> PatchKey {
    PatchKey {
        registry: call.request.repository.registry.clone(),
        is_private: target.is_private(),
        target: target.digest,
        base: base.iter().map(AdmittedLayer::digest).collect(),
    }
}

/// The target comes first: if it is no gzip, the base is not needed.
async fn fetch_layers(
    service: ContentService,
    target: Descriptor,
    base: Vec<AdmittedLayer>,
) -> Option<(StoredContent, Vec<StoredContent>)> {
    let service = &service;
    let target = Box::pin(fetch_gzip(service, &target)).await?;
    let base = base.into_iter().map(|layer| async move {
        match layer {
            AdmittedLayer::Stored(stored) => Some(stored),
            AdmittedLayer::Upstream(blob) => Box::pin(fetch_gzip(service, &blob)).await,
        }
    });
    Some((target, join_all(base).await.into_iter().flatten().collect()))
}

/// Follows the download as a client, since a site waits for it. `None` as soon as its first bytes
/// show that it is no gzip.
async fn fetch_gzip(service: &ContentService, blob: &Descriptor) -> Option<StoredContent> {
    let opened = service
        .open_spans(
            blob,
            vec![0..blob.size],
            ClientKind::Verifying,
            Instant::now(),
        )
        .await;
    let failed =
        |error: &_| tracing::warn!(task = %blob.digest, %error, "cannot store a layer for a patch");
    let (mut spans, _) = opened.inspect_err(failed).ok()?;
    let start = spans
        .try_next()
        .await
        .ok()??
        .split_to(GZIP.len() as u64)
        .read()
        .await
        .ok()?;
    if !GZIP.starts_with(&start) {
        return None;
    }
    while !service.is_stored(blob) && spans.try_next().await.ok()?.is_some() {}
    service.fetch_file(blob).await
}
