//! Answers other nodes about held names, failing registries and [private content in an
//! outage](darner_mirror_content::outage).

use axum::body::Body;
use axum::extract::{Path, State};
use darner_proto::digest::Digest;
use darner_proto::peer::ResolveRequest;
use darner_proto::wire;
use darner_proto_reports::outage::answer::OutageAnswer;
use darner_proto_reports::outage::claims::ClaimQuestion;
use prost::Message as _;

use crate::{MAX_REQUEST, PeerServerState, PieceRefusal, message};

/// `POST /claims`
pub(crate) async fn claims(
    State(serving): State<PeerServerState>,
    body: Body,
) -> Result<Vec<u8>, PieceRefusal> {
    let question: wire::ClaimQuestion = message(body, MAX_REQUEST).await?;
    let question = ClaimQuestion::try_from(question)?;
    serving.check_repository(&question.repository)?;
    Ok(serving
        .content
        .answer_claims(&question)
        .await
        .encode_to_vec())
}

/// `POST /outage`
pub(crate) async fn answer(
    State(serving): State<PeerServerState>,
    body: Body,
) -> Result<Vec<u8>, PieceRefusal> {
    let name: wire::ResolveRequest = message(body, MAX_REQUEST).await?;
    let name = ResolveRequest::try_from(name)?;
    encoded(Box::pin(serving.content.answer_in_outage(&name)).await)
}

/// `POST /registry`
pub(crate) async fn registry(
    State(serving): State<PeerServerState>,
    body: Body,
) -> Result<Vec<u8>, PieceRefusal> {
    let question: wire::RegistryQuestion = message(body, MAX_REQUEST).await?;
    let knowledge = serving.resolver.knowledge(&question.try_into()?).await;
    Ok(wire::RegistryKnowledge::from(&knowledge).encode_to_vec())
}

/// `GET /tasks/<digest>/public`
pub(crate) async fn public_blob(
    State(serving): State<PeerServerState>,
    Path(digest): Path<String>,
) -> Result<Vec<u8>, PieceRefusal> {
    encoded(serving.content.public_blob(&Digest::parse_key(&digest)?))
}

fn encoded(answer: Option<OutageAnswer>) -> Result<Vec<u8>, PieceRefusal> {
    Ok(wire::OutageAnswer::from(answer.ok_or(PieceRefusal::NotHeld)?).encode_to_vec())
}
