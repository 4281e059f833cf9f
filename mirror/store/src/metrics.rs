//! The metrics of the stores. Each one counts the public and the private store together.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use darner_service::metrics::MetricsRegistry;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use super::error::StoreError;
use super::ledger::LedgerTotals;
use super::scrub::ScrubSchedule;

/// One store's part in the metrics.
#[derive(Debug)]
pub(super) struct StoreMetrics {
    all: MetricsOfAllStores,
    /// This store's position in [`MetricsOfAllStores::has_scrubbed`].
    position: usize,
    bytes: GaugePart,
    blobs: GaugePart,
    of_runtime: GaugePart,
}

/// One of the values whose sum a gauge shows. Callers must not set it concurrently.
#[derive(Debug, Default)]
pub(super) struct GaugePart {
    sum: Gauge<u64, AtomicU64>,
    value: AtomicU64,
}

impl GaugePart {
    fn of(sum: &Gauge<u64, AtomicU64>) -> Self {
        Self {
            sum: sum.clone(),
            value: AtomicU64::new(0),
        }
    }

    pub(super) fn set(&self, value: u64) {
        let before = self.value.swap(value, Ordering::Relaxed);
        match value.checked_sub(before) {
            Some(more) => self.sum.inc_by(more),
            None => self.sum.dec_by(before - value),
        };
    }
}

darner_service::metrics! {
    /// Clones share the counters.
    #[derive(Debug, Clone)]
    struct MetricsOfAllStores {
        bytes: Gauge<u64, AtomicU64> = (
            "store_bytes",
            "Disk space used by public and private content, including downloads in progress"
        ),
        blobs: Gauge<u64, AtomicU64> = ("store_blobs", "Complete blobs in the store"),
        of_runtime: Gauge<u64, AtomicU64> = (
            "store_shared_bytes",
            "Content read from the container runtime's files instead of a copy in the store"
        ),
        capacity: Gauge<u64, AtomicU64> = ("store_capacity_bytes", "Disk space that public and private content may use"),
        runtime_disk: Gauge<u64, AtomicU64> = (
            "runtime_disk_bytes",
            "Size of the container runtime's disk: that of runtime_content, else the store's"
        ),
        runtime_room: Gauge<u64, AtomicU64> = (
            "runtime_disk_room_bytes",
            "Space on that disk above the share to keep free, with what the store would evict"
        ),
        evictions: Counter = ("store_evictions", "Evicted blobs and unfinished downloads"),
        evicted_bytes: Counter = ("store_evicted_bytes", "Bytes of evicted blobs and unfinished downloads"),
        quarantined: Counter = ("store_quarantined", "Corrupt blobs moved to quarantine"),
        scrubbed_bytes: Counter = ("store_scrubbed_bytes", "Bytes read by scrubs"),
        scrub_passes: Counter = ("store_scrub_passes", "Completed scrubs of the store"),
        /// For each store, whether it has completed a scrub since `scrub_passes` last rose.
        has_scrubbed: Arc<Mutex<Vec<bool>>>,
        scrub_completed: Gauge<f64, AtomicU64> = (
            "store_scrub_completed_timestamp_seconds",
            "When the last scrub of the store was completed; 0 before the first of this process"
        ),
        scrub_interval: Gauge<f64, AtomicU64> = (
            "store_scrub_interval_seconds",
            "Time from the start of a scrub to that of the next; 0 if scrubbing is off"
        ),
        scrub_share: Gauge<f64, AtomicU64> = ("store_scrub_share_ratio", "Largest share of time that scrubbing may take"),
        errors: Family<KindLabel, Counter> = ("store_errors", "Failed operations of the store, by cause"),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabel {
    kind: &'static str,
}

impl MetricsOfAllStores {
    fn new(metrics: &MetricsRegistry) -> Self {
        let new = Self::registered(metrics);
        metrics.add_figures(&new, |new, figures| {
            figures.held_bytes = new.bytes.get();
            figures.shared_bytes = new.of_runtime.get();
            figures.capacity_bytes = new.capacity.get();
        });
        new
    }

    fn add_store(self) -> StoreMetrics {
        let position = {
            let mut has_scrubbed = self.has_scrubbed.lock();
            has_scrubbed.push(false);
            has_scrubbed.len() - 1
        };
        StoreMetrics {
            position,
            bytes: GaugePart::of(&self.bytes),
            blobs: GaugePart::of(&self.blobs),
            of_runtime: GaugePart::of(&self.of_runtime),
            all: self,
        }
    }
}

impl StoreMetrics {
    pub(super) fn new(metrics: &MetricsRegistry) -> Self {
        MetricsOfAllStores::new(metrics).add_store()
    }

    pub(super) fn for_another_store(&self) -> Self {
        self.all.clone().add_store()
    }

    pub(super) fn runtime_disk(&self, size: u64, room: u64) {
        self.all.runtime_room.set(room);
        self.all.runtime_disk.set(size);
    }

    pub(super) fn scrub_schedule(&self, schedule: ScrubSchedule) {
        self.all.scrub_interval.set(schedule.every.as_secs_f64());
        self.all.scrub_share.set(f64::from(schedule.share) / 100.0);
    }

    pub(super) fn scrubbed(&self, bytes: u64) {
        self.all.scrubbed_bytes.inc_by(bytes);
    }

    #[cfg(test)]
    pub(super) fn passes(&self) -> u64 {
        self.all.scrub_passes.get()
    }

    /// A scrub counts as completed when each store has been read to its end.
    pub(super) fn scrubbed_all(&self, now_ms: u64) {
        let mut has_scrubbed = self.all.has_scrubbed.lock();
        has_scrubbed[self.position] = true;
        if has_scrubbed.contains(&false) {
            return;
        }
        has_scrubbed.fill(false);
        self.all.scrub_passes.inc();
        let seconds = Duration::from_millis(now_ms).as_secs_f64();
        self.all.scrub_completed.set(seconds);
    }

    pub(super) fn capacity(&self) -> GaugePart {
        GaugePart::of(&self.all.capacity)
    }

    pub(super) fn totals(&self, totals: LedgerTotals) {
        self.bytes.set(totals.bytes);
        self.blobs.set(totals.blobs);
        self.of_runtime.set(totals.of_runtime);
    }

    pub(super) fn evicted(&self, bytes: u64) {
        self.all.evictions.inc();
        self.all.evicted_bytes.inc_by(bytes);
    }

    pub(super) fn quarantined(&self) {
        self.all.quarantined.inc();
    }

    pub(super) fn failed(&self, error: &StoreError) {
        self.all
            .errors
            .get_or_create(&KindLabel { kind: error.kind() })
            .inc();
    }
}
