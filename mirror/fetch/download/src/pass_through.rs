//! Passes content through to one client without storing it: finds the nodes that have it, and reads
//! each range from a download into a [window](crate::window).
//!
//! Each piece from another node is checked against a trusted hash or trusted states before any of
//! its bytes is sent. The caller checks whole content against its digest.
//!
//! No seed can sign an imported blob that only mirrors hold. So a node without room trusts the
//! holders' hashes for it, but only if the client reads the whole blob.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_mirror_peer_client::{ClusterCondition, SwarmHandle};
use darner_mirror_piece_planner::SMALL_CONTENT;
use darner_mirror_piece_planner::download::{
    DownloadEvent, DownloadState, RuntimeLayer, SourceFailure, WindowPlan, WindowRole,
};
use darner_mirror_piece_planner::window_memory::WindowClaim;
use darner_mirror_store::SharingObstacle;
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::geometry::Geometry;
use darner_proto::hash_states::DigestChain;
use darner_proto::id::{Host, Role};
use darner_proto::piece_map::{self, PieceMap, TrustedSigners};
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Parent, WantedNodes};
use darner_proto::timeouts;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::DropGuard;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::buffers::WindowReservation;
use crate::context::DownloadContext;
use crate::driver::{self, WindowDriver};
use crate::ingest::RuntimeIngest;
use crate::observer::ObservedDownload;
use crate::place::PiecePlace;
use crate::provenance::Provenance;
use crate::shared::DownloadProgress;
use crate::window::PieceWindow;
use crate::{DownloadError, DownloadFailure, DownloadScope, Downloads};

/// Why content is not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PassThroughReason {
    /// The runtime will keep it. Where a window would not do, the pass-through ends with
    /// [`SourceFailure::NeedsStore`].
    NoCopy,
    NoRoom,
    /// The node has had other bytes for the digest, so it offers none of these.
    Conflict,
    /// Holders are asked, and then upstream if it honours ranges. No node starts a download.
    Peek,
}

/// How often a window that waits for memory asks again.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub struct PassThroughRequest {
    pub reason: PassThroughReason,
    pub scope: DownloadScope,
    pub origin: ContentOrigin,
    pub digest: Digest,
    pub size: u64,
    /// Gets the sources of all ranges.
    pub provenance: Provenance,
}

/// Dropping it early ends its download.
#[derive(Debug)]
pub struct PassThrough {
    downloads: Downloads,
    request: PassThroughRequest,
    /// What the client has yet to read.
    ranges: VecDeque<Range<u64>>,
    parents: Vec<Parent>,
    owners: Vec<Host>,
    signers: TrustedSigners,
    ingest: Option<RuntimeIngest>,
    layer: RuntimeLayer,
    /// For the download of the next range.
    next_progress: Arc<DownloadProgress>,
    /// The memory and the length of the next range's window.
    reserved: Option<(WindowReservation, u32)>,
    reader: Option<WindowReader>,
    /// Keeps one meter for all ranges.
    _meter: Box<dyn ObservedDownload>,
}

/// The client's end of the download of one range.
#[derive(Debug)]
struct WindowReader {
    context: Arc<DownloadContext>,
    window: Arc<PieceWindow>,
    position: u64,
    /// The piece that the download was last told of.
    cursor: Option<u32>,
    _memory: Arc<Mutex<WindowReservation>>,
    /// For a member: tells the node when the client leaves, and counts the download until then.
    _member: Option<(DropGuard, TaskTrackerToken)>,
}

impl Drop for WindowReader {
    fn drop(&mut self) {
        self.context.meter.end();
        if self.cursor.is_some() {
            // It fails only if the download has ended, or is about to.
            let _ = self.context.stops.try_send(DownloadFailure::Stopping);
        }
    }
}

impl WindowReader {
    fn rest(&self) -> Range<u64> {
        self.position..self.window.wanted.end
    }

    async fn next(&mut self) -> Result<(Bytes, ServedFrom), DownloadFailure> {
        let (bytes, from) = self.window.read(self.position).await?;
        self.position += bytes.len() as u64;
        let piece =
            (!self.rest().is_empty()).then(|| self.context.shared.geometry.piece_at(self.position));
        if piece != self.cursor {
            self.context
                .send(DownloadEvent::Cursor {
                    reader: DownloadState::WINDOW_READER,
                    piece,
                })
                .await;
            self.cursor = piece;
        }
        Ok((bytes, from))
    }
}

impl Downloads {
    pub fn pass_through<'a>(
        &'a self,
        request: PassThroughRequest,
        ranges: &'a [Range<u64>],
    ) -> BoxFuture<'a, PassThrough> {
        Box::pin(async move {
            let parts = self.parts();
            let meter = self.measure(request.digest, Some(&request.origin));
            let repository = request.origin.repository();
            let find_timeout = match parts
                .swarm
                .condition(&parts.peers, repository.map(|it| &it.registry))
            {
                ClusterCondition::Failing => timeouts::FAILING_CLUSTER_PIECE,
                _ if request.reason == PassThroughReason::NoCopy => timeouts::FIND_FOR_COPY,
                ClusterCondition::Working | ClusterCondition::Doubtful => timeouts::FIND_HOLDERS,
            };
            let ingest = self.find_ingest(request.digest).await;
            let owners = match (&request.scope, repository) {
                (DownloadScope::Node, _) => Vec::new(),
                (_, Some(repository)) => parts.swarm.owners_for(repository),
                (_, None) => parts.swarm.owners(),
            };
            let layer = RuntimeLayer {
                size: request.size,
                is_backed: ingest.is_some(),
                has_seed: request.scope.is_public()
                    && owners.iter().any(|owner| owner.role == Role::Seed),
            };
            let found = timeout(find_timeout, find(&parts.swarm, &request, layer))
                .await
                .unwrap_or_default();
            let lacks_room = matches!(
                request.reason,
                PassThroughReason::NoRoom | PassThroughReason::Conflict
            );
            let is_peek = request.reason == PassThroughReason::Peek;
            // No seed can vouch for an import that only mirrors have room for.
            let trusts_holders = lacks_room
                && ranges == [0..request.size]
                && parts.store.is_imported(&request.digest)
                && !found.is_empty()
                && found.iter().all(|host| host.role != Role::Seed);
            PassThrough {
                downloads: self.clone(),
                ingest,
                layer,
                next_progress: request.new_progress(),
                request,
                ranges: ranges
                    .iter()
                    .filter(|range| !range.is_empty())
                    .cloned()
                    .collect(),
                signers: signers(if trusts_holders { &[] } else { &owners }, &found),
                parents: found
                    .into_iter()
                    .map(|host| Parent {
                        host,
                        complete: is_peek,
                    })
                    .collect(),
                owners: if is_peek { Vec::new() } else { owners },
                reserved: None,
                reader: None,
                _meter: meter,
            }
        })
    }

    async fn find_ingest(&self, digest: Digest) -> Option<RuntimeIngest> {
        let evidence = self.parts().store.runtime_evidence();
        let folder = evidence.folder()?.to_owned();
        tokio::task::spawn_blocking(move || RuntimeIngest::find(&folder, &digest))
            .await
            .ok()?
    }
}

impl PassThroughRequest {
    fn new_progress(&self) -> Arc<DownloadProgress> {
        Arc::new(DownloadProgress::new(
            self.digest,
            Geometry::of(self.size),
            self.provenance.clone(),
        ))
    }
}

async fn find(swarm: &SwarmHandle, request: &PassThroughRequest, layer: RuntimeLayer) -> Vec<Host> {
    let task = request.scope.task(&request.digest);
    let wanted = match (&request.scope, request.reason) {
        (DownloadScope::Node, _) => return Vec::new(),
        (_, PassThroughReason::NoCopy) if !layer.suits_first_rollout() => WantedNodes::KnownHolders,
        (_, PassThroughReason::Peek) => WantedNodes::Holders,
        _ => WantedNodes::HoldersAndDownloads,
    };
    swarm.find_nodes(&task, wanted).await
}

fn pieces_of(geometry: Geometry, range: &Range<u64>) -> Range<u32> {
    geometry.piece_at(range.start)..geometry.piece_at(range.end - 1) + 1
}

fn signers(owners: &[Host], holders: &[Host]) -> TrustedSigners {
    let seeds = owners.iter().filter(|host| host.role == Role::Seed);
    let hosts = piece_map::trusted_hosts(seeds, owners.iter().chain(holders));
    let keys = hosts.filter_map(|host| Some((host.id.clone(), host.signing_key?)));
    TrustedSigners(keys.collect())
}

impl PassThrough {
    /// Whether a node with room can do without a copy.
    pub fn spares_copy(&self) -> bool {
        self.layer
            .spares_copy(self.parents.iter().map(|parent| &parent.host))
    }

    /// Returns once a source of the first range is known to be alive.
    pub fn worth_waiting_for(&self) -> impl Future<Output = ()> + use<> {
        let progress = self.next_progress.clone();
        async move {
            let mut changes = progress.watch();
            while !progress.view().is_worth_waiting_for() && changes.changed().await.is_ok() {}
        }
    }

    /// Waits until other windows leave memory for that of the first range. Safe to cancel.
    pub async fn reserve(&mut self) {
        if let Some(range) = self.ranges.front() {
            self.reserved = self.window_memory(range).await;
        }
    }

    /// `None` if there is none now, and the store can take the content instead.
    async fn window_memory(&self, range: &Range<u64>) -> Option<(WindowReservation, u32)> {
        let geometry = Geometry::of(self.request.size);
        let mut memory = WindowReservation::new(self.downloads.buffers());
        loop {
            match memory.claim(WindowClaim::first(geometry, &pieces_of(geometry, range))) {
                0 if self.request.reason == PassThroughReason::NoCopy => return None,
                0 => sleep(MEMORY_CHECK_INTERVAL).await,
                length => return Some((memory, length)),
            }
        }
    }

    /// The next bytes and their source; `None` after the last range. Not safe to cancel and call
    /// again.
    pub async fn next(&mut self) -> Result<Option<(Bytes, ServedFrom)>, DownloadFailure> {
        if let Some(reader) = self
            .reader
            .as_mut()
            .filter(|reader| !reader.rest().is_empty())
        {
            return reader.next().await.map(Some);
        }
        let Some(range) = self.ranges.front().cloned() else {
            return Ok(None);
        };
        // The earlier window's memory is returned first.
        let is_only = self.reader.take().is_none() && self.ranges.len() == 1;
        let reader = self.start(range, is_only).await?;
        self.ranges.pop_front();
        self.reader.insert(reader).next().await.map(Some)
    }

    /// All further bytes.
    pub fn into_stream(self) -> BoxStream<'static, io::Result<Bytes>> {
        let chunks = stream::try_unfold(self, |mut passing| async move {
            let next = passing.next().await;
            let next = next.map_err(|ended| io::Error::other(DownloadError::Ended(ended)))?;
            Ok(next.map(|(bytes, _)| (bytes, passing)))
        });
        chunks.boxed()
    }

    /// What is left of the current range.
    pub fn rest(&self) -> Range<u64> {
        self.reader.as_ref().map_or(0..0, WindowReader::rest)
    }

    /// Continues `chain` with what [`PassThrough::next`] has just returned of the whole content.
    pub fn hash(&self, chain: &mut DigestChain, bytes: &[u8]) {
        if let Some(reader) = &self.reader {
            reader.window.hash(chain, bytes);
        }
    }

    /// The piece map of the whole content. It is valid once the digest has matched.
    pub fn piece_map(&self) -> Option<PieceMap> {
        let PassThroughRequest { digest, size, .. } = &self.request;
        let window = &self.reader.as_ref()?.window;
        let runs = window.runs_of(&PieceSet::full(Geometry::of(*size).pieces()));
        Some(PieceMap {
            runs: self.downloads.signer().join(digest, *size, runs),
            states: window.states.runs(),
        })
    }

    /// What keeps other nodes from getting the pieces of the current range.
    pub fn obstacle(&self) -> Option<SharingObstacle> {
        if self.is_part() {
            return Some(SharingObstacle::FetchesInParts);
        }
        let window = &self.reader.as_ref()?.window;
        (window.role == WindowRole::Member && !window.is_backed())
            .then_some(SharingObstacle::NoIngest)
    }

    /// Whether the client requests open ranges, and reads only the start of each.
    fn is_part(&self) -> bool {
        self.downloads
            .parts()
            .parted
            .is_under_way(&self.request.digest)
    }

    /// What to call if the current range is the whole content, and has another digest.
    pub fn on_mismatch(&self) -> impl FnOnce() + Send + use<> {
        let downloads = self.downloads.clone();
        let context = self.reader.as_ref().map(|reader| reader.context.clone());
        move || {
            if let Some(context) = context {
                let _ = context.stops.try_send(DownloadFailure::Mismatch);
                driver::back_off_from_mirrors(&context);
                downloads.record_mismatch(context.shared.digest);
            }
        }
    }

    /// Whether a window for the client's only range can join the swarm. A long rest is that of a
    /// resumed pull.
    fn can_join(&self, range: &Range<u64>) -> bool {
        let PassThroughRequest {
            reason,
            scope,
            size,
            digest,
            ..
        } = &self.request;
        let is_shared = matches!(
            reason,
            PassThroughReason::NoCopy | PassThroughReason::NoRoom
        ) && !matches!(scope, DownloadScope::Node);
        let is_whole_or_long_rest =
            range.end == *size && (range.start == 0 || range.end - range.start > SMALL_CONTENT);
        let has_mismatched = || self.downloads.inner.mismatched.lock().contains(digest);
        is_shared && is_whole_or_long_rest && !self.is_part() && !has_mismatched()
    }

    async fn start(
        &mut self,
        range: Range<u64>,
        is_only: bool,
    ) -> Result<WindowReader, DownloadFailure> {
        let reserved = match self.reserved.take() {
            None => self.window_memory(&range).await,
            reserved => reserved,
        };
        let PassThroughRequest {
            reason,
            scope,
            origin,
            digest,
            size,
            ..
        } = &self.request;
        let (downloads, geometry) = (&self.downloads, Geometry::of(*size));
        let pieces = pieces_of(geometry, &range);
        let (can_store, needs_store) = (
            *reason == PassThroughReason::NoCopy,
            DownloadFailure::Source(SourceFailure::NeedsStore),
        );
        let Some((memory, length)) = reserved else {
            return Err(needs_store);
        };
        let (ingest, membership) = if is_only && self.can_join(&range) {
            (
                self.ingest.clone(),
                downloads
                    .inner
                    .members
                    .join_for_window(scope.task(digest))
                    .await,
            )
        } else {
            (None, None)
        };
        let role = match membership {
            Some(_) => WindowRole::Member,
            None if can_store => return Err(needs_store),
            None => WindowRole::Guest,
        };

        let progress = std::mem::replace(&mut self.next_progress, self.request.new_progress());
        progress.view().awaited.insert(pieces.start);
        let mut window = PieceWindow::new(progress.clone(), role, range.clone(), ingest);
        window.needs_ranges = *reason == PassThroughReason::Peek;
        let (window, memory) = (Arc::new(window), Arc::new(Mutex::new(memory)));
        let meter = downloads.measure(*digest, Some(origin));
        let (mut context, inbox) =
            downloads.context(scope, progress, PiecePlace::Window(window.clone()), meter);
        *context.signers.get_mut() = self.signers.clone();
        context.peers = context.peers.for_window();
        match (reason, origin.repository()) {
            // The relay would download all of it.
            (PassThroughReason::Peek, _) => context.sourced = None,
            (PassThroughReason::NoCopy, _) | (_, None) => {}
            (_, Some(repository)) => {
                context.peers = context.peers.naming_to_seeds(repository, digest)
            }
        }

        let context = Arc::new(context);
        let reader = WindowReader {
            context: context.clone(),
            window: window.clone(),
            position: range.start,
            cursor: Some(pieces.start),
            _memory: memory.clone(),
            _member: membership.as_ref().map(|it| {
                (
                    it.offer(&context).drop_guard(),
                    context.activity.begin_download(),
                )
            }),
        };
        let plan = WindowPlan {
            role,
            pieces,
            length,
            parents: self.parents.clone(),
            owners: self.owners.clone(),
            can_store,
        };
        let download = driver::run_in_window(
            context,
            WindowDriver::new(window, memory),
            plan,
            origin.clone(),
            membership,
            inbox,
        );
        downloads.parts().shutdown.spawn(download);
        Ok(reader)
    }
}

#[cfg(test)]
mod tests {
    use darner_mock::host;

    use super::*;

    #[test]
    fn mirrors_are_trusted_only_without_seeds() {
        let (seed, mirror) = (host("seed", Role::Seed), host("mirror", Role::Mirror));
        let is_trusted = |owners: &[Host]| {
            let signers = signers(owners, std::slice::from_ref(&mirror));
            signers.0.contains_key(&mirror.id)
        };
        assert!(!is_trusted(&[seed]));
        assert!(is_trusted(&[host("other", Role::Mirror)]));
    }
}
