//! Serves held content as public under a registry's name only after that registry has sent matching
//! bytes to an anonymous request. A manifest, a `HEAD` and containerd's labels can name any digest,
//! so they prove nothing.
//!
//! The usual proof is the download itself, whose [provenance](darner_mirror_download::provenance)
//! names the registry. Each part of a response is checked against that, wherever its bytes are
//! from. For other bytes, the node asks the holders, the repository's owners and the nodes that
//! know it for their proof, and then the registry for an [excerpt](excerpts):
//!
//! | content | the registry must send |
//! |---|---|
//! | imported or private, a file, a manifest | all of it, since a registry that knows a part must get no byte |
//! | public in another registry, presumed public, or only in public images of the runtime | a range at a random offset |
//!
//! Content is *presumed* public if it was stored as public without its senders. Pods get such
//! content only with a proof. Other clients keep it without one, as an upgrade promises, unless
//! this node knows it as imported or private. Then they need the proof while the registry answers.

pub mod excerpts;
pub(crate) mod listed;

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::time::Duration;

use darner_mirror_download::ClientKind;
use darner_mirror_download::provenance::Provenance;
use darner_mirror_name_lookup::senders::{is_manifest_proved, stated_senders};
use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_store::Senders;
use darner_mirror_upstream::{Access, RequestBudget};
use darner_proto::digest::Digest;
use darner_proto::id::repository_key;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_proto::timeouts;
use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use crate::unstored::into_chunks;
use crate::{
    CallerKind, ContentBody, ContentService, Descriptor, Freshness, OpenError, ResolveError,
};
use excerpts::{Excerpt, ExcerptCache, ExcerptHash, ExcerptRequest, ProofFailure};

/// How long a runtime waits for the proof of presumed content.
const PRESUMED_WAIT: Duration = Duration::from_millis(1500);
/// The same if the repository's last request has got no answer. In an outage each layer costs this
/// much.
const PRESUMED_WAIT_IN_OUTAGE: Duration = Duration::from_millis(200);
const MAX_HOLDERS_ASKED: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct ProofState {
    excerpts: ExcerptCache,
    visited: listed::VisitedManifests,
    /// The blobs of the runtime's images that are not known to be public.
    private_in_runtime: Mutex<HashSet<Digest>>,
}

/// What decides whether a caller gets presumed content without a proof.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProofDemand {
    is_for_pod: bool,
    /// The look-up has found that the registry is unavailable, or has removed the content.
    pub(crate) is_stale: bool,
}

impl ProofDemand {
    pub(crate) fn new(is_stale: bool) -> Self {
        Self {
            is_for_pod: false,
            is_stale,
        }
    }

    /// Runs `proof`, as far as the caller needs it for bytes of these `senders`.
    async fn meet(
        self,
        wait: Option<Duration>,
        senders: &Senders,
        proof: BoxFuture<'_, Result<(), ProofFailure>>,
    ) -> Result<(), ProofFailure> {
        if self.is_for_pod || !senders.is_presumed() {
            return proof.await;
        }
        if let Some(wait) = wait
            && !self.is_stale
            && timeout(wait, proof).await == Ok(Err(ProofFailure::Refused))
        {
            return Err(ProofFailure::Refused);
        }
        Ok(())
    }
}

/// Holds back the bytes of one response that the registry is not known to have sent.
pub(crate) struct ProofGate {
    /// Collects the provenance of what is read through it.
    pub(crate) blob: Descriptor,
    /// Runs only if such bytes turn up.
    proof: Shared<BoxFuture<'static, bool>>,
}

impl ProofGate {
    /// A proof that takes beyond `headers_at` delays only the body.
    pub(crate) async fn guard(
        self: Box<Self>,
        (body, from): (ContentBody, ServedFrom),
        headers_at: Instant,
    ) -> Result<(ContentBody, ServedFrom), OpenError> {
        let from = match timeout_at(headers_at, self.passes()).await {
            Ok(true) => from,
            // As for content that no node holds.
            Ok(false) => return Err(OpenError::NoSource),
            Err(_) => ServedFrom::Upstream,
        };
        let body = match body {
            ContentBody::Spans(spans) => ContentBody::Spans(self.guard_parts(spans)),
            body => ContentBody::Chunks(self.guard_parts(into_chunks(body))),
        };
        Ok((body, from))
    }

    fn guard_parts<T: Send + 'static>(
        self,
        parts: BoxStream<'static, io::Result<T>>,
    ) -> BoxStream<'static, io::Result<T>> {
        let refusal = || io::Error::other("the registry has not sent this content");
        parts
            .and_then(move |part| {
                self.passes()
                    .map(move |passes| passes.then_some(part).ok_or_else(refusal))
            })
            .boxed()
    }

    fn passes(&self) -> impl Future<Output = bool> + use<> {
        let senders = self.blob.provenance.as_ref().and_then(Provenance::senders);
        let is_foreign = senders
            .zip(self.blob.repository())
            .is_some_and(|(senders, name)| !senders.contains(&name.registry));
        let proof = is_foreign.then(|| self.proof.clone());
        async move {
            match proof {
                Some(proof) => proof.await,
                None => true,
            }
        }
    }
}

impl ContentService {
    /// Whether the caller's access to a blob depends on a proof that the store lacks.
    pub fn lacks_proof(&self, blob: &Descriptor) -> bool {
        let store = &self.0.public.parts().store;
        blob.proof.is_some()
            && blob.size > 0
            && blob.digest.is_of_content()
            && blob
                .repository()
                .is_some_and(|name| !store.is_sent_by(&name.registry, &blob.digest))
    }

    /// Proves a public manifest. A blob is proved when it is read.
    pub(crate) async fn demand_proof(
        &self,
        mut content: Descriptor,
        target: &ResolveTarget,
        caller: CallerKind,
        budget: &RequestBudget,
    ) -> Result<Descriptor, ResolveError> {
        let store = &self.0.public.parts().store;
        if let Some(demand) = &mut content.proof {
            demand.is_for_pod = caller == CallerKind::PublicOnly;
            demand.is_stale |= content.freshness == Freshness::Removed;
        }
        if let (Some(demand), Some(repository), Some(manifest), ResolveTarget::Manifest(reference)) = (
            content.proof,
            content.repository(),
            &content.manifest,
            target,
        ) && manifest.from != ServedFrom::Upstream
            && !is_manifest_proved(store, repository, &content.digest)
        {
            let proof = timeout_at(
                budget.deadline(),
                self.prove_manifest(repository, reference, &content.digest, budget),
            );
            let proof = proof
                .map(|proved| proved.unwrap_or(Err(ProofFailure::Unavailable)))
                .boxed();
            demand
                .meet(
                    self.presumed_wait(&content),
                    &store.senders(&content.digest),
                    proof,
                )
                .await
                .map_err(|failure| match failure {
                    ProofFailure::Refused => ResolveError::NotFound,
                    ProofFailure::Unavailable => ResolveError::Unavailable(
                        FailureCause::Other.with_detail("the registry has not sent the manifest"),
                    ),
                })?;
        }
        Ok(content)
    }

    /// `None` if the caller may get any bytes that have the blob's digest.
    pub(crate) fn proof_gate(&self, blob: &Descriptor) -> Option<Box<ProofGate>> {
        if !self.lacks_proof(blob) {
            return None;
        }
        let (service, plain, provenance) = (self.clone(), blob.clone(), Provenance::default());
        let blob = Descriptor {
            provenance: Some(provenance.clone()),
            ..blob.clone()
        };
        let proof = async move {
            service
                .may_send(&plain, &provenance.senders().unwrap_or_default())
                .await
        };
        Some(Box::new(ProofGate {
            blob,
            proof: proof.boxed().shared(),
        }))
    }

    /// Whether the caller may get the store's copy of a blob. Proves it if necessary.
    pub(crate) async fn may_send_stored(&self, blob: &Descriptor) -> bool {
        self.may_send(blob, &self.0.public.parts().store.senders(&blob.digest))
            .await
    }

    async fn may_send(&self, blob: &Descriptor, senders: &Senders) -> bool {
        let Some(demand) = blob.proof.filter(|_| self.lacks_proof(blob)) else {
            return true;
        };
        let proved = demand
            .meet(
                self.presumed_wait(blob),
                senders,
                self.prove_blob(blob, senders).boxed(),
            )
            .await;
        if let (Err(failure), Some(repository)) = (proved, blob.repository()) {
            tracing::warn!(source = %repository, digest = %blob.digest, ?failure, "held content is not served, because this registry has not sent it");
        }
        proved.is_ok()
    }

    pub fn set_private_in_runtime(&self, blobs: HashSet<Digest>) {
        *self.0.proofs.private_in_runtime.lock() = blobs;
    }

    /// Proves a file of the runtime, which all nodes can read afterwards. So no other node is
    /// trusted: the hash of the excerpt must match the file.
    pub fn prove_runtime_file<'a>(
        &'a self,
        repository: &'a Repository,
        digest: Digest,
        mut file: File,
        size: u64,
    ) -> BoxFuture<'a, Result<(), ProofFailure>> {
        Box::pin(async move {
            let store = &self.0.public.parts().store;
            if store.is_sent_by(&repository.registry, &digest) {
                return Ok(());
            }
            let request = ExcerptRequest {
                repository: repository.clone(),
                digest,
                size,
                is_whole: self.is_confidential(&digest),
            };
            let excerpt = self.excerpt_for_cluster(&request).await?;
            let range = request.range_at(excerpt.offset);
            let own = tokio::task::spawn_blocking(move || {
                file.seek(SeekFrom::Start(range.start)).ok()?;
                Some(
                    excerpts::hasher()
                        .update_reader(file.take(range.end - range.start))
                        .ok()?
                        .finalize()
                        .into(),
                )
            });
            excerpt.compare(own.await.ok().flatten())?;
            store.add_senders(&digest, &Senders::only(&repository.registry));
            Ok(())
        })
    }

    /// Proves a manifest that the look-up took from a node or a record that names no senders.
    async fn prove_manifest(
        &self,
        repository: &Repository,
        reference: &Reference,
        digest: &Digest,
        budget: &RequestBudget,
    ) -> Result<(), ProofFailure> {
        let parts = self.0.public.parts();
        if !self.is_proved_at_holders(repository, digest).await {
            let upstream = parts
                .upstreams
                .get(&repository.registry)
                .ok_or(ProofFailure::Unavailable)?
                .within(budget);
            let sent = upstream
                .manifest(&repository.name, reference, Access::Anonymous)
                .await?;
            // The tag has just moved.
            if sent.digest != *digest {
                upstream
                    .manifest(
                        &repository.name,
                        &Reference::Digest(*digest),
                        Access::Anonymous,
                    )
                    .await?;
            }
        }
        parts
            .store
            .add_senders(digest, &Senders::only(&repository.registry));
        Ok(())
    }

    /// `senders` are those of the bytes that the node has.
    async fn prove_blob(&self, blob: &Descriptor, senders: &Senders) -> Result<(), ProofFailure> {
        let (store, digest) = (&self.0.public.parts().store, blob.digest);
        let repository = blob.repository().ok_or(ProofFailure::Refused)?;
        // Before the comparison: a download may have wrong bytes, and a later one the right ones.
        let (download, is_stored) = (
            self.0.public.running(&digest),
            store.size_of(&digest) == Some(blob.size),
        );
        let request = ExcerptRequest {
            repository: repository.clone(),
            digest,
            size: blob.size,
            is_whole: senders.is_empty() || self.is_confidential(&digest),
        };
        if let Some(excerpt) = self.excerpt_unless_proved(&request).boxed().await? {
            let range = request.range_at(excerpt.offset);
            // A whole blob has matched its digest.
            if range != (0..blob.size)
                && let Err(failure) = excerpt.compare(self.hash_of_held(blob, range).await)
            {
                store.check(&digest).await;
                return Err(failure);
            }
        }
        let proved = Senders::only(&repository.registry);
        if is_stored {
            store.add_senders(&digest, &proved);
        } else if let Some(download) = download.filter(|it| it.geometry.size() == blob.size) {
            download.add_proved(&proved, store);
        }
        Ok(())
    }

    /// `None` if a runtime needs no proof for presumed content.
    fn presumed_wait(&self, content: &Descriptor) -> Option<Duration> {
        let is_silent = content.repository().is_some_and(|name| {
            self.0
                .resolver
                .upstreams()
                .get(&name.registry)
                .is_some_and(|upstream| upstream.status(Some(&name.name)).is_silent)
        });
        let wait = if is_silent {
            PRESUMED_WAIT_IN_OUTAGE
        } else {
            PRESUMED_WAIT
        };
        self.is_confidential(&content.digest).then_some(wait)
    }

    fn is_confidential(&self, digest: &Digest) -> bool {
        self.is_imported_or_private(digest)
            || self.0.proofs.private_in_runtime.lock().contains(digest)
    }

    /// Whether the content is imported, or in the store for private content.
    pub fn is_imported_or_private(&self, digest: &Digest) -> bool {
        self.0.public.parts().store.listed(digest).is_some()
            || self.private_size_of(digest).is_some()
    }

    /// `None` if a node has the proof. In an outage a slow holder may have the only one, so its
    /// answer counts for as long as the registry has given none.
    async fn excerpt_unless_proved(
        &self,
        request: &ExcerptRequest,
    ) -> Result<Option<Excerpt>, ProofFailure> {
        let is_proved = self
            .ask_holders_for_proof(&request.repository, &request.digest)
            .shared();
        let store = &self.0.public.parts().store;
        // During the search, another request may have completed the same proof on this node.
        if timeout(timeouts::HOLDER_QUERY, is_proved.clone()).await == Ok(true)
            || store.is_sent_by(&request.repository.registry, &request.digest)
        {
            return Ok(None);
        }
        let excerpt = tokio::select! {
            true = is_proved.clone() => return Ok(None),
            excerpt = self.excerpt_for_cluster(request) => excerpt,
        };
        match excerpt {
            Err(ProofFailure::Unavailable) if is_proved.await => Ok(None),
            excerpt => excerpt.map(Some),
        }
    }

    async fn is_proved_at_holders(&self, repository: &Repository, digest: &Digest) -> bool {
        let search = self.ask_holders_for_proof(repository, digest);
        timeout(timeouts::HOLDER_QUERY, search).await == Ok(true)
    }

    fn ask_holders_for_proof<'a>(
        &'a self,
        repository: &'a Repository,
        digest: &'a Digest,
    ) -> BoxFuture<'a, bool> {
        let parts = self.0.public.parts();
        Box::pin(async move {
            let key = repository_key(repository);
            let (of_content, of_records) =
                tokio::join!(parts.swarm.find(digest), parts.swarm.find(&key));
            let mut asked = HashSet::from([parts.swarm.me().id.clone()]);
            let holders = [of_content, self.owners_of(repository), of_records].into_iter();
            let holders = holders.flat_map(|hosts| hosts.into_iter().take(MAX_HOLDERS_ASKED));
            let holders = Vec::from_iter(holders.filter(|host| asked.insert(host.id.clone())));
            let mut answers: FuturesUnordered<_> = holders
                .iter()
                .map(|host| parts.peers.senders(host, digest))
                .collect();
            while let Some(answer) = answers.next().await {
                if answer.is_ok_and(|header| {
                    stated_senders(header.as_ref(), &parts.store, digest)
                        .contains(&repository.registry)
                }) {
                    return true;
                }
            }
            false
        })
    }

    async fn hash_of_held(&self, blob: &Descriptor, range: Range<u64>) -> Option<ExcerptHash> {
        let opened = self.open_with_store(blob, vec![range], ClientKind::Verifying, Instant::now());
        let (mut chunks, mut hasher) = (into_chunks(opened.await.ok()?.0), excerpts::hasher());
        while let Some(chunk) = chunks.try_next().await.ok()? {
            hasher.update(&chunk);
        }
        Some(hasher.finalize().into())
    }
}
