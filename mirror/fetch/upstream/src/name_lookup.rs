//! Looks up host names with the system's resolver, which may be slow: each name server that is down
//! costs five seconds.
//!
//! Concurrent look-ups of a name are coalesced, and go on when their callers leave. The resolver
//! does not tell how long an answer is valid. So an answer is reused for a multiple of the time
//! that it took: a quick resolver is asked for nearly every connection, and a slow one delays few
//! of them.

use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use tokio::time::{Instant, timeout};

use super::timeouts::NAME_LOOKUP;

mod node_dns;

const REUSE_FACTOR: u32 = 12;
const MAX_REUSE: Duration = Duration::from_secs(60);
const MAX_NAMES: u64 = 1000;

type SystemResolver = fn(&str) -> io::Result<Vec<IpAddr>>;
type PendingLookup = Shared<BoxFuture<'static, LookupOutcome>>;

#[derive(Debug)]
pub(super) struct NameLookups {
    resolver: SystemResolver,
    by_name: LazyCache<String, PendingLookup>,
}

#[derive(Debug, Clone)]
struct LookupOutcome {
    addresses: Result<Vec<IpAddr>, Arc<io::Error>>,
    reused_until: Instant,
}

fn system_addresses(name: &str) -> io::Result<Vec<IpAddr>> {
    Ok((name, 0).to_socket_addrs()?.map(|at| at.ip()).collect())
}

/// Whether a pod's resolver may take `name` for a Kubernetes Service. An operator may shorten a
/// Service's name to `SERVICE` or `SERVICE.NAMESPACE`, and a namespace may be named like a
/// top-level domain.
pub(super) fn may_be_service(name: &str, is_configured: bool) -> bool {
    name.split('.').skip(2).any(|label| label == "svc")
        || (is_configured && name.matches('.').count() <= 1)
}

impl NameLookups {
    pub(super) fn of_process() -> Self {
        Self::with(system_addresses)
    }

    /// In the chart's pods, asks the node's name servers before the cluster's.
    pub(super) fn of_node() -> Self {
        Self::with(|name| node_dns::addresses(name).map_or_else(|| system_addresses(name), Ok))
    }

    fn with(resolver: SystemResolver) -> Self {
        Self {
            resolver,
            by_name: LazyCache::expiring(MAX_NAMES, NAME_LOOKUP + MAX_REUSE),
        }
    }

    pub(super) async fn addresses(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        let is_outdated = |lookup: &PendingLookup| {
            let outcome = lookup.clone().now_or_never();
            outcome.is_some_and(|outcome| outcome.reused_until <= Instant::now())
        };
        let lookup = self
            .by_name
            .get_or_replace(name.to_owned(), is_outdated, || self.start(name));
        let Ok(outcome) = timeout(NAME_LOOKUP, lookup.await).await else {
            let seconds = NAME_LOOKUP.as_secs();
            let why = format!("the name servers did not answer within {seconds} s");
            return Err(io::Error::new(io::ErrorKind::TimedOut, why));
        };
        outcome.addresses.map_err(io::Error::other)
    }

    fn start(&self, name: &str) -> PendingLookup {
        let (resolver, name, started) = (self.resolver, name.to_owned(), Instant::now());
        let lookup = tokio::task::spawn_blocking(move || {
            let addresses = resolver(&name).map_err(Arc::new);
            let reuse = match addresses {
                Ok(_) => (started.elapsed() * REUSE_FACTOR).min(MAX_REUSE),
                Err(_) => Duration::ZERO,
            };
            LookupOutcome {
                addresses,
                reused_until: Instant::now() + reuse,
            }
        });
        let lookup = lookup.map(move |outcome| {
            outcome.unwrap_or_else(|error| LookupOutcome {
                addresses: Err(Arc::new(error.into())),
                reused_until: started,
            })
        });
        lookup.boxed().shared()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use futures_util::future::try_join_all;

    use super::*;

    #[test]
    fn a_short_name_may_be_a_service_only_if_the_operator_has_written_it() {
        for (name, by_client, by_operator) in [
            ("cache.tools.svc", true, true),
            ("cache.tools.svc.cluster.local", true, true),
            ("cache.tools", false, true),
            ("proxy", false, true),
            ("svc.corp.example", false, false),
        ] {
            let found = [false, true].map(|is_configured| may_be_service(name, is_configured));
            assert_eq!(found, [by_client, by_operator], "{name}");
        }
    }

    #[tokio::test]
    async fn a_slow_answer_serves_concurrent_and_later_callers_although_the_first_has_left() {
        static CALLS: AtomicU8 = AtomicU8::new(0);
        let lookups = NameLookups::with(|_| {
            let number = CALLS.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(500));
            Ok(vec![[10, 0, 0, number].into()])
        });
        let left = timeout(Duration::from_millis(1), lookups.addresses("r.example"));
        assert!(left.await.is_err());
        let concurrent = try_join_all((0..5).map(|_| lookups.addresses("r.example")));
        let mut answers = concurrent.await.unwrap();
        answers.push(lookups.addresses("r.example").await.unwrap());
        assert_eq!(answers, vec![vec![IpAddr::from([10, 0, 0, 0])]; 6]);
    }

    #[tokio::test]
    async fn failures_and_quick_answers_are_not_reused() {
        static CALLS: AtomicU8 = AtomicU8::new(0);
        let lookups = NameLookups::with(|_| match CALLS.fetch_add(1, Ordering::Relaxed) {
            0 => Err(io::ErrorKind::NotFound.into()),
            number => Ok(vec![[10, 0, 0, number].into()]),
        });
        assert!(lookups.addresses("r.example").await.is_err());
        let started = Instant::now();
        let first = lookups.addresses("r.example").await.unwrap();
        tokio::time::sleep(started.elapsed() * REUSE_FACTOR).await;
        assert_ne!(lookups.addresses("r.example").await.unwrap(), first);
    }
}
