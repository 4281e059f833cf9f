//! Ends the report of failed reads when the registry is back.
//!
//! Only a read that succeeds would end that report, and after an outage no client may need the
//! registry for a long time. So probes take the place of those reads.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::RegistryHealth;
use crate::endpoint::Endpoint;

/// Two of these pauses and a report to the manager take less than a minute.
const PAUSE: Duration = Duration::from_secs(20);
/// A probe without a response counts as a failed read, so the probes could keep each other going.
const WATCHED_FOR: Duration = Duration::from_secs(3600);

impl Endpoint {
    /// Call this after a failed read.
    pub(crate) fn watch_recovery(&self) {
        if self.transport.counts.failed_reads().is_failing()
            && let Ok(permit) = self.health.recovery.clone().try_acquire_owned()
        {
            let probes = probe_until_recovered(self.transport.probed.clone());
            let probes = self.stop.clone().run_until_cancelled_owned(probes);
            #[allow(
                clippy::disallowed_methods,
                reason = "a stopping process must not wait for it, and it ends with its endpoint"
            )]
            tokio::spawn(async move {
                probes.await;
                drop(permit);
            });
        }
    }
}

async fn probe_until_recovered(endpoint: Weak<Endpoint>) {
    let ends_at = Instant::now() + WATCHED_FOR;
    while let Some(counts) = endpoint.upgrade().map(|it| it.transport.counts.clone()) {
        let (paused_at, before) = (Instant::now(), counts.failed_reads());
        sleep(PAUSE).await;
        let failed = counts.failed_reads();
        if !failed.is_failing() || paused_at > ends_at {
            return;
        }
        // A probe does not see every kind of failure, so it counts only while no client meets one.
        if failed == before
            && let Some(endpoint) = endpoint.upgrade()
            && endpoint.probe_since(paused_at).await == RegistryHealth::Healthy
        {
            return counts.recovered();
        }
    }
}
