//! Manifest and blob requests to one endpoint: a registry, or one of its mirrors.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RepositoryName};
use darner_service::telemetry::with_causes;
use http::header::{ACCEPT, CONTENT_RANGE, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::error::{UpstreamFault, is_verdict};
use super::forward::{self, ForwardedParts};
use super::health::EndpointHealth;
use super::metrics::UpstreamRequestKind;
use super::requester::{
    BlobDownload, OutgoingRegistryRequest, RegistryRequester, RequestCredentials, UpstreamResponse,
};
use super::timeouts::UpstreamRetryPolicy;
use super::validate::{self, blob_range, content_length, content_range};
use super::{Access, FetchedManifest, ManifestHead};

/// Every form of a manifest that a client may want, so that upstream converts nothing.
pub const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
     application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.docker.distribution.manifest.v2+json, \
     */*";

/// Memory limit for manifests fetched in place of a `HEAD`, which are kept for the `GET` that follows.
const MAX_CACHED_BYTES: u64 = 16 << 20;
const MANIFEST_CACHE_TTL: Duration = Duration::from_secs(60);
/// How many media types are cached for manifests that the registry sends without one.
const MAX_TYPES: u64 = 10_000;
const MEDIA_TYPE_TTL: Duration = Duration::from_secs(24 * 60 * 60);

const MAX_WARNINGS: u64 = 1000;
const WARNING_TTL: Duration = Duration::from_secs(60 * 60);

/// The registry itself, or a mirror of it.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) requester: RegistryRequester,
    /// Whether it is one of the registry's `mirrors`.
    is_cache: bool,
    health: Mutex<EndpointHealth>,
    /// Whether its last answer about a tag was marked as stale.
    has_sent_stale_tags: AtomicBool,
    /// Manifests fetched in place of a `HEAD`.
    known: LazyCache<(RepositoryName, Access, Digest), FetchedManifest>,
    types: LazyCache<Digest, String>,
    /// The last `Warning` header of each repository, such as a deprecation notice.
    warnings: LazyCache<RepositoryName, HeaderValue>,
}

/// The manifest whose [referrers](super::referrers) the reference stands for.
fn subject_of(reference: &Reference) -> Option<Digest> {
    match reference {
        Reference::Tag(tag) => super::referrers_subject(tag),
        Reference::Digest(_) => None,
    }
}

impl Endpoint {
    pub(super) fn new(requester: RegistryRequester) -> Self {
        Self {
            requester,
            is_cache: false,
            health: Mutex::default(),
            has_sent_stale_tags: AtomicBool::new(false),
            known: LazyCache::sized(
                MAX_CACHED_BYTES,
                |_, manifest: &FetchedManifest| manifest.bytes.len(),
                Some(MANIFEST_CACHE_TTL),
            ),
            types: LazyCache::expiring(MAX_TYPES, MEDIA_TYPE_TTL),
            warnings: LazyCache::expiring(MAX_WARNINGS, WARNING_TTL),
        }
    }

    pub(super) fn of_cache(requester: RegistryRequester) -> Self {
        Self {
            is_cache: true,
            ..Self::new(requester)
        }
    }

    /// False while backing off after a failure, or while the host is cut off.
    pub(super) fn is_up(&self) -> bool {
        let health = self.health.lock();
        health.is_up(Instant::now()) && !self.requester.transport.contacts.is_cut_off()
    }

    pub(super) fn record_health(&self, failed: bool) {
        let mut health = self.health.lock();
        health.record_health(Instant::now(), failed);
    }

    /// Records a failure for a request that was sent at `sent_at` and abandoned, unless a response has arrived since.
    pub(super) fn given_up(&self, sent_at: Instant) {
        let mut health = self.health.lock();
        if !health.has_answered_since(sent_at) {
            health.record_health(Instant::now(), true);
        }
    }

    /// Records a result. Any response but a server error shows that the endpoint is up.
    pub(super) fn record_result<T>(&self, result: &Result<T, UpstreamFault>) {
        match result {
            // A probe ends that, and a backoff would outlast it.
            Err(_) if self.requester.transport.contacts.is_cut_off() => {}
            Ok(_) => self.record_health(false),
            Err(UpstreamFault::Status(status)) if !status.is_server_error() => {
                self.record_health(false)
            }
            // The limit may be an old one, which has kept this request from being sent.
            Err(UpstreamFault::Limited(_)) if self.has_responded_since_failure() => {
                self.record_health(false)
            }
            Err(fault) if fault.is_unreachable() => self.record_health(true),
            Err(_) => {}
        }
    }

    fn has_responded_since_failure(&self) -> bool {
        let responded_at = self.requester.transport.contacts.responded_at();
        responded_at.is_some_and(|at| self.health.lock().has_failed_before(at))
    }

    /// Resolves a reference with `HEAD`. Falls back to `GET` if `HEAD` fails or lacks headers. The registry's refusal is final,
    /// while some caches refuse `HEAD` for what they have not fetched yet.
    pub(super) async fn head_manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        access: Access,
        retry_policy: UpstreamRetryPolicy,
    ) -> Result<ManifestHead, UpstreamFault> {
        // Only the list itself has a digest.
        if subject_of(reference).is_some() {
            return Ok(ManifestHead {
                digest: None,
                media_type: String::new(),
                size: None,
            });
        }
        let ask = self.ask_manifest(repository, reference, access, retry_policy);
        let from_headers = match self.requester.ask(&ask.head()).await {
            Ok(answer) => {
                self.refuse_stale(reference, &answer.headers, retry_policy)?;
                self.record_warning(repository, &answer.headers).await;
                validate::head(reference, &answer.headers)
            }
            Err(fault) if fault.should_try_get() && (self.is_cache || !fault.is_verdict()) => None,
            Err(fault) => return Err(fault),
        };
        if let Some(from_headers) = from_headers {
            if !from_headers.media_type.is_empty() {
                return Ok(from_headers);
            }
            if let Some(digest) = &from_headers.digest
                && let Some(media_type) = self.types.get(digest).await
            {
                return Ok(ManifestHead {
                    media_type,
                    ..from_headers
                });
            }
        }
        let read = self.read(repository, reference, access, retry_policy);
        let read = Box::pin(read).await?;
        let head = ManifestHead {
            digest: Some(read.digest),
            media_type: read.media_type.clone(),
            size: Some(read.bytes.len() as u64),
        };
        let key = (repository.clone(), access, read.digest);
        self.known.insert(key, read).await;
        Ok(head)
    }

    /// A manifest. One that [`Endpoint::head_manifest`] had to read a moment ago is not asked for again.
    pub(super) async fn manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        access: Access,
        retry_policy: UpstreamRetryPolicy,
    ) -> Result<FetchedManifest, UpstreamFault> {
        if let Some(subject) = subject_of(reference) {
            // A cache lists only the referrers that it has fetched.
            if self.is_cache {
                return Err(UpstreamFault::Status(StatusCode::NOT_FOUND));
            }
            return Box::pin(self.read_referrers(repository, &subject, retry_policy)).await;
        }
        if let Reference::Digest(digest) = reference {
            let key = (repository.clone(), access, *digest);
            if let Some(read) = self.known.remove(&key).await {
                return Ok(read);
            }
        }
        let read = Box::pin(self.read(repository, reference, access, retry_policy)).await;
        // The operator's account may be allowed more requests for public content.
        let on_account = access == Access::Anonymous && self.requester.has_credentials();
        match read {
            Err(fault) if on_account && fault.is_limit() => {
                let head =
                    Box::pin(self.head_manifest(repository, reference, access, retry_policy)).await;
                let Some(public) = head.ok().and_then(|head| head.digest) else {
                    return Err(fault);
                };
                // By digest, since a tag may mean another manifest for the account.
                let public = Reference::Digest(public);
                Box::pin(self.read(repository, &public, Access::Configured, retry_policy)).await
            }
            read => read,
        }
    }

    pub(super) async fn read(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        access: Access,
        retry_policy: UpstreamRetryPolicy,
    ) -> Result<FetchedManifest, UpstreamFault> {
        let ask = self.ask_manifest(repository, reference, access, retry_policy);
        let UpstreamResponse { headers, body, .. } = self.requester.ask(&ask).await?;
        self.refuse_stale(reference, &headers, retry_policy)?;
        self.record_warning(repository, &headers).await;
        let manifest = validate::manifest(reference, &headers, body).await?;
        if validate::header_manifest_type(&headers).is_none() {
            let media_type = manifest.media_type.clone();
            self.types.insert(manifest.digest, media_type).await;
        }
        Ok(manifest)
    }

    /// An anonymous `GET` of a manifest, whose refusal is kept for the client.
    pub(super) async fn read_for_client(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Result<FetchedManifest, ForwardedParts>, UpstreamFault> {
        let (requester, access) = (&self.requester, Access::Anonymous);
        let name = requester.transport.origin.repository(repository);
        let ask = OutgoingRegistryRequest {
            identity: RequestCredentials::OwnForClient(requester.tokens.key(&name, access)),
            ..self.ask_manifest(repository, reference, access, UpstreamRetryPolicy::LAST)
        };
        let answer = requester.ask(&ask).await?;
        match answer.status {
            status if status.is_success() => {
                validate::manifest(reference, &answer.headers, answer.body)
                    .await
                    .map(Ok)
            }
            status if is_verdict(status) => forward::passed(requester, answer).map(Err),
            status => Err(UpstreamFault::Status(status)),
        }
    }

    /// Fails for a tag that a cache has marked as stale, unless the request accepts that.
    fn refuse_stale(
        &self,
        reference: &Reference,
        headers: &HeaderMap,
        retry_policy: UpstreamRetryPolicy,
    ) -> Result<(), UpstreamFault> {
        if let Reference::Tag(_) = reference {
            let is_stale = validate::is_stale(headers, self.is_cache);
            self.has_sent_stale_tags.store(is_stale, Ordering::Relaxed);
            if is_stale && !retry_policy.accepts_stale {
                return Err(UpstreamFault::StaleCache);
            }
        }
        Ok(())
    }

    pub(super) fn has_sent_stale_tags(&self) -> bool {
        self.has_sent_stale_tags.load(Ordering::Relaxed)
    }

    async fn record_warning(&self, repository: &RepositoryName, headers: &HeaderMap) {
        match validate::warning(headers) {
            Some(warning) => self.warnings.insert(repository.clone(), warning).await,
            None => self.warnings.invalidate(repository).await,
        }
    }

    /// The registry's last warning about a repository, as a header.
    pub(super) async fn warning(&self, repository: &RepositoryName) -> Option<HeaderValue> {
        self.warnings.get(repository).await
    }

    fn ask_manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        access: Access,
        retry_policy: UpstreamRetryPolicy,
    ) -> OutgoingRegistryRequest {
        let rest = format!("manifests/{reference}");
        self.ask_manifest_at(repository, &rest, access, retry_policy)
    }

    /// `rest` is the path after the repository.
    pub(super) fn ask_manifest_at(
        &self,
        repository: &RepositoryName,
        rest: &str,
        access: Access,
        retry_policy: UpstreamRetryPolicy,
    ) -> OutgoingRegistryRequest {
        let ask = self.ask(
            UpstreamRequestKind::Manifest,
            repository,
            rest,
            access,
            retry_policy,
        );
        ask.with_header(ACCEPT, HeaderValue::from_static(MANIFEST_TYPES))
    }

    /// Gets a blob's size with `HEAD`, else with a `GET` of the first byte, else with a `GET` of the whole blob. The
    /// inner error is the registry's own 403, whose body has the reason.
    pub(super) async fn head_blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        access: Access,
        retry_policy: UpstreamRetryPolicy,
    ) -> Result<Result<u64, ForwardedParts>, UpstreamFault> {
        let rest = format!("blobs/{digest}");
        let ask = || {
            self.ask(
                UpstreamRequestKind::Blob,
                repository,
                &rest,
                access,
                retry_policy,
            )
        };
        let first_byte = ask().with_header(RANGE, HeaderValue::from_static("bytes=0-0"));
        let mut whole = ask();
        for ask in [ask().head(), first_byte] {
            match self.requester.ask(&ask).await {
                Ok(answer) => {
                    if let Some(size) = total(&answer) {
                        return Ok(Ok(size));
                    }
                }
                Err(UpstreamFault::Status(StatusCode::FORBIDDEN)) if !self.is_cache => {
                    let name = self.requester.transport.origin.repository(repository);
                    let key = self.requester.tokens.key(&name, access);
                    whole.identity = RequestCredentials::OwnForClient(key);
                }
                Err(fault) if ask.method == Method::HEAD && fault.should_try_get() => {}
                Err(fault) if fault.should_try_whole_blob(&(0..1)) && !fault.is_missing() => {}
                Err(fault) => return Err(fault),
            }
        }
        let answer = self.requester.ask(&whole).await?;
        match answer.status {
            status if status.is_success() => total(&answer)
                .map(Ok)
                .ok_or(UpstreamFault::InvalidResponse("a blob without a size")),
            StatusCode::FORBIDDEN => forward::passed(&self.requester, answer).map(Err),
            status => Err(UpstreamFault::Status(status)),
        }
    }

    /// Builds a request for `range` of a blob of `size` bytes.
    pub(super) fn ask_blob(
        &self,
        (repository, digest, size): (&RepositoryName, &Digest, u64),
        range: &Range<u64>,
        (access, download): (Access, &BlobDownload),
        retry_policy: UpstreamRetryPolicy,
    ) -> Result<OutgoingRegistryRequest, UpstreamFault> {
        let rest = format!("blobs/{digest}");
        let outgoing = OutgoingRegistryRequest {
            download: Some(download.clone()),
            ..self.ask(
                UpstreamRequestKind::Blob,
                repository,
                &rest,
                access,
                retry_policy,
            )
        };
        if *range == (0..size) {
            Ok(outgoing)
        } else {
            Ok(outgoing.with_header(RANGE, range_header(range, size)?))
        }
    }

    /// Sends a request from [`Endpoint::ask_blob`]. If the range is refused, falls back to the whole blob as clients
    /// do.
    pub(super) async fn blob(
        &self,
        mut outgoing: OutgoingRegistryRequest,
        range: &Range<u64>,
        size: u64,
    ) -> Result<(bool, Range<u64>, UpstreamResponse), UpstreamFault> {
        let part = self.opened(&outgoing, range, size).await;
        match part {
            Err(fault)
                if outgoing.headers.contains_key(RANGE) && fault.should_try_whole_blob(range) =>
            {
                let registry = self.requester.transport.registry();
                tracing::debug!(%registry, fault = %with_causes(&fault), "range request refused; requesting the whole blob");
                outgoing.headers.remove(RANGE);
                // If that fails too, the first error is the more useful one.
                self.opened(&outgoing, range, size).await.map_err(|_| fault)
            }
            part => part,
        }
    }

    async fn opened(
        &self,
        outgoing: &OutgoingRegistryRequest,
        range: &Range<u64>,
        size: u64,
    ) -> Result<(bool, Range<u64>, UpstreamResponse), UpstreamFault> {
        let answer = self.requester.ask(outgoing).await?;
        // With a client's credentials, a denial arrives as a response and not as an error.
        if !answer.status.is_success() {
            return Err(UpstreamFault::Status(answer.status));
        }
        let (ranged, range) = blob_range(answer.status, &answer.headers, range, size)?;
        Ok((ranged, range, answer))
    }

    fn ask(
        &self,
        kind: UpstreamRequestKind,
        repository: &RepositoryName,
        rest: &str,
        access: Access,
        retry_policy: UpstreamRetryPolicy,
    ) -> OutgoingRegistryRequest {
        let origin = &self.requester.transport.origin;
        let repository = origin.repository(repository);
        OutgoingRegistryRequest {
            method: Method::GET,
            url: origin.url(&repository, rest, None),
            headers: HeaderMap::new(),
            kind,
            identity: self.requester.own(&repository, access),
            download: None,
            retry_policy,
        }
    }
}

fn range_header(range: &Range<u64>, size: u64) -> Result<HeaderValue, UpstreamFault> {
    if range.start >= range.end || range.end > size {
        return Err(UpstreamFault::InvalidResponse(
            "nothing: the range asked for is not within the blob",
        ));
    }
    let text = format!("bytes={}-{}", range.start, range.end - 1);
    HeaderValue::try_from(text)
        .map_err(|_| UpstreamFault::InvalidResponse("nothing: the range fits in no header"))
}

/// A blob's size from an answer to a request for it, or for its first byte.
fn total(answer: &UpstreamResponse) -> Option<u64> {
    if answer.status != StatusCode::PARTIAL_CONTENT {
        return content_length(&answer.headers);
    }
    let range = answer.headers.get(CONTENT_RANGE)?.to_str().ok()?;
    content_range(range)?.1
}
