//! Requests of other nodes about imported images.

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Path, State};
use darner_proto::digest::Digest;
use darner_proto::imports::{ImportExchange, MAX_EXCHANGE};
use darner_proto::invalid::Invalid;
use tokio::time::timeout;

use super::{PeerServerState, PieceRefusal, REQUEST_TIMEOUT};
use crate::content::names::MAX_MANIFEST;

/// `POST /imports`: one step of the exchange of lists.
pub(super) async fn exchange(
    State(serving): State<PeerServerState>,
    body: Body,
) -> Result<Vec<u8>, PieceRefusal> {
    let json = timeout(REQUEST_TIMEOUT, to_bytes(body, MAX_EXCHANGE)).await;
    let incomplete = || Invalid::new("list of imports", "is too long or incomplete");
    let json = json.ok().and_then(Result::ok).ok_or_else(incomplete)?;
    let answer = serving.imports.answer(ImportExchange::parse(&json)?).await;
    Ok(answer.ok_or(PieceRefusal::NotHeld)?.to_json())
}

/// `GET /imports/<digest>`: a manifest. Members may read all of the public store, so this node need not know of the import yet.
pub(super) async fn manifest(
    State(serving): State<PeerServerState>,
    Path(digest): Path<String>,
) -> Result<Bytes, PieceRefusal> {
    let digest: Digest = digest.parse()?;
    serving.check_not_blocked(&digest)?;
    let held = serving.store.get(&digest);
    let held = held.filter(|it| it.size() <= MAX_MANIFEST);
    let bytes = held.ok_or(PieceRefusal::NotHeld)?.read_verified().await;
    bytes.map_err(|_| PieceRefusal::Unreadable)
}
