//! Requests of other nodes about imported images.

use std::io;
use std::sync::Arc;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Path, RawQuery, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use darner_mirror_limits::bandwidth::{Bandwidth, SharedPriority};
use darner_mirror_name_lookup::blocked::Blocklist;
use darner_mirror_name_lookup::names::MAX_MANIFEST;
use darner_mirror_peer_api::availability::{parse_size, value};
use darner_mirror_peer_api::{PieceRefusal, REQUEST_TIMEOUT};
use darner_mirror_store::{ContentStore, OfferedBlob};
use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::peer::{PATH_PREFIX, Priority};
use darner_proto_reports::imports::holders::{self, CopyAnswer, HolderReport};
use darner_proto_reports::imports::{ImportExchange, MAX_EXCHANGE};
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::time::timeout;

use crate::replicator::ImportReplicator;

#[derive(Debug)]
pub struct ImportPeerFront {
    pub imports: Arc<ImportReplicator>,
    /// The public store.
    pub store: ContentStore,
    pub blocked: Blocklist,
    pub bandwidth: Bandwidth,
}

impl ImportPeerFront {
    pub fn routes(self) -> Router {
        Router::new()
            .route(&format!("{PATH_PREFIX}/imports"), post(exchange))
            .route(
                &format!("{PATH_PREFIX}/imports/unconfirmed"),
                post(take_offer),
            )
            .route(&format!("{PATH_PREFIX}/imports/report"), post(report))
            .route(
                &format!("{PATH_PREFIX}/imports/{{digest}}"),
                get(manifest).post(claim).put(receive),
            )
            .with_state(Arc::new(self))
    }
}

/// `POST /imports`: one step of the exchange of lists.
async fn exchange(
    State(serving): State<Arc<ImportPeerFront>>,
    body: Body,
) -> Result<Vec<u8>, PieceRefusal> {
    let theirs = ImportExchange::parse(&read(body).await?)?;
    let answer = serving.imports.spreader().answer(theirs).await;
    Ok(answer.ok_or(PieceRefusal::NotHeld)?.to_json())
}

/// `POST /imports/unconfirmed`: entries that this node may not get from its manager.
async fn take_offer(
    State(serving): State<Arc<ImportPeerFront>>,
    body: Body,
) -> Result<Vec<u8>, PieceRefusal> {
    let theirs = ImportExchange::parse(&read(body).await?)?;
    let answer = serving.imports.spreader().take_offer(theirs).await;
    Ok(answer.ok_or(PieceRefusal::NotHeld)?.to_json())
}

/// `POST /imports/report`: this node's copies and room.
async fn report(
    State(serving): State<Arc<ImportPeerFront>>,
    body: Body,
) -> Result<Json<HolderReport>, PieceRefusal> {
    let query = holders::parse(&read(body).await?)?;
    Ok(Json(serving.imports.surveyor.answer(&query)))
}

/// `POST /imports/<digest>?size=…[&upload=…]`: asks this node to keep a blob.
async fn claim(
    State(serving): State<Arc<ImportPeerFront>>,
    Path(digest): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<CopyAnswer>, PieceRefusal> {
    let blob = offered(&digest, &query.unwrap_or_default())?;
    Ok(Json(serving.imports.holder().claim(blob).await))
}

/// `PUT` at the same path: the bytes of that blob.
async fn receive(
    State(serving): State<Arc<ImportPeerFront>>,
    Path(digest): Path<String>,
    RawQuery(query): RawQuery,
    body: Body,
) -> Result<Json<CopyAnswer>, PieceRefusal> {
    let blob = offered(&digest, &query.unwrap_or_default())?;
    let limit = serving
        .bandwidth
        .download
        .with_priority(&SharedPriority::new(Priority::Background));
    let bytes = body
        .into_data_stream()
        .map_err(io::Error::other)
        .and_then(move |chunk| {
            let limit = limit.clone();
            async move {
                limit.take(chunk.len() as u64).await;
                Ok(chunk)
            }
        });
    Ok(Json(
        serving.imports.holder().receive(blob, bytes.boxed()).await,
    ))
}

fn offered(digest: &str, query: &str) -> Result<OfferedBlob, PieceRefusal> {
    let upload = value(query, "upload")
        .ok()
        .map(|text| text.parse())
        .transpose();
    Ok(OfferedBlob {
        digest: digest.parse()?,
        size: parse_size(query)?,
        upload: upload.map_err(|_| Invalid::new("upload", "is not a number"))?,
    })
}

async fn read(body: Body) -> Result<Bytes, Invalid> {
    let json = timeout(REQUEST_TIMEOUT, to_bytes(body, MAX_EXCHANGE)).await;
    let incomplete = || Invalid::new("message about imports", "is too long or incomplete");
    json.ok().and_then(Result::ok).ok_or_else(incomplete)
}

/// `GET /imports/<digest>`: a manifest. Members may read all of the public store, so this node need
/// not know of the import yet.
async fn manifest(
    State(serving): State<Arc<ImportPeerFront>>,
    Path(digest): Path<String>,
) -> Result<Bytes, PieceRefusal> {
    let digest: Digest = digest.parse()?;
    serving
        .blocked
        .check_digest(&digest)
        .map_err(|_| PieceRefusal::NotHeld)?;
    let held = serving.store.get(&digest);
    let held = held.filter(|it| it.size() <= MAX_MANIFEST);
    let bytes = held.ok_or(PieceRefusal::NotHeld)?.read_verified().await;
    bytes.map_err(|_| PieceRefusal::Unreadable)
}
