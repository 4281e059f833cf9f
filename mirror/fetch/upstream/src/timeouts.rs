//! Timeouts and retry limits for registry requests. Callers with shorter deadlines give up on their
//! own; the request continues, and the next caller gets its result.

use std::time::Duration;

use darner_service::backoff::Pauses;

/// The timeout and retry limit for one endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct UpstreamRetryPolicy {
    /// Timeout for the headers of the final response, including tokens and redirects.
    pub(super) headers: Duration,
    /// Tries after the first.
    pub(super) retries: usize,
    /// Whether a 429 is retried too.
    pub(super) retries_limits: bool,
    /// Whether a tag that a cache has marked as stale is an answer.
    pub(super) accepts_stale: bool,
}

impl UpstreamRetryPolicy {
    /// For the last endpoint. Some caches send nothing until they have the whole layer, and clients
    /// wait for that.
    pub(super) const LAST: Self = Self {
        headers: Duration::from_secs(120),
        retries: 2,
        retries_limits: true,
        accepts_stale: false,
    };
    /// For an endpoint that has a fallback.
    pub(super) const FIRST: Self = Self {
        headers: Duration::from_secs(2),
        retries: 0,
        retries_limits: false,
        accepts_stale: false,
    };
    /// For a cache, when nothing else knows a tag.
    pub(super) const STALE: Self = Self {
        accepts_stale: true,
        ..Self::FIRST
    };
}

/// Enough for the system's resolver to try three name servers twice.
pub(super) const NAME_LOOKUP: Duration = Duration::from_secs(30);
/// TLS, and a proxy's tunnel, once the host accepts connections. Go's clients wait as long.
pub(super) const HANDSHAKE: Duration = Duration::from_secs(10);
/// A probe that takes longer has its connection, and the host is only slow to answer.
pub(super) const PROBE: Duration = Duration::from_secs(60);
/// A manifest with its body.
pub(super) const MANIFEST: Duration = UpstreamRetryPolicy::LAST.headers;
/// The longest wait for a connection slot while a client waits for the response.
pub(super) const SLOT_WAIT: Duration = Duration::from_secs(8);
/// The longest wait for a connection slot for a download. It queues behind other downloads, which
/// take long on a slow link.
pub(super) const DOWNLOAD_SLOT_WAIT: Duration = Duration::from_secs(10 * 60);
/// The shortest and the longest delay before a retry.
pub(super) const RETRY_DELAYS: Pauses =
    Pauses::new(Duration::from_millis(200), Duration::from_secs(2));
