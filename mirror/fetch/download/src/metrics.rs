//! Download metrics.

use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_proto::scheduler::{FailureKind, Outcome};
use darner_service::metrics::MetricsRegistry;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

darner_service::metrics! {
    /// Counters of all downloads. Clones share them.
    #[derive(Debug, Clone)]
    pub struct DownloadMetrics {
        fetched_bytes: Family<FromLabel, Counter> = ("fetched_bytes", "Bytes of verified pieces received, by source"),
        pieces: Family<FromLabel, Counter> = ("pieces", "Verified pieces received, by source"),
        piece_failures: Family<FailureLabel, Counter> = ("piece_failures", "Failed requests to parents, by kind of failure"),
        tasks: Family<OutcomeLabel, Counter> = ("tasks", "Finished downloads, by outcome"),
        running: Gauge = ("tasks_running", "Downloads in progress"),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FromLabel {
    source: ServedFrom,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FailureLabel {
    kind: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabel {
    outcome: &'static str,
}

impl DownloadMetrics {
    pub fn new(metrics: &MetricsRegistry) -> Self {
        let new = Self::registered(metrics);
        metrics.add_figures(&new, |new, figures| {
            figures.running = new.running.get().try_into().unwrap_or(0);
        });
        // `rate()` misses what a series has at its first scrape.
        for source in [ServedFrom::Peer, ServedFrom::Seed, ServedFrom::Upstream] {
            new.fetched_bytes.get_or_create_owned(&FromLabel { source });
        }
        new
    }

    pub(crate) fn piece(&self, from: ServedFrom, bytes: u64) {
        let label = FromLabel { source: from };
        self.pieces.get_or_create(&label).inc();
        self.fetched_bytes.get_or_create(&label).inc_by(bytes);
    }

    pub(crate) fn piece_failed(&self, kind: FailureKind) {
        let kind = match kind {
            FailureKind::Unreachable => "unreachable",
            FailureKind::Slow => "slow",
            FailureKind::WrongBytes => "wrong_bytes",
            FailureKind::WrongLength => "wrong_length",
            FailureKind::NotHeld => "not_held",
        };
        self.piece_failures
            .get_or_create(&FailureLabel { kind })
            .inc();
    }

    pub(crate) fn began(&self) {
        self.running.inc();
    }

    pub(crate) fn ended(&self, outcome: Outcome) {
        self.running.dec();
        let outcome = match outcome {
            Outcome::Complete => "complete",
            Outcome::Failed => "failed",
            Outcome::Abandoned => "abandoned",
        };
        self.tasks.get_or_create(&OutcomeLabel { outcome }).inc();
    }
}
