//! The state and dependencies that the driver and the transfers of one download share.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_exchange::download::DownloadEvent;
use darner_mirror_exchange::parallelism::ReadWidth;
use darner_mirror_limits::bandwidth::{Bandwidth, SharedPriority};
use darner_mirror_store::ContentStore;
use darner_mirror_swarm::sessions::SessionInput;
use darner_mirror_swarm::{Peers, SwarmHandle};
use darner_mirror_upstream::Upstreams;
use darner_proto::file::ContentOrigin;
use darner_proto::id::TaskId;
use darner_proto::name::Repository;
use darner_proto::piece_map::{PieceRun, PieceSigner, TrustedSigners};
use darner_proto::pulls::ByteSource;
use darner_service::shutdown::ProcessShutdown;
use parking_lot::{Mutex, RwLock};
use tokio::sync::mpsc;

use super::DownloadScope;
use super::buffers::{Buffer, Buffers};
use super::intake::UpstreamIntake;
use super::members::SwarmMembers;
use super::metrics::DownloadMetrics;
use super::observer::ObservedDownload;
use super::parted::PartedFetches;
use super::place::PiecePlace;
use super::priority::ClientActivity;
use super::shared::{DownloadFailure, DownloadProgress};
use super::source::SourcedDownload;
use super::waits::Bottleneck;
use crate::content::access::credentials::CredentialCache;

/// How often progress within a piece is reported. On a slow link a piece takes many seconds, and readers and children
/// would otherwise consider the download stalled.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct DownloadContext {
    pub(super) shared: Arc<DownloadProgress>,
    pub(super) place: PiecePlace,
    pub(super) scope: DownloadScope,
    /// The id under which schedulers and peers know the content.
    pub(super) task: TaskId,
    pub(super) events: mpsc::Sender<DownloadEvent>,
    pub(super) stops: mpsc::Sender<DownloadFailure>,
    pub(super) upstreams: Upstreams,
    pub(super) sourced: Option<Arc<dyn SourcedDownload>>,
    pub(super) store: ContentStore,
    pub(super) swarm: SwarmHandle,
    pub(super) peers: Peers,
    pub(super) buffers: Buffers,
    pub(super) bandwidth: Bandwidth,
    /// Whether a client waits for this download, here or at a child.
    pub(super) priority: SharedPriority,
    pub(super) credentials: Option<CredentialCache>,
    pub(super) signer: Arc<PieceSigner>,
    pub(super) signers: RwLock<TrustedSigners>,
    pub(super) trusted_runs: Mutex<HashMap<u32, Arc<PieceRun>>>,
    /// Each write queue shares this lock from the write of a piece until the driver has been sent its arrival.
    pub(super) unannounced_writes: tokio::sync::RwLock<()>,
    pub(super) metrics: DownloadMetrics,
    pub(super) meter: Box<dyn ObservedDownload>,
    pub(super) activity: ClientActivity,
    pub(super) parted: PartedFetches,
    pub(super) members: SwarmMembers,
    pub(super) intake: UpstreamIntake,
    pub(super) shutdown: ProcessShutdown,
}

impl DownloadContext {
    pub(super) async fn send(&self, event: DownloadEvent) {
        // The driver ends before its transfers only when the download does.
        let _ = self.events.send(event).await;
    }

    /// Passes a report on to the scheduler, if the download has one.
    pub(super) async fn report(&self, input: SessionInput) {
        if !matches!(self.scope, DownloadScope::Node) {
            self.swarm.send_input(input).await;
        }
    }

    pub(super) fn repositories_for_scheduler(&self, origins: &[ContentOrigin]) -> Vec<Repository> {
        if self.scope.is_public() {
            repositories(origins)
        } else {
            Vec::new()
        }
    }

    /// Ends the download with an error that no other source could fix.
    pub(super) async fn stop(&self, ended: DownloadFailure) {
        let _ = self.stops.send(ended).await;
    }

    /// Reports bytes received from upstream.
    pub(super) async fn received(&self, bytes: u64, width: ReadWidth) {
        // Zero bytes must not count as progress.
        if bytes == 0 {
            return;
        }
        self.count_received(bytes);
        self.send(DownloadEvent::ReadBytes { bytes, width }).await;
    }

    /// Reports bytes of an incomplete piece received from a parent.
    pub(super) async fn report_partial_piece(&self, bytes: u64) {
        self.count_received(bytes);
        self.send(DownloadEvent::PartialPiece).await;
    }

    fn count_received(&self, bytes: u64) {
        self.shared.change(|view| {
            view.received_bytes += bytes;
            view.has_begun = true;
        });
    }

    /// An empty buffer for a piece. The pool runs out when hashing and writing fall behind, and a window when its client does.
    pub(super) async fn buffer(&self, index: u32, length: usize) -> Buffer {
        match &self.place {
            PiecePlace::File(_) => {
                self.shared
                    .waits
                    .during(
                        Bottleneck::Disk,
                        self.buffers.take(length, self.shared.geometry.size()),
                    )
                    .await
            }
            PiecePlace::Window(window) => {
                window.until_room_for(index).await;
                self.buffers.take_reserved(length)
            }
        }
    }

    /// Waits until the limits allow `bytes` more from outside the cluster.
    pub(super) async fn upstream_limits(&self, bytes: u64) {
        let upstream = self.bandwidth.upstream.take(bytes);
        self.shared
            .waits
            .during(Bottleneck::UPSTREAM_LIMIT, upstream)
            .await;
        self.download_limits(bytes).await;
    }

    /// Waits until the limits on all that the node downloads, and on this download, allow `bytes` more.
    pub(super) async fn download_limits(&self, bytes: u64) {
        let of_node = self.bandwidth.download.take(bytes);
        self.shared
            .waits
            .during(Bottleneck::DOWNLOAD_LIMIT, of_node)
            .await;
        let of_job = self.shared.pace.take(bytes);
        self.shared
            .waits
            .during(Bottleneck::JOB_LIMIT, of_job)
            .await;
    }

    /// Pieces have been verified and written.
    pub(super) fn gained(&self, pieces: &[u32], from: ByteSource) {
        let mut total = 0;
        for index in pieces {
            let bytes = self.shared.geometry.bytes_of(*index);
            self.metrics.piece(from.into(), bytes.end - bytes.start);
            total += bytes.end - bytes.start;
        }
        if let (Some(sourced), ByteSource::Registry) = (&self.sourced, from) {
            let saved = sourced.take_saved(total);
            self.meter.received(ByteSource::Patch, saved);
            total -= saved;
        }
        self.meter.received(from, total);
        self.shared
            .change(|view| view.awaited.retain(|index| !pieces.contains(index)));
    }

    pub(super) fn signers(&self) -> TrustedSigners {
        self.signers.read().clone()
    }

    /// A cached trusted run with the same hashes as `run`.
    pub(super) fn known(&self, run: &PieceRun) -> Option<Arc<PieceRun>> {
        self.trusted_runs
            .lock()
            .get(&run.first)
            .filter(|known| known.hashes == run.hashes)
            .cloned()
    }

    /// Caches a trusted run for [`DownloadContext::known`].
    pub(super) fn remember(&self, run: &Arc<PieceRun>) {
        let mut trusted_runs = self.trusted_runs.lock();
        trusted_runs.insert(run.first, run.clone());
    }
}

/// The sources that are reported to a scheduler: repositories only.
pub(super) fn repositories(origins: &[ContentOrigin]) -> Vec<Repository> {
    let repositories = origins.iter().filter_map(ContentOrigin::repository);
    repositories.cloned().collect()
}
