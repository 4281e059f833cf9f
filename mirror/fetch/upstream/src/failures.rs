//! All that this node remembers of one endpoint's failures. None of it stands in for an answer.
//!
//! | failure | it binds | its effect |
//! |---|---|---|
//! | a connection fails after a wait | the [host](crate::contact) | requests wait only briefly for a connection |
//! | five seconds without a response | the repository | callers with held content [wait less](crate::RegistryStatus::is_silent) |
//! | a 404 for `/v2/` | the host | each 404 for a list or a download is [checked](crate::tower_stack::gateway) |
//! | a 429 with `Retry-After` | the repository, method and account | no request for that time, a minute at most |
//!
//! Any other status is not remembered. The Hugging Face Hub counts as one repository, and may name
//! five minutes.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use darner_service::clock::system_time;
use http::HeaderMap;
use http::header::{DATE, RETRY_AFTER};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Access;
use crate::contact::HostContacts;
use crate::error::UpstreamFault;
use crate::metrics::UpstreamRequestKind;
use crate::quota::RateLimitQuota;

/// Caps `Retry-After`.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(60);
/// The same for the hub. Its quotas have fixed windows of this length, in which each further call
/// fails.
pub(super) const MAX_HUB_WAIT: Duration = Duration::from_secs(300);
/// How long a silence is remembered after the last request without a response.
const SILENCE_TTL: Duration = Duration::from_secs(60);
/// Further failures are not remembered.
const MAX_MARKS: usize = 1000;

#[derive(Debug)]
pub(super) struct EndpointFailures {
    pub(super) hosts: HostContacts,
    /// When each mark on a repository ends.
    marks: Mutex<HashMap<(String, RepositoryMark), Instant>>,
    is_unrouted: AtomicBool,
    is_model_hub: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum RepositoryMark {
    Silent,
    Limited(RateLimitClass),
}

/// A class of requests that registries rate limit separately. Docker Hub counts only manifest
/// `GET`s: per account, or per address for anonymous requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct RateLimitClass {
    pub(super) kind: UpstreamRequestKind,
    pub(super) is_head: bool,
    pub(super) account: Access,
    /// A limit that background work has met stops no request that a client waits for.
    pub(super) is_background: bool,
}

impl EndpointFailures {
    pub(super) fn new(hosts: HostContacts, is_model_hub: bool) -> Self {
        Self {
            hosts,
            marks: Mutex::default(),
            is_unrouted: AtomicBool::new(false),
            is_model_hub,
        }
    }

    pub(super) fn is_unrouted(&self) -> bool {
        self.is_unrouted.load(Ordering::Relaxed)
    }

    pub(super) fn set_unrouted(&self, is_unrouted: bool) {
        self.is_unrouted.store(is_unrouted, Ordering::Relaxed);
    }

    /// The rest of the longest `Retry-After` for the repository.
    pub(super) fn limited_for(&self, repository: &str) -> Duration {
        let marks = self.marks.lock();
        let ends = marks
            .iter()
            .filter(|((marked, mark), _)| marked == repository && *mark != RepositoryMark::Silent)
            .map(|(_, until)| *until);
        ends.max()
            .map_or(Duration::ZERO, |until| until - Instant::now())
    }

    pub(super) fn is_silent(&self, repository: &str) -> bool {
        !self.left(repository, RepositoryMark::Silent).is_zero()
    }

    pub(super) fn record_silence(&self, repository: &str) {
        self.mark(repository, RepositoryMark::Silent, SILENCE_TTL);
    }

    pub(super) fn end_silence(&self, repository: &str) {
        self.marks
            .lock()
            .remove(&self.key(repository, RepositoryMark::Silent));
    }

    /// Fails while a `Retry-After` holds for this class of requests.
    pub(super) fn check_limit(
        &self,
        repository: &str,
        class: RateLimitClass,
    ) -> Result<(), UpstreamFault> {
        let left = |class| self.left(repository, RepositoryMark::Limited(class));
        match left(class).max(left(RateLimitClass {
            is_background: false,
            ..class
        })) {
            Duration::ZERO => Ok(()),
            left => Err(UpstreamFault::Limited(left)),
        }
    }

    pub(super) fn record_limit(&self, repository: &str, class: RateLimitClass, wait: Duration) {
        self.mark(repository, RepositoryMark::Limited(class), wait);
    }

    /// The wait that a 429 names; zero if it names none.
    pub(super) fn named_wait(&self, headers: &HeaderMap) -> Duration {
        let of_quota = || {
            RateLimitQuota::of(headers)
                .filter(|_| self.is_model_hub)?
                .wait()
        };
        let wait = retry_after(headers).or_else(of_quota).unwrap_or_default();
        wait.min(if self.is_model_hub {
            MAX_HUB_WAIT
        } else {
            MAX_WAIT
        })
    }

    fn mark(&self, repository: &str, mark: RepositoryMark, time: Duration) {
        let (now, mut marks) = (Instant::now(), self.marks.lock());
        marks.retain(|_, until| *until > now);
        if marks.len() < MAX_MARKS {
            let until = marks.entry(self.key(repository, mark)).or_insert(now);
            *until = (now + time).max(*until);
        }
    }

    fn left(&self, repository: &str, mark: RepositoryMark) -> Duration {
        let until = self.marks.lock().get(&self.key(repository, mark)).copied();
        until.map_or(Duration::ZERO, |until| until - Instant::now())
    }

    fn key(&self, repository: &str, mark: RepositoryMark) -> (String, RepositoryMark) {
        let repository = if self.is_model_hub { "" } else { repository };
        (repository.to_owned(), mark)
    }
}

/// `Retry-After` in seconds or as a date. A date counts from the response's own, because the
/// registry's clock may differ.
pub(super) fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    if let Ok(seconds) = text(RETRY_AFTER)?.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    date(RETRY_AFTER)?
        .duration_since(date(DATE).unwrap_or_else(system_time))
        .ok()
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::tests::registry_without_server;

    const MANIFESTS: RateLimitClass = RateLimitClass {
        kind: UpstreamRequestKind::Manifest,
        is_head: false,
        account: Access::Anonymous,
        is_background: false,
    };
    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test]
    async fn backoff_follows_retry_after() {
        let registry = registry_without_server();
        for (value, seconds) in [
            ("7", 7),
            ("0", 0),
            ("86400", 60),
            ("soon", 0),
            ("-1", 0),
            ("Wed, 21 Oct 2015 07:28:03 GMT", 3),
            ("Wed, 21 Oct 2015 07:27:00 GMT", 0),
        ] {
            let headers = [
                (RETRY_AFTER, value),
                (DATE, "Wed, 21 Oct 2015 07:28:00 GMT"),
            ];
            let headers =
                HeaderMap::from_iter(headers.map(|(name, value)| (name, value.parse().unwrap())));
            assert_eq!(
                registry.transport.failures.named_wait(&headers),
                seconds * SECOND,
                "{value}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_limit_is_for_what_it_counts() {
        let failures = &registry_without_server().transport.failures;
        failures.record_limit("app", MANIFESTS, 10 * SECOND);
        assert!(failures.check_limit("app", MANIFESTS).is_err());
        assert!(failures.check_limit("other", MANIFESTS).is_ok());
        for other in [
            RateLimitClass {
                is_head: true,
                ..MANIFESTS
            },
            RateLimitClass {
                account: Access::Configured,
                ..MANIFESTS
            },
            RateLimitClass {
                kind: UpstreamRequestKind::Blob,
                ..MANIFESTS
            },
        ] {
            assert!(failures.check_limit("app", other).is_ok(), "{other:?}");
        }
        sleep(10 * SECOND).await;
        assert!(failures.check_limit("app", MANIFESTS).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_limit_on_background_work_stops_no_client() {
        let failures = &registry_without_server().transport.failures;
        let background = RateLimitClass {
            is_background: true,
            ..MANIFESTS
        };
        failures.record_limit("app", background, SECOND);
        assert!(failures.check_limit("app", MANIFESTS).is_ok());
        failures.record_limit("other", MANIFESTS, SECOND);
        assert!(failures.check_limit("other", background).is_err());
    }
}
