//! Clients that do not fall back: Podman, CRI-O, Skopeo and Buildah stay with the host that gave
//! them an image's first manifest.
//!
//! From then on a refusal ends their pull. So the mirror waits as long as a download does. If it
//! still cannot deliver, it sends the client's request to the registry, and passes on the status
//! with its `Retry-After`, or the redirect to the storage.

use axum::http::StatusCode;
use darner_mirror_content::is_basic;
use darner_mirror_middleware::layers::BUSY;
use darner_mirror_middleware::respond::Reply;
use darner_mirror_upstream::{ForwardedResponse, RequestedObject};
use darner_proto::name::Reference;
use darner_proto::timeouts;
use http::header;
use tokio::time::{Instant, timeout_at};

use crate::RegistryFront;
use crate::call::RegistryCall;
use crate::refusal::{OciErrorCode, RegistryRefusal};

/// How their `User-Agent` begins.
const AGENTS: [&str; 6] = [
    "containers/",
    "libpod/",
    "podman/",
    "cri-o/",
    "skopeo/",
    "buildah/",
];

impl RegistryFront {
    /// Whether the request continues the pull of such a client.
    pub(crate) fn stays(&self, call: &RegistryCall<'_>) -> bool {
        let is_named = |name: &&str| {
            call.agent()
                .get(..name.len())
                .is_some_and(|start| start.eq_ignore_ascii_case(name))
        };
        AGENTS.iter().any(is_named)
            && !call.is_head()
            && match &call.request.object {
                RequestedObject::Blob(_) => true,
                RequestedObject::Manifest(Reference::Digest(digest)) => {
                    self.prefetcher.is_listed(&call.request.repository, digest)
                }
                _ => false,
            }
    }

    pub(crate) async fn serve_staying(
        &self,
        call: &RegistryCall<'_>,
    ) -> Result<Reply, RegistryRefusal> {
        let budget = call
            .budget
            .with_deadline(Instant::now() + timeouts::SILENT_REGISTRY);
        let call = &call.within(&budget);
        let refusal = match self.serve_content(call).await {
            Err(refusal) if refusal.is_outage => refusal,
            reply => return reply,
        };
        // These clients retry a pull after a 503, and not after a 404.
        let unavailable = |status| RegistryRefusal {
            status,
            ..refusal.clone()
        };
        let Some(response) = self.ask_verbatim(call).await else {
            return Err(unavailable(StatusCode::SERVICE_UNAVAILABLE));
        };
        let status = response.status();
        if status.is_success() {
            // The failure is over, and the client is to get verified bytes.
            drop(response);
            return self.serve_content(call).await;
        }
        if response.is_refusal() {
            return if self.is_public_only {
                Err(refusal)
            } else {
                self.pass(call, response).await
            };
        }
        let mut reply = unavailable(status).into_reply();
        for name in [header::LOCATION, header::RETRY_AFTER] {
            let value = response.headers.get(&name).cloned();
            reply
                .response
                .headers_mut()
                .extend(value.map(|value| (name, value)));
        }
        Ok(reply)
    }

    async fn ask_verbatim(&self, call: &RegistryCall<'_>) -> Option<ForwardedResponse> {
        let request = call.to_forwarded(call.request.object.clone()).verbatim();
        let upstream = self.upstreams.get(&call.request.repository.registry)?;
        if self.is_public_only {
            let _permit = self.pod_permit(call, true).await.ok()?;
            return timeout_at(call.deadline(), upstream.forward(request.anonymous()))
                .await
                .ok()?
                .ok();
        }
        let request = match call.headers.get(header::AUTHORIZATION) {
            Some(sent) if is_basic(sent) && !self.is_confidential => return None,
            Some(_) => request,
            None => request.anonymous(),
        };
        self.forward_request(call, request).await.ok()
    }
}

/// The reply of a mirror at its limit of requests. These clients repeat a request only after a 429.
pub(crate) fn busy() -> Reply {
    RegistryRefusal::new(
        StatusCode::TOO_MANY_REQUESTS,
        OciErrorCode::Unsupported,
        BUSY,
    )
    .into_reply()
}
