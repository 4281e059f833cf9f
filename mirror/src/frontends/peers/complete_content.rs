//! The availability stream for complete content: all pieces with their signed hashes. If the hashes
//! were lost, as with a damaged index, children get heartbeats until they are computed again.

use std::io;
use std::time::Duration;

use axum::body::{Body, Bytes};
use darner_proto::geometry::Geometry;
use darner_proto::peer::{Availability, Waiting};
use darner_proto::piece_map::PieceRun;
use tokio::time::timeout;

use super::PeerServerState;
use super::availability::{HEARTBEAT, RUNS_PER_FRAME};
use crate::content::store::StoredContent;
use crate::sources::swarm::peers::encode_frame;

pub(super) fn frames(serving: &PeerServerState, content: StoredContent) -> Body {
    let downloads = serving.downloads.clone();
    if let Some(runs) = downloads.piece_map(&content) {
        return Body::from(complete_frames(&content, &runs));
    }
    let state = Some((
        Box::pin(downloads.rebuild_piece_map(&content)),
        downloads,
        content,
    ));
    let frames = futures_util::stream::unfold(state, |state| async move {
        let (mut rebuild, downloads, content) = state?;
        if timeout(HEARTBEAT, &mut rebuild).await.is_err() {
            let frame = heartbeat_frame(&content);
            return Some((Ok(frame), Some((rebuild, downloads, content))));
        }
        let rebuilt = downloads
            .piece_map(&content)
            .map(|runs| complete_frames(&content, &runs));
        Some((
            rebuilt.ok_or_else(|| io::Error::other("no piece map")),
            None,
        ))
    });
    Body::from_stream(frames)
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
