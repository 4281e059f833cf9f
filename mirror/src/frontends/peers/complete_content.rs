//! The availability stream for complete content: all pieces with their signed hashes. If the hashes
//! were lost, as with a damaged index, they are computed again, once for all children that ask,
//! which get heartbeats meanwhile.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use darner_proto::digest::Digest;
use darner_proto::geometry::Geometry;
use darner_proto::peer::{Availability, Waiting};
use darner_proto::piece_map::{self, PieceRun};
use darner_proto::piece_set::PieceSet;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::availability::{HEARTBEAT, RUNS_PER_FRAME};
use super::{PeerServerState, PieceRefusal};
use crate::content::store::StoredContent;
use crate::sources::swarm::peers::encode_frame;

/// The piece maps that are being computed. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct PieceMapRebuilds {
    /// The channel closes when the computation ends.
    in_progress: Arc<Mutex<HashMap<Digest, watch::Receiver<()>>>>,
    /// Limits the computations to one at a time, since each reads the whole content.
    rebuild_lock: Arc<tokio::sync::Mutex<()>>,
}

impl PieceMapRebuilds {
    /// Starts to compute the map of `content` unless that is in progress. The returned channel
    /// closes at the end.
    fn start_rebuild(
        &self,
        serving: &PeerServerState,
        content: &StoredContent,
    ) -> watch::Receiver<()> {
        let digest = content.digest();
        let mut in_progress = self.in_progress.lock();
        if let Some(other) = in_progress.get(&digest) {
            return other.clone();
        }
        let (done, ending) = watch::channel(());
        in_progress.insert(digest, ending.clone());
        let (maps, serving, content) = (self.clone(), serving.clone(), content.clone());
        serving.shutdown.clone().spawn(async move {
            let rebuild_lock = maps.rebuild_lock.lock().await;
            if rebuild_map(&serving, &content).await.is_err() {
                tracing::warn!(%digest, "cannot compute a piece map: the content is unreadable or corrupt");
                serving.store.check(&digest).await;
            }
            drop(rebuild_lock);
            maps.in_progress.lock().remove(&digest);
            drop(done);
        });
        ending
    }
}

pub(super) fn frames(serving: &PeerServerState, content: StoredContent) -> Body {
    if let Some(runs) = stored_map(serving, &content) {
        return Body::from(complete_frames(&content, &runs));
    }
    let in_progress = serving.maps.start_rebuild(serving, &content);
    let state = Some((in_progress, serving.clone(), content));
    let frames = futures_util::stream::unfold(state, |state| async move {
        let (mut in_progress, serving, content) = state?;
        if timeout(HEARTBEAT, in_progress.changed()).await.is_err() {
            let frame = heartbeat_frame(&content);
            return Some((Ok(frame), Some((in_progress, serving, content))));
        }
        let rebuilt = stored_map(&serving, &content).map(|runs| complete_frames(&content, &runs));
        Some((
            rebuilt.ok_or_else(|| io::Error::other("no piece map")),
            None,
        ))
    });
    Body::from_stream(frames)
}

fn stored_map(serving: &PeerServerState, content: &StoredContent) -> Option<Vec<PieceRun>> {
    let runs = serving.store.piece_map(&content.digest());
    let runs = runs.unwrap_or_default();
    covers(&runs, &Geometry::of(content.size())).then_some(runs)
}

fn covers(runs: &[PieceRun], geometry: &Geometry) -> bool {
    let mut covered = PieceSet::empty(geometry.pieces());
    for run in runs {
        covered.insert_range(run.indexes());
    }
    covered.is_full()
}

fn heartbeat_frame(content: &StoredContent) -> Bytes {
    encode_frame(&Availability {
        size: content.size(),
        available: Vec::new(),
        runs: Vec::new(),
        complete: false,
        received_bytes: 0,
        waiting: Some(Waiting::Slot),
        waiting_age: Duration::ZERO,
    })
}

fn complete_frames(content: &StoredContent, runs: &[PieceRun]) -> Bytes {
    let pieces = Geometry::of(content.size()).pieces();
    let mut frames = Vec::new();
    let parts = runs.chunks(RUNS_PER_FRAME).count().max(1);
    for part in 0..parts {
        let from = part * RUNS_PER_FRAME;
        let last = part + 1 == parts;
        frames.extend(encode_frame(&Availability {
            size: content.size(),
            available: if last && pieces > 0 {
                std::iter::once(0..pieces).collect()
            } else {
                Vec::new()
            },
            runs: runs[from..runs.len().min(from + RUNS_PER_FRAME)].to_vec(),
            complete: last,
            received_bytes: content.size(),
            waiting: None,
            waiting_age: Duration::ZERO,
        }));
    }
    frames.into()
}

/// The map is signed by this node, after checking the digest of the whole content.
async fn rebuild_map(
    serving: &PeerServerState,
    content: &StoredContent,
) -> Result<(), PieceRefusal> {
    let geometry = Geometry::of(content.size());
    let mut hashes = Vec::with_capacity(geometry.pieces() as usize);
    let mut whole = content.digest().hasher();
    for index in 0..geometry.pieces() {
        let range = geometry.bytes_of(index);
        let piece = content.read(range.clone()).await;
        let piece = piece.map_err(|_| PieceRefusal::Unreadable)?;
        if piece.len() as u64 != range.end - range.start {
            return Err(PieceRefusal::Unreadable);
        }
        hashes.push(piece_map::hash(&piece));
        whole.update(&piece);
    }
    // Other nodes trust this signature.
    if serving.store.content_digest(&content.digest()) != Some(whole.finish()) {
        return Err(PieceRefusal::Unreadable);
    }
    let signer = &serving.signer;
    let run = signer.sign(&content.digest(), content.size(), 0, hashes);
    let saved = serving.store.set_piece_map(&content.digest(), &[run]);
    saved.map_err(|_| PieceRefusal::Unreadable)
}
