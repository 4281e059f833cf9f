//! Refusals that leave a request to the runtime, without hiding the error that the registry then gives it.
//!
//! containerd, and with it Docker and BuildKit, shows only one error of all the hosts that it has tried. It ranks any other status above
//! a 404, and that above a failed login or connection. The first host wins a tie, and that is the mirror.
//!
//! So a mirror that does not know the registry's answer ends with a failed login. The user sees that only if the runtime's own login or
//! connection fails too. Other clients show the registry's error anyway, and get a plain refusal.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, Response, header};
use darner_proto::name::Repository;
use darner_proto::peer::FailureCause;
use darner_proto::pulls::PullProblem;
use darner_proto::timeouts;
use tokio::time::{Instant, timeout_at};

use crate::RegistryFront;
use crate::call::{RegistryCall, agent_of};
use crate::challenge::final_challenge;
use crate::logins::SentLogin;
use crate::refusal::{OciErrorCode, RegistryRefusal};

impl RegistryFront {
    /// The response in place of `refusal`, if the client ranks errors.
    pub(crate) fn step_aside(
        &self,
        parts: &Parts,
        repository: &Repository,
        refusal: &RegistryRefusal,
    ) -> Option<Response<Body>> {
        if !(resolves_like_containerd(&parts.method, agent_of(&parts.headers))
            && self.issues_tokens_to(parts))
        {
            return None;
        }
        let text = format!(
            "{} has refused the runtime's login (401), or cannot be reached. Darner has no part in that: {}",
            repository.registry, refusal.message
        );
        let challenge = final_challenge(parts, repository, &text)?;
        let mut response = RegistryRefusal::unauthorized(text).into_response();
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, challenge);
        Some(response)
    }

    /// The refusal of a tag that the runtime resolves with its own login.
    pub(crate) async fn leave_tag_to_runtime(&self, call: &RegistryCall<'_>) -> RegistryRefusal {
        let why = "the runtime resolves this registry's tags itself, with its own login";
        call.record_problem(PullProblem::NoCredentials, why);
        // A failed login would hide that the runtime gets no connection. A client with a token has been here before.
        if resolves_like_containerd(call.method, call.agent())
            && matches!(call.sent, SentLogin::Nothing)
            && let Some(cause) = self.lack_of_response(call).await
        {
            return call.unavailable_by(&cause.to_string(), self.connect_problem(call, cause));
        }
        RegistryRefusal::unavailable(OciErrorCode::ManifestUnknown, why).and_step_aside()
    }

    /// Sends the registry the client's request once, without credentials.
    async fn lack_of_response(&self, call: &RegistryCall<'_>) -> Option<FailureCause> {
        let upstream = self.upstreams.get(&call.request.repository.registry)?;
        let request = call
            .to_forwarded(call.request.object.clone())
            .head()
            .verbatim();
        let deadline = call
            .deadline()
            .min(Instant::now() + timeouts::SLOW_REGISTRY);
        match timeout_at(deadline, upstream.forward(request)).await {
            Ok(sent) => {
                Some(sent.err()?.failure_cause()).filter(|it| *it == FailureCause::Unreachable)
            }
            Err(_) => Some(FailureCause::TimedOut),
        }
    }
}

/// Docker names containerd too, if it uses its image store.
fn resolves_like_containerd(method: &Method, agent: &str) -> bool {
    method == Method::HEAD && (agent.contains("containerd") || agent.contains("buildkit/"))
}
