//! The availability stream for complete content: all pieces with their signed hashes. If the hashes
//! are missing, as for a runtime's old layer, a child that asks for them gets heartbeats until they
//! are computed. A seed also computes and signs the hashes that it has from mirrors, since nodes
//! without room can use only trusted ones.

use std::io;
use std::time::Duration;

use axum::body::{Body, Bytes};
use darner_mirror_peer_client::peers::encode_frame;
use darner_mirror_store::StoredContent;
use darner_proto::amounts::WaitCause;
use darner_proto::geometry::Geometry;
use darner_proto::peer::{Availability, ReaderReport};
use darner_proto::piece_map::PieceMap;
use darner_proto::timeouts;
use futures_util::StreamExt as _;
use tokio::time::timeout;

use crate::PeerServerState;
use crate::availability::{STATE_RUNS_PER_FRAME, runs_in_frame};

pub(crate) fn frames(serving: &PeerServerState, content: StoredContent, may_hash: bool) -> Body {
    let downloads = serving.downloads.clone();
    let meanwhile = match downloads.piece_map(&content) {
        Some(map) if downloads.should_sign_again(&map.runs) => {
            Some(Ok(map_frames(content.size(), &map, false)))
        }
        Some(map) => return Body::from(complete_frames(content.size(), &map)),
        None if may_hash => None,
        None => return Body::from(complete_frames(content.size(), &PieceMap::default())),
    };
    let state = Some((
        Box::pin(downloads.rebuild_piece_map(&content)),
        downloads,
        content,
    ));
    let frames = futures_util::stream::unfold(state, |state| async move {
        let (mut rebuild, downloads, content) = state?;
        if timeout(timeouts::FRAME_HEARTBEAT, &mut rebuild)
            .await
            .is_err()
        {
            let frame = heartbeat_frame(&content);
            return Some((Ok(frame), Some((rebuild, downloads, content))));
        }
        let rebuilt = downloads
            .piece_map(&content)
            .map(|map| complete_frames(content.size(), &map));
        Some((
            rebuilt.ok_or_else(|| io::Error::other("no piece map")),
            None,
        ))
    });
    Body::from_stream(futures_util::stream::iter(meanwhile).chain(frames))
}

fn heartbeat_frame(content: &StoredContent) -> Bytes {
    encode_frame(&Availability {
        size: content.size(),
        available: Vec::new(),
        runs: Vec::new(),
        states: Vec::new(),
        complete: false,
        position: None,
        received_bytes: 0,
        reader: ReaderReport {
            wait: Some((WaitCause::Disk, Duration::ZERO)),
            ..ReaderReport::default()
        },
    })
}

fn complete_frames(size: u64, map: &PieceMap) -> Bytes {
    map_frames(size, map, true)
}

/// The pieces are offered with the last hashes. Further states follow while the child requests the
/// first pieces.
fn map_frames(size: u64, map: &PieceMap, ends_stream: bool) -> Bytes {
    let mut pieces = Some(0..Geometry::of(size).pieces()).filter(|pieces| !pieces.is_empty());
    let (mut runs, mut states) = (&map.runs[..], map.states.chunks(STATE_RUNS_PER_FRAME));
    let (mut frames, mut last) = (Vec::new(), false);
    while !last {
        let (now, rest) = runs.split_at(runs_in_frame(runs));
        (runs, last) = (rest, rest.is_empty() && states.len() <= 1);
        frames.extend(encode_frame(&Availability {
            size,
            available: Vec::from_iter(pieces.take_if(|_| rest.is_empty())),
            runs: now.to_vec(),
            states: states.next().unwrap_or_default().to_vec(),
            complete: last && ends_stream,
            position: None,
            received_bytes: size,
            reader: Default::default(),
        }));
    }
    frames.into()
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;
    use darner_proto::digest::Digest;
    use darner_proto::geometry::{MAX_PIECES, MAX_SIZE};
    use darner_proto::peer::MAX_FRAME;
    use darner_proto::piece_map::{PieceRun, PieceSigner};
    use darner_proto::wire;
    use prost::Message as _;

    use super::*;

    fn next_frame(frames: &mut Bytes) -> Availability {
        let length = frames.get_u32() as usize;
        assert!(length <= MAX_FRAME);
        let frame = wire::Availability::decode(frames.split_to(length)).unwrap();
        Availability::try_from(frame).unwrap()
    }

    #[test]
    fn pieces_are_offered_with_the_first_states_and_the_other_states_follow() {
        let size = 80 << 20;
        let run = |number| wire::StateRun {
            number,
            states: vec![0; 65 * 32].into(),
            ..Default::default()
        };
        let parse = |run| darner_proto::hash_states::StateRun::from_wire(run, size).unwrap();
        let map = PieceMap {
            runs: Vec::new(),
            states: (0..40).map(run).map(parse).collect(),
        };
        let mut frames = complete_frames(size, &map);
        let (first, last) = (next_frame(&mut frames), next_frame(&mut frames));
        assert_eq!((first.available, first.complete), (vec![0..320], false));
        assert_eq!((last.available, last.complete), (Vec::new(), true));
        assert!([first.states, last.states].concat() == map.states);
    }

    #[test]
    fn the_piece_map_of_the_largest_content_arrives_in_frames_that_children_accept() {
        let key = PieceSigner::generate().unwrap();
        let signer = PieceSigner::from_pkcs8("seed".parse().unwrap(), &key).unwrap();
        let hashes = vec![[7; 32]; MAX_PIECES as usize];
        let runs = signer.sign_all(&Digest::sha256(b"x"), MAX_SIZE, 0, &hashes);
        let (mut frames, mut received) = (
            complete_frames(
                MAX_SIZE,
                &PieceMap {
                    runs: runs.clone(),
                    states: Vec::new(),
                },
            ),
            Vec::new(),
        );
        while !frames.is_empty() {
            let frame = next_frame(&mut frames);
            assert_eq!(frame.complete, frames.is_empty());
            received.extend(frame.runs);
        }
        assert!(received == runs);
        assert!(
            runs.iter()
                .flat_map(PieceRun::indexes)
                .eq(0..MAX_PIECES as u32)
        );
    }
}
