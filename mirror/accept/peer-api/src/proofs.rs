//! Answers other nodes that need the [proof](darner_mirror_content::proofs) that a blob is public.

use axum::Json;
use axum::extract::{Path, RawQuery, State};
use axum::response::{IntoResponse as _, Response};
use darner_mirror_content::proofs::excerpts::ExcerptRequest;
use darner_mirror_peer_client::peers::SENDERS;
use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;

use crate::availability::{parse_query, value};
use crate::{PeerServerState, PieceRefusal};

/// `GET /tasks/<digest>/senders`
pub(crate) async fn senders(
    State(serving): State<PeerServerState>,
    Path(digest): Path<String>,
) -> Result<Response, PieceRefusal> {
    let digest = Digest::parse_key(&digest)?;
    serving.check_not_blocked(&digest)?;
    Ok([(SENDERS, serving.store.senders(&digest).to_string())].into_response())
}

/// `POST /tasks/<digest>/excerpt?size=…&whole=…&registry=…&repository=…`
pub(crate) async fn excerpt(
    State(serving): State<PeerServerState>,
    Path(digest): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, PieceRefusal> {
    let (digest, query) = (Digest::parse_key(&digest)?, query.unwrap_or_default());
    if !digest.is_of_content() {
        return Err(Invalid::new("digest", "is the key of a file").into());
    }
    let (size, repository) = parse_query(&query)?;
    let is_whole = value(&query, "whole")?
        .parse()
        .map_err(|_| Invalid::new("whole", "is neither true nor false"))?;
    serving.check_not_blocked(&digest)?;
    serving.check_repository(&repository)?;
    let request = ExcerptRequest {
        repository,
        digest,
        size,
        is_whole,
    };
    Ok(Json(serving.content.excerpt(&request).await).into_response())
}
