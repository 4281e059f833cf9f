//! The registry front end at `[pods] listen`, for Docker, BuildKit and kind in pods.
//!
//! These clients run any user's code, and use plain HTTP. So they get only what a named registry
//! gives anonymous clients:
//!
//! - Their credentials are dropped, and no response asks for any. What is not public gets a
//!   refusal, on which a client goes to the registry with its own login.
//! - They get no held tag without `assume_down`, since the mirror sees neither their images nor
//!   their own try at the registry.
//! - No request is [forwarded](crate::forward), since that would use the operator's account for an
//!   open repository.
//! - They have their own limit on requests, so that they cannot keep the node's runtime waiting for
//!   a permit.
//! - They get a share of each registry's `max_connections`: an eighth for look-ups, and a quarter
//!   for downloads.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Response, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::{Extension, Router};
use darner_mirror_content::ResolveError;
use darner_mirror_listeners::ClientAddress;
use darner_mirror_middleware::layers::access_log::RequestedName;
use darner_mirror_middleware::layers::body::keep_with_body;
use darner_mirror_middleware::respond::Reply;
use darner_mirror_upstream::referrers_tag;
use darner_proto::name::Reference;
use darner_proto::peer::ResolveTarget;
use darner_proto_reports::pulls::PullProblem;
use darner_service_settings::{PodsSettings, Settings};
use http::Request;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

use crate::RegistryFront;
use crate::call::RegistryCall;
use crate::refusal::{OciErrorCode, RegistryRefusal};
use crate::request::RequestedObject;

/// The layer that admits only the pods' networks, and drops credentials.
async fn restrict(
    State(settings): State<Arc<PodsSettings>>,
    Extension(ClientAddress(client)): Extension<ClientAddress>,
    mut request: Request<Body>,
    next: Next,
) -> Response<Body> {
    let message = match client {
        Some(ip) if settings.networks.iter().any(|it| it.contains(&ip)) => {
            request.headers_mut().remove(header::AUTHORIZATION);
            return next.run(request).await;
        }
        Some(ip) => format!("{ip} is not in this mirror's [pods] networks"),
        None => "the client's address is unknown".to_owned(),
    };
    let mut response = RegistryRefusal::new(StatusCode::FORBIDDEN, OciErrorCode::Denied, message)
        .and_close()
        .into_response();
    RequestedName::set(&mut response, &request.uri().path());
    response
}

impl RegistryFront {
    /// Restricts a new front end.
    pub fn into_pod_routes(self, settings: &Settings) -> Router {
        let accounting = self
            .accounting
            .with_own_limit(settings.registry.max_requests);
        let front = Arc::new(Self {
            accounting: Arc::new(accounting),
            is_public_only: true,
            is_loopback_listener: false,
            is_confidential: false,
            takes_unnamed: false,
            ..self
        });
        let restrictions = from_fn_with_state(Arc::new(settings.pods.clone()), restrict);
        front.with_common_layers(Self::distribution_api().layer(restrictions))
    }

    pub(crate) async fn pod_permit(
        &self,
        call: &RegistryCall<'_>,
        is_download: bool,
    ) -> Result<Option<OwnedSemaphorePermit>, RegistryRefusal> {
        let Some(upstream) = self.upstreams.get(&call.request.repository.registry) else {
            return Ok(None);
        };
        timeout_at(call.deadline(), upstream.pod_permit(is_download))
            .await
            .map_err(|_| call.unavailable("pods have all of their share of max_connections in use"))
    }

    pub(crate) async fn serve_public(
        &self,
        call: &RegistryCall<'_>,
    ) -> Result<Reply, RegistryRefusal> {
        let object = &call.request.object;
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
        let resolved = self.resolve(call, &target).await;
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
                Ok(Reply {
                    response: keep_with_body(reply.response, permit),
                    ..reply
                })
            }
            Err(
                error @ (ResolveError::Blocked
                | ResolveError::Unavailable(_)
                | ResolveError::Withheld { .. }),
            ) => self.unresolved(call, error).await,
            Err(error) if error.is_about_credentials() => {
                call.record_problem(
                    PullProblem::NoCredentials,
                    "[pods] listen serves only public images",
                );
                // containerd and BuildKit would show a 404 in place of the registry's refusal of
                // their login.
                Err(match object {
                    RequestedObject::Manifest(_) => RegistryRefusal::unavailable(
                        OciErrorCode::ManifestUnknown,
                        "the registry denies anonymous clients this image, and this address serves only public images",
                    ),
                    _ => not_served(),
                })
            }
            Err(_) => Err(call.not_found()),
        }
    }
}
