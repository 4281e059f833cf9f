//! The gRPC service of the certificate authority (`identity.proto`). `prove` and `join` are open to
//! clients without a certificate; `renew` issues only for the id and role of the caller's
//! certificate.

use darner_proto::id::{HostId, Role};
use darner_proto::wire::authority_server::Authority as Service;
use darner_proto::{PROTOCOL, wire};
use darner_service::telemetry::with_causes;
use darner_service_identity::issued::IssuedChain;
use darner_service_identity::{PeerCaller, PeerRole};
use darner_service_settings::join_token::{JoinToken, proof};
use tonic::{Request, Response, Status};

use super::state::AuthorityRefusal;
use super::{Authority, ClusterAuthorityError, issue};
use crate::members::Members;
use crate::membership::MemberKey;

/// Length of a client's nonce in bytes.
const NONCE: usize = 32;

#[derive(Debug)]
pub(crate) struct AuthorityService {
    /// The certificate authority; `None` in plain-text clusters.
    pub authority: Option<Authority>,
    /// The current members: no other process may join under the id of one.
    pub members: Members,
}

impl AuthorityService {
    fn authority(&self) -> Result<&Authority, Status> {
        let insecure = "this manager uses plain text and issues no certificates";
        let authority = self.authority.as_ref();
        authority.ok_or_else(|| Status::failed_precondition(insecure))
    }
}

#[tonic::async_trait]
impl Service for AuthorityService {
    async fn prove(
        &self,
        request: Request<wire::ProveRequest>,
    ) -> Result<Response<wire::ProveReply>, Status> {
        let (authority, request) = (self.authority()?, request.into_inner());
        if request.nonce.len() != NONCE {
            return Err(Status::invalid_argument("nonce: is not 32 bytes"));
        }
        let hash = authority.token_hash(&request.token).await;
        let hash = hash.map_err(|error| status(&error))?;
        let hash = hash.ok_or_else(|| status(&AuthorityRefusal::UnknownToken.into()))?;
        let trust = authority.trust().await.map_err(|error| status(&error))?;
        let proof = proof(&hash, &request.nonce, &trust.authorities);
        Ok(Response::new(wire::ProveReply {
            authorities: trust.authorities,
            proof: proof.into(),
        }))
    }

    async fn join(
        &self,
        request: Request<wire::JoinRequest>,
    ) -> Result<Response<wire::Issued>, Status> {
        let (authority, request) = (self.authority()?, request.into_inner());
        if request.protocol != PROTOCOL {
            return Err(Status::failed_precondition(format!(
                "protocol {} is not supported, only {PROTOCOL}: run the same release of darner on both sides",
                request.protocol
            )));
        }
        let role: Role = request.role().try_into()?;
        let id: HostId = request.id.parse()?;
        let token = request.token.parse::<JoinToken>().ok();
        let number = token.as_ref().map(JoinToken::number);
        let key = MemberKey {
            role,
            id: id.clone(),
        };
        if self.members.with_state(|membership| membership.has(&key)) {
            tracing::warn!(%id, %role, token = number, "a process was refused: its id belongs to a live member");
            return Err(Status::unavailable(format!(
                "{role} {id} is a live member already: give this one another [node] id, or wait until the other one has left"
            )));
        }
        let issued = match &token {
            Some(token) => authority.join(token, &id, role, &request.request).await,
            None => {
                authority
                    .join_pod(&request.token, &id, role, &request.request)
                    .await
            }
        };
        match issued {
            Ok(issued) => Ok(Response::new(wire(issued))),
            Err(error) => {
                tracing::warn!(%id, %role, token = number, error = with_causes(&error), "a process was refused");
                Err(status(&error))
            }
        }
    }

    async fn renew(
        &self,
        request: Request<wire::RenewRequest>,
    ) -> Result<Response<wire::Issued>, Status> {
        let authority = self.authority()?;
        let PeerCaller::Known(peer) = PeerCaller::of(&request) else {
            return Err(Status::unauthenticated(
                "a certificate is needed to renew it",
            ));
        };
        if peer.role == PeerRole::Manager {
            return Err(Status::permission_denied(
                "a manager issues its own certificate and cannot renew it here",
            ));
        }
        let key = issue::requested_key(&request.into_inner().request);
        let key = key.map_err(|error| status(&error.into()))?;
        let issued = authority.renew(&peer, &key).await;
        let issued = issued.map_err(|error| status(&error))?;
        tracing::debug!(id = %peer.id, role = %peer.role, "certificate renewed");
        Ok(Response::new(wire(issued)))
    }
}

fn wire(issued: IssuedChain) -> wire::Issued {
    wire::Issued {
        chain: issued.chain,
        authorities: issued.authorities,
    }
}

fn status(error: &ClusterAuthorityError) -> Status {
    let message = with_causes(error).to_string();
    match error {
        ClusterAuthorityError::Refused(AuthorityRefusal::NotIssuing) => {
            Status::failed_precondition(message)
        }
        ClusterAuthorityError::Refused(AuthorityRefusal::Full(_)) => {
            Status::resource_exhausted(message)
        }
        ClusterAuthorityError::Refused(_) => Status::permission_denied(message),
        ClusterAuthorityError::PodToken { role, .. } => {
            Status::permission_denied(AuthorityRefusal::OtherPod(*role).to_string())
        }
        ClusterAuthorityError::Issue(issue::CertificateError::NoAuthority) => {
            Status::unavailable(message)
        }
        ClusterAuthorityError::Issue(_) => Status::invalid_argument(message),
        ClusterAuthorityError::Database(_)
        | ClusterAuthorityError::Busy
        | ClusterAuthorityError::Review(_) => Status::unavailable(message),
        ClusterAuthorityError::Damaged(_)
        | ClusterAuthorityError::Tokens { .. }
        | ClusterAuthorityError::Secret(_)
        | ClusterAuthorityError::Seal(_) => Status::internal(message),
    }
}
