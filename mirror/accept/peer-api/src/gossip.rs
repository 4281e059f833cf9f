//! Requests of other members of a cluster without servers. [`darner_service_gossip`] handles their
//! contents.

use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use darner_proto::gossip::MAX_PACKET;
use darner_proto::invalid::Invalid;
use darner_service_identity::PeerCaller;
use tokio::time::timeout;

use crate::{PeerServerState, PieceRefusal, REQUEST_TIMEOUT};

pub(crate) async fn receive(
    State(serving): State<PeerServerState>,
    Extension(caller): Extension<PeerCaller>,
    body: Body,
) -> Result<Response, PieceRefusal> {
    let gossip = serving.gossip.ok_or(PieceRefusal::NotHeld)?;
    let packet = timeout(REQUEST_TIMEOUT, axum::body::to_bytes(body, MAX_PACKET)).await;
    let Ok(Ok(packet)) = packet else {
        return Err(Invalid::new(
            "packet",
            "was not received in time, or is longer than 8 KiB",
        )
        .into());
    };
    Ok(match gossip.receive(&caller, packet).await {
        Some(answer) => answer.into_response(),
        None => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    })
}

/// Lists the members that are alive.
pub(crate) async fn list(State(serving): State<PeerServerState>) -> Result<Response, PieceRefusal> {
    let gossip = serving.gossip.ok_or(PieceRefusal::NotHeld)?;
    Ok(match gossip.listing().await {
        Some(members) => members.into_response(),
        None => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    })
}
