//! The child's side of a piece transfer: an availability stream of a parent, and one request for a
//! run of pieces. Every byte is checked against the piece map before it is written.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use darner_mirror_name_lookup::senders::stated_senders;
use darner_mirror_peer_client::PeerError;
use darner_mirror_peer_client::peers::{PieceBody, WantedHashes};
use darner_mirror_piece_planner::download::{DownloadEvent, RequestEnd};
use darner_proto::amounts::ByteSource;
use darner_proto::file::ContentOrigin;
use darner_proto::hash_states::StateRun;
use darner_proto::id::Host;
use darner_proto::peer::{Priority, ReaderReport};
use darner_proto::piece_map::PieceRun;
use darner_proto::piece_set::PieceSet;
use darner_proto::position::DownloadPosition;
use darner_service::traces::TraceParent;
use futures_util::StreamExt as _;
use tokio::time::Instant;

use crate::context::{DownloadContext, HEARTBEAT_INTERVAL};
use crate::parent::{MinThroughputGuard, ParentClient, PieceFetchError, failure_of};
use crate::write_queue::{PieceWriteError, PieceWriteQueue};
use crate::{DownloadFailure, source_of};

/// Signatures verified per event, about 1 ms of work, so that the first requests need not wait for
/// all of them.
const VERIFY_BATCH: usize = 16;

/// Follows the availability stream of `parent` until it completes or fails.
pub(crate) async fn subscribe(
    context: Arc<DownloadContext>,
    parent: Host,
    origins: Vec<ContentOrigin>,
    priority: Priority,
    hashes: WantedHashes,
) {
    let failure = match follow(&context, &parent, &origins, priority, hashes).await {
        Ok(()) => None,
        Err(error) => {
            tracing::debug!(task = %context.shared.digest, parent = %parent.id, %error, "an availability stream ended");
            TraceParent::current().fail(failure_of(&error));
            Some(failure_of(&error))
        }
    };
    if failure.is_some() && context.peers.reachability().is_cut_off_from(&parent) {
        let unreachable = DownloadEvent::ParentUnreachable(parent.id.clone());
        context.send(unreachable).await;
    }
    context
        .send(DownloadEvent::LinkClosed {
            parent: parent.id,
            failure,
        })
        .await;
}

async fn follow(
    context: &DownloadContext,
    parent: &Host,
    origins: &[ContentOrigin],
    priority: Priority,
    hashes: WantedHashes,
) -> Result<(), PeerError> {
    // A scheduler gives up a parent whose stream fails, and in an outage no other source would take
    // its place.
    let mut repositories = origins.iter().filter_map(ContentOrigin::repository);
    let is_outage = repositories.any(|it| {
        let upstream = context.upstreams.get(&it.registry);
        upstream.is_some_and(|it| it.status(None).is_failing)
    });
    let patient = is_outage.then(|| context.peers.clone().in_outage());
    let client = ParentClient {
        peers: patient.as_ref().unwrap_or(&context.peers),
        ..client(context, parent)
    };
    let frames = client.availability(origins, priority, hashes).await?;
    // The first frame may take a second, and the parent can already be told which pieces to fetch
    // first.
    let answered = DownloadEvent::Offered {
        parent: parent.id.clone(),
        available: Vec::new(),
        runs: Vec::new(),
        received_bytes: 0,
        reader: ReaderReport::default(),
    };
    context.send(answered).await;
    let mut frames = std::pin::pin!(frames);
    let mut was_window = false;
    while let Some(frame) = frames.next().await {
        let frame = frame?;
        context.peers.reachability().responded(parent);
        // The stream of a window goes on without a position once the node holds all of the content.
        let position = frame.position.or_else(|| {
            was_window.then(|| {
                DownloadPosition::of_file(&PieceSet::full(context.shared.geometry.pieces()))
            })
        });
        was_window |= position.is_some_and(|it| it.is_window);
        if let Some(position) = position.filter(|_| was_window || context.place.is_window()) {
            context
                .send(DownloadEvent::ParentMoved {
                    parent: parent.id.clone(),
                    position,
                })
                .await;
        }
        // The reader of a window that has left this node behind is no reason for this node's
        // children to wait.
        if !was_window
            || position.is_none_or(|it| it.first_kept <= context.place.position().first_missing)
        {
            context.shared.parent_announced(&frame);
        }
        learn_states(context, frame.states);
        let mut available = frame.available;
        let mut runs = frame.runs.into_iter().peekable();
        loop {
            let batch = runs.by_ref().take(VERIFY_BATCH);
            let offered = DownloadEvent::Offered {
                parent: parent.id.clone(),
                available: std::mem::take(&mut available),
                runs: batch.map(|run| check_trust(context, run)).collect(),
                received_bytes: frame.received_bytes,
                reader: frame.reader,
            };
            context.send(offered).await;
            if runs.peek().is_none() {
                break;
            }
        }
        if frame.complete {
            return Ok(());
        }
    }
    Err(PeerError::Silent)
}

fn client<'a>(context: &'a DownloadContext, parent: &'a Host) -> ParentClient<'a> {
    ParentClient {
        peers: &context.peers,
        parent,
        task: &context.task,
        geometry: context.shared.geometry,
    }
}

fn learn_states(context: &DownloadContext, states: Vec<StateRun>) {
    let (digest, size) = (&context.shared.digest, context.shared.geometry.size());
    for run in states {
        context.place.states().learn(run, |run| {
            context.scope.trusts_parents()
                || run.is_signed_by(&context.signers.read(), digest, size)
        });
    }
}

/// Returns the run and whether it is trusted. Skips the signature check if a trusted run had the
/// same hashes.
fn check_trust(context: &DownloadContext, run: PieceRun) -> (Arc<PieceRun>, bool) {
    if let Some(known) = context.known(&run) {
        return (known, true);
    }
    let size = context.shared.geometry.size();
    let trusted = context.scope.trusts_parents()
        || context.signers().verify(&context.shared.digest, size, &run);
    let run = Arc::new(run);
    if trusted {
        context.remember(&run);
    }
    (run, trusted)
}

/// Requests a run of pieces out of `want` from `parent`, and receives it.
pub(crate) async fn fetch(
    context: Arc<DownloadContext>,
    request: u64,
    parent: Arc<Host>,
    want: Vec<(u32, Arc<PieceRun>)>,
    priority: Priority,
) {
    let end = match run_of_pieces(&context, request, &parent, &want, priority).await {
        Ok(()) => RequestEnd::Done,
        Err(PieceFetchError::Peer(PeerError::Busy { again })) => RequestEnd::Busy { again },
        Err(PieceFetchError::Store) => return context.stop(DownloadFailure::Store).await,
        Err(error) => {
            let kind = error.kind();
            context.metrics.piece_failed(kind);
            TraceParent::current().fail(kind);
            tracing::debug!(task = %context.shared.digest, parent = %parent.id, ?kind, "a parent failed");
            RequestEnd::Failed(kind)
        }
    };
    context
        .send(DownloadEvent::RequestEnded { request, end })
        .await;
}

async fn run_of_pieces(
    context: &Arc<DownloadContext>,
    request: u64,
    parent: &Host,
    want: &[(u32, Arc<PieceRun>)],
    priority: Priority,
) -> Result<(), PieceFetchError> {
    let body = client(context, parent)
        .pieces(&ranges_of(want), priority)
        .await?;
    let pieces = body.pieces.clone();
    context
        .send(DownloadEvent::Chosen {
            request,
            pieces: pieces.clone(),
        })
        .await;
    context.shared.waits.set_parent_throttled(body.is_throttled);
    if body.is_throttled {
        context.send(DownloadEvent::ParentThrottled).await;
    }
    let senders = stated_senders(
        body.senders.as_ref(),
        &context.store,
        &context.shared.digest,
    );
    context.shared.provenance.add_source(&senders);
    let from = source_of(parent, context.swarm.me());
    let mut incoming = IncomingPieces {
        body,
        context,
        parent,
    };
    receive_pieces(&mut incoming, pieces, want, from).await
}

/// Receives, verifies and writes `pieces` in order.
async fn receive_pieces(
    incoming: &mut IncomingPieces<'_>,
    pieces: Range<u32>,
    want: &[(u32, Arc<PieceRun>)],
    from: ByteSource,
) -> Result<(), PieceFetchError> {
    let expected_runs: BTreeMap<_, _> = want.iter().cloned().collect();
    if !pieces
        .clone()
        .all(|index| expected_runs.contains_key(&index))
    {
        return Err(PieceFetchError::WrongLength);
    }
    let context = incoming.context.clone();
    let mut write_queue = PieceWriteQueue::begin(incoming.context, from, move |index, piece| {
        let run = expected_runs
            .get(&index)
            .ok_or(PieceWriteError::WrongBytes)?;
        // This node may sign such hashes again when the digest has matched, so it must have
        // computed them.
        let needs_hash =
            context.place.has_untrusted_hashes() || run.signer == *context.signer.host();
        let checked = context.place.states().check(index, piece, run, needs_hash);
        checked.ok_or(PieceWriteError::WrongBytes)
    });
    let received = incoming.take_all(pieces, &mut write_queue).await;
    write_queue.end().await?;
    received
}

/// A response body, cut into pieces.
struct IncomingPieces<'a> {
    body: PieceBody,
    context: &'a Arc<DownloadContext>,
    parent: &'a Host,
}

impl IncomingPieces<'_> {
    /// Receives the pieces in order; stops early if the writer has failed.
    async fn take_all(
        &mut self,
        pieces: Range<u32>,
        write_queue: &mut PieceWriteQueue,
    ) -> Result<(), PieceFetchError> {
        for index in pieces {
            let bytes = self.context.shared.geometry.bytes_of(index);
            let length = usize::try_from(bytes.end - bytes.start);
            let piece = self
                .take(index, length.map_err(|_| PieceFetchError::WrongLength)?)
                .await?;
            TraceParent::current().count("darner.bytes", piece.len() as u64);
            self.context
                .meter
                .peer_sent(&self.parent.id, piece.len() as u64);
            if !write_queue.take(index, piece).await {
                break;
            }
        }
        Ok(())
    }

    /// The next piece, of `length` bytes. Fails if the parent is too slow.
    async fn take(&mut self, index: u32, length: usize) -> Result<Bytes, PieceFetchError> {
        let context = self.context;
        let mut piece = context.buffer(index, length).await;
        let (mut reported, mut reported_at) = (0, Instant::now());
        let mut throughput = MinThroughputGuard::begin();
        while piece.len() < length {
            let limits = |read| context.download_limits(read);
            let read = throughput
                .read(&mut self.body, piece.room(length), limits)
                .await?;
            piece.set_len(piece.len() + read);
            if reported_at.elapsed() >= HEARTBEAT_INTERVAL {
                context
                    .report_partial_piece((piece.len() - reported) as u64)
                    .await;
                (reported, reported_at) = (piece.len(), Instant::now());
            }
        }
        // No wake-up here: watchers are woken once the piece is verified.
        context.shared.view().received_bytes += (length - reported) as u64;
        Ok(piece.freeze())
    }
}

fn ranges_of(want: &[(u32, Arc<PieceRun>)]) -> Vec<Range<u32>> {
    let mut ranges: Vec<Range<u32>> = Vec::new();
    for (index, _) in want {
        match ranges.last_mut() {
            Some(last) if last.end == *index => last.end += 1,
            _ => ranges.push(*index..index + 1),
        }
    }
    ranges
}
