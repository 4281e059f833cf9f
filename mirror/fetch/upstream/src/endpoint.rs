//! The state of one endpoint: a registry, or one of its caches (`mirrors`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_proto::name::RepositoryName;
use darner_service::backoff::{Backoff, Pauses};
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cache_refusals::CacheRefusal;
use crate::credentials::Keyring;
use crate::error::UpstreamFault;
use crate::health::HealthOwner;
use crate::known_challenges::KnownChallenges;
use crate::request::{EndpointChoice, RegistryRequest};
use crate::setup::UpstreamSetup;
use crate::token::Tokens;
use crate::transport::RegistryTransport;
use crate::validate;

const MAX_WARNINGS: u64 = 1000;
const WARNING_TTL: Duration = Duration::from_secs(60 * 60);
/// How long a cache that has failed is asked only after the registry.
const DEMOTED_FOR: Pauses = Pauses::new(Duration::from_secs(5), Duration::from_secs(60));

#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) transport: RegistryTransport,
    pub(super) tokens: Tokens,
    pub(super) challenges: KnownChallenges,
    pub(super) health: HealthOwner,
    pub(super) stop: CancellationToken,
    pub(super) is_cache: bool,
    demotion: Mutex<Backoff>,
    /// A cache's last refusal, unless it has served a request since.
    pub(super) refusal: Mutex<Option<CacheRefusal>>,
    /// Whether its last answer about a tag was marked as stale.
    has_sent_stale_tags: AtomicBool,
    /// The last `Warning` header of each repository, such as a deprecation notice.
    pub(super) warnings: LazyCache<RepositoryName, HeaderValue>,
}

impl Endpoint {
    pub(super) fn new(
        setup: &UpstreamSetup,
        mut transport: RegistryTransport,
        is_cache: bool,
        health: HealthOwner,
        stop: CancellationToken,
    ) -> Arc<Self> {
        Arc::new_cyclic(|endpoint| {
            if !is_cache && transport.hub.is_none() {
                transport.probed = endpoint.clone();
            }
            Self {
                tokens: Tokens::new(Keyring::new(setup, &transport.origin)),
                transport,
                challenges: KnownChallenges::default(),
                health,
                stop,
                is_cache,
                demotion: Mutex::default(),
                refusal: Mutex::default(),
                has_sent_stale_tags: AtomicBool::new(false),
                warnings: LazyCache::expiring(MAX_WARNINGS, WARNING_TTL),
            }
        })
    }

    /// Whether this cache is asked before the registry.
    pub(super) fn is_preferred(&self) -> bool {
        self.demotion.lock().is_over(Instant::now()) && !self.transport.failures.hosts.is_cut_off()
    }

    /// Whether the operator has a login for this host. One that cannot be read counts, so that its
    /// error is reported.
    pub(super) async fn has_login(&self, repository: &RepositoryName) -> bool {
        let name = self.transport.origin.repository(repository);
        self.tokens.has_login(&self.transport, &name).await
    }

    pub(super) fn prefer(&self) {
        *self.demotion.lock() = Backoff::default();
        *self.refusal.lock() = None;
    }

    pub(super) fn demote(&self) {
        self.demotion.lock().failed(Instant::now(), DEMOTED_FOR);
    }

    /// Records the warnings on a manifest that this node reads. Fails for a tag that is marked as
    /// stale, unless the request accepts that.
    pub(super) async fn note_warnings(
        &self,
        request: &RegistryRequest,
        headers: &HeaderMap,
    ) -> Result<(), UpstreamFault> {
        if request.route == EndpointChoice::Registry {
            return Ok(());
        }
        if request.is_for_tag() {
            let is_stale = validate::is_stale(headers, self.is_cache);
            self.has_sent_stale_tags.store(is_stale, Ordering::Relaxed);
            if is_stale && !request.policy.accepts_stale {
                return Err(UpstreamFault::StaleCache);
            }
        }
        match validate::warning(headers) {
            Some(warning) => {
                self.warnings
                    .insert(request.repository.clone(), warning)
                    .await
            }
            None => self.warnings.invalidate(&request.repository).await,
        }
        Ok(())
    }

    pub(super) fn has_sent_stale_tags(&self) -> bool {
        self.has_sent_stale_tags.load(Ordering::Relaxed)
    }
}
