//! Private content for other nodes: the seed's side.
//!
//! A node sends its client's credentials. This seed uses them to ask upstream, as a front end does
//! for its own clients. If upstream grants access, the node gets the manifest itself, or a ticket
//! for a blob ([`crate::content::access::tickets`]). All other requests need that ticket, from the
//! node that it was issued to according to its certificate, so private content is never served
//! without certificates. Refusals do not depend on whether the content is held.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, Path, RawQuery, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use darner_proto::digest::Digest;
use darner_proto::id::HostId;
use darner_proto::name::Repository;
use darner_proto::peer::{
    PRIVATE_PREFIX, PrivateReply, PrivateRequest, RESOLVE_DEADLINE, ResolveReply, ResolveTarget,
    Resolved, TICKET,
};
use darner_proto::wire;
use darner_service::identity::PeerCaller;
use prost::Message as _;
use tokio::time::Instant;

use super::uploads::UploadChildId;
use super::{PeerServerState, PieceRefusal, availability, message, send_run, verify_reported};
use crate::content::access::checker::{AccessChecker, AccessDecision, AccessRequest, MANIFESTS};
use crate::content::access::grants::AccessStep;
use crate::content::access::links::PrivateReadPermit;
use crate::content::access::tickets::{TICKET_LIFETIME, Tickets};
use crate::http_server::BodyOutlet;

/// Longer look-ups with credentials are refused. Tokens of several KiB are in use.
const MAX_REQUEST: usize = 48 << 10;

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct PrivatePieces {
    serving: PeerServerState,
    checker: AccessChecker,
    tickets: std::sync::Arc<Tickets>,
}

impl PrivatePieces {
    /// `serving` has the private store and its downloads.
    pub fn new(serving: PeerServerState, checker: AccessChecker, tickets: Tickets) -> Self {
        Self {
            serving,
            checker,
            tickets: tickets.into(),
        }
    }

    /// Checks the ticket for `digest`; returns its repository and the node that it was issued to.
    /// Fails if the content here came from another registry: then the node reads upstream itself.
    fn admit(
        &self,
        caller: &PeerCaller,
        digest: &Digest,
        headers: &HeaderMap,
    ) -> Result<(Repository, HostId, PrivateReadPermit), PieceRefusal> {
        let ticket = headers.get(TICKET).map(HeaderValue::as_bytes);
        let admitted = match caller {
            PeerCaller::Known(peer) => {
                let ticket = ticket.unwrap_or_default();
                let repository = self.tickets.check(ticket, &peer.id, digest);
                repository
                    .map(|repository| (repository, peer.id.clone()))
                    .ok()
            }
            PeerCaller::PlainText | PeerCaller::Anonymous => None,
        };
        if admitted.is_none() {
            self.serving.metrics.forbidden.inc();
        }
        let (repository, node) = admitted.ok_or(PieceRefusal::Forbidden)?;
        let read_permit = self.checker.access().links().open(&repository, digest);
        Ok((repository, node, read_permit.ok_or(PieceRefusal::NotHeld)?))
    }

    /// Looks up content with the credentials that the node sent.
    async fn answer(&self, node: &HostId, request: &PrivateRequest) -> PrivateReply {
        let PrivateRequest {
            request,
            authorization,
        } = request;
        let mut headers = HeaderMap::new();
        let Ok(mut credential) = HeaderValue::try_from(authorization.as_str()) else {
            return refusal(ResolveReply::NotPublic);
        };
        credential.set_sensitive(true);
        headers.insert(header::AUTHORIZATION, credential);
        headers.insert(header::ACCEPT, HeaderValue::from_static(MANIFESTS));
        let access_request = AccessRequest {
            repository: &request.repository,
            target: &request.target,
            headers: &headers,
            passwords: self
                .checker
                .seeds_see_passwords(&request.repository.registry),
            deadline: Instant::now() + RESOLVE_DEADLINE,
        };
        let decision = self.checker.decide(&access_request).await;
        match decision.step {
            AccessStep::Serve { .. } => self.granted(node, &access_request, decision).await,
            AccessStep::Relay | AccessStep::Prove => {
                self.serving.metrics.forbidden.inc();
                refusal(ResolveReply::NotPublic)
            }
            AccessStep::FallBackToRegistry => {
                refusal(unavailable("this seed cannot check access to it"))
            }
        }
    }

    async fn granted(
        &self,
        node: &HostId,
        access_request: &AccessRequest<'_>,
        AccessDecision { known, left, .. }: AccessDecision,
    ) -> PrivateReply {
        let Some(known) = known else {
            return refusal(unavailable("the registry does not describe it"));
        };
        let mut found = Resolved {
            digest: known.digest,
            media_type: known.link.media_type.clone(),
            size: known.link.size,
            age_ms: 0,
            public_ms: 0,
            stale: false,
            content: Vec::new(),
        };
        if let ResolveTarget::Blob(digest) = access_request.target {
            let life = left.min(TICKET_LIFETIME);
            let ticket = self
                .tickets
                .issue(node, digest, access_request.repository, life);
            self.serving.metrics.tickets.inc();
            return PrivateReply {
                reply: ResolveReply::Found(found),
                ticket: Some((ticket, life)),
            };
        }
        match self.checker.manifest(access_request, &known).await {
            Ok(manifest) => {
                found.media_type = manifest.media_type;
                found.size = manifest.bytes.len() as u64;
                found.content = manifest.bytes.into();
                refusal(ResolveReply::Found(found))
            }
            Err(_) => refusal(unavailable("the registry did not send the manifest")),
        }
    }
}

fn refusal(reply: ResolveReply) -> PrivateReply {
    PrivateReply {
        reply,
        ticket: None,
    }
}

fn unavailable(detail: &str) -> ResolveReply {
    ResolveReply::Unavailable {
        failure: darner_proto::peer::FailureCause::Other.with_detail(detail),
        withdrawal: None,
        backoff: Duration::ZERO,
    }
}

pub(super) fn routes(private: PrivatePieces) -> Router {
    Router::new()
        .route(
            &format!("{PRIVATE_PREFIX}/tasks/{{task}}/availability"),
            get(follow),
        )
        .route(&format!("{PRIVATE_PREFIX}/tasks/{{task}}/pieces"), get(run))
        .route(
            &format!("{PRIVATE_PREFIX}/tasks/{{task}}/doubt"),
            post(report_corrupt),
        )
        .route(&format!("{PRIVATE_PREFIX}/resolve"), post(resolve))
        .with_state(private)
}

async fn resolve(
    State(private): State<PrivatePieces>,
    Extension(caller): Extension<PeerCaller>,
    body: Body,
) -> Result<Response, PieceRefusal> {
    let PeerCaller::Known(peer) = caller else {
        return Err(PieceRefusal::Forbidden);
    };
    let request: wire::PrivateRequest = message(body, MAX_REQUEST).await?;
    let request = PrivateRequest::try_from(request)?;
    private
        .serving
        .check_repository(&request.request.repository)?;
    let reply = private.answer(&peer.id, &request).await;
    let reply = wire::PrivateReply::from(&reply).encode_to_vec();
    Ok(reply.into_response())
}

async fn follow(
    State(private): State<PrivatePieces>,
    Path(digest): Path<String>,
    Extension(caller): Extension<PeerCaller>,
    headers: HeaderMap,
) -> Result<Response, PieceRefusal> {
    let digest: Digest = digest.parse()?;
    let (repository, node, _read_permit) = private.admit(&caller, &digest, &headers)?;
    let found = async {
        let link = private.checker.access().links().get(&repository, &digest);
        let link = link.filter(|link| !link.manifest);
        let size = link.ok_or(PieceRefusal::NotHeld)?.size;
        Ok((size, repository.into()))
    };
    let child = availability::Subscriber {
        id: UploadChildId::named(node.as_str().as_bytes()),
        ..availability::Subscriber::of(&headers)
    };
    availability::follow_or_start(&private.serving, &digest, child, found).await
}

async fn run(
    State(private): State<PrivatePieces>,
    Path(digest): Path<String>,
    query: RawQuery,
    (Extension(caller), Extension(outlet)): (Extension<PeerCaller>, Extension<BodyOutlet>),
    headers: HeaderMap,
) -> Result<Response, PieceRefusal> {
    let _admitted = private.admit(&caller, &digest.parse()?, &headers)?;
    let serving = State(private.serving);
    send_run(serving, Path(digest), query, headers, Extension(outlet)).await
}

async fn report_corrupt(
    State(private): State<PrivatePieces>,
    Path(digest): Path<String>,
    Extension(caller): Extension<PeerCaller>,
    headers: HeaderMap,
) -> Result<StatusCode, PieceRefusal> {
    private.admit(&caller, &digest.parse()?, &headers)?;
    verify_reported(State(private.serving), Path(digest)).await
}
