//! The guarded client for upstream registries. It sends all registry requests, restricts where they
//! may go, and validates the responses.
//!
//! [`Upstreams`] holds the configured registries, by name or by pattern, and optionally all
//! [`unnamed`] ones. An [`Upstream`] is one of them. It fetches manifests and blobs anonymously or
//! with the operator's credentials, and forwards requests with a client's credentials
//! ([`Upstream::forward`]). [`files`] reads from other hosts.
//!
//! Invariants: credentials go only to their own host; token services are vetted; redirects are
//! followed manually and checked; every wait and size is bounded; errors and logs contain no
//! secrets. Responses are validated against the request, but the task verifies blob digests and the
//! resolver decides access.
//!
//! Every request is a [`RegistryRequest`], and passes the layers of one [`tower_stack`].
//! [`failures`] has all that is remembered of failures, [`health`] decides whether a registry is
//! down, and [`token`] has all tokens. A [`RequestBudget`] bounds the requests for one client.
//!
//! The Hugging Face Hub is asked as a registry is; [`hub`] translates, and [`properties`] states
//! how it differs.
//!
//! The library `oci-distribution` (now `oci-client`) sends no request for a mirror or for `darner
//! pull`. Its version 0.20 reads manifests, tokens and refusals without a bound, and lacks identity
//! tokens. Its errors also drop a refusal's headers, such as the challenge and `Retry-After`.

mod body;
mod budget;
mod cache_logins;
mod cache_refusals;
mod challenge;
mod clients;
mod connect;
mod contact;
mod content;
mod credentials;
pub mod diagnosis;
mod dial;
mod endpoint;
mod error;
mod failures;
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
mod properties;
mod quota;
mod referrers;
mod refusal;
mod request;
mod routes;
mod setup;
mod sign_in;
mod status;
mod storage_url;
mod table;
mod timeouts;
mod token;
mod token_request;
mod tower_stack;
mod transport;
mod trust;
mod tunnel;
mod unnamed;
mod url_names;
mod validate;
mod version;
mod wildcard;

use std::fmt;
use std::sync::Arc;

use darner_mirror_limits::bandwidth::Bandwidth;
use darner_proto::file::ContentOrigin;
use darner_proto::id::Role;
use darner_proto::name::RegistryName;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service_settings::{RouteSettings, UpstreamSettings, config};
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use url::Url;

use contact::ReportedHosts;
use endpoint::Endpoint;
use error::UpstreamFault;
use files::Files;
use metrics::UpstreamMetrics;
use storage_url::StorageUrl;
use table::{RegistryClientFactory, UpstreamTable};
use tower_stack::{RegistryResult, RegistryService};
use wildcard::Wildcard;

pub use body::ByteStream;
pub use budget::RequestBudget;
pub use cache_logins::CacheTurn;
pub use content::{BlobBody, FetchedManifest, ManifestHead};
pub use credentials::{AwsKeys, credentials_warning, password_in};
pub use darner_proto::oci::MAX_MANIFEST;
pub use error::{UpstreamError, UpstreamErrorKind};
pub use forward::ForwardedResponse;
pub use health::{DownCause, FailingCause, ManifestKnowledge, PrivateOpening, RegistryHealth};
pub use hub::listing::present_name;
pub use limit::SlotKind;
pub use lists::ForwardedList;
pub use of_user::UpstreamOfUser;
pub use properties::{RefusalGroup, serves_models};
pub use referrers::{
    NO_REFERRERS, fallback_tag, lacks_referrers, referrers_subject, referrers_tag,
};
pub use refusal::UpstreamRefusal;
pub use request::{MANIFEST_TYPES, RegistryRequest, RequestedObject};
pub use setup::UpstreamSetup;
pub use sign_in::{LoginFailure, RegistryAccount, SignedIn};
pub use status::{MissingHost, RegistryStatus};
pub use token_request::{anonymous_token_url, issued_token};
pub use trust::RuntimeAuthorities;
pub use tunnel::{OutsideStream, connect_outside};
pub use url_names::NameInUrl;
pub use validate::declared_media_type;
pub use validate::{STALE_WARNING, content_length, content_range, is_web_page};
pub use version::{settled_date, validator};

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
    has_substitute: bool,
    budget: Option<RequestBudget>,
}

struct RegistryClient {
    setup: UpstreamSetup,
    name: RegistryName,
    registry: Arc<Endpoint>,
    /// Asked before the registry itself, in this order.
    mirrors: Vec<Arc<Endpoint>>,
    service: RegistryService,
}

/// Which credentials are sent upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Access {
    /// No credentials: only public content.
    Anonymous,
    /// The operator's credentials if configured, else none.
    Configured,
}

impl fmt::Debug for RegistryClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Upstream").field(&self.name).finish()
    }
}

impl Upstreams {
    /// Creates a client for each registry and reads their `ca_file`s. Of duplicate names, the first
    /// wins.
    pub fn new(
        settings: &[UpstreamSettings],
        metrics: &MetricsRegistry,
        shutdown: &ProcessShutdown,
    ) -> Result<Self, UpstreamError> {
        Self::beside_runtime(settings, None, metrics, shutdown)
    }

    /// Like [`Upstreams::new`]. Registries without a `ca_file` also trust the runtime's
    /// `authorities`.
    pub fn beside_runtime(
        settings: &[UpstreamSettings],
        authorities: Option<Arc<dyn RuntimeAuthorities>>,
        metrics: &MetricsRegistry,
        shutdown: &ProcessShutdown,
    ) -> Result<Self, UpstreamError> {
        let factory = RegistryClientFactory {
            authorities,
            metrics: UpstreamMetrics::new(metrics),
            shutdown: shutdown.clone(),
            health: Arc::default(),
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

    /// Adds the registries of the clouds, with the defaults of `role`. Every entry takes precedence
    /// over them.
    pub fn with_clouds(self, role: Role) -> Result<Self, UpstreamError> {
        let mut table = UpstreamTable::clone(&self.table());
        let setup = UpstreamSetup::from(&config::of_unlisted(role));
        table.clouds = Some(Arc::new(Wildcard::of_clouds(setup)?));
        self.put(table);
        Ok(self)
    }

    /// Sets the routes for hosts that are not registries.
    pub fn routed(self, routes: &[RouteSettings]) -> Result<Self, UpstreamError> {
        let mut table = UpstreamTable::clone(&self.table());
        table.routes = routes.to_vec();
        self.files.reroute(&table.route_entries())?;
        self.put(table);
        Ok(self)
    }

    /// Replaces the registries. Those that cannot be set up are left out, and their errors are
    /// returned. Requests in progress keep the old configuration.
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

    /// Rewrites a URL whose host is a registry's name to the `http://` address configured for that
    /// registry.
    pub fn own_url(&self, url: &Url) -> Option<Url> {
        let table = self.table();
        let inner = table.registries.get(&registry_name_in(url)?)?;
        inner.registry.transport.origin.moved(url)
    }

    /// The registry that serves a URL's host, unless it is configured with a path prefix.
    pub fn registry_at(&self, url: &Url) -> Option<RegistryName> {
        let table = self.table();
        let is_at = |inner: &&Arc<RegistryClient>| inner.registry.transport.origin.is_whole(url);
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
            has_substitute: false,
            budget: None,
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

    /// The same registry, for a caller that would answer a failure with held content. Its requests
    /// are always sent.
    pub fn with_substitute(self) -> Self {
        Self {
            has_substitute: true,
            ..self
        }
    }

    /// The same registry, for requests that count against `budget`.
    #[must_use]
    pub fn within(&self, budget: &RequestBudget) -> Self {
        Self {
            budget: Some(budget.clone()),
            ..self.clone()
        }
    }

    fn send(&self, request: RegistryRequest) -> impl Future<Output = RegistryResult> {
        let request = RegistryRequest {
            has_substitute: self.has_substitute,
            budget: self.budget.clone(),
            ..request
        };
        let sending: BoxFuture<'static, _> =
            if request.has_cache_logins() && self.opens(&request.repository) {
                let inner = self.inner.clone();
                Box::pin(async move { inner.send_with_cache_logins(request).await })
            } else {
                self.inner.service.send(request)
            };
        let sending = self.inner.registry.stop.run_until_cancelled(sending);
        async { sending.await.unwrap_or(Err(UpstreamFault::Stopping)) }
    }

    /// Whether the first endpoint has a free slot for a download.
    fn has_room(&self, kind: SlotKind) -> bool {
        let cache = self.inner.mirrors.iter().find(|cache| cache.is_preferred());
        cache
            .unwrap_or(&self.inner.registry)
            .transport
            .slots
            .has_room(kind)
    }
}

impl RegistryClient {
    fn to_error(&self, fault: UpstreamFault) -> UpstreamError {
        let counts = &self.registry.transport.counts;
        let error = counts.failed_read(&self.name, fault);
        self.registry.watch_recovery();
        error
    }
}

#[cfg(test)]
mod tests;
