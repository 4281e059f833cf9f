//! Asks the registry about a repository, anonymously and for the whole cluster, and records its answers.
//!
//! Any successful anonymous request for content also confirms that the repository is public.

use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_service::clock::now_ms;
use darner_service::telemetry::with_causes;
use tokio::time::Instant;

use super::answer::{LookupAnswer, PublicContent, digest_of};
use super::records::StalenessLimit;
use super::{LookupKind, Resolver, freshness};
use crate::content::downloads::ServedFrom;
use crate::sources::upstream::{
    Access, FetchedManifest, Upstream, UpstreamError, UpstreamErrorKind, declared_media_type,
};

/// Asks upstream about `target`, even if a fresh record exists.
pub(super) async fn ask(
    resolver: &Resolver,
    repository: &Repository,
    target: &ResolveTarget,
) -> LookupAnswer {
    let Some(lookup) = UpstreamLookup::of(resolver, repository) else {
        let registry = &repository.registry;
        let detail = format!("{registry} is not configured on the node that was asked");
        return LookupAnswer::Unavailable(FailureCause::Other.with_detail(detail));
    };
    if lookup.is_missing(target).await {
        return LookupAnswer::NotFound;
    }
    let requested_ms = now_ms();
    match lookup.ask(target).await {
        Ok(LookupAnswer::Found(found)) => {
            resolver.reinstate(repository, target, &found.digest, requested_ms);
            LookupAnswer::Found(found)
        }
        Ok(answer) => answer,
        Err(error) => lookup.refused(target, &error, requested_ms).await,
    }
}

struct UpstreamLookup<'a> {
    resolver: &'a Resolver,
    upstream: Upstream,
    repository: &'a Repository,
}

impl<'a> UpstreamLookup<'a> {
    /// `None` if the registry is not configured on this node.
    fn of(resolver: &'a Resolver, repository: &'a Repository) -> Option<Self> {
        Some(Self {
            resolver,
            upstream: resolver.inner.upstreams.get(&repository.registry)?,
            repository,
        })
    }

    /// Whether `target` may still be served after upstream has removed it. Then "not found" is cached, or every pull on
    /// every node would ask again. It is not cached for an unknown tag: a client may be waiting for its push.
    async fn is_kept(&self, target: &ResolveTarget) -> bool {
        let keeps = !self.upstream.keep_removed().is_zero();
        let held = self
            .resolver
            .held(self.repository, target, StalenessLimit::Removed);
        keeps && (digest_of(target).is_some() || held.await.is_some())
    }

    /// Whether a "not found" for `target` is cached.
    async fn is_missing(&self, target: &ResolveTarget) -> bool {
        let missing = &self.resolver.inner.missing;
        let missed = missing
            .get(&(self.repository.clone(), target.clone()))
            .await;
        missed.is_some_and(|missed| missed.elapsed() < self.upstream.tag_ttl())
    }

    async fn ask(&self, target: &ResolveTarget) -> Result<LookupAnswer, UpstreamError> {
        match target {
            ResolveTarget::Manifest(Reference::Tag(tag)) => self.tag(tag).await,
            ResolveTarget::Manifest(Reference::Digest(digest)) => {
                self.manifest(digest).await.map(LookupAnswer::Found)
            }
            ResolveTarget::Blob(digest) => self.blob(digest).await.map(LookupAnswer::Found),
        }
    }

    async fn refused(
        &self,
        target: &ResolveTarget,
        error: &UpstreamError,
        requested_ms: u64,
    ) -> LookupAnswer {
        let (resolver, repository) = (self.resolver, self.repository);
        let (answer, outdates) = match error.kind() {
            UpstreamErrorKind::Denied => resolver.denied(repository, target, requested_ms).await,
            UpstreamErrorKind::NotFound => {
                if self.is_kept(target).await {
                    let key = (repository.clone(), target.clone());
                    resolver.inner.missing.insert(key, Instant::now()).await;
                }
                let outdates = resolver.withdraw(repository, target, requested_ms).await;
                (LookupAnswer::NotFound, outdates)
            }
            UpstreamErrorKind::Unavailable | UpstreamErrorKind::Invalid => {
                tracing::warn!(source = %repository, error = %with_causes(error), "upstream cannot be asked about a repository");
                let failure = error.failure_cause().with_detail(error.to_string());
                (LookupAnswer::Unavailable(failure), false)
            }
        };
        if outdates {
            resolver.announce_withdrawal(repository, target).await;
        }
        answer
    }

    /// One `HEAD` for all nodes; the manifest itself is read only if it is not held.
    async fn tag(&self, tag: &Tag) -> Result<LookupAnswer, UpstreamError> {
        let requested_ms = now_ms();
        let reference = Reference::Tag(tag.clone());
        let repository = &self.repository.name;
        let head = self
            .upstream
            .head_manifest(repository, &reference, Access::Anonymous)
            .await?;
        let answer = match head.digest {
            Some(digest) => {
                self.public(requested_ms);
                self.manifest_by_digest(&digest, &head.media_type).await
            }
            None => LookupAnswer::NotFound,
        };
        // Old registries send no digest, and some answer `HEAD` with a digest that they do not have. Then the manifest
        // is fetched by its tag.
        let answer = match answer {
            LookupAnswer::NotFound => {
                let read = self
                    .upstream
                    .manifest(repository, &reference, Access::Anonymous)
                    .await?;
                LookupAnswer::Found(self.read(read, requested_ms).await)
            }
            answer => answer,
        };
        let LookupAnswer::Found(found) = answer else {
            return Ok(answer);
        };
        let records = &self.resolver.inner.records;
        records.keep_tag(self.repository, tag, found.digest, requested_ms);
        let target = ResolveTarget::Manifest(Reference::Tag(tag.clone()));
        self.resolver
            .replicate_to_next_seed(self.repository, &target);
        let age_ms = now_ms().saturating_sub(requested_ms);
        Ok(LookupAnswer::Found(PublicContent { age_ms, ..found }))
    }

    /// Gets the manifest for a digest that upstream has just returned.
    async fn manifest_by_digest(&self, digest: &Digest, media_type: &str) -> LookupAnswer {
        if let Some(found) = self.held_manifest(digest, media_type).await {
            return LookupAnswer::Found(found);
        }
        if let Some(found) = self
            .resolver
            .manifest_from_mirror(self.repository, digest)
            .await
        {
            return LookupAnswer::Found(found);
        }
        let target = ResolveTarget::Manifest(Reference::Digest(*digest));
        let lookup = LookupKind::Upstream.of(self.repository, &target);
        self.resolver.join(lookup, Instant::now()).await
    }

    async fn manifest(&self, digest: &Digest) -> Result<PublicContent, UpstreamError> {
        let requested_ms = now_ms();
        let reference = Reference::Digest(*digest);
        let repository = &self.repository.name;
        // The bytes are held; upstream only has to confirm that they belong to this repository.
        if self.resolver.inner.records.holds_manifest(digest) {
            let head = self
                .upstream
                .head_manifest(repository, &reference, Access::Anonymous)
                .await?;
            self.public(requested_ms);
            if let Some(found) = self.held_manifest(digest, &head.media_type).await {
                return Ok(found);
            }
        }
        let read = self
            .upstream
            .manifest(repository, &reference, Access::Anonymous)
            .await?;
        Ok(self.read(read, requested_ms).await)
    }

    async fn blob(&self, digest: &Digest) -> Result<PublicContent, UpstreamError> {
        let requested_ms = now_ms();
        let size = self
            .upstream
            .head_blob(&self.repository.name, digest, Access::Anonymous)
            .await?;
        self.public(requested_ms);
        let records = &self.resolver.inner.records;
        if records
            .linked(self.repository, digest)
            .is_none_or(|link| link.size != size)
        {
            records.keep_blob(self.repository, digest, size);
        }
        Ok(PublicContent {
            digest: *digest,
            media_type: String::new(),
            size,
            content: bytes::Bytes::new(),
            from: ServedFrom::Upstream,
            age_ms: now_ms().saturating_sub(requested_ms),
            public_ms: freshness::public_left(now_ms().saturating_sub(requested_ms), false),
            stale: false,
        })
    }

    /// Held bytes that upstream says are a manifest of this repository.
    async fn held_manifest(&self, digest: &Digest, media_type: &str) -> Option<PublicContent> {
        let records = &self.resolver.inner.records;
        let content = records.bytes(digest).await?;
        let media_type = declared_media_type(&content).unwrap_or_else(|| media_type.to_owned());
        records
            .keep_manifest(self.repository, digest, &media_type, &content)
            .await;
        Some(PublicContent {
            digest: *digest,
            media_type,
            size: content.len() as u64,
            content,
            from: ServedFrom::Store,
            age_ms: 0,
            public_ms: records.public_left(self.repository),
            stale: false,
        })
    }

    /// Records a manifest that upstream has just sent.
    async fn read(&self, manifest: FetchedManifest, requested_ms: u64) -> PublicContent {
        self.public(requested_ms);
        let records = &self.resolver.inner.records;
        records
            .keep_manifest(
                self.repository,
                &manifest.digest,
                &manifest.media_type,
                &manifest.bytes,
            )
            .await;
        let age_ms = now_ms().saturating_sub(requested_ms);
        PublicContent {
            digest: manifest.digest,
            media_type: manifest.media_type,
            size: manifest.bytes.len() as u64,
            content: manifest.bytes,
            from: ServedFrom::Upstream,
            age_ms,
            public_ms: freshness::public_left(age_ms, false),
            stale: false,
        }
    }

    fn public(&self, requested_ms: u64) {
        self.resolver.keep_public(self.repository, requested_ms);
    }
}
