//! Metrics of pulls. All label values come from enumerations.

use std::sync::atomic::AtomicU64;

use darner_proto::amounts::{ByteSource, SourceBytes, WaitCause};
use darner_service::metrics::MetricsRegistry;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

use crate::grouping::EndedPull;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PullLabels {
    kind: &'static str,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct WaitCauseLabel {
    cause: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByteSourceLabel {
    source: &'static str,
}

darner_service::metrics! {
    #[derive(Debug)]
    pub(crate) struct PullMetrics {
        pulls: Family<PullLabels, Counter> = ("pulls", "Pulls and preheats of images and models, by outcome"),
        waited: Family<WaitCauseLabel, Counter<f64, AtomicU64>> = (
            "pull_wait_seconds",
            "Duration of clients' pulls, by what they waited for"
        ),
        pulled: Family<ByteSourceLabel, Counter> = ("pulled_bytes", "Bytes of layers in clients' pulls, by source and its zone"),
        received: Family<ByteSourceLabel, Counter> = (
            "received_bytes",
            "Bytes of layers and files that reached the node, by source and its zone"
        ),
        savings_served: Counter = (
            "savings_served_bytes",
            "Bytes of layers and files sent to clients, as `darner savings` counts them"
        ),
        savings_upstream: Counter = (
            "savings_upstream_bytes",
            "Bytes of layers and files read upstream, as `darner savings` counts them"
        ),
        savings_preheated: Counter = (
            "savings_preheated_bytes",
            "Bytes of layers and files that preheats and pins brought to the node"
        ),
        savings_preheat_upstream: Counter = (
            "savings_preheat_upstream_bytes",
            "The part of `darner_savings_upstream_bytes_total` that was read for preheats and pins"
        ),
    }
}

impl PullMetrics {
    pub(crate) fn new(metrics: &MetricsRegistry) -> Self {
        let new = Self::registered(metrics);
        // A query for one source has a result before the first pull.
        for source in ByteSource::ALL {
            new.pulled(*source, 0);
            new.received(*source, 0);
        }
        new
    }

    pub(crate) fn count(&self, ended: &EndedPull) {
        let record = &ended.record;
        if ended.is_new_outcome {
            let labels = PullLabels {
                kind: record.kind.as_str(),
                outcome: record.outcome.as_str(),
            };
            self.pulls.get_or_create(&labels).inc();
        }
        for cause in WaitCause::ALL {
            let waited = self.waited.get_or_create(&WaitCauseLabel {
                cause: cause.as_str(),
            });
            waited.inc_by(ended.waited_ms[*cause] as f64 / 1000.0);
        }
    }

    pub(crate) fn served_in_pull(&self, bytes: SourceBytes) {
        for source in ByteSource::ALL {
            self.pulled(*source, bytes[*source]);
        }
        self.served(bytes.total());
    }

    pub(crate) fn served(&self, bytes: u64) {
        self.savings_served.inc_by(bytes);
    }

    pub(crate) fn preheated(&self, bytes: SourceBytes) {
        self.savings_preheated.inc_by(bytes.total());
        self.savings_preheat_upstream.inc_by(bytes.registry);
    }

    /// A registry has sent these bytes in vain.
    pub(crate) fn discarded(&self, bytes: u64) {
        self.savings_upstream.inc_by(bytes);
    }

    pub(crate) fn received(&self, source: ByteSource, bytes: u64) {
        if source == ByteSource::Registry {
            self.savings_upstream.inc_by(bytes);
        }
        if source != ByteSource::Store {
            let labels = ByteSourceLabel {
                source: source.as_str(),
            };
            self.received.get_or_create(&labels).inc_by(bytes);
        }
    }

    fn pulled(&self, source: ByteSource, bytes: u64) {
        let labels = ByteSourceLabel {
            source: source.as_str(),
        };
        self.pulled.get_or_create(&labels).inc_by(bytes);
    }
}
