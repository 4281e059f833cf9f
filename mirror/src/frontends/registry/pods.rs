//! The registry front end at `[pods] listen`, for Docker, BuildKit and kind in pods.
//!
//! These clients run any user's code, and use plain HTTP. So they get only what a named registry gives anonymous clients:
//!
//! - Their credentials are dropped, and no response asks for any. What is not public gets 404, on which a client goes to the
//!   registry with its own login.
//! - No request is [forwarded](super::forward), since that would use the operator's account for an open repository.
//! - They have their own limit on requests, so that they cannot keep the node's runtime waiting for a permit.
//! - They get a share of each registry's `max_connections`: an eighth for look-ups, and a quarter for downloads.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Response, StatusCode, header};
use darner_mirror_http::{BodyOutlet, ClientAddress};
use darner_mirror_upstream::referrers_tag;
use darner_proto::name::Reference;
use darner_proto::peer::ResolveTarget;
use darner_proto::pulls::PullProblem;
use darner_service::settings::{PodsSettings, Settings};
use http_body_util::BodyExt as _;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

use super::RegistryFront;
use super::refusal::{OciErrorCode, RegistryRefusal};
use super::request::RequestedObject;
use super::serve::RegistryCall;
use crate::content::service::ResolveError;
use crate::frontends::accounting::metrics::RequestKind;
use crate::frontends::respond::Reply;

#[derive(Debug)]
pub(crate) struct PodFront {
    registry: RegistryFront,
    settings: PodsSettings,
}

impl PodFront {
    /// Restricts a new front end.
    pub(crate) fn new(registry: RegistryFront, settings: &Settings) -> Self {
        let accounting = registry
            .accounting
            .with_own_limit(settings.registry.max_requests);
        Self {
            registry: RegistryFront {
                accounting: Arc::new(accounting),
                is_public_only: true,
                is_loopback_listener: false,
                is_confidential: false,
                takes_unnamed: false,
                ..registry
            },
            settings: settings.pods.clone(),
        }
    }

    pub(crate) async fn serve(&self, mut parts: Parts, outlet: &BodyOutlet) -> Response<Body> {
        let client = parts.extensions.get::<ClientAddress>().and_then(|it| it.0);
        if let Err(refusal) = self.check_network(client) {
            let accounted = self.registry.accounting.begin(outlet, None);
            return accounted.finish(
                &parts,
                RequestKind::Other,
                &parts.uri.path(),
                refusal.into_reply(),
            );
        }
        parts.headers.remove(header::AUTHORIZATION);
        self.registry.serve_api(parts, false, outlet).await
    }

    fn check_network(&self, client: Option<IpAddr>) -> Result<(), RegistryRefusal> {
        let message = match client {
            Some(ip) if self.settings.networks.iter().any(|it| it.contains(&ip)) => return Ok(()),
            Some(ip) => format!("{ip} is not in this mirror's [pods] networks"),
            None => "the client's address is unknown".to_owned(),
        };
        Err(RegistryRefusal::new(StatusCode::FORBIDDEN, OciErrorCode::Denied, message).and_close())
    }
}

impl RegistryFront {
    pub(super) async fn pod_permit(
        &self,
        call: &RegistryCall<'_>,
        is_download: bool,
    ) -> Result<Option<OwnedSemaphorePermit>, RegistryRefusal> {
        let Some(upstream) = self.upstreams.get(&call.request.repository.registry) else {
            return Ok(None);
        };
        timeout_at(call.deadline, upstream.pod_permit(is_download))
            .await
            .map_err(|_| call.unavailable("pods have all of their share of max_connections in use"))
    }

    pub(super) async fn serve_public(
        &self,
        call: &RegistryCall<'_>,
    ) -> Result<Reply, RegistryRefusal> {
        let (repository, object) = (&call.request.repository, &call.request.object);
        let not_served = || RegistryRefusal {
            message: "this address serves only public images; ask the registry itself".to_owned(),
            ..call.not_found()
        };
        let target = match object {
            RequestedObject::Manifest(reference) => ResolveTarget::Manifest(reference.clone()),
            RequestedObject::Blob(digest) => ResolveTarget::Blob(*digest),
            // Docker 29 needs this list for a pull.
            RequestedObject::Referrers(subject) => ResolveTarget::Manifest(Reference::Tag(
                referrers_tag(subject).ok_or_else(not_served)?,
            )),
            RequestedObject::Tags => return Err(not_served()),
        };
        let asked_at = Instant::now();
        let permit = self.pod_permit(call, false).await?;
        let resolved = self
            .content
            .resolve(repository, &target, self.caller(call))
            .await;
        drop(permit);
        match resolved {
            Ok(list) if matches!(object, RequestedObject::Referrers(_)) => {
                call.list(list.manifest_bytes(), HeaderMap::new(), None)
            }
            Ok(content) => {
                self.record_lookup(call, &content, asked_at.elapsed());
                if !call.is_blob() || call.is_head() || self.content.is_stored(&content) {
                    return self.send(call, &content).await;
                }
                let permit = self.pod_permit(call, true).await?;
                let reply = self.send(call, &content).await?;
                // The body owns the permit.
                let keep = move |frame| {
                    let _ = &permit;
                    frame
                };
                Ok(Reply {
                    response: reply.response.map(|body| Body::new(body.map_frame(keep))),
                    ..reply
                })
            }
            Err(error @ (ResolveError::Blocked | ResolveError::Unavailable(_))) => {
                self.unresolved(call, error).await
            }
            Err(error) if error.is_about_credentials() => {
                call.record_problem(
                    PullProblem::NoCredentials,
                    "[pods] listen serves only public images",
                );
                Err(not_served())
            }
            Err(_) => Err(call.not_found()),
        }
    }
}
