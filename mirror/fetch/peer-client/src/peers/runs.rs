//! Asking a peer for pieces: one request, one run of them.

use std::ops::Range;

use bytes::BufMut;
use darner_proto::id::{Host, TaskId};
use darner_proto::invalid::Invalid;
use darner_proto::peer::{
    AwaitedPieces, CHILD, CONTENT_SIZE, FIRST_PIECE, PIECE_COUNT, Priority, THROTTLED, WINDOW,
};
use darner_proto::timeouts;
use http::{HeaderMap, HeaderValue, Method, Response};
use tokio::time::timeout;

use super::connection_pool::PeerResponseBody;
use super::{PeerError, PeerRequest, Peers, SENDERS, accepted, add_flags, header};

/// A run has at most this many pieces: 4 MiB of the smallest.
pub const MAX_RUN: u32 = 16;

/// A run of pieces on its way.
#[derive(Debug)]
pub struct PieceBody {
    /// The pieces the peer chose.
    pub pieces: Range<u32>,
    /// The content's size as the peer has it.
    pub size: u64,
    /// Whether the peer's upload limit delays it.
    pub is_throttled: bool,
    /// See [`SENDERS`].
    pub senders: Option<HeaderValue>,
    body: PeerResponseBody,
}

impl PieceBody {
    /// Bytes of the body that have not been read yet.
    pub fn left(&self) -> u64 {
        self.body.left()
    }

    /// Reads the available bytes that fit into `room`; returns 0 at the end.
    ///
    /// # Errors
    /// The connection breaks.
    pub async fn read(&mut self, room: impl BufMut) -> Result<usize, PeerError> {
        self.body.read(room).await
    }
}

impl Peers {
    /// Requests a run of the wanted pieces; the peer chooses which.
    pub async fn pieces(
        &self,
        host: &Host,
        task: &TaskId,
        want: &[Range<u32>],
        priority: Priority,
    ) -> Result<PieceBody, PeerError> {
        let ranges = piece_list(want);
        let path = self.path(&format!("/tasks/{task}/pieces?want={ranges}"));
        let mut headers = HeaderMap::new();
        headers.insert(CHILD, self.me.clone());
        add_flags(
            &mut headers,
            [priority.header(), self.is_window.then_some(WINDOW)],
        );
        let key = self.private.as_ref().map(|private| &private.key);
        let pending = self.connections.ask(host, (&path, &headers), key);
        let answer = timeout(timeouts::PEER_RESPONSE, pending).await;
        let (response, body) = answer.map_err(|_| PeerError::Silent)??;
        self.reachability.sent_pieces(host);
        if let Some(private) = &self.private {
            private.check_parent(&response)?;
        }
        let response = accepted(response)?;
        run(want, &response, body)
    }
}

impl Peers {
    /// Asks a peer to fetch these pieces first. Best effort: the caller repeats it.
    pub async fn tell_awaited(&self, host: &Host, task: &TaskId, pieces: &AwaitedPieces) {
        let (all, urgent) = (piece_list(&pieces.all), piece_list(&pieces.urgent));
        let path = format!("/tasks/{task}/awaited?want={all}&urgent={urgent}");
        let peer_request = PeerRequest::new(Method::POST, path);
        let _ = self.send_with_timeout(host, peer_request).await;
    }
}

fn piece_list(pieces: &[Range<u32>]) -> String {
    let inclusive = |range: &Range<u32>| format!("{}-{}", range.start, range.end - 1);
    pieces.iter().map(inclusive).collect::<Vec<_>>().join(",")
}

/// Parses which run a response carries, and checks that it is part of `want`.
fn run(
    want: &[Range<u32>],
    response: &Response<()>,
    body: PeerResponseBody,
) -> Result<PieceBody, PeerError> {
    let bad = || Invalid::new("piece run", "is not what was asked for");
    let first = u32::try_from(header(response, FIRST_PIECE)?).map_err(|_| bad())?;
    let count = u32::try_from(header(response, PIECE_COUNT)?).map_err(|_| bad())?;
    let size = header(response, CONTENT_SIZE)?;
    let end = first.checked_add(count).ok_or_else(bad)?;
    let asked_for = |index| want.iter().any(|range| range.contains(&index));
    if first == end || count > MAX_RUN || !(first..end).all(asked_for) {
        return Err(bad().into());
    }
    Ok(PieceBody {
        pieces: first..end,
        size,
        is_throttled: response.headers().contains_key(THROTTLED),
        senders: response.headers().get(SENDERS).cloned(),
        body,
    })
}
