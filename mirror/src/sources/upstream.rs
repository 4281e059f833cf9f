//! The guarded client of upstream registries: everything that leaves for a registry, and every
//! rule about where it may go and what may come back.
//!
//! [`Upstreams`] knows the configured registries, some by a pattern, and no other is ever contacted. An
//! [`Upstream`] is one of them: manifests and blobs in the operator's name or anonymously, and a client's
//! own request in the client's name ([`Upstream::relay`]). Files of other hosts are read by [`files`].
//!
//! What holds for all of it: credentials go to the host they belong to and nowhere else; token
//! services are vetted; redirects are followed by hand and checked; nothing waits for ever, and
//! nothing is larger than it may be; no secret is in an error or a log. Answers are checked against
//! what was asked, but the digest of a blob is the task's business, and who may see what is the
//! resolver's.
//!
//! ```text
//! Files ----> files (routes, versions, redirects) --------------------------------> dial
//! Upstream --> health: the place to ask first, and next
//!     '--> endpoint: what to ask, and what instead where that is refused --> answer: what was said
//!             '--> ask: turn, deadline, retries --> wire: redirects, limits --> clients --> dial
//!                    |-- ladder: which credentials next   |-- origin: what belongs to whom
//!                    '-- token, challenge: what they are  '-- body: stalls, lengths
//! ```
//! The Hugging Face Hub is asked as a registry is; [`hub`] translates.

mod allowance;
mod answer;
mod ask;
mod body;
mod challenge;
mod clients;
mod credentials;
mod dial;
mod endpoint;
mod error;
pub mod files;
pub(crate) mod gzip;
mod health;
mod hearsay;
pub(crate) mod hub;
mod ladder;
mod limit;
mod metrics;
mod origin;
mod patience;
mod relay;
mod routes;
mod setup;
mod sign_in;
mod table;
mod token;
mod trust;
mod version;
mod wildcard;
mod wire;

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use backon::{ConstantBuilder, Retryable as _};
use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::file::Supply;
use darner_proto::name::{Reference, RegistryName, RepositoryName};
use darner_service::metrics::Metrics;
use darner_service::settings;
use darner_service::shutdown::Shutdown;
use http::HeaderValue;
use parking_lot::RwLock;
use url::Url;

use crate::cache::LazyCache;
use crate::sources::bandwidth::Bandwidth;
pub(crate) use answer::written_type;
pub use body::ByteStream;
use endpoint::Endpoint;
use error::Fault;
pub(crate) use error::TOO_LARGE;
pub use error::{UpstreamError, UpstreamErrorKind};
use files::Files;
use health::Turns;
use metrics::UpstreamMetrics;
use patience::Patience;
pub use relay::{Relay, Relayed};
pub use setup::Setup;
pub use sign_in::{Account, SignedIn};
use table::{Maker, Table};

/// The largest manifest or index. The specification lets registries refuse larger ones.
pub const MAX_MANIFEST: usize = 4 << 20;
/// That anyone may read a repository is found out again after this time.
const PUBLIC_FOR: Duration = Duration::from_secs(10 * 60);
/// Such repositories remembered.
const MAX_PUBLIC: u64 = 10_000;

/// The configured registries, which may change while the process runs. Clones share them.
#[derive(Debug, Clone)]
pub struct Upstreams {
    table: Arc<RwLock<Arc<Table>>>,
    bandwidth: Bandwidth,
    files: Files,
    maker: Maker,
}

/// One configured registry. Clones share its connections, tokens and limits.
#[derive(Debug, Clone)]
pub struct Upstream {
    inner: Arc<Inner>,
    bandwidth: Bandwidth,
}

/// One registry, in a caller's name.
#[derive(Debug)]
pub struct AsCaller {
    upstream: Upstream,
    shown: HeaderValue,
}

struct Inner {
    setup: Setup,
    name: RegistryName,
    registry: Endpoint,
    /// Asked before the registry itself, in this order.
    mirrors: Vec<Endpoint>,
    /// Repositories that anyone could read a moment ago.
    public: LazyCache<RepositoryName, ()>,
}

/// In whose name upstream is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Access {
    /// Nobody's: what anyone may see.
    Anonymous,
    /// The operator's, where credentials are configured; else nobody's.
    Configured,
}

/// What upstream says of a manifest without sending it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestHead {
    /// Its digest: the one asked for, or the one that a tag means now. Not every registry tells.
    pub digest: Option<Digest>,
    /// `Content-Type` without parameters; empty when upstream does not tell.
    pub media_type: String,
    /// Its size in bytes, when upstream tells.
    pub size: Option<u64>,
}

/// A manifest or index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// The digest of `bytes`: the one asked for, else their sha256.
    pub digest: Digest,
    /// `Content-Type` without parameters, or what the manifest says of itself.
    pub media_type: String,
    /// As upstream sent them, at most [`MAX_MANIFEST`].
    pub bytes: Bytes,
}

/// A blob on its way.
pub struct BlobBody {
    /// Upstream answered with the range asked for (206), not with everything (200).
    pub ranged: bool,
    /// The bytes that come: the range asked for, or all.
    pub range: Range<u64>,
    /// Ends well only after all of `range`. Not verified against the digest.
    pub stream: ByteStream,
}

impl fmt::Debug for Inner {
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
    /// Sets a client up for each registry; reads their `ca_file`s. Where a name stands twice, the
    /// first counts.
    pub fn new(
        settings: &[settings::Upstream],
        metrics: &Metrics,
        shutdown: &Shutdown,
    ) -> Result<Self, UpstreamError> {
        let maker = Maker {
            metrics: UpstreamMetrics::new(metrics),
            shutdown: shutdown.clone(),
        };
        let setups = settings.iter().map(Setup::from).collect();
        let (table, faults) = Table::default().with(setups, &maker);
        if let Some(fault) = faults.into_iter().next() {
            return Err(fault);
        }
        Ok(Self {
            table: Arc::new(RwLock::new(Arc::new(table))),
            bandwidth: Bandwidth::default(),
            files: Files::new(&[], maker.metrics.of_files(), shutdown)?,
            maker,
        })
    }

    /// The same, with these routes for what is no registry.
    pub fn routed(self, routes: &[settings::Route]) -> Result<Self, UpstreamError> {
        let mut table = Table::clone(&self.table());
        table.routes = routes.to_vec();
        self.files.reroute(&table.ways())?;
        self.put(table);
        Ok(self)
    }

    /// From now on these are the registries. One that cannot be set up is left out; why is returned.
    /// What is under way goes on as it began.
    pub fn replace(&self, setups: Vec<Setup>) -> Vec<UpstreamError> {
        let (table, mut faults) = self.table().with(setups, &self.maker);
        faults.extend(self.files.reroute(&table.ways()).err());
        self.put(table);
        faults
    }

    fn table(&self) -> Arc<Table> {
        self.table.read().clone()
    }

    fn put(&self, table: Table) {
        *self.table.write() = Arc::new(table);
    }

    /// The client for what is no registry.
    pub fn files(&self) -> &Files {
        &self.files
    }

    /// Where a URL leads whose host is what clients call a registry that the operator has put
    /// elsewhere, at `http://`.
    pub fn own_url(&self, url: &Url) -> Option<Url> {
        let table = self.table();
        let inner = table.registries.get(&called(url)?)?;
        inner.registry.asker.wire.origin.moved(url)
    }

    /// The registry whose own host a URL leads to, at no path of its own there.
    pub fn registry_at(&self, url: &Url) -> Option<RegistryName> {
        let table = self.table();
        let is_at = |inner: &&Arc<Inner>| inner.registry.asker.wire.origin.is_whole(url);
        if let Some(inner) = table.registries.values().find(is_at) {
            return Some(inner.name.clone());
        }
        let name = called(url).filter(|_| url.scheme() == "https")?;
        table.wildcard(&name).is_some().then_some(name)
    }

    /// The same, with limits on how fast the bodies of blobs come.
    pub fn limited(self, bandwidth: Bandwidth) -> Self {
        Self {
            files: self.files.limited(bandwidth.clone()),
            bandwidth,
            ..self
        }
    }

    /// Whether a read from there would begin at once, and not wait for others of this node.
    pub fn has_room(&self, supply: &Supply) -> bool {
        match supply {
            Supply::File(_) => self.files.has_room(),
            Supply::Repository(source) => {
                let upstream = self.get(&source.registry);
                upstream.is_none_or(|upstream| upstream.has_room())
            }
        }
    }

    /// Whether the registry that clients call `name` is configured.
    pub fn has(&self, name: &RegistryName) -> bool {
        let table = self.table();
        table.registries.contains_key(name) || table.wildcard(name).is_some()
    }

    /// The registry that clients call `name`, if it is configured.
    pub fn get(&self, name: &RegistryName) -> Option<Upstream> {
        let inner = self.table().registry(name, &self.maker)?;
        let bandwidth = self.bandwidth.clone();
        Some(Upstream { inner, bandwidth })
    }
}

/// What clients call a registry that they ask at this URL.
fn called(url: &Url) -> Option<RegistryName> {
    let host = url.host_str()?;
    let name = match url.port() {
        Some(port) => format!("{host}:{port}"),
        None => host.to_owned(),
    };
    name.parse().ok()
}

impl Upstream {
    /// As clients call it.
    pub fn name(&self) -> &RegistryName {
        &self.inner.name
    }

    /// What a reference means, without the manifest itself.
    pub async fn head_manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        access: Access,
    ) -> Result<ManifestHead, UpstreamError> {
        let mut turns = Turns::new(&self.inner);
        loop {
            let (endpoint, patience) = turns.next();
            let what = (repository, reference);
            let head = endpoint.head_manifest(what, (access, patience)).await;
            if let Some(settled) = turns.settle(endpoint, head) {
                return settled.map_err(|fault| self.inner.blame(fault));
            }
        }
    }

    /// A manifest, checked against the digest that it is asked by.
    pub async fn manifest(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        access: Access,
    ) -> Result<Manifest, UpstreamError> {
        let mut turns = Turns::new(&self.inner);
        loop {
            let (endpoint, patience) = turns.next();
            let what = (repository, reference);
            // A body that was cut is asked for once more: it is small.
            let again = ConstantBuilder::default().with_max_times(1);
            let manifest = (|| endpoint.manifest(what, (access, patience)))
                .retry(again.with_delay(Duration::ZERO))
                .when(|fault| matches!(fault, Fault::Broken(_) | Fault::Short { .. }));
            let manifest = tokio::time::timeout(patience::MANIFEST, manifest).await;
            let manifest = manifest.unwrap_or(Err(Fault::Silent(patience::MANIFEST)));
            if let Some(settled) = turns.settle(endpoint, manifest) {
                return settled.map_err(|fault| self.inner.blame(fault));
            }
        }
    }

    /// What the registry has lately warned the users of a repository of: a `Warning` header.
    pub async fn warning(&self, repository: &RepositoryName) -> Option<HeaderValue> {
        self.inner.registry.warning(repository).await
    }

    /// A blob's size in bytes.
    pub async fn head_blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        access: Access,
    ) -> Result<u64, UpstreamError> {
        let mut turns = Turns::new(&self.inner);
        loop {
            let (endpoint, patience) = turns.next();
            let what = (repository, digest);
            let size = endpoint.head_blob(what, (access, patience)).await;
            if let Some(settled) = turns.settle(endpoint, size) {
                return settled.map_err(|fault| self.inner.blame(fault));
            }
        }
    }

    /// Reads `range` of a blob of `size` bytes in the operator's name. The whole is asked for
    /// without a range, as every registry and cache on the way takes it; whether ranges work is
    /// learnt from the first that is not the whole. Only what anyone may read: what comes is shared,
    /// and the operator's credentials do not stand in for anybody's right.
    pub async fn blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        range: Range<u64>,
        size: u64,
    ) -> Result<BlobBody, UpstreamError> {
        let public = self.inner.check_public(repository, digest).await;
        public.map_err(|fault| self.inner.blame(fault))?;
        let mut turns = Turns::new(&self.inner);
        let opened = loop {
            let (endpoint, patience) = turns.next();
            let part = (&range, size);
            let opened = match endpoint.ask_blob((repository, digest), part, patience) {
                Ok(ask) => endpoint.blob(ask, part).await,
                Err(fault) => Err(fault),
            };
            if let Some(settled) = turns.settle(endpoint, opened) {
                break settled.map(|opened| (opened, self.inner.place_of(endpoint)));
            }
        };
        let (opened, mirror) = opened.map_err(|fault| self.inner.blame(fault))?;
        Ok(self.body(opened, mirror))
    }

    /// What came from mirrors of the registry was not what it should be: they are left out for a while.
    pub fn doubt_mirrors(&self) {
        let mirrors = self.inner.mirrors.iter();
        mirrors
            .filter(|mirror| mirror.is_up())
            .for_each(|mirror| mirror.note(true));
    }

    /// The registry, read in the name of whoever showed `shown`.
    pub fn as_caller(&self, shown: HeaderValue) -> AsCaller {
        let upstream = self.clone();
        AsCaller { upstream, shown }
    }

    /// `mirror`: which of the registry's mirrors sends it. If that breaks off, the rest is read elsewhere.
    fn body(
        &self,
        (ranged, range, answer): (bool, Range<u64>, ask::Answer),
        mirror: Option<usize>,
    ) -> BlobBody {
        let body = answer.body.with_length(range.end - range.start);
        let inner = self.inner.clone();
        BlobBody {
            ranged,
            range,
            stream: body.into_stream(&self.bandwidth, move |fault| {
                let mirror = mirror.and_then(|place| inner.mirrors.get(place));
                if let Some(mirror) = mirror.filter(|_| !matches!(fault, Fault::Stopping)) {
                    mirror.note(true);
                }
                inner.blame(fault)
            }),
        }
    }

    /// Passes a client's own request on, in the client's name. Redirects are followed without its
    /// credentials. 429 and 5xx are errors, so that no client is told to hammer.
    pub async fn relay(&self, request: Relay) -> Result<Relayed, UpstreamError> {
        let Inner { registry, .. } = &*self.inner;
        let passed = relay::relay(&registry.asker, request).await;
        registry.heard(&passed);
        let passed = passed.map_err(|fault| self.inner.blame(fault))?;
        let inner = self.inner.clone();
        Ok(Relayed {
            status: passed.status,
            headers: passed.headers,
            body: passed
                .body
                .into_stream(&self.bandwidth, move |fault| inner.blame(fault)),
        })
    }
}

impl AsCaller {
    /// Reads `range` of a blob of `size` bytes from the registry itself, on the caller's credential.
    /// Redirects are followed without it.
    pub async fn blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        range: Range<u64>,
        size: u64,
    ) -> Result<BlobBody, UpstreamError> {
        let Inner { registry, .. } = &*self.upstream.inner;
        let mut shown = self.shown.clone();
        shown.set_sensitive(true);
        let part = (&range, size);
        let opened = match registry.ask_blob((repository, digest), part, Patience::LAST) {
            Ok(ask) => registry.blob(ask.in_the_name_of(shown), part).await,
            Err(fault) => Err(fault),
        };
        let opened = opened.map_err(|fault| self.upstream.inner.blame(fault))?;
        Ok(self.upstream.body(opened, None))
    }
}

impl Inner {
    /// Which of the mirrors this is; `None` for the registry itself.
    fn place_of(&self, endpoint: &Endpoint) -> Option<usize> {
        let mut mirrors = self.mirrors.iter();
        mirrors.position(|mirror| std::ptr::eq(mirror, endpoint))
    }

    /// Fails unless anyone may read the blob. Without credentials, reading it shows that.
    async fn check_public(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<(), Fault> {
        if !self.registry.asker.has_credentials() || self.public.contains_key(repository) {
            return Ok(());
        }
        let anyones = (Access::Anonymous, Patience::LAST);
        let what = (repository, digest);
        self.registry.head_blob(what, anyones).await?;
        self.public.insert(repository.clone(), ()).await;
        Ok(())
    }

    fn blame(&self, fault: Fault) -> UpstreamError {
        self.registry.asker.wire.counts.error(fault.kind());
        UpstreamError::new(&self.name, fault)
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) use tests::headers;
