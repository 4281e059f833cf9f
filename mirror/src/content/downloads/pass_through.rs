//! Passes content through to one client without storing it: finds the nodes that have it, and reads each range from a download into a
//! [window](super::window).
//!
//! Each piece from another node is checked against a trusted hash before any of its bytes is sent. The caller checks whole content
//! against its digest.
//!
//! No seed can sign an imported blob that only mirrors hold. So a node without room trusts the holders' hashes for it,
//! but only if the client reads the whole blob.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use darner_mirror_exchange::download::{DownloadEvent, DownloadState, WindowPlan};
use darner_mirror_swarm::{ClusterCondition, SwarmHandle};
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::geometry::Geometry;
use darner_proto::id::{Host, Role, TaskId};
use darner_proto::piece_map::{self, PieceRun, TrustedSigners};
use darner_proto::scheduler::{Parent, WantedNodes};
use darner_proto::timeouts;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::time::{sleep, timeout};

use super::driver::{self, DownloadContext};
use super::place::PiecePlace;
use super::provenance::Provenance;
use super::shared::DownloadProgress;
use super::window::PieceWindow;
use super::{DownloadError, DownloadFailure, DownloadScope, Downloads, ServedFrom};
use crate::content::pulls::MeteredDownload;

/// Why content is not stored, which decides its sources.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PassThroughReason {
    /// Only holders that the scheduler can spare are asked.
    NoCopy,
    /// Holders are asked, and then upstream if it honours ranges. No node starts a download.
    Peek,
    /// Nodes that download the content are asked too. If there are none, a seed downloads it, so that upstream sends it once
    /// however many nodes have no room. For a private blob the seed needs credentials of its own.
    NoRoom {
        /// See [`WindowPlan::needs_parent`].
        needs_parent: bool,
    },
}

#[derive(Debug)]
pub(crate) struct PassThroughRequest {
    pub(crate) reason: PassThroughReason,
    pub(crate) scope: DownloadScope,
    pub(crate) origin: ContentOrigin,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    /// Gets the sources of all ranges.
    pub(crate) provenance: Provenance,
}

/// Dropping it ends its download.
#[derive(Debug)]
pub(crate) struct PassThrough {
    downloads: Downloads,
    request: PassThroughRequest,
    /// What the client has yet to read.
    ranges: VecDeque<Range<u64>>,
    parents: Vec<Parent>,
    owners: Vec<Host>,
    signers: TrustedSigners,
    reader: Option<WindowReader>,
    /// Keeps one meter for all ranges.
    _meter: MeteredDownload,
}

/// The client's end of the download of one range.
#[derive(Debug)]
struct WindowReader {
    context: Arc<DownloadContext>,
    window: Arc<PieceWindow>,
    position: u64,
}

impl Drop for WindowReader {
    fn drop(&mut self) {
        // It fails only if the download has ended, or is about to.
        let _ = self.context.stops.try_send(DownloadFailure::Stopping);
    }
}

impl WindowReader {
    fn rest(&self) -> Range<u64> {
        self.position..self.window.wanted.end
    }

    async fn next(&mut self) -> Result<(Bytes, ServedFrom), DownloadFailure> {
        let piece = self.context.shared.geometry.piece_at(self.position);
        if self.window.move_to(piece) {
            let moved = DownloadEvent::Cursor {
                reader: DownloadState::WINDOW_READER,
                piece: Some(piece),
            };
            self.context.send(moved).await;
        }
        let (bytes, from) = self.window.take(self.position).await?;
        self.position += bytes.len() as u64;
        Ok((bytes, from))
    }
}

impl Downloads {
    pub(crate) async fn pass_through(
        &self,
        request: PassThroughRequest,
        ranges: &[Range<u64>],
    ) -> PassThrough {
        let parts = self.parts();
        let meter = self.measure(request.digest, Some(&request.origin));
        let repository = request.origin.repository();
        let find_timeout = match parts
            .swarm
            .condition(&parts.peers, repository.map(|it| &it.registry))
        {
            ClusterCondition::Failing => timeouts::FAILING_CLUSTER_PIECE,
            ClusterCondition::Working | ClusterCondition::Doubtful => timeouts::FIND_HOLDERS,
        };
        let found = timeout(find_timeout, find(&parts.swarm, &request))
            .await
            .unwrap_or_default();
        let owners = match (&request.scope, repository) {
            (DownloadScope::Node, _) => Vec::new(),
            (_, Some(repository)) => parts.swarm.owners_for(repository),
            (_, None) => parts.swarm.owners(),
        };
        let lacks_room = matches!(request.reason, PassThroughReason::NoRoom { .. });
        // No seed can vouch for an import that only mirrors have room for.
        let trusts_holders = lacks_room
            && ranges == [0..request.size]
            && parts.store.is_imported(&request.digest)
            && !found.is_empty()
            && found.iter().all(|host| host.role != Role::Seed);
        PassThrough {
            downloads: self.clone(),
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
                    complete: !lacks_room,
                })
                .collect(),
            owners: if lacks_room { owners } else { Vec::new() },
            reader: None,
            _meter: meter,
        }
    }
}

async fn find(swarm: &SwarmHandle, request: &PassThroughRequest) -> Vec<Host> {
    let task = request.scope.task(&request.digest);
    let wanted = match (&request.scope, request.reason) {
        (DownloadScope::Node, _) => return Vec::new(),
        (DownloadScope::Private(_), PassThroughReason::NoRoom { .. }) => {
            return find_private(swarm, &task).await;
        }
        (_, PassThroughReason::NoRoom { .. }) => WantedNodes::HoldersAndDownloads,
        (_, PassThroughReason::Peek) => WantedNodes::Holders,
        (_, PassThroughReason::NoCopy) => WantedNodes::SpareHolders,
    };
    swarm.find_nodes(&task, wanted).await
}

async fn find_private(swarm: &SwarmHandle, task: &TaskId) -> Vec<Host> {
    for _ in 1..WindowPlan::PRIVATE_FINDS {
        let holders = swarm.find(task).await;
        if !holders.is_empty() {
            return holders;
        }
        sleep(WindowPlan::PRIVATE_FIND_INTERVAL).await;
    }
    swarm.find(task).await
}

fn signers(owners: &[Host], holders: &[Host]) -> TrustedSigners {
    let seeds = owners.iter().filter(|host| host.role == Role::Seed);
    let hosts = piece_map::trusted_hosts(seeds, owners.iter().chain(holders));
    let keys = hosts.filter_map(|host| Some((host.id.clone(), host.signing_key?)));
    TrustedSigners(keys.collect())
}

impl PassThrough {
    pub(crate) fn has_parents(&self) -> bool {
        !self.parents.is_empty()
    }

    /// The next bytes and their source; `None` after the last range. Not safe to cancel and call again.
    pub(crate) async fn next(&mut self) -> Result<Option<(Bytes, ServedFrom)>, DownloadFailure> {
        if let Some(reader) = self
            .reader
            .as_mut()
            .filter(|reader| !reader.rest().is_empty())
        {
            return reader.next().await.map(Some);
        }
        let Some(range) = self.ranges.pop_front() else {
            return Ok(None);
        };
        // The earlier window's memory is returned first.
        let is_first = self.reader.take().is_none();
        let reader = self.start(range, is_first).await;
        self.reader.insert(reader).next().await.map(Some)
    }

    /// All further bytes.
    pub(crate) fn into_stream(self) -> BoxStream<'static, io::Result<Bytes>> {
        let chunks = stream::try_unfold(self, |mut passing| async move {
            let next = passing.next().await;
            let next = next.map_err(|ended| io::Error::other(DownloadError::Ended(ended)))?;
            Ok(next.map(|(bytes, _)| (bytes, passing)))
        });
        chunks.boxed()
    }

    /// What is left of the current range.
    pub(crate) fn rest(&self) -> Range<u64> {
        self.reader.as_ref().map_or(0..0, WindowReader::rest)
    }

    /// The signed hashes of the current range's pieces from other nodes.
    pub(crate) fn runs(&self) -> Vec<PieceRun> {
        self.reader
            .as_ref()
            .map_or_else(Vec::new, |reader| reader.window.runs())
    }

    /// What to call if the current range is the whole content, and has another digest.
    pub(crate) fn on_mismatch(&self) -> impl FnOnce() + Send + use<> {
        let downloads = self.downloads.clone();
        let context = self.reader.as_ref().map(|reader| reader.context.clone());
        move || {
            if let Some(context) = context {
                driver::back_off_from_mirrors(&context);
                downloads.record_mismatch(context.shared.digest);
            }
        }
    }

    async fn start(&self, range: Range<u64>, is_first: bool) -> WindowReader {
        let PassThroughRequest {
            reason,
            scope,
            origin,
            digest,
            size,
            provenance,
        } = &self.request;
        let downloads = &self.downloads;
        let geometry = Geometry::of(*size);
        let mut window = downloads.inner.windows.open(geometry, range.clone()).await;
        window.needs_ranges = *reason == PassThroughReason::Peek;
        let window = Arc::new(window);
        let meter = downloads.measure(*digest, Some(origin));
        let progress = Arc::new(DownloadProgress::new(*digest, geometry, provenance.clone()));
        progress.view().awaited.insert(window.pieces.start);
        let (mut context, inbox) =
            downloads.context(scope, progress, PiecePlace::Window(window.clone()), meter);
        *context.signers.get_mut() = self.signers.clone();
        let mut origins = vec![origin.clone()];
        match (reason, origin.repository()) {
            (PassThroughReason::NoCopy, _) => origins.clear(),
            // The relay would download all of it.
            (PassThroughReason::Peek, _) => context.relayed = None,
            (PassThroughReason::NoRoom { .. }, Some(repository)) => {
                context.peers = context.peers.naming_to_seeds(repository, digest)
            }
            (PassThroughReason::NoRoom { .. }, None) => {}
        }
        let plan = WindowPlan {
            pieces: window.pieces.clone(),
            length: window.length,
            parents: self.parents.clone(),
            owners: self.owners.clone(),
            needs_parent: is_first && *reason == PassThroughReason::NoRoom { needs_parent: true },
        };
        let reader = WindowReader {
            context: Arc::new(context),
            window: window.clone(),
            position: range.start,
        };
        let download = driver::run_in_window(reader.context.clone(), window, plan, origins, inbox);
        downloads.parts().shutdown.spawn(download);
        reader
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
