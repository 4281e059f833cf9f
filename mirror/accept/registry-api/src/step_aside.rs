//! Refusals that leave a request to the runtime, without hiding the error that the registry then
//! gives it.
//!
//! containerd, and with it Docker and BuildKit, shows only one error of all the hosts that it has
//! tried, and the mirror is the first. So a mirror that does not know the registry's answer gives
//! the error that counts least. Other clients show the registry's error anyway, and get a plain
//! refusal.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, Response, StatusCode, header};
use darner_proto::name::Repository;
use darner_proto::peer::FailureCause;
use darner_proto::timeouts;
use darner_proto_reports::pulls::PullProblem;
use tokio::time::{Instant, timeout_at};

use crate::RegistryFront;
use crate::call::{RegistryCall, agent_of};
use crate::challenge::final_challenge;
use crate::logins::SentLogin;
use crate::refusal::{OciErrorCode, RegistryRefusal};

/// The error that counts least with a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeastError {
    /// containerd 1 shows the first error other than a 404.
    NotFound,
    /// Later versions rank any other status above a 404, and that above a failed login or
    /// connection. The first host wins a tie, so the user sees the mirror's text only if the
    /// runtime's own login or connection fails.
    FailedLogin,
}

impl LeastError {
    /// Docker names containerd too, if it uses its image store.
    fn of(method: &Method, agent: &str) -> Option<Self> {
        let product = |name| Some(agent.split_once(name)?.1.trim_start_matches('v'));
        match product("containerd/").or(product("containerd-client/")) {
            _ if method != Method::HEAD => None,
            Some(version) if version.starts_with("1.") => Some(Self::NotFound),
            Some(_) => Some(Self::FailedLogin),
            None => product("buildkit/").map(|_| Self::FailedLogin),
        }
    }
}

impl RegistryFront {
    /// The response in place of `refusal`, if the client ranks errors.
    pub(crate) fn step_aside(
        &self,
        parts: &Parts,
        repository: &Repository,
        refusal: &RegistryRefusal,
    ) -> Option<Response<Body>> {
        match LeastError::of(&parts.method, agent_of(&parts.headers))? {
            LeastError::NotFound => {
                let status = StatusCode::NOT_FOUND;
                Some(
                    RegistryRefusal {
                        status,
                        ..refusal.clone()
                    }
                    .into_response(),
                )
            }
            LeastError::FailedLogin => self.failed_login(parts, repository, refusal),
        }
    }

    fn failed_login(
        &self,
        parts: &Parts,
        repository: &Repository,
        refusal: &RegistryRefusal,
    ) -> Option<Response<Body>> {
        if !self.issues_tokens_to(parts) {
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
        // A failed login would hide that the runtime gets no connection. A client with a token has
        // been here before.
        if LeastError::of(call.method, call.agent()) == Some(LeastError::FailedLogin)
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

#[cfg(test)]
mod tests {
    use super::LeastError::{FailedLogin, NotFound};
    use super::*;

    #[test]
    fn the_least_error_follows_the_version_of_the_resolver() {
        for (agent, least) in [
            ("containerd/1.6.20~ds1", Some(NotFound)),
            ("containerd/v1.7.24-k3s1", Some(NotFound)),
            ("containerd/2.1.9+unknown", Some(FailedLogin)),
            (
                "docker/26.1.5 go/go1.24 containerd-client/1.7.24 storage-driver/overlayfs",
                Some(NotFound),
            ),
            (
                "docker/28.5.2 go/go1.25 containerd-client/2.1.9 storage-driver/overlayfs",
                Some(FailedLogin),
            ),
            ("buildkit/v0.25", Some(FailedLogin)),
            ("docker/28.5.2 go/go1.25", None),
            ("containers/5.39.2 (github.com/containers/image)", None),
        ] {
            assert_eq!(LeastError::of(&Method::HEAD, agent), least, "{agent}");
            assert_eq!(LeastError::of(&Method::GET, agent), None, "{agent}");
        }
    }
}
