//! Rate limits that other nodes report. Honouring one saves a request that the registry would refuse, but this node
//! cannot verify it. So a report is honoured briefly, and further reports are then ignored for a while. No peer can
//! keep this node from the registry for long.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The longest time for which a report is honoured.
const MAX_REPORTED_WAIT: Duration = Duration::from_secs(5);
/// Reports are then ignored for this long, which is also the longest `Retry-After` that we honour.
const IGNORE_REPORTS_FOR: Duration = Duration::from_secs(60);
/// Shorter waits are ignored: they are the remainder of an old report that has circulated.
const MIN_REPORTED_WAIT: Duration = Duration::from_secs(2);

/// The repository of the last accepted report, and when that expires.
#[derive(Debug, Default)]
pub(super) struct PeerReportedLimit(Mutex<Option<(String, Instant)>>);

impl PeerReportedLimit {
    /// Records another node's report that the registry is rate limiting a repository for `wait`.
    pub(super) fn record_reported_limit(&self, repository: &str, wait: Duration) {
        let now = Instant::now();
        let mut report = self.0.lock();
        let is_ignoring = report
            .as_ref()
            .is_some_and(|(_, until)| now < *until + IGNORE_REPORTS_FOR);
        if wait >= MIN_REPORTED_WAIT && !is_ignoring {
            *report = Some((repository.to_owned(), now + wait.min(MAX_REPORTED_WAIT)));
        }
    }

    /// The remaining backoff.
    pub(super) fn left(&self, repository: &str) -> Duration {
        match &*self.0.lock() {
            Some((limited, until)) if limited == repository => {
                until.saturating_duration_since(Instant::now())
            }
            _ => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repeated_reports_cannot_block_a_registry() {
        let reported_limits = PeerReportedLimit::default();
        let mut backed_off = 0;
        for _ in 0..650 {
            reported_limits.record_reported_limit("a", Duration::from_secs(60));
            backed_off += u32::from(reported_limits.left("a") > Duration::ZERO);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(backed_off, 50);
    }

    #[tokio::test(start_paused = true)]
    async fn short_and_repeated_reports_are_ignored() {
        let reported_limits = PeerReportedLimit::default();
        reported_limits.record_reported_limit("a", Duration::from_millis(1900));
        assert_eq!(reported_limits.left("a"), Duration::ZERO);
        reported_limits.record_reported_limit("a", Duration::from_secs(3));
        assert_eq!(reported_limits.left("a"), Duration::from_secs(3));
        reported_limits.record_reported_limit("a", Duration::from_secs(60));
        assert_eq!(reported_limits.left("a"), Duration::from_secs(3));
    }
}
