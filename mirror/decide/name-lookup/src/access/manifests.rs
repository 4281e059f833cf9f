//! Checks access to a manifest, and reads private manifests from the store or from upstream.
//!
//! The check is the client's own `HEAD` or `GET`. Its answer is recorded only once the manifest
//! turns out not to be public.

use std::time::Duration;

use bytes::Bytes;
use darner_mirror_store::{LinkRecord, RecordsToRemove, TagRecord};
use darner_mirror_upstream::{Access, MAX_MANIFEST, Upstream, content_length};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{FailureCause, ResolveTarget};
use darner_service::clock::now_ms;
use http::{HeaderMap, Method, header};
use tokio::time::{Instant, timeout};

use super::checker::{AccessChecker, AccessRequest, GrantedContent, KnownContent, OwnAnswer};
use super::links::LinkEvidence;
use super::log_store_failure;
use crate::names::{digest_of, links};
use crate::served_from::{ManifestBytes, ServedFrom};

/// A forwarded manifest is in memory already, and only a bandwidth limit delays it.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// A client waits meanwhile, and the registry has just answered it.
const PUBLIC_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

impl AccessChecker {
    pub(super) async fn ask_for_manifest(
        &self,
        upstream: &Upstream,
        request: AccessRequest,
    ) -> OwnAnswer {
        let method = if request.is_head || upstream.head_proves_access() {
            Method::HEAD
        } else {
            Method::GET
        };
        let answer = self.request_manifest(upstream, request, method).await;
        answer.map_or_else(|other| other, OwnAnswer::Granted)
    }

    async fn request_manifest(
        &self,
        upstream: &Upstream,
        request: AccessRequest,
        method: Method,
    ) -> Result<Box<GrantedContent>, OwnAnswer> {
        let (requested_ms, is_get) = (now_ms(), method == Method::GET);
        let response = upstream.forward(request.to_forwarded(method)).await;
        let response = self.successful(&request, response).await?;
        let known =
            described_by(&response.headers, &request.target).ok_or(OwnAnswer::Undescribed)?;
        let mut manifest = None;
        if is_get {
            let bytes = response
                .document(MAX_MANIFEST, Instant::now() + BODY_TIMEOUT)
                .await;
            manifest = Some(bytes.ok_or(OwnAnswer::Outage(FailureCause::InvalidResponse))?);
        }
        Ok(Box::new(GrantedContent {
            was_linked: self
                .access()
                .links()
                .get(&request.repository, &known.digest)
                .is_some(),
            hides_public: false,
            request,
            known,
            requested_ms: Some(requested_ms),
            manifest,
        }))
    }

    /// Records that a manifest is private content which the client may read. A `HEAD` gets the
    /// bytes only if they are held: the registry may count or refuse a `GET` that the client has
    /// not sent.
    pub async fn private_manifest(
        &self,
        upstream: &Upstream,
        mut granted: Box<GrantedContent>,
    ) -> Result<ManifestBytes, OwnAnswer> {
        self.record(upstream, &granted).await;
        let (repository, digest) = (granted.request.repository.clone(), granted.known.digest);
        let held = match granted.manifest {
            Some(_) => None,
            None => self.held_manifest(&repository, &digest).await,
        };
        let needs_bytes = !granted.request.is_head || granted.known.link.size == 0;
        if needs_bytes && granted.manifest.is_none() && held.is_none() {
            if granted.known.link.size > MAX_MANIFEST as u64 {
                return Err(OwnAnswer::Outage(FailureCause::TooLarge));
            }
            let target = granted.request.target.by_digest(digest);
            granted = self
                .request_manifest(
                    upstream,
                    AccessRequest {
                        target,
                        ..granted.request
                    },
                    Method::GET,
                )
                .await?;
            self.record(upstream, &granted).await;
        }
        let from = if held.is_some() {
            ServedFrom::Store
        } else {
            ServedFrom::Upstream
        };
        let bytes = held.or(granted.manifest).unwrap_or_default();
        let listed = links(&bytes);
        if let Some(key) = self.outage_key(&granted.request) {
            let access = self.access();
            access
                .grants()
                .extend(access.now(), key, digest, listed.iter().map(|it| it.0));
        }
        for (digest, link) in listed
            .into_iter()
            .filter(|_| !upstream.head_proves_access())
        {
            self.listed
                .insert((repository.clone(), digest), link.size)
                .await;
        }
        Ok(ManifestBytes {
            media_type: granted.known.link.media_type,
            bytes,
            from,
        })
    }

    /// Removes a tag's private record of `digest`, since the tag resolves to that digest for all
    /// clients. If the registry gives all accounts the same, any other digest is outdated too, and
    /// an outage must not bring it back.
    pub fn tag_is_public(
        &self,
        upstream: &Upstream,
        repository: &Repository,
        target: &ResolveTarget,
        digest: Digest,
    ) {
        if let ResolveTarget::Manifest(Reference::Tag(tag)) = target
            && let Some(recorded) = self.tagged(repository, target)
            && (recorded == digest || upstream.is_same_for_all())
        {
            let tags = vec![(repository.clone(), tag.clone())];
            log_store_failure(self.access().store().forget(&RecordsToRemove {
                tags,
                links: Vec::new(),
            }));
        }
    }

    /// An account that was given `old` under the tag is now shown the public image, so an outage
    /// must not bring `old` back.
    ///
    /// `old` may be public too, if it was pulled while anonymous clients were rate limited. Then
    /// its record is removed. Otherwise other accounts may still be shown `old`. The record is then
    /// only withdrawn, so they do not get the public image.
    pub async fn outdate_tag(
        &self,
        upstream: &Upstream,
        (repository, target): (&Repository, &ResolveTarget),
        old: Digest,
    ) {
        let (moved_ms, reference) = (now_ms(), Reference::Digest(old));
        let head = upstream.head_manifest(&repository.name, &reference, Access::Anonymous);
        if matches!(timeout(PUBLIC_CHECK_TIMEOUT, head).await, Ok(Ok(_))) {
            self.tag_is_public(upstream, repository, target, old);
        } else {
            let store = self.access().store();
            store.withdraw(repository, Some(target), moved_ms).await;
        }
    }

    /// Reads a manifest from the store if it is linked to the repository.
    async fn held_manifest(&self, repository: &Repository, digest: &Digest) -> Option<Bytes> {
        let _permit = self.access().links().open(repository, digest)?;
        let content = self.access().store().get(digest);
        content
            .filter(|content| content.size() <= MAX_MANIFEST as u64)?
            .read_verified()
            .await
            .ok()
    }

    /// The contents that a manifest lists are not linked, since it can list anything.
    async fn record(&self, upstream: &Upstream, granted: &GrantedContent) {
        let GrantedContent {
            request,
            known,
            manifest,
            ..
        } = granted;
        let Some(requested_ms) = granted.requested_ms else {
            return;
        };
        let (repository, digest) = (&request.repository, known.digest);
        let (store, links) = (self.access().store(), self.access().links());
        self.record_grant(
            request,
            digest,
            manifest.is_some() || upstream.head_proves_access(),
            requested_ms,
        );
        // The digest of a signed manifest of Docker's schema 1 is not that of its bytes.
        let bytes = manifest.as_ref().filter(|bytes| digest.matches(bytes));
        let evidence = if bytes.is_some() {
            LinkEvidence::Bytes
        } else {
            LinkEvidence::Word
        };
        if links.add(repository, &digest, &known.link, evidence)
            && let Some(bytes) = bytes.filter(|_| store.size_of(&digest).is_none())
            && let Some(_permit) = links.open(repository, &digest)
        {
            log_store_failure(store.put(&digest, bytes.clone()).await);
        }
        if let ResolveTarget::Manifest(Reference::Tag(tag)) = &request.target {
            let record = TagRecord {
                digest,
                checked_ms: now_ms(),
            };
            log_store_failure(store.set_tag(repository, tag, &record));
            if granted.hides_public {
                log_store_failure(store.set_tag_hides_public((repository, tag), &digest));
            }
        }
    }
}

/// Reads the description of a manifest from upstream's response.
fn described_by(headers: &HeaderMap, target: &ResolveTarget) -> Option<KnownContent> {
    let named = || {
        headers
            .get("docker-content-digest")?
            .to_str()
            .ok()?
            .parse()
            .ok()
    };
    let media_type = headers
        .get(header::CONTENT_TYPE)?
        .to_str()
        .ok()?
        .split(';')
        .next()?
        .trim();
    let link = LinkRecord {
        manifest: true,
        media_type: (1..=255)
            .contains(&media_type.len())
            .then(|| media_type.to_owned())?,
        size: content_length(headers).unwrap_or_default(),
    };
    Some(KnownContent {
        digest: digest_of(target).copied().or_else(named)?,
        link,
    })
}
