//! A malicious peer: a member of the swarm that claims to hold content, passes on its correct piece
//! map if it can get one, and sends wrong pieces.

mod session;

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, RawQuery, State};
use axum::response::Response;
use axum::routing::get;
use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::geometry::MIN_PIECE_LENGTH;
use darner_proto::peer::{CONTENT_SIZE, FIRST_PIECE, PATH_PREFIX, PIECE_COUNT};
use futures_util::{StreamExt as _, stream};
use http::{StatusCode, header};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::data::image::TestBlob;

/// What is wrong with the pieces that it sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerFault {
    /// One byte of each piece is wrong.
    WrongBytes,
    /// The body is too short, but ends without an error.
    TooFew,
    /// The body is too long.
    TooMany,
    /// The body is very slow.
    Trickle,
    /// The peer answers that it does not hold the piece.
    NotHeld,
}

/// A malicious peer with a session at a scheduler. Ends when dropped.
#[derive(Debug)]
pub struct MaliciousPeer {
    request_count: Arc<AtomicU64>,
    _tasks: JoinSet<()>,
}

#[derive(Debug, Clone)]
struct MaliciousState {
    fault: PeerFault,
    honest: SocketAddr,
    http: reqwest::Client,
    request_count: Arc<AtomicU64>,
    claimed: Arc<HashSet<Digest>>,
}

impl MaliciousPeer {
    /// Connects to `scheduler` and claims to hold `blobs`. Gets their piece maps from `honest`, the
    /// pieces listener of a peer that holds them.
    pub async fn start(
        fault: PeerFault,
        scheduler: &str,
        honest: SocketAddr,
        blobs: &[TestBlob],
    ) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let request_count = Arc::new(AtomicU64::new(0));
        let peer = MaliciousState {
            fault,
            honest,
            http: reqwest::Client::builder().no_proxy().build()?,
            request_count: request_count.clone(),
            claimed: Arc::new(blobs.iter().map(|blob| blob.digest).collect()),
        };
        let digests = peer.claimed.iter().copied().collect();
        let routes = Router::new()
            .route(
                &format!("{PATH_PREFIX}/tasks/{{task}}/availability"),
                get(availability),
            )
            .route(&format!("{PATH_PREFIX}/tasks/{{task}}/pieces"), get(pieces))
            .with_state(peer);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let _ = axum::serve(listener, routes).await;
        });
        session::open_session(scheduler, address, digests, &mut tasks).await?;
        Ok(Self {
            request_count,
            _tasks: tasks,
        })
    }

    /// The number of requests for pieces.
    pub fn request_count(&self) -> u64 {
        self.request_count.load(Ordering::Relaxed)
    }
}

type ErrorResponse = (StatusCode, String);

fn bad_gateway(error: impl std::fmt::Display) -> ErrorResponse {
    (StatusCode::BAD_GATEWAY, error.to_string())
}

/// Forwards the honest peer's response, so that the piece map is correct.
async fn availability(
    State(peer): State<MaliciousState>,
    Path(task): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, ErrorResponse> {
    let original = peer.fetch_from_honest(&task, "availability", query).await?;
    Ok(Response::new(Body::from_stream(original.bytes_stream())))
}

async fn pieces(
    State(peer): State<MaliciousState>,
    Path(task): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, ErrorResponse> {
    peer.request_count.fetch_add(1, Ordering::Relaxed);
    if peer.fault == PeerFault::NotHeld {
        return Err((StatusCode::NOT_FOUND, String::new()));
    }
    let original = peer.fetch_from_honest(&task, "pieces", query).await?;
    let mut response = Response::builder();
    for name in [FIRST_PIECE, PIECE_COUNT, CONTENT_SIZE] {
        if let Some(value) = original.headers().get(name) {
            response = response.header(name, value);
        }
    }
    let mut bytes = original.bytes().await.map_err(bad_gateway)?.to_vec();
    let length = bytes.len();
    match peer.fault {
        PeerFault::WrongBytes => {
            for piece in bytes.chunks_mut(MIN_PIECE_LENGTH as usize) {
                piece[0] ^= 1;
            }
        }
        PeerFault::TooFew => bytes.truncate(length - 1),
        PeerFault::TooMany => bytes.extend([0; 4096]),
        PeerFault::Trickle => {
            let response = response.header(header::CONTENT_LENGTH, length);
            return response.body(trickle(bytes.into())).map_err(bad_gateway);
        }
        PeerFault::NotHeld => {}
    }
    response.body(Body::from(bytes)).map_err(bad_gateway)
}

/// Sends one KiB per second.
fn trickle(bytes: Bytes) -> Body {
    let parts = stream::unfold(bytes, |mut rest| async move {
        if rest.is_empty() {
            return None;
        }
        let part = rest.split_to(rest.len().min(1024));
        tokio::time::sleep(Duration::from_secs(1)).await;
        Some((part, rest))
    });
    Body::from_stream(parts.map(Ok::<_, std::io::Error>))
}

impl MaliciousState {
    async fn fetch_from_honest(
        &self,
        task: &str,
        what: &str,
        query: Option<String>,
    ) -> Result<reqwest::Response, ErrorResponse> {
        let digest: Digest = task.parse().map_err(bad_gateway)?;
        if !self.claimed.contains(&digest) {
            return Err((StatusCode::NOT_FOUND, String::new()));
        }
        let query = query.unwrap_or_default();
        let url = format!(
            "http://{}{PATH_PREFIX}/tasks/{task}/{what}?{query}",
            self.honest
        );
        let original = self.http.get(url).send().await.map_err(bad_gateway)?;
        original.error_for_status().map_err(bad_gateway)
    }
}
