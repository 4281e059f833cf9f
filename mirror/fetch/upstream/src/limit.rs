//! Limits the concurrent requests to one registry, and the share of them that pods can cause.

mod downloads;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;

use super::error::UpstreamFault;
use super::metrics::{InUse, PerRegistryMetrics};
use super::{Access, Upstream};
use downloads::{DownloadSlot, DownloadSlots};

pub(super) use downloads::DownloadRequest;
pub use downloads::SlotKind;

/// One in 4 slots is kept free of blob downloads, so that manifests do not queue behind them.
const RESERVE: usize = 4;

impl Upstream {
    /// Whether downloads queue because the registry has refused one too many.
    pub fn limits_downloads(&self) -> bool {
        self.inner.registry.transport.slots.are_lowered()
    }

    /// Waits until pods may cause one more download, or one more look-up.
    pub async fn pod_permit(&self, is_download: bool) -> Option<OwnedSemaphorePermit> {
        let slots = &self.inner.registry.transport.slots;
        let share = if is_download {
            &slots.pod_downloads
        } else {
            &slots.pod_lookups
        };
        share.clone().acquire_owned().await.ok()
    }
}

/// Limits concurrent requests to one registry. Clones share the slots.
#[derive(Debug, Clone)]
pub(super) struct UpstreamSlots {
    all: Arc<Semaphore>,
    bulk: DownloadSlots,
    /// Half of the slots that are kept free of downloads.
    pod_lookups: Arc<Semaphore>,
    /// A third of the slots for downloads.
    pod_downloads: Arc<Semaphore>,
    /// Each request that waits for `all` holds a receiver.
    queue: watch::Sender<()>,
    queued: Arc<Notify>,
    counts: PerRegistryMetrics,
}

/// A slot for one request, held until its body ends.
#[derive(Debug)]
pub(super) struct UpstreamSlotPermit {
    bulk: Option<DownloadSlot>,
    _slot: OwnedSemaphorePermit,
    _in_use: InUse,
    /// Set if the registry's own host sends the body.
    pub(super) open_body: Option<watch::Receiver<()>>,
}

impl UpstreamSlots {
    pub(super) fn new(max_connections: usize, counts: PerRegistryMetrics) -> Self {
        let all = max_connections.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            all: Arc::new(Semaphore::new(all)),
            bulk: DownloadSlots::new(all - all / RESERVE),
            pod_lookups: Arc::new(Semaphore::new(all.div_ceil(2 * RESERVE))),
            pod_downloads: Arc::new(Semaphore::new(all.div_ceil(RESERVE))),
            queue: watch::Sender::default(),
            queued: Arc::default(),
            counts,
        }
    }

    /// Whether a blob download could start without queueing.
    pub(super) fn has_room(&self, kind: SlotKind) -> bool {
        // However low the limit is, a further range leaves a connection for other pulls.
        let kept = usize::from(kind == SlotKind::FurtherRange);
        self.bulk.has_room(kind) && self.all.available_permits() > kept
    }

    /// Waits for a slot; `kind` is set for the body of a blob that a client waits for.
    pub(super) async fn take(
        &self,
        kind: Option<SlotKind>,
    ) -> Result<UpstreamSlotPermit, UpstreamFault> {
        let download = kind.map(|kind| DownloadRequest {
            kind,
            priority: Default::default(),
            account: None,
        });
        self.take_for(download).await
    }

    /// Waits for a slot; `download` is `None` unless the response has the body of a blob.
    pub(super) async fn take_for(
        &self,
        download: Option<DownloadRequest>,
    ) -> Result<UpstreamSlotPermit, UpstreamFault> {
        let bulk = match download {
            Some(download) => Some(self.bulk.take(download).await),
            None => None,
        };
        let slot = match self.all.clone().try_acquire_owned() {
            Ok(slot) => Ok(slot),
            Err(_) => {
                let _waiting = self.queue.subscribe();
                self.queued.notify_waiters();
                self.all.clone().acquire_owned().await
            }
        };
        Ok(UpstreamSlotPermit {
            bulk,
            _slot: slot.map_err(|_| UpstreamFault::Full)?,
            _in_use: self.counts.in_use(),
            open_body: None,
        })
    }

    /// Completes when a request waits for a slot.
    pub(super) async fn wanted(&self) {
        let queued = self.queued.notified();
        if self.queue.is_closed() {
            queued.await;
        }
    }

    /// Records whether the registry's own host has sent the last blob, and not its storage.
    pub(super) fn set_direct(&self, is_direct: bool) {
        self.bulk.set_direct(is_direct);
    }

    /// Records a 503 for a download.
    pub(super) fn overloaded(&self) {
        self.bulk.overloaded();
    }

    /// Whether a gateway has refused a download, and the running ones use the half of its
    /// connections that is left to ranges.
    pub(super) fn is_gateway_share_used(&self) -> bool {
        self.bulk.is_gateway_share_used()
    }

    /// Records a 429 for a download. Returns whether fewer slots are the remedy, and not a backoff.
    pub(super) fn refused(&self, account: Option<Access>, wait: Duration) -> bool {
        self.bulk.refused(account, wait)
    }

    /// Whether a 429 allows fewer downloads at the moment.
    pub(super) fn are_lowered(&self) -> bool {
        self.bulk.are_lowered()
    }

    pub(super) fn were_lowered_since(&self, when: Instant) -> bool {
        self.bulk.was_lowered_since(when)
    }
}

impl UpstreamSlotPermit {
    /// The registry has accepted the request.
    pub(super) fn answered(&self) {
        self.bulk.iter().for_each(DownloadSlot::answered);
    }
}

#[cfg(test)]
mod tests {
    use darner_service::metrics::MetricsRegistry;
    use futures_util::FutureExt as _;

    use super::super::metrics::UpstreamMetrics;
    use super::*;

    fn slots(max: usize) -> UpstreamSlots {
        let counts =
            UpstreamMetrics::new(&MetricsRegistry::default()).of(&"r.example".parse().unwrap());
        UpstreamSlots::new(max, counts)
    }

    #[tokio::test]
    async fn blob_bodies_leave_room_for_manifests() {
        let slots = slots(4);
        let mut held = Vec::new();
        for _ in 0..3 {
            held.push(slots.take(Some(SlotKind::Small)).await.unwrap());
        }
        assert!(slots.take(Some(SlotKind::Small)).now_or_never().is_none());
        let manifest = slots.take(None).await.unwrap();
        assert!(slots.take(None).now_or_never().is_none());
        drop((held, manifest));
        assert!(slots.take(Some(SlotKind::Small)).await.is_ok());
    }

    #[tokio::test]
    async fn one_connection_serves_both_kinds() {
        let slots = slots(1);
        drop(slots.take(Some(SlotKind::Small)).await.unwrap());
        assert!(slots.take(None).await.is_ok());
    }
}
