//! Limits on requests to one registry: concurrency, and backoff after rate limiting.
//!
//! A backoff holds for one repository, method and account. It lasts as long as `Retry-After` says: a minute at most, or
//! five minutes at the Hugging Face Hub. A 429 for background work alone delays no client.

mod downloads;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::name::RepositoryName;
use http::HeaderMap;
use http::header::RETRY_AFTER;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::error::UpstreamFault;
use super::metrics::{InUse, PerRegistryMetrics, UpstreamRequestKind};
use super::{Access, Upstream};
pub(super) use downloads::DownloadRequest;
pub use downloads::SlotKind;
use downloads::{DownloadSlot, DownloadSlots};

/// One in 4 slots is kept free of blob downloads, so that manifests do not queue behind them.
const RESERVE: usize = 4;
/// Caps `Retry-After`.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(60);
/// The same for the hub. Its quotas have fixed windows of this length, in which each further call fails.
pub(super) const MAX_HUB_WAIT: Duration = Duration::from_secs(300);
/// The backoff after a 429 without `Retry-After`.
const DEFAULT_WAIT: Duration = Duration::from_secs(5);
const MIN_WAIT: Duration = Duration::from_secs(1);
/// Requests meet further limits at the registry.
const MAX_LIMITS: usize = 1000;

impl Upstream {
    /// Whether downloads queue because the registry has refused one too many.
    pub fn limits_downloads(&self) -> bool {
        self.inner.registry.requester.transport.slots.are_lowered()
    }

    /// The remaining time of a rate limit that the registry sent to this node for a repository. Excludes reports from other
    /// nodes, so that they are not passed on.
    pub fn rate_limit_left(&self, repository: &RepositoryName) -> Duration {
        let transport = &self.inner.registry.requester.transport;
        transport.rate_limit_left(&transport.origin.repository(repository))
    }

    /// Backs off briefly from a repository, because another node reports a rate limit.
    pub fn record_peer_rate_limit(&self, repository: &RepositoryName, wait: Duration) {
        let transport = &self.inner.registry.requester.transport;
        transport.record_reported_limit(&transport.origin.repository(repository), wait);
    }
}

/// Limits concurrent requests to one registry. Clones share the slots.
#[derive(Debug, Clone)]
pub(super) struct UpstreamSlots {
    all: Arc<Semaphore>,
    bulk: DownloadSlots,
    counts: PerRegistryMetrics,
}

/// A slot for one request, held until its body ends.
#[derive(Debug)]
pub(super) struct UpstreamSlotPermit {
    bulk: Option<DownloadSlot>,
    _slot: OwnedSemaphorePermit,
    _in_use: InUse,
}

impl UpstreamSlots {
    pub(super) fn new(max_connections: usize, counts: PerRegistryMetrics) -> Self {
        let all = max_connections.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            all: Arc::new(Semaphore::new(all)),
            bulk: DownloadSlots::new(all - all / RESERVE),
            counts,
        }
    }

    /// Whether a blob download could start without queueing.
    pub(super) fn has_room(&self, kind: SlotKind) -> bool {
        // However low the limit is, a further range leaves a connection for other pulls.
        let kept = usize::from(kind == SlotKind::FurtherRange);
        self.bulk.has_room(kind) && self.all.available_permits() > kept
    }

    /// Waits for a slot; `kind` is set for the body of a blob that a client waits for.
    pub(super) async fn take(
        &self,
        kind: Option<SlotKind>,
    ) -> Result<UpstreamSlotPermit, UpstreamFault> {
        let download = kind.map(|kind| DownloadRequest {
            kind,
            priority: Default::default(),
            account: None,
        });
        self.take_for(download).await
    }

    /// Waits for a slot; `download` is `None` unless the response has the body of a blob.
    pub(super) async fn take_for(
        &self,
        download: Option<DownloadRequest>,
    ) -> Result<UpstreamSlotPermit, UpstreamFault> {
        let bulk = match download {
            Some(download) => Some(self.bulk.take(download).await),
            None => None,
        };
        let slot = self.all.clone().acquire_owned().await;
        Ok(UpstreamSlotPermit {
            bulk,
            _slot: slot.map_err(|_| UpstreamFault::Full)?,
            _in_use: self.counts.in_use(),
        })
    }

    /// Records a 429 for a download. Returns whether fewer slots are the remedy, and not a backoff.
    pub(super) fn refused(&self, account: Option<Access>, wait: Duration) -> bool {
        self.bulk.refused(account, wait)
    }

    /// Whether a 429 allows fewer downloads at the moment.
    pub(super) fn are_lowered(&self) -> bool {
        self.bulk.are_lowered()
    }

    pub(super) fn were_lowered_since(&self, when: Instant) -> bool {
        self.bulk.was_lowered_since(when)
    }
}

impl UpstreamSlotPermit {
    /// The registry has accepted the request.
    pub(super) fn answered(&self) {
        self.bulk.iter().for_each(DownloadSlot::answered);
    }
}

/// A class of requests that registries rate limit separately. Docker Hub counts only manifest `GET`s: per account, or
/// per address for anonymous requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct RateLimitClass {
    pub(super) kind: UpstreamRequestKind,
    pub(super) is_head: bool,
    pub(super) account: Access,
    /// A limit that background work has met stops no request that a client waits for.
    pub(super) is_background: bool,
}

/// When the rate limit of each class of requests ends, by repository. A 429 does not say whose quota is used up: that of the
/// address, of the account, or of the repository's owner.
#[derive(Debug, Default)]
pub(super) struct UpstreamRateLimits(Mutex<HashMap<(String, RateLimitClass), Instant>>);

impl UpstreamRateLimits {
    /// Fails while this class is rate limited.
    pub(super) fn check(
        &self,
        repository: &str,
        class: RateLimitClass,
    ) -> Result<(), UpstreamFault> {
        let awaited = RateLimitClass {
            is_background: false,
            ..class
        };
        match self.left_of(repository, |other| other == class || other == awaited) {
            Duration::ZERO => Ok(()),
            left => Err(UpstreamFault::Limited(left)),
        }
    }

    /// Backs off from this class for at least `wait`, capped at [`MAX_HUB_WAIT`]. Returns the remaining backoff.
    pub(super) fn back_off(
        &self,
        repository: &str,
        class: RateLimitClass,
        wait: Duration,
    ) -> Duration {
        let (now, wait) = (Instant::now(), wait.min(MAX_HUB_WAIT));
        let mut limits = self.0.lock();
        limits.retain(|_, until| *until > now);
        if limits.len() >= MAX_LIMITS {
            return wait;
        }
        let until = limits.entry((repository.to_owned(), class)).or_insert(now);
        *until = (now + wait).max(*until);
        *until - now
    }

    /// The remaining backoff for anonymous manifest `GET`s. Registries limit these by address, which nodes share.
    pub(super) fn left(&self, repository: &str) -> Duration {
        self.left_of(repository, |class| class.is_shared() && !class.is_head)
    }

    fn left_of(&self, repository: &str, applies: impl Fn(RateLimitClass) -> bool) -> Duration {
        let (now, limits) = (Instant::now(), self.0.lock());
        let applying = limits
            .iter()
            .filter(|((limited, class), _)| limited == repository && applies(*class));
        let left = applying.map(|(_, until)| until.saturating_duration_since(now));
        left.max().unwrap_or_default()
    }
}

impl RateLimitClass {
    /// Whether other nodes are counted together with this one.
    pub(super) fn is_shared(self) -> bool {
        self.kind == UpstreamRequestKind::Manifest && self.account == Access::Anonymous
    }
}

/// The backoff from `Retry-After`. A date counts as the longest wait, because the registry's clock may differ from
/// ours.
pub(super) fn wait(headers: &HeaderMap, longest: Duration) -> Duration {
    let Some(value) = headers.get(RETRY_AFTER) else {
        return DEFAULT_WAIT;
    };
    let seconds = value.to_str().ok().and_then(|text| text.parse().ok());
    seconds.map_or(MAX_WAIT, |seconds| {
        Duration::from_secs(seconds).clamp(MIN_WAIT, longest)
    })
}

#[cfg(test)]
mod tests {
    use darner_service::metrics::MetricsRegistry;
    use futures_util::FutureExt as _;

    use super::super::metrics::UpstreamMetrics;
    use super::*;

    fn slots(max: usize) -> UpstreamSlots {
        let counts =
            UpstreamMetrics::new(&MetricsRegistry::default()).of(&"r.example".parse().unwrap());
        UpstreamSlots::new(max, counts)
    }

    #[tokio::test]
    async fn blob_bodies_leave_room_for_manifests() {
        let slots = slots(4);
        let mut held = Vec::new();
        for _ in 0..3 {
            held.push(slots.take(Some(SlotKind::Small)).await.unwrap());
        }
        assert!(slots.take(Some(SlotKind::Small)).now_or_never().is_none());
        let manifest = slots.take(None).await.unwrap();
        assert!(slots.take(None).now_or_never().is_none());
        drop((held, manifest));
        assert!(slots.take(Some(SlotKind::Small)).await.is_ok());
    }

    #[tokio::test]
    async fn one_connection_serves_both_kinds() {
        let slots = slots(1);
        drop(slots.take(Some(SlotKind::Small)).await.unwrap());
        assert!(slots.take(None).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_follows_retry_after() {
        for (header, seconds) in [
            (None, 5),
            (Some("0"), 1),
            (Some("7"), 7),
            (Some("86400"), 60),
            (Some("Fri, 31 Dec 2100 23:59:59 GMT"), 60),
        ] {
            let mut headers = HeaderMap::new();
            if let Some(text) = header {
                headers.insert(RETRY_AFTER, text.parse().unwrap());
            }
            let limits = UpstreamRateLimits::default();
            limits.back_off("a", MANIFESTS, wait(&headers, MAX_WAIT));
            tokio::time::advance(Duration::from_millis(seconds * 1000 - 1)).await;
            assert!(limits.check("a", MANIFESTS).is_err(), "{header:?}");
            assert!(!limits.left("a").is_zero());
            tokio::time::advance(Duration::from_millis(1)).await;
            assert!(limits.check("a", MANIFESTS).is_ok(), "{header:?}");
        }
    }

    const MANIFESTS: RateLimitClass = RateLimitClass {
        kind: UpstreamRequestKind::Manifest,
        is_head: false,
        account: Access::Anonymous,
        is_background: false,
    };

    #[tokio::test]
    async fn a_limit_on_background_work_stops_no_client() {
        let background = RateLimitClass {
            is_background: true,
            ..MANIFESTS
        };
        for (limited, is_client_stopped) in [(background, false), (MANIFESTS, true)] {
            let limits = UpstreamRateLimits::default();
            limits.back_off("a", limited, DEFAULT_WAIT);
            assert!(limits.check("a", background).is_err());
            assert_eq!(limits.check("a", MANIFESTS).is_err(), is_client_stopped);
        }
    }

    #[tokio::test]
    async fn a_limit_is_for_what_it_counts() {
        let limits = UpstreamRateLimits::default();
        limits.back_off("a", MANIFESTS, DEFAULT_WAIT);
        for other in [
            RateLimitClass {
                is_head: true,
                ..MANIFESTS
            },
            RateLimitClass {
                kind: UpstreamRequestKind::Blob,
                ..MANIFESTS
            },
            RateLimitClass {
                account: Access::Configured,
                ..MANIFESTS
            },
        ] {
            assert!(limits.check("a", other).is_ok(), "{other:?}");
        }
        assert!(limits.check("a", MANIFESTS).is_err());
        assert!(limits.check("b", MANIFESTS).is_ok() && limits.left("b").is_zero());
    }
}
