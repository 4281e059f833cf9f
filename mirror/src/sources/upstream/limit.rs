//! How much is asked of one registry: exchanges at once, and none of a kind while it asks us to wait with these.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use http::header::RETRY_AFTER;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::error::Fault;
use super::metrics::{Counts, InUse, Kind};
use super::{Access, Upstream};

/// One in so many exchanges is kept free of blob bodies, so that manifests do not queue behind them.
const RESERVE: usize = 4;
/// A registry that asks for more patience is asked again all the same.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// A 429 that does not say for how long.
const DEFAULT_WAIT: Duration = Duration::from_secs(5);
const MIN_WAIT: Duration = Duration::from_secs(1);

impl Upstream {
    /// For how long the registry has asked this node to leave it alone. What others say of that is not
    /// passed on.
    pub fn quiet(&self) -> Duration {
        self.inner.registry.asker.wire.quiet()
    }

    /// Leaves the registry alone for a moment, as it has asked another node.
    pub fn hear_quiet(&self, wait: Duration) {
        self.inner.registry.asker.wire.hear(wait);
    }
}

/// Exchanges at once with one registry. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct Slots {
    all: Arc<Semaphore>,
    bulk: Arc<Semaphore>,
    counts: Counts,
}

/// The right to one exchange, until the end of its body.
#[derive(Debug)]
pub(super) struct Permit {
    _bulk: Option<OwnedSemaphorePermit>,
    _slot: OwnedSemaphorePermit,
    _in_use: InUse,
}

impl Slots {
    pub(super) fn new(max_connections: usize, counts: Counts) -> Self {
        let all = max_connections.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            all: Arc::new(Semaphore::new(all)),
            bulk: Arc::new(Semaphore::new(all - all / RESERVE)),
            counts,
        }
    }

    /// Whether the body of a blob would have to wait for nothing.
    pub(super) fn has_room(&self) -> bool {
        self.bulk
            .available_permits()
            .min(self.all.available_permits())
            > 0
    }

    /// Waits for a slot; `bulk` for the body of a blob.
    pub(super) async fn take(&self, bulk: bool) -> Result<Permit, Fault> {
        let bulk = match bulk {
            true => Some(acquired(&self.bulk).await?),
            false => None,
        };
        Ok(Permit {
            _bulk: bulk,
            _slot: acquired(&self.all).await?,
            _in_use: self.counts.in_use(),
        })
    }
}

async fn acquired(semaphore: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Fault> {
    let permit = semaphore.clone().acquire_owned().await;
    permit.map_err(|_| Fault::Full)
}

/// What registries count by itself: Docker Hub counts `GET` of manifests for each account, or for each address that
/// shows none, and nothing else.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Counted {
    pub(super) kind: Kind,
    pub(super) is_head: bool,
    pub(super) account: Access,
}

/// Until when a registry wants to be left alone with what.
#[derive(Debug, Default)]
pub(super) struct Limits(Mutex<HashMap<Counted, Instant>>);

impl Limits {
    /// Fails while the registry wants to be left alone with this.
    pub(super) fn check(&self, counted: Counted) -> Result<(), Fault> {
        let until = self.0.lock().get(&counted).copied();
        let left = until.map_or(Duration::ZERO, |until| {
            until.saturating_duration_since(Instant::now())
        });
        match left {
            Duration::ZERO => Ok(()),
            left => Err(Fault::Limited(left)),
        }
    }

    /// Leaves the registry alone with this for so long at least, which is never longer than [`MAX_WAIT`]; for how long
    /// that is now.
    pub(super) fn keep(&self, counted: Counted, wait: Duration) -> Duration {
        let now = Instant::now();
        let mut limits = self.0.lock();
        let until = limits.entry(counted).or_insert(now);
        *until = (now + wait.min(MAX_WAIT)).max(*until);
        *until - now
    }

    /// For how long manifests are not asked for anonymously: registries limit an address, which nodes share.
    pub(super) fn left(&self) -> Duration {
        let now = Instant::now();
        let limits = self.0.lock();
        let shared = limits
            .iter()
            .filter(|(counted, _)| counted.is_shared() && !counted.is_head);
        let left = shared.map(|(_, until)| until.saturating_duration_since(now));
        left.max().unwrap_or_default()
    }
}

impl Counted {
    /// Whether other nodes are counted together with this one.
    pub(super) fn is_shared(self) -> bool {
        self.kind == Kind::Manifest && self.account == Access::Anonymous
    }
}

/// `Retry-After` in seconds. A date is taken for the longest wait there is: our clock may differ
/// from theirs.
pub(super) fn wait(headers: &HeaderMap) -> Duration {
    let Some(value) = headers.get(RETRY_AFTER) else {
        return DEFAULT_WAIT;
    };
    let seconds = value.to_str().ok().and_then(|text| text.parse().ok());
    seconds.map_or(MAX_WAIT, |seconds| {
        Duration::from_secs(seconds).clamp(MIN_WAIT, MAX_WAIT)
    })
}

#[cfg(test)]
mod tests {
    use darner_service::metrics::Metrics;
    use futures_util::FutureExt as _;

    use super::super::metrics::UpstreamMetrics;
    use super::*;

    fn slots(max: usize) -> Slots {
        let counts = UpstreamMetrics::new(&Metrics::default()).of(&"r.example".parse().unwrap());
        Slots::new(max, counts)
    }

    #[tokio::test]
    async fn blob_bodies_leave_room_for_manifests() {
        let slots = slots(4);
        let mut held = Vec::new();
        for _ in 0..3 {
            held.push(slots.take(true).await.unwrap());
        }
        assert!(slots.take(true).now_or_never().is_none());
        let manifest = slots.take(false).await.unwrap();
        assert!(slots.take(false).now_or_never().is_none());
        drop((held, manifest));
        assert!(slots.take(true).await.is_ok());
    }

    #[tokio::test]
    async fn one_connection_serves_both_kinds() {
        let slots = slots(1);
        drop(slots.take(true).await.unwrap());
        assert!(slots.take(false).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_limited_registry_is_left_alone_for_as_long_as_it_asks() {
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
            let limits = Limits::default();
            limits.keep(MANIFESTS, wait(&headers));
            tokio::time::advance(Duration::from_millis(seconds * 1000 - 1)).await;
            assert!(limits.check(MANIFESTS).is_err(), "{header:?}");
            assert!(!limits.left().is_zero());
            tokio::time::advance(Duration::from_millis(1)).await;
            assert!(limits.check(MANIFESTS).is_ok(), "{header:?}");
        }
    }

    const MANIFESTS: Counted = Counted {
        kind: Kind::Manifest,
        is_head: false,
        account: Access::Anonymous,
    };

    #[tokio::test]
    async fn a_limit_is_for_what_it_counts() {
        let limits = Limits::default();
        limits.keep(MANIFESTS, DEFAULT_WAIT);
        for other in [
            Counted {
                is_head: true,
                ..MANIFESTS
            },
            Counted {
                kind: Kind::Blob,
                ..MANIFESTS
            },
            Counted {
                account: Access::Configured,
                ..MANIFESTS
            },
        ] {
            assert!(limits.check(other).is_ok(), "{other:?}");
        }
        assert!(limits.check(MANIFESTS).is_err());
    }
}
