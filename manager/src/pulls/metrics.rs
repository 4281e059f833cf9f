//! Metrics of what nodes report. Each report counts at one manager, so their sum is the cluster's.
//! No label has a name that a client chooses.

use std::time::Duration;

use darner_api::pulls::totals::{NamedTotal, TotalKind};
use darner_api::pulls::waits::PodWait;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;

const WAIT_SECONDS: [f64; 16] = [
    0.5, 1.0, 2.0, 3.0, 5.0, 7.5, 10.0, 15.0, 20.0, 30.0, 45.0, 60.0, 120.0, 300.0, 600.0, 1800.0,
];

darner_service::metrics! {
    #[derive(Debug, Clone)]
    pub struct PullReportMetrics {
        served: Counter = ("manager_served_bytes", "Bytes of layers and files that nodes sent to clients"),
        upstream: Counter = ("manager_upstream_bytes", "Bytes that nodes read upstream, also as seeds and for preheats"),
        cross_zone: Counter = ("manager_cross_zone_bytes", "Bytes that nodes got from nodes in other zones"),
        bypassed: Family<BypassLabel, Counter> = ("manager_bypassed_pulls", "Pulls that mirrors left to the registry"),
        pod_waits: Histogram = (
            "manager_pod_wait_seconds",
            "Time that pods waited for images that had to be downloaded, by the kubelets' events",
            Histogram::new(WAIT_SECONDS)
        ),
        pub(super) dropped: Counter = (
            "manager_dropped_pull_records",
            "Records that nodes dropped before they could report them"
        ),
        pub(super) deferred: Counter = (
            "manager_deferred_pull_reports",
            "Reports that nodes must repeat because the database is slow or fails"
        ),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BypassLabel {
    problem: &'static str,
}

impl PullReportMetrics {
    pub(super) fn count_wait(&self, wait: &PodWait) {
        self.pod_waits
            .observe(Duration::from_millis(wait.ready_ms).as_secs_f64());
    }

    pub(super) fn count(&self, total: &NamedTotal) {
        self.served.inc_by(total.sums.served_bytes);
        self.upstream.inc_by(total.sums.upstream_bytes);
        self.cross_zone.inc_by(total.sums.cross_zone_bytes);
        if let TotalKind::Bypass(problem) = total.kind {
            let label = BypassLabel {
                problem: problem.as_str(),
            };
            self.bypassed.get_or_create(&label).inc_by(total.sums.pulls);
        }
    }
}
