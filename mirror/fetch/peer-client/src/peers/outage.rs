//! Asks other nodes about a failing registry, and for its private content. The caller limits the
//! time.

use darner_proto::digest::Digest;
use darner_proto::id::Host;
use darner_proto::invalid::Invalid;
use darner_proto::peer::ResolveRequest;
use darner_proto::wire;
use darner_proto_reports::outage::answer::OutageAnswer;
use darner_proto_reports::outage::claims::ClaimQuestion;
use darner_proto_reports::outage::knowledge::{RegistryKnowledge, RegistryQuestion};
use http::Method;
use prost::Message as _;

use super::{PeerError, PeerRequest, Peers, read_bounded};

impl Peers {
    pub async fn ask_for_claims(
        &self,
        host: &Host,
        question: &ClaimQuestion,
    ) -> Result<wire::Claims, PeerError> {
        let request = PeerRequest {
            body: wire::ClaimQuestion::from(question).encode_to_vec().into(),
            ..PeerRequest::in_outage(Method::POST, "/claims".to_owned())
        };
        let bytes = read_bounded(self.send(host, request).await?).await?;
        Ok(wire::Claims::decode(bytes)
            .map_err(|error| Invalid::new("answer", error.to_string()))?)
    }

    pub async fn ask_in_outage(
        &self,
        host: &Host,
        name: &ResolveRequest,
    ) -> Result<OutageAnswer, PeerError> {
        let request = PeerRequest {
            body: wire::ResolveRequest::from(name).encode_to_vec().into(),
            ..PeerRequest::in_outage(Method::POST, "/outage".to_owned())
        };
        self.outage_answer(host, request).await
    }

    /// Whether `host` holds the blob, and has the proof that it is public. The host learns no
    /// private name.
    pub async fn ask_if_public(
        &self,
        host: &Host,
        digest: &Digest,
    ) -> Result<OutageAnswer, PeerError> {
        let request = PeerRequest::in_outage(Method::GET, format!("/tasks/{digest}/public"));
        self.outage_answer(host, request).await
    }

    pub async fn ask_about_registry(
        &self,
        host: &Host,
        question: &RegistryQuestion,
    ) -> Result<RegistryKnowledge, PeerError> {
        let request = PeerRequest {
            body: wire::RegistryQuestion::from(question)
                .encode_to_vec()
                .into(),
            ..PeerRequest::in_outage(Method::POST, "/registry".to_owned())
        };
        let bytes = read_bounded(self.send(host, request).await?).await?;
        let knowledge = wire::RegistryKnowledge::decode(bytes)
            .map_err(|error| Invalid::new("answer", error.to_string()))?;
        Ok(knowledge.try_into()?)
    }

    async fn outage_answer(
        &self,
        host: &Host,
        request: PeerRequest,
    ) -> Result<OutageAnswer, PeerError> {
        let bytes = read_bounded(self.send(host, request).await?).await?;
        // The parser's message is left out, since it may contain secrets.
        let answer = wire::OutageAnswer::decode(bytes)
            .map_err(|_| Invalid::new("answer", "cannot be parsed"))?;
        Ok(answer.try_into()?)
    }
}
