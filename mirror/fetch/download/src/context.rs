//! The state and dependencies that the driver and the transfers of one download share.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::bandwidth::{Bandwidth, SharedPriority};
use darner_mirror_name_lookup::access::credentials::CredentialCache;
use darner_mirror_peer_client::sessions::SessionInput;
use darner_mirror_peer_client::{Peers, SwarmHandle};
use darner_mirror_piece_planner::download::DownloadEvent;
use darner_mirror_piece_planner::parallelism::ReadWidth;
use darner_mirror_store::ContentStore;
use darner_mirror_upstream::Upstreams;
use darner_proto::amounts::ByteSource;
use darner_proto::file::ContentOrigin;
use darner_proto::id::TaskId;
use darner_proto::name::Repository;
use darner_proto::piece_map::{PieceRun, PieceSigner, TrustedSigners};
use darner_service::shutdown::ProcessShutdown;
use parking_lot::{Mutex, RwLock};
use tokio::sync::mpsc;

use crate::DownloadScope;
use crate::buffers::{Buffer, BufferReuse, Buffers};
use crate::intake::UpstreamIntake;
use crate::members::SwarmMembers;
use crate::metrics::DownloadMetrics;
use crate::observer::ObservedDownload;
use crate::parted::PartedFetches;
use crate::place::PiecePlace;
use crate::priority::ClientActivity;
use crate::shared::{DownloadFailure, DownloadProgress};
use crate::source::SourcedDownload;
use crate::waits::Bottleneck;

/// How often progress within a piece is reported. On a slow link a piece takes many seconds, and
/// readers and children would otherwise consider the download stalled.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct DownloadContext {
    pub(crate) shared: Arc<DownloadProgress>,
    pub(crate) place: PiecePlace,
    pub(crate) scope: DownloadScope,
    /// The id under which schedulers and peers know the content.
    pub(crate) task: TaskId,
    pub(crate) events: mpsc::Sender<DownloadEvent>,
    pub(crate) stops: mpsc::Sender<DownloadFailure>,
    pub(crate) upstreams: Upstreams,
    pub(crate) sourced: Option<Arc<dyn SourcedDownload>>,
    pub(crate) store: ContentStore,
    pub(crate) swarm: SwarmHandle,
    pub(crate) peers: Peers,
    pub(crate) buffers: Buffers,
    pub(crate) _buffer_reuse: BufferReuse,
    pub(crate) bandwidth: Bandwidth,
    /// Whether a client waits for this download, here or at a child.
    pub(crate) priority: SharedPriority,
    pub(crate) credentials: Option<CredentialCache>,
    pub(crate) signer: Arc<PieceSigner>,
    pub(crate) signers: RwLock<TrustedSigners>,
    pub(crate) trusted_runs: Mutex<HashMap<u32, Arc<PieceRun>>>,
    /// Each write queue shares this lock from the write of a piece until the driver has been sent
    /// its arrival.
    pub(crate) unannounced_writes: tokio::sync::RwLock<()>,
    pub(crate) metrics: DownloadMetrics,
    pub(crate) meter: Box<dyn ObservedDownload>,
    pub(crate) activity: ClientActivity,
    pub(crate) parted: PartedFetches,
    pub(crate) members: SwarmMembers,
    pub(crate) intake: UpstreamIntake,
    pub(crate) shutdown: ProcessShutdown,
}

impl DownloadContext {
    pub(crate) async fn send(&self, event: DownloadEvent) {
        // The driver ends before its transfers only when the download does.
        let _ = self.events.send(event).await;
    }

    /// Passes a report on to the scheduler, if the download has one.
    pub(crate) async fn report(&self, input: SessionInput) {
        if !matches!(self.scope, DownloadScope::Node) {
            self.swarm.send_input(input).await;
        }
    }

    pub(crate) fn repositories_for_scheduler(&self, origins: &[ContentOrigin]) -> Vec<Repository> {
        if self.scope.is_public() {
            repositories(origins)
        } else {
            Vec::new()
        }
    }

    /// Ends the download with an error that no other source could fix.
    pub(crate) async fn stop(&self, ended: DownloadFailure) {
        let _ = self.stops.send(ended).await;
    }

    /// Reports bytes received from upstream.
    pub(crate) async fn received(&self, read: u64, bytes: u64, width: ReadWidth) {
        // Zero bytes must not count as progress.
        if bytes == 0 {
            return;
        }
        self.count_received(bytes);
        self.send(DownloadEvent::ReadBytes { read, bytes, width })
            .await;
    }

    /// Reports bytes of an incomplete piece received from a parent.
    pub(crate) async fn report_partial_piece(&self, bytes: u64) {
        self.count_received(bytes);
        self.send(DownloadEvent::PartialPiece).await;
    }

    fn count_received(&self, bytes: u64) {
        self.shared.change(|view| {
            view.received_bytes += bytes;
            view.has_begun = true;
        });
    }

    /// An empty buffer for a piece. The pool runs out when hashing and writing fall behind, and a
    /// window when its client does.
    pub(crate) async fn buffer(&self, index: u32, length: usize) -> Buffer {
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
    pub(crate) async fn upstream_limits(&self, bytes: u64) {
        let upstream = self.bandwidth.upstream.take(bytes);
        self.shared
            .waits
            .during(Bottleneck::UPSTREAM_LIMIT, upstream)
            .await;
        self.download_limits(bytes).await;
    }

    /// Waits until the limits on all that the node downloads, and on this download, allow `bytes`
    /// more.
    pub(crate) async fn download_limits(&self, bytes: u64) {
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
    pub(crate) fn gained(&self, pieces: &[u32], from: ByteSource) {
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

    pub(crate) fn signers(&self) -> TrustedSigners {
        self.signers.read().clone()
    }

    /// A cached trusted run with the same hashes as `run`.
    pub(crate) fn known(&self, run: &PieceRun) -> Option<Arc<PieceRun>> {
        self.trusted_runs
            .lock()
            .get(&run.first)
            .filter(|known| known.hashes == run.hashes)
            .cloned()
    }

    /// Caches a trusted run for [`DownloadContext::known`].
    pub(crate) fn remember(&self, run: &Arc<PieceRun>) {
        let mut trusted_runs = self.trusted_runs.lock();
        trusted_runs.insert(run.first, run.clone());
    }
}

/// The sources that are reported to a scheduler: repositories only.
pub(crate) fn repositories(origins: &[ContentOrigin]) -> Vec<Repository> {
    let repositories = origins.iter().filter_map(ContentOrigin::repository);
    repositories.cloned().collect()
}
