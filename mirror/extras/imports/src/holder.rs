//! This node as a place for copies of imported content.

use std::collections::HashSet;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use darner_mirror_download::DownloadDependencies;
use darner_mirror_middleware::layers::body::PUT_STALL_TIMEOUT;
use darner_mirror_store::{OfferedBlob, StoreError, footprint};
use darner_proto::digest::Digest;
use darner_proto::geometry::Geometry;
use darner_proto_reports::imports::MAX_CONTENTS;
use darner_proto_reports::imports::holders::{
    BlobKey, CopyAnswer, HolderQuery, HolderReport, HolderStanding,
};
use darner_service::telemetry::with_causes;
use darner_service_kubernetes::NodeCordon;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

use crate::KnownImports;
use crate::placement::HolderKind;

/// The memory for the pieces of arriving copies. A copy takes one batch at a time.
const MAX_BUFFERED: usize = 32 << 20;
/// Each write changes threads twice, so small pieces are written in batches of this many bytes.
const BATCH: u64 = 1 << 20;
const CORDON_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) type CopyBytes = BoxStream<'static, io::Result<Bytes>>;

#[derive(Debug)]
pub struct ImportHolder {
    pub(crate) parts: DownloadDependencies,
    known: KnownImports,
    is_cordoned: AtomicBool,
    surveyed: Notify,
    received_bytes: AtomicU64,
    arriving: Mutex<HashSet<Digest>>,
    buffered: Semaphore,
}

struct ArrivalMark<'a>(&'a ImportHolder, Digest);

impl Drop for ArrivalMark<'_> {
    fn drop(&mut self) {
        self.0.arriving.lock().remove(&self.1);
    }
}

impl ImportHolder {
    pub(crate) fn new(parts: DownloadDependencies, known: KnownImports) -> Self {
        Self {
            parts,
            known,
            is_cordoned: AtomicBool::new(false),
            surveyed: Notify::new(),
            received_bytes: AtomicU64::new(0),
            arriving: Mutex::default(),
            buffered: Semaphore::new(MAX_BUFFERED),
        }
    }

    pub(crate) fn standing(&self) -> HolderStanding {
        if self.parts.shutdown.is_draining() {
            HolderStanding::Stopping
        } else if self.parts.store.room_demand().is_near {
            HolderStanding::ShortOfDisk
        } else if self.is_cordoned.load(Ordering::Relaxed) {
            HolderStanding::Cordoned
        } else {
            HolderStanding::Staying
        }
    }

    /// Asks Kubernetes only while this node is surveyed, so most nodes of a large cluster never do.
    pub(crate) async fn follow_cordon(&self, cordon: Option<NodeCordon>) {
        let outlasts_node = HolderKind::of(self.parts.swarm.me()) == HolderKind::LastingSeed;
        let Some(cordon) = cordon.filter(|_| !outlasts_node) else {
            return;
        };
        let mut has_failed = false;
        loop {
            self.surveyed.notified().await;
            let read = cordon.is_set().await;
            match &read {
                Ok(is_set) => self.is_cordoned.store(*is_set, Ordering::Relaxed),
                Err(_) if has_failed => {}
                Err(error) => tracing::warn!(
                    error = with_causes(error),
                    "a cordon of this node cannot be seen, so imported images are handed over only when it stops"
                ),
            }
            has_failed = read.is_err();
            sleep(CORDON_INTERVAL).await;
        }
    }

    pub(crate) fn report(&self, query: &HolderQuery) -> HolderReport {
        let store = &self.parts.store;
        self.surveyed.notify_one();
        query.renews.inspect(|upload| store.renew_upload(*upload));
        query.ends.inspect(|upload| store.end_upload(*upload));
        let lists = self.known.lists().summary();
        let keys: Vec<_> = if query.with_cache {
            store
                .keys()
                .iter()
                .take(MAX_CONTENTS * 3 / 2)
                .map(BlobKey::of)
                .collect()
        } else {
            store.counted_copies()
        };
        let version = keys.iter().fold(0, |all, key| all ^ key.0);
        HolderReport {
            standing: self.standing(),
            lists,
            room: store.room_for_irreplaceable(),
            kept_bytes: store.irreplaceable_bytes(),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            version,
            keys: (query.known_version != Some(version)).then_some(keys),
        }
    }

    /// Keeps the blob if this node has it, or says whether it would take the bytes.
    pub(crate) async fn claim(&self, blob: OfferedBlob) -> CopyAnswer {
        let store = &self.parts.store;
        if let Some(refusal) = self.refusal(blob) {
            return refusal;
        }
        if store.keep_held(blob).await.unwrap_or(false) {
            self.kept()
        } else if blob.upload.is_none() && self.arriving.lock().contains(&blob.digest) {
            CopyAnswer::Arriving
        } else if footprint(blob.size) > store.room_for_irreplaceable() {
            CopyAnswer::NoRoom
        } else {
            CopyAnswer::Wanted
        }
    }

    pub(crate) async fn receive(&self, blob: OfferedBlob, bytes: CopyBytes) -> CopyAnswer {
        if let Some(refusal) = self.refusal(blob) {
            return refusal;
        }
        self.arriving.lock().insert(blob.digest);
        let _mark = ArrivalMark(self, blob.digest);
        let written = tokio::select! {
            written = self.write(blob, bytes) => written,
            () = self.parts.shutdown.draining() => return CopyAnswer::Stopping,
        };
        written.unwrap_or_else(|error| match error {
            StoreError::Full { .. } => CopyAnswer::NoRoom,
            StoreError::Mismatch(_) => CopyAnswer::Corrupt,
            StoreError::Gone(_) => CopyAnswer::Unlisted,
            error => {
                tracing::warn!(digest = %blob.digest, error = with_causes(&error), "cannot store a copy of imported content");
                CopyAnswer::Failed
            }
        })
    }

    async fn write(
        &self,
        blob: OfferedBlob,
        mut bytes: CopyBytes,
    ) -> Result<CopyAnswer, StoreError> {
        let DownloadDependencies { store, signer, .. } = &self.parts;
        let batch_length = BATCH.next_multiple_of(Geometry::of(blob.size).piece_length());
        // Never closed.
        let _memory = self
            .buffered
            .acquire_many(batch_length.min(blob.size).min(MAX_BUFFERED as u64) as u32)
            .await;
        let mut copy = store.begin_copy(blob).await?;
        let mut chunk = Bytes::new();
        for start in (0..blob.size).step_by(batch_length as usize) {
            let length = batch_length.min(blob.size - start) as usize;
            let mut batch = BytesMut::with_capacity(length);
            while batch.len() < length {
                if chunk.is_empty() {
                    let Ok(Some(Ok(next))) = timeout(PUT_STALL_TIMEOUT, bytes.next()).await else {
                        return Ok(CopyAnswer::Failed);
                    };
                    self.received_bytes
                        .fetch_add(next.len() as u64, Ordering::Relaxed);
                    chunk = next;
                }
                batch.extend_from_slice(&chunk.split_to(chunk.len().min(length - batch.len())));
            }
            copy = copy.write(batch.freeze()).await?;
        }
        let map = copy.finish().await?.into_map(signer);
        // Without it, the hashes are computed when a peer needs them.
        let _ = store.set_piece_map(&blob.digest, &map);
        Ok(self.kept())
    }

    fn refusal(&self, blob: OfferedBlob) -> Option<CopyAnswer> {
        let is_listed = self
            .parts
            .store
            .listed(&blob.digest)
            .is_some_and(|it| it.size == blob.size);
        match self.standing() {
            HolderStanding::Stopping => Some(CopyAnswer::Stopping),
            // A copy that has just yielded must not count again.
            HolderStanding::ShortOfDisk if blob.upload.is_none() => Some(CopyAnswer::NoRoom),
            _ => (!is_listed && blob.upload.is_none()).then_some(CopyAnswer::Unlisted),
        }
    }

    /// A node that has begun to stop may have planned its hand-over without this copy.
    fn kept(&self) -> CopyAnswer {
        if self.parts.shutdown.is_draining() {
            CopyAnswer::Stopping
        } else {
            CopyAnswer::Kept
        }
    }
}
