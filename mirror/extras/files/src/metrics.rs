use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_service::metrics::MetricsRegistry;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

darner_service::metrics! {
    /// Clones share the counters.
    #[derive(Debug, Clone)]
    pub(crate) struct FileMetrics {
        answers: Family<FileOutcomeLabel, Counter> = ("file_requests", "Requests for files, by outcome"),
        bytes: Family<FileSourceLabel, Counter> = (
            "file_served_bytes",
            "Bytes of files sent to clients, by source of the first byte"
        ),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileOutcome {
    /// Served from the cluster.
    Shared,
    /// Passed on to the host.
    Straight,
    Refused,
    Failed,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FileOutcomeLabel {
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FileSourceLabel {
    source: ServedFrom,
}

impl FileMetrics {
    pub(crate) fn new(metrics: &MetricsRegistry) -> Self {
        let new = Self::registered(metrics);
        // A family without a series is left out of the exposition.
        new.answers
            .get_or_create_owned(&FileOutcomeLabel { outcome: "shared" });
        for source in ServedFrom::ALL {
            new.bytes(source);
        }
        new
    }

    pub(crate) fn answered(&self, outcome: FileOutcome) {
        let outcome = match outcome {
            FileOutcome::Shared => "shared",
            FileOutcome::Straight => "straight",
            FileOutcome::Refused => "refused",
            FileOutcome::Failed => "failed",
        };
        let label = FileOutcomeLabel { outcome };
        self.answers.get_or_create(&label).inc();
    }

    pub(crate) fn bytes(&self, source: ServedFrom) -> Counter {
        self.bytes.get_or_create_owned(&FileSourceLabel { source })
    }
}
