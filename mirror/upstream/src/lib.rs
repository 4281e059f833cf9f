//! The guarded client for upstream registries. It sends all registry requests, restricts where they may go, and
//! validates the responses.
//!
//! [`Upstreams`] holds the configured registries, by name or by pattern, and optionally all [`unnamed`] ones. An
//! [`Upstream`] is one of them. It fetches manifests and blobs anonymously or with the operator's credentials, and
//! forwards requests with a client's credentials ([`Upstream::forward`]). [`files`] reads from other hosts.
//!
//! Invariants: credentials go only to their own host; token services are vetted; redirects are followed manually and
//! checked; every wait and size is bounded; errors and logs contain no secrets. Responses are validated against the
//! request, but the task verifies blob digests and the resolver decides access.
//!
//! ```text
//! Files ----> files (routes, versions, redirects) ---------------------------------------------> connect --> dial
//! Upstream --> health: failover between mirrors and the registry
//!     '--> endpoint: requests and their fallbacks --> validate: response validation
//!             '--> requester: slot, deadline, retries --> transport: redirects, limits --> clients --> connect
//!                    |-- auth_steps: credential order            |-- origin: allowed hosts
//!                    |                                           |-- contact: hosts that are cut off
//!                    '-- token, challenge: tokens                '-- body: stalls, lengths
//! ```
//! The Hugging Face Hub is asked as a registry is; [`hub`] translates, and [`properties`] states how it differs.
//!
//! The library `oci-distribution` (now `oci-client`) provides types, and sends no request. Its version 0.18 follows any
//! redirect and bounds no body, not even that of a blob's refusal. It also takes challenges only from `/v2/`, lacks
//! identity tokens, and reads one page of referrers.

mod account;
mod auth_steps;
mod body;
mod challenge;
mod clients;
mod connect;
mod contact;
mod credentials;
pub mod diagnosis;
mod dial;
mod endpoint;
mod error;
pub mod files;
mod forward;
pub mod gzip;
mod health;
mod http_versions;
pub mod hub;
mod known_challenges;
mod limit;
mod lists;
mod metrics;
mod name_lookup;
mod of_user;
mod operator;
mod origin;
pub mod parts;
mod peer_limits;
mod properties;
mod quota;
mod referrers;
mod refusal;
mod requester;
mod routes;
mod setup;
mod sign_in;
mod storage_url;
mod table;
mod timeouts;
mod token;
mod transport;
mod trust;
mod tunnel;
mod unnamed;
mod url_names;
mod validate;
mod version;
mod wildcard;

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use backon::{ConstantBuilder, Retryable as _};
use bytes::Bytes;
use darner_mirror_limits::bandwidth::Bandwidth;
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::id::Role;
use darner_proto::name::{Reference, RegistryName, RepositoryName};
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service::{config, settings};
use http::HeaderValue;
use parking_lot::RwLock;
use tokio::time::{Instant, timeout_at};
use url::Url;

use account::PublicBlobs;
pub use body::ByteStream;
pub use connect::first_to_accept;
use contact::ReportedHosts;
pub use credentials::{credentials_warning, password_in};
pub use darner_proto::oci::MAX_MANIFEST;
use endpoint::Endpoint;
pub use endpoint::MANIFEST_TYPES;
use error::UpstreamFault;
pub use error::{UpstreamError, UpstreamErrorKind};
use files::Files;
pub use forward::{ForwardedRequest, ForwardedResponse};
use health::EndpointFailover;
pub use hub::listing::present_name;
pub use limit::SlotKind;
pub use lists::ForwardedList;
use metrics::UpstreamMetrics;
pub use of_user::UpstreamOfUser;
use operator::OperatorHeaders;
pub use properties::{RefusalGroup, serves_models};
pub use referrers::{
    NO_REFERRERS, fallback_tag, lacks_referrers, referrers_subject, referrers_tag,
};
pub use refusal::UpstreamRefusal;
use requester::BlobDownload;
pub use setup::UpstreamSetup;
pub use sign_in::{LoginFailure, RegistryAccount, SignedIn};
use storage_url::StorageUrl;
use table::{RegistryClientFactory, UpstreamTable};
use timeouts::UpstreamRetryPolicy;
pub use trust::RuntimeAuthorities;
pub use tunnel::{OutsideStream, connect_outside};
pub use url_names::NameInUrl;
pub use validate::declared_media_type;
pub use validate::{STALE_WARNING, content_length, content_range, is_web_page};
pub use version::{settled_date, validator};
use wildcard::Wildcard;

/// The configured registries, which may change while the process runs. Clones share them.
#[derive(Debug, Clone)]
pub struct Upstreams {
    table: Arc<RwLock<Arc<UpstreamTable>>>,
    bandwidth: Bandwidth,
    storage: StorageUrl,
    files: Files,
    factory: RegistryClientFactory,
    reported: ReportedHosts,
}

/// One configured registry. Clones share its connections, tokens and limits.
#[derive(Debug, Clone)]
pub struct Upstream {
    inner: Arc<RegistryClient>,
    bandwidth: Bandwidth,
    storage: StorageUrl,
}

/// One registry, accessed with a client's credentials.
#[derive(Debug)]
pub struct UpstreamAsClient {
    upstream: Upstream,
    credential: Option<HeaderValue>,
}

struct RegistryClient {
    setup: UpstreamSetup,
    name: RegistryName,
    registry: Endpoint,
    /// Asked before the registry itself, in this order.
    mirrors: Vec<Endpoint>,
    public: PublicBlobs,
    operator: OperatorHeaders,
}

/// Which credentials are sent upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Access {
    /// No credentials: only public content.
    Anonymous,
    /// The operator's credentials if configured, else none.
    Configured,
}

/// A manifest's metadata, as from a `HEAD` request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestHead {
    /// The requested digest, or the one that the tag resolves to. Some registries omit it.
    pub digest: Option<Digest>,
    /// `Content-Type` without parameters; empty when upstream does not tell.
    pub media_type: String,
    /// Its size in bytes, when upstream tells.
    pub size: Option<u64>,
}

/// A manifest or index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchedManifest {
    /// The digest of `bytes`: the one asked for, else their sha256.
    pub digest: Digest,
    /// `Content-Type` without parameters, or what the manifest says of itself.
    pub media_type: String,
    /// As upstream sent them, at most [`MAX_MANIFEST`].
    pub bytes: Bytes,
}

/// A blob download in progress.
pub struct BlobBody {
    /// Upstream answered with the range asked for (206), not with everything (200).
    pub ranged: bool,
    /// The bytes that come: the range asked for, or all.
    pub range: Range<u64>,
    /// Ends well only after all of `range`. Not verified against the digest.
    pub stream: ByteStream,
}

impl fmt::Debug for RegistryClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Upstream").field(&self.name).finish()
    }
}

impl fmt::Debug for BlobBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlobBody")
            .field("ranged", &self.ranged)
            .field("range", &self.range)
            .finish_non_exhaustive()
    }
}

impl Upstreams {
    /// Creates a client for each registry and reads their `ca_file`s. Of duplicate names, the first wins.
    pub fn new(
        settings: &[settings::UpstreamSettings],
        metrics: &MetricsRegistry,
        shutdown: &ProcessShutdown,
    ) -> Result<Self, UpstreamError> {
        Self::beside_runtime(settings, None, metrics, shutdown)
    }

    /// Like [`Upstreams::new`]. Registries without a `ca_file` also trust the runtime's `authorities`.
    pub fn beside_runtime(
        settings: &[settings::UpstreamSettings],
        authorities: Option<Arc<dyn RuntimeAuthorities>>,
        metrics: &MetricsRegistry,
        shutdown: &ProcessShutdown,
    ) -> Result<Self, UpstreamError> {
        let factory = RegistryClientFactory {
            authorities,
            metrics: UpstreamMetrics::new(metrics),
            shutdown: shutdown.clone(),
        };
        let setups = settings.iter().map(UpstreamSetup::from).collect();
        let (table, faults) = UpstreamTable::default().with(setups, &factory);
        if let Some(fault) = faults.into_iter().next() {
            return Err(fault);
        }
        Ok(Self {
            table: Arc::new(RwLock::new(Arc::new(table))),
            bandwidth: Bandwidth::default(),
            storage: StorageUrl::default(),
            files: Files::new(&[], factory.metrics.of_files(), shutdown)?,
            factory,
            reported: ReportedHosts::default(),
        })
    }

    /// Adds the registries of the clouds, with the defaults of `role`. Every entry takes precedence over them.
    pub fn with_clouds(self, role: Role) -> Result<Self, UpstreamError> {
        let mut table = UpstreamTable::clone(&self.table());
        let setup = UpstreamSetup::from(&config::of_unlisted(role));
        table.clouds = Some(Arc::new(Wildcard::of_clouds(setup)?));
        self.put(table);
        Ok(self)
    }

    /// Sets the routes for hosts that are not registries.
    pub fn routed(self, routes: &[settings::RouteSettings]) -> Result<Self, UpstreamError> {
        let mut table = UpstreamTable::clone(&self.table());
        table.routes = routes.to_vec();
        self.files.reroute(&table.route_entries())?;
        self.put(table);
        Ok(self)
    }

    /// Replaces the registries. Those that cannot be set up are left out, and their errors are returned. Requests in
    /// progress keep the old configuration.
    pub fn replace(&self, setups: Vec<UpstreamSetup>) -> Vec<UpstreamError> {
        let (table, mut faults) = self.table().with(setups, &self.factory);
        faults.extend(self.files.reroute(&table.route_entries()).err());
        self.put(table);
        faults
    }

    fn table(&self) -> Arc<UpstreamTable> {
        self.table.read().clone()
    }

    fn put(&self, table: UpstreamTable) {
        *self.table.write() = Arc::new(table);
    }

    /// The client for hosts that are not registries.
    pub fn files(&self) -> &Files {
        &self.files
    }

    /// Rewrites a URL whose host is a registry's name to the `http://` address configured for that registry.
    pub fn own_url(&self, url: &Url) -> Option<Url> {
        let table = self.table();
        let inner = table.registries.get(&registry_name_in(url)?)?;
        inner.registry.requester.transport.origin.moved(url)
    }

    /// The registry that serves a URL's host, unless it is configured with a path prefix.
    pub fn registry_at(&self, url: &Url) -> Option<RegistryName> {
        let table = self.table();
        let is_at =
            |inner: &&Arc<RegistryClient>| inner.registry.requester.transport.origin.is_whole(url);
        if let Some(inner) = table.registries.values().find(is_at) {
            return Some(inner.name.clone());
        }
        let name = registry_name_in(url).filter(|_| url.scheme() == "https")?;
        table.wildcard(&name).is_some().then_some(name)
    }

    /// Like [`Upstreams::registry_at`], and any other host may be an unnamed registry.
    pub fn any_registry_at(&self, url: &Url) -> Option<RegistryName> {
        self.registry_at(url)
            .or_else(|| registry_name_in(url).filter(|name| self.has(name)))
    }

    /// Applies bandwidth limits to response bodies.
    pub fn limited(self, bandwidth: Bandwidth) -> Self {
        Self {
            files: self.files.limited(bandwidth.clone()),
            bandwidth,
            ..self
        }
    }

    /// The clients for one download, which remember where its requests are redirected to.
    pub fn for_download(self) -> Self {
        let storage = StorageUrl::of_download();
        Self {
            files: self.files.with_storage(storage.clone()),
            storage,
            ..self
        }
    }

    /// Whether the download has a storage URL, which needs no credential.
    pub fn knows_storage(&self) -> bool {
        self.storage.is_known()
    }

    /// Whether a download from `supply` could start without queueing on this node.
    pub fn has_room(&self, supply: &ContentOrigin, kind: SlotKind) -> bool {
        match supply {
            ContentOrigin::File(_) => self.files.has_room(kind),
            ContentOrigin::Repository(repository) => {
                let upstream = self.get(&repository.registry);
                upstream.is_none_or(|upstream| upstream.has_room(kind))
            }
        }
    }

    /// Whether the registry that clients call `name` may be contacted.
    pub fn has(&self, name: &RegistryName) -> bool {
        self.is_named(name) || self.table().unnamed.is_some()
    }

    /// The registry that clients call `name`, if it is configured.
    pub fn get(&self, name: &RegistryName) -> Option<Upstream> {
        let inner = self.table().registry(name, &self.factory)?;
        Some(Upstream {
            inner,
            bandwidth: self.bandwidth.clone(),
            storage: self.storage.clone(),
        })
    }
}

/// The registry name in a URL: its host and port.
fn registry_name_in(url: &Url) -> Option<RegistryName> {
    let host = url.host_str()?;
    let name = match url.port() {
        Some(port) => format!("{host}:{port}"),
        None => host.to_owned(),
    };
    name.parse().ok()
}

impl Upstream {
    /// The registry's name as clients use it.
    pub fn name(&self) -> &RegistryName {
        &self.inner.name
    }

    /// Resolves a reference to the manifest's metadata.
    pub async fn head_manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        access: Access,
    ) -> Result<ManifestHead, UpstreamError> {
        let mut failover = EndpointFailover::new(&self.inner);
        loop {
            let (endpoint, retry_policy) = failover.next();
            let head = endpoint
                .head_manifest(repository, reference, access, retry_policy)
                .await;
            if let Some(settled) = failover.settle(endpoint, head) {
                return settled.map_err(|fault| self.inner.to_error(fault));
            }
        }
    }

    /// A manifest, checked against the digest that it is asked by.
    pub async fn manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        access: Access,
    ) -> Result<FetchedManifest, UpstreamError> {
        let mut failover = EndpointFailover::new(&self.inner);
        loop {
            let (endpoint, retry_policy) = failover.next();
            // Retry a truncated body once: manifests are small.
            let again = ConstantBuilder::default().with_max_times(1);
            let manifest = (|| endpoint.manifest(repository, reference, access, retry_policy))
                .retry(again.with_delay(Duration::ZERO))
                .when(|fault| {
                    matches!(
                        fault,
                        UpstreamFault::Broken(_) | UpstreamFault::Short { .. }
                    )
                });
            let manifest = tokio::time::timeout(timeouts::MANIFEST, manifest).await;
            let manifest = manifest.unwrap_or(Err(UpstreamFault::TimedOut(timeouts::MANIFEST)));
            if let Some(settled) = failover.settle(endpoint, manifest) {
                return settled.map_err(|fault| self.inner.to_error(fault));
            }
        }
    }

    /// Sends the registry the `GET` of an anonymous client, after a `HEAD` was refused. Some registries refuse only `HEAD`,
    /// and only the response to a `GET` has a reason.
    pub async fn manifest_or_refusal(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Result<FetchedManifest, UpstreamRefusal>, UpstreamError> {
        let (registry, deadline) = (&self.inner.registry, Instant::now() + timeouts::MANIFEST);
        let read = timeout_at(
            deadline,
            Box::pin(registry.read_for_client(repository, reference)),
        )
        .await;
        let read = read.unwrap_or(Err(UpstreamFault::TimedOut(timeouts::MANIFEST)));
        registry.record_result(&read);
        match read.map_err(|fault| self.inner.to_error(fault))? {
            Ok(manifest) => Ok(Ok(manifest)),
            Err(refused) => Ok(Err(UpstreamRefusal::read(
                self.forwarded(refused),
                deadline,
            )
            .await)),
        }
    }

    /// The manifest of a tag at the first cache that has it, also if that cache cannot reach the registry. A `url` may be a
    /// cache too.
    pub async fn stale_manifest(
        &self,
        repository: &RepositoryName,
        tag: &Reference,
    ) -> Option<FetchedManifest> {
        let endpoints = self.inner.mirrors.iter().chain([&self.inner.registry]);
        for endpoint in endpoints.filter(|endpoint| endpoint.has_sent_stale_tags()) {
            let read = endpoint.read(
                repository,
                tag,
                Access::Anonymous,
                UpstreamRetryPolicy::STALE,
            );
            if let Ok(Ok(manifest)) = tokio::time::timeout(timeouts::MANIFEST, Box::pin(read)).await
            {
                return Some(manifest);
            }
        }
        None
    }

    /// The registry's most recent `Warning` header for a repository.
    pub async fn warning(&self, repository: &RepositoryName) -> Option<HeaderValue> {
        self.inner.registry.warning(repository).await
    }

    /// A blob's size in bytes, or the registry's 403 with its reason. Other refusals are errors.
    pub async fn head_blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        access: Access,
    ) -> Result<Result<u64, UpstreamRefusal>, UpstreamError> {
        let mut failover = EndpointFailover::new(&self.inner);
        let settled = loop {
            let (endpoint, retry_policy) = failover.next();
            let size = endpoint
                .head_blob(repository, digest, access, retry_policy)
                .await;
            if let Some(settled) = failover.settle(endpoint, size) {
                break settled.map_err(|fault| self.inner.to_error(fault))?;
            }
        };
        Ok(match settled {
            Ok(size) => Ok(size),
            Err(refused) => {
                let deadline = Instant::now() + timeouts::MANIFEST;
                Err(UpstreamRefusal::read(self.forwarded(refused), deadline).await)
            }
        })
    }

    /// Reads `range` of a public blob of `size` bytes. A whole blob is requested without `Range`, which every registry
    /// and cache accepts; the first partial read shows whether ranges work.
    pub async fn blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        range: Range<u64>,
        size: u64,
    ) -> Result<BlobBody, UpstreamError> {
        let (blob, download) = ((repository, digest, size), self.download(size));
        let mut failover = EndpointFailover::new(&self.inner);
        let opened = loop {
            let (endpoint, retry_policy) = failover.next();
            let opened = self
                .inner
                .public_blob(endpoint, blob, &range, &download, retry_policy);
            let opened = Box::pin(opened).await;
            if let Some(settled) = failover.settle(endpoint, opened) {
                break settled.map(|opened| (opened, self.inner.mirror_index(endpoint)));
            }
        };
        let (opened, mirror) = opened.map_err(|fault| self.inner.to_error(fault))?;
        Ok(self.body(opened, mirror))
    }

    fn download(&self, size: u64) -> BlobDownload {
        BlobDownload {
            priority: self.bandwidth.priority().clone(),
            size,
            storage: self.storage.clone(),
        }
    }

    /// Backs off from the registry's mirrors after receiving corrupt content.
    pub fn back_off_from_mirrors(&self) {
        let mirrors = self.inner.mirrors.iter();
        mirrors
            .filter(|mirror| mirror.is_up())
            .for_each(|mirror| mirror.record_health(true));
    }

    /// The registry, accessed with a client's `Authorization` header, if any, and never with the node's own.
    pub fn as_caller(&self, credential: Option<HeaderValue>) -> UpstreamAsClient {
        let upstream = self.clone();
        UpstreamAsClient {
            upstream,
            credential,
        }
    }

    /// `mirror` is the index of the mirror that sends the body. If it fails, the rest is read from another endpoint.
    fn body(
        &self,
        (ranged, range, answer): (bool, Range<u64>, requester::UpstreamResponse),
        mirror: Option<usize>,
    ) -> BlobBody {
        let body = answer.body.with_length(range.end - range.start);
        let inner = self.inner.clone();
        BlobBody {
            ranged,
            range,
            stream: body.into_stream(&self.bandwidth, move |fault| {
                let mirror = mirror.and_then(|index| inner.mirrors.get(index));
                if let Some(mirror) = mirror.filter(|_| !matches!(fault, UpstreamFault::Stopping)) {
                    mirror.record_health(true);
                }
                inner.to_error(fault)
            }),
        }
    }

    /// Forwards a client's request with its own credentials, which are dropped on redirects to other hosts. 429 and 5xx
    /// become errors, so that clients do not retry against an overloaded registry.
    pub async fn forward(
        &self,
        request: ForwardedRequest,
    ) -> Result<ForwardedResponse, UpstreamError> {
        let RegistryClient { registry, .. } = &*self.inner;
        let passed = forward::forward(&registry.requester, request).await;
        registry.record_result(&passed);
        let passed = passed.map_err(|fault| self.inner.to_error(fault))?;
        Ok(self.forwarded(passed))
    }

    fn forwarded(&self, passed: forward::ForwardedParts) -> ForwardedResponse {
        let inner = self.inner.clone();
        ForwardedResponse {
            status: passed.status,
            headers: passed.headers,
            is_from_storage: passed.is_from_storage,
            body: passed
                .body
                .into_stream(&self.bandwidth, move |fault| inner.to_error(fault)),
        }
    }
}

impl UpstreamAsClient {
    /// Reads `range` of a blob of `size` bytes from the registry itself, on the caller's credential.
    /// Redirects are followed without it.
    pub async fn blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        range: Range<u64>,
        size: u64,
    ) -> Result<BlobBody, UpstreamError> {
        let RegistryClient { registry, .. } = &*self.upstream.inner;
        let mut credential = self.credential.clone();
        if let Some(credential) = &mut credential {
            credential.set_sensitive(true);
        }
        let (blob, policy) = ((repository, digest, size), UpstreamRetryPolicy::LAST);
        let download = self.upstream.download(size);
        let opened = match registry.ask_blob(blob, &range, (Access::Anonymous, &download), policy) {
            Ok(ask) => {
                registry
                    .blob(ask.with_client_auth(credential), &range, size)
                    .await
            }
            Err(fault) => Err(fault),
        };
        let opened = opened.map_err(|fault| self.upstream.inner.to_error(fault))?;
        Ok(self.upstream.body(opened, None))
    }
}

impl RegistryClient {
    /// Which of the mirrors this is; `None` for the registry itself.
    fn mirror_index(&self, endpoint: &Endpoint) -> Option<usize> {
        let mut mirrors = self.mirrors.iter();
        mirrors.position(|mirror| std::ptr::eq(mirror, endpoint))
    }

    fn to_error(&self, fault: UpstreamFault) -> UpstreamError {
        let counts = &self.registry.requester.transport.counts;
        counts.failed_read(&self.name, fault)
    }
}

#[cfg(test)]
mod tests;
