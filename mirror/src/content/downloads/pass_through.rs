//! Passes content through from other nodes when this node has no room to store it, or its runtime will keep it. A few pieces are
//! requested ahead, and each is verified before any of its bytes is sent.
//!
//! Without room, complete holders are asked first, seeds before mirrors, and then the nodes that are downloading the content. If there are none,
//! the content's owners among the seeds download it, so that upstream sends it once however many nodes have no room. A seed
//! downloads a private blob only with credentials of its own.

mod watch;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use darner_mirror_exchange::download::DownloadActivity;
use darner_mirror_swarm::peers::PieceBody;
use darner_mirror_swarm::{ClusterWait, PeerError, Peers, SwarmHandle};
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::geometry::{Geometry, MAX_PIECE_LENGTH};
use darner_proto::id::{Host, Role, TaskId};
use darner_proto::peer::Priority;
use darner_proto::piece_map::{self, PieceHash, PieceRun, TrustedSigners};
use darner_proto::piece_set::PieceSet;
use darner_proto::rendezvous;
use darner_proto::scheduler::{FailureKind, WantedNodes};
use darner_proto::timeouts;
use futures_util::StreamExt as _;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::parent::{AvailabilityStream, MinThroughputGuard, ParentClient, PieceFetchError};
use super::{DownloadScope, Downloads, ServedFrom, source_of};
use crate::content::pulls::{Bottleneck, MeteredDownload};
pub(crate) use watch::PassThroughWatch;

/// Concurrent pass-through transfers; more are queued. Each holds a few pieces in memory while its client reads
/// them.
pub(super) const MAX_PASS_THROUGHS: usize = 64;
/// A transfer with longer pieces than this counts as several.
const PIECE_BYTES_PER_TRANSFER: u64 = 2 << 20;
/// The fewest and the most pieces that a transfer has requested and not yet sent.
const MIN_WINDOW: u64 = 2;
const MAX_WINDOW: u64 = 4;
/// How many owners that lack the content are asked to download it.
const MAX_OWNERS_ASKED: usize = 2;
/// Fail over to the next node when one stays busy for this long.
const MAX_BUSY: Duration = Duration::from_secs(10);
/// The minimum delay before retrying a busy node.
const BUSY_PAUSE: Duration = Duration::from_millis(5);

/// How often the schedulers are asked for a private blob: a node with room may be about to start.
const PRIVATE_FINDS: u32 = 5;
const PRIVATE_FIND_INTERVAL: Duration = Duration::from_millis(200);

/// The nodes that a transfer reads from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PassThroughSources {
    /// No node starts a download.
    Holders,
    /// Also nodes that download the content, or start to.
    Any,
    /// Holders that the scheduler can spare.
    Spare,
}

/// One pass-through transfer.
pub(crate) struct PeerPassThrough {
    downloads: Downloads,
    meter: MeteredDownload,
    watch: PassThroughWatch,
    scope: DownloadScope,
    peers: Peers,
    task: TaskId,
    digest: Digest,
    /// Where a seed that lacks the content reads it.
    origin: Option<ContentOrigin>,
    geometry: Geometry,
    /// The pieces whose hashes are of interest.
    wanted: Range<u32>,
    signers: TrustedSigners,
    /// The trusted hash of each piece, once known.
    trusted_hashes: Vec<Option<PieceHash>>,
    /// Candidate nodes. The first is used until it fails.
    hosts: VecDeque<Arc<Host>>,
    offer: Option<PassThroughOffer>,
    /// The requests to the first host, by the index of the piece.
    requested: VecDeque<(u32, AbortOnDropHandle<Result<Bytes, PieceFetchError>>)>,
    /// The signed runs that `trusted_hashes` are from.
    pub(crate) runs: Vec<PieceRun>,
    _permit: Option<OwnedSemaphorePermit>,
}

/// The availability stream of the current host, and the pieces it has announced.
struct PassThroughOffer {
    frames: AvailabilityStream,
    has: PieceSet,
    received_bytes: u64,
}

impl Downloads {
    /// Finds other nodes that can serve the range `bytes` of content of `size` bytes.
    pub(crate) async fn passing(
        &self,
        scope: DownloadScope,
        (digest, size): (&Digest, u64),
        (origin, sources): (&ContentOrigin, PassThroughSources),
        bytes: Range<u64>,
        watch: PassThroughWatch,
    ) -> PeerPassThrough {
        let swarm = &self.parts().swarm;
        let task = scope.task(digest);
        let holders = match (&scope, sources) {
            (DownloadScope::Node, _) => Vec::new(),
            (DownloadScope::Private(_), PassThroughSources::Any) => {
                find_private(swarm, &task).await
            }
            (_, PassThroughSources::Any) => {
                swarm
                    .find_nodes(&task, WantedNodes::HoldersAndDownloads)
                    .await
            }
            (_, PassThroughSources::Holders) => swarm.find(&task).await,
            (_, PassThroughSources::Spare) => {
                swarm.find_nodes(&task, WantedNodes::SpareHolders).await
            }
        };
        let owners = match (&scope, origin.repository()) {
            (DownloadScope::Node, _) => Vec::new(),
            (_, Some(repository)) => swarm.owners_for(repository),
            (_, None) => swarm.owners(),
        };
        // No seed can vouch for an import that only mirrors have room for. The caller checks a whole blob against its digest.
        let is_whole_import = sources == PassThroughSources::Any
            && bytes == (0..size)
            && self.parts().store.is_imported(digest);
        let trusts_holders = is_whole_import
            && !holders.is_empty()
            && holders.iter().all(|host| host.role != Role::Seed);
        let signers = signers(if trusts_holders { &[] } else { &owners }, &holders);
        let meter = self.measure(*digest, Some(origin));
        let origin = Some(origin).filter(|_| sources == PassThroughSources::Any);
        let mut hosts = match sources {
            PassThroughSources::Any => candidates(&task, &owners, holders),
            PassThroughSources::Holders => candidates(&task, &[], holders),
            // The scheduler's order spreads the nodes over all holders.
            PassThroughSources::Spare => holders,
        };
        hosts.retain(|host| host.id != swarm.me().id);
        let geometry = Geometry::of(size);
        let weight = geometry
            .piece_length()
            .min(MAX_PIECE_LENGTH)
            .div_ceil(PIECE_BYTES_PER_TRANSFER);
        let permit = self.inner.passing.clone().acquire_many_owned(weight as u32);
        let permit = if hosts.is_empty() {
            None
        } else {
            // Never closed.
            permit.await.ok()
        };
        let mut peers = scope.client(&self.parts().peers);
        if let Some(repository) = origin.and_then(ContentOrigin::repository) {
            peers = peers.naming_to_seeds(repository, digest);
        }
        PeerPassThrough {
            downloads: self.clone(),
            meter,
            watch,
            peers,
            scope,
            task,
            digest: *digest,
            origin: origin.cloned(),
            geometry,
            wanted: geometry.piece_at(bytes.start)..geometry.piece_at(bytes.end) + 1,
            signers,
            trusted_hashes: vec![None; geometry.pieces() as usize],
            hosts: hosts.into_iter().map(Arc::new).collect(),
            offer: None,
            requested: VecDeque::new(),
            runs: Vec::new(),
            _permit: permit,
        }
    }
}

async fn find_private(swarm: &SwarmHandle, task: &TaskId) -> Vec<Host> {
    for _ in 1..PRIVATE_FINDS {
        let holders = swarm.find(task).await;
        if !holders.is_empty() {
            return holders;
        }
        sleep(PRIVATE_FIND_INTERVAL).await;
    }
    swarm.find(task).await
}

fn signers(owners: &[Host], holders: &[Host]) -> TrustedSigners {
    let seeds = owners.iter().filter(|host| host.role == Role::Seed);
    let hosts = piece_map::trusted_hosts(seeds, owners.iter().chain(holders));
    let keys = hosts.filter_map(|host| Some((host.id.clone(), host.signing_key?)));
    TrustedSigners(keys.collect())
}

/// The nodes to try, in order. `holders` come from the scheduler, nearest first.
fn candidates(digest: &Digest, owners: &[Host], mut holders: Vec<Host>) -> Vec<Host> {
    holders.sort_by_key(|host| host.role != Role::Seed);
    let downloaders = rendezvous::order_by_weight(digest, owners, |host| host);
    let downloaders = downloaders
        .into_iter()
        .filter(|host| holders.iter().all(|holder| holder.id != host.id));
    let downloaders: Vec<_> = downloaders.take(MAX_OWNERS_ASKED).cloned().collect();
    holders.extend(downloaders);
    holders
}

impl PeerPassThrough {
    /// The first bytes of `range` and their source; `None` if no other node serves them.
    pub(crate) async fn next(&mut self, range: &Range<u64>) -> Option<(Bytes, ServedFrom)> {
        let index = self.geometry.piece_at(range.start);
        let bytes = self.geometry.bytes_of(index);
        while let Some(host) = self.hosts.front().cloned() {
            let error = match self
                .piece(&host, index..self.geometry.piece_at(range.end - 1) + 1)
                .await
            {
                Ok(piece) => {
                    let end = bytes.end.min(range.end);
                    let part = (range.start - bytes.start) as usize..(end - bytes.start) as usize;
                    self.watch
                        .note(|wait, now| wait.parent_delivered(now, true));
                    let from = ServedFrom::of(&host);
                    let length = piece.len() as u64;
                    self.downloads.parts().metrics.piece(from, length);
                    let me = self.downloads.parts().swarm.me();
                    self.meter.received(source_of(&host, me), length);
                    return Some((piece.slice(part), from));
                }
                Err(error) => error,
            };
            let kind = error.kind();
            self.downloads.parts().metrics.piece_failed(kind);
            tracing::debug!(task = %self.digest, host = %host.id, index, ?error, "a node failed to serve a pass-through piece");
            if kind == FailureKind::WrongBytes {
                self.peers.report_corrupt(&host, &self.task).await;
            }
            self.hosts.pop_front();
            self.offer = None;
            self.requested.clear();
            self.watch.note(ClusterWait::source_added);
        }
        None
    }

    fn client<'a>(&'a self, parent: &'a Host) -> ParentClient<'a> {
        ParentClient {
            peers: &self.peers,
            parent,
            task: &self.task,
            geometry: self.geometry,
        }
    }

    /// The first of `pieces`. Later ones are requested too, as far as the host has them.
    async fn piece(
        &mut self,
        host: &Arc<Host>,
        pieces: Range<u32>,
    ) -> Result<Bytes, PieceFetchError> {
        if self
            .requested
            .front()
            .is_none_or(|(index, _)| *index != pieces.start)
        {
            self.requested.clear();
            self.meter.set_activity(DownloadActivity::Starved);
            let hash = self.offered(host, pieces.start).await?;
            self.request(host, pieces.start, hash);
        }
        let window =
            (PIECE_BYTES_PER_TRANSFER / self.geometry.piece_length()).clamp(MIN_WINDOW, MAX_WINDOW);
        for index in pieces.take(window as usize).skip(self.requested.len()) {
            let is_offered = self
                .offer
                .as_ref()
                .is_some_and(|offer| offer.has.contains(index));
            match self.trusted_hashes[index as usize].filter(|_| is_offered) {
                Some(hash) => self.request(host, index, hash),
                None => break,
            }
        }
        self.meter.set_activity(DownloadActivity::Fetching);
        let (_, first) = self.requested.pop_front().ok_or(PieceFetchError::Slow)?;
        first.await.unwrap_or(Err(PieceFetchError::Slow))
    }

    /// A task of its own reads the piece, so that the host's upload slot is not held up by this node's client.
    fn request(&mut self, host: &Arc<Host>, index: u32, hash: PieceHash) {
        let (downloads, meter, watch) = (
            self.downloads.clone(),
            self.meter.meter(),
            self.watch.clone(),
        );
        let (peers, parent, task, geometry) =
            (self.peers.clone(), host.clone(), self.task, self.geometry);
        let reading = self.downloads.parts().shutdown.spawn(async move {
            let client = ParentClient {
                peers: &peers,
                parent: &parent,
                task: &task,
                geometry,
            };
            let mut body = request_piece(client, index, &watch).await?;
            meter.set_parent_throttled(body.is_throttled);
            let length = usize::try_from(body.left()).map_err(|_| PieceFetchError::WrongLength)?;
            let bandwidth = &downloads.parts().bandwidth;
            // Not a pooled buffer: a slow client would withhold it from downloads.
            let mut piece = BytesMut::with_capacity(length);
            let mut throughput = MinThroughputGuard::begin();
            while piece.len() < length {
                let left = length - piece.len();
                let limit = |read| {
                    watch.note(ClusterWait::received);
                    watch.excused(
                        meter.during(Bottleneck::DOWNLOAD_LIMIT, bandwidth.download.take(read)),
                    )
                };
                throughput
                    .read(&mut body, (&mut piece).limit(left), limit)
                    .await?;
            }
            if piece_map::hash(&piece) == hash {
                Ok(piece.freeze())
            } else {
                Err(PieceFetchError::WrongBytes)
            }
        });
        self.requested
            .push_back((index, AbortOnDropHandle::new(reading)));
    }

    /// Waits until the host has the piece, and returns its trusted hash.
    async fn offered(&mut self, host: &Host, index: u32) -> Result<PieceHash, PieceFetchError> {
        let mut offer = match self.offer.take() {
            Some(offer) => offer,
            None => PassThroughOffer {
                frames: self
                    .client(host)
                    .availability(self.origin.as_slice(), Priority::Awaited)
                    .await?,
                has: PieceSet::empty(self.geometry.pieces()),
                received_bytes: 0,
            },
        };
        let mut progressed_at = Instant::now();
        loop {
            let trusted_hashes = self.trusted_hashes.get(index as usize).copied().flatten();
            if let Some(hash) = trusted_hashes.filter(|_| offer.has.contains(index)) {
                self.offer = Some(offer);
                return Ok(hash);
            }
            let frame = offer.frames.next().await.ok_or(PeerError::NotHeld)??;
            self.meter.parent_announced(&frame);
            let has_progressed = frame.received_bytes > offer.received_bytes;
            self.watch.note(|wait, now| {
                wait.reader_reported(now, &frame.reader);
                if has_progressed {
                    wait.parent_is_live();
                    wait.parent_progressed(now);
                }
            });
            if has_progressed || frame.reader.wait.is_some() {
                progressed_at = Instant::now();
            }
            let is_idle =
                self.hosts.len() > 1 && progressed_at.elapsed() > timeouts::OWNER_PROGRESS;
            if is_idle || (frame.reader.found_unavailable && frame.received_bytes == 0) {
                return Err(PieceFetchError::Slow);
            }
            offer.received_bytes = frame.received_bytes;
            for range in frame.available {
                offer.has.insert_range(range);
            }
            self.learn_hashes(frame.runs).await;
        }
    }

    /// Records the hashes that are new, wanted and signed by a trusted host.
    async fn learn_hashes(&mut self, runs: Vec<PieceRun>) {
        let size = self.geometry.size();
        for run in runs {
            let (wanted, covered) = (&self.wanted, run.indexes());
            let covered = covered.start.max(wanted.start)..covered.end.min(wanted.end);
            let covered = covered.start as usize..covered.end.max(covered.start) as usize;
            let Some(trusted_hashes) = self.trusted_hashes.get_mut(covered.clone()) else {
                continue;
            };
            if trusted_hashes.iter().all(Option::is_some) {
                continue;
            }
            // Verifying many signatures is slow, so let other tasks run.
            tokio::task::consume_budget().await;
            if self.scope.trusts_parents() || self.signers.verify(&self.digest, size, &run) {
                let skipped = covered.start - run.first as usize;
                for (slot, hash) in trusted_hashes
                    .iter_mut()
                    .zip(run.hashes.iter().skip(skipped))
                {
                    slot.get_or_insert(*hash);
                }
                self.runs.push(run);
            }
        }
    }
}

/// Requests one piece, retrying while the host is busy.
async fn request_piece(
    client: ParentClient<'_>,
    index: u32,
    watch: &PassThroughWatch,
) -> Result<PieceBody, PieceFetchError> {
    let started_at = Instant::now();
    loop {
        match client.pieces(&[index..index + 1], Priority::Awaited).await {
            Err(PieceFetchError::Peer(PeerError::Busy { again }))
                if started_at.elapsed() < MAX_BUSY =>
            {
                watch.note(ClusterWait::parent_is_busy);
                sleep(again.unwrap_or_default().max(BUSY_PAUSE)).await;
            }
            answer => return answer,
        }
    }
}

#[cfg(test)]
mod tests {
    use darner_mock::host;

    use super::*;

    #[test]
    fn holders_are_tried_first_and_seeds_before_mirrors() {
        let digest = Digest::sha256(b"x");
        let owners: Vec<_> = (0..4)
            .map(|number| host(&format!("seed-{number}"), Role::Seed))
            .collect();
        let downloaders: Vec<_> = rendezvous::order_by_weight(&digest, &owners, |host| host);
        let holder = downloaders[0].clone();
        let (near, far) = (host("near", Role::Mirror), host("far", Role::Mirror));
        let holders = vec![near.clone(), far.clone(), holder.clone()];
        let order = candidates(&digest, &owners, holders);
        let expected = [&holder, &near, &far, downloaders[1], downloaders[2]];
        assert_eq!(order.iter().collect::<Vec<_>>(), expected);
        assert_eq!(
            candidates(&digest, &owners, Vec::new()).len(),
            MAX_OWNERS_ASKED
        );
    }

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
