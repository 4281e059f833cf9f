//! Passes requests on to upstream with the client's credentials, without storing the response: for
//! content that the registry refuses or does not describe, and for lists, which are cached only for
//! times when upstream is unreachable.
//!
//! Refusals are passed on with upstream's challenge. Their body is passed on only if it has the
//! form of the specification; anything else, such as a proxy's error page, is
//! replaced by a refusal with the same status.

use std::io;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use darner_mirror_content::{ServedFrom, chunks, is_basic};
use darner_mirror_middleware::layers::metrics::RequestFailure;
use darner_mirror_middleware::respond::range::{WantedRange, wanted};
use darner_mirror_middleware::respond::{Reply, describe_part};
use darner_mirror_upstream::{
    ForwardedResponse, LoginFailure, RegistryRequest, Upstream, UpstreamError, UpstreamRefusal,
};
use darner_proto::name::Repository;
use darner_proto::oci::media_type::OCI_INDEX;
use darner_proto::peer::FailureCause;
use darner_proto_reports::pulls::PullProblem;
use darner_service::telemetry::with_causes;
use futures_util::StreamExt as _;
use tokio::time::timeout_at;

use crate::RegistryFront;
use crate::call::RegistryCall;
use crate::refusal::{OciErrorCode, RegistryRefusal, is_oci_error_body, json_response};
use crate::request::RequestedObject;
use crate::serve::CONTENT_DIGEST;

/// The headers that clients need from upstream's response.
const PASSED_ON: [HeaderName; 9] = [
    header::CONTENT_TYPE,
    header::CONTENT_LENGTH,
    header::CONTENT_RANGE,
    header::ACCEPT_RANGES,
    header::ETAG,
    header::WARNING,
    header::WWW_AUTHENTICATE,
    CONTENT_DIGEST,
    HeaderName::from_static("oci-filters-applied"),
];

impl RegistryFront {
    pub(crate) async fn forward(&self, call: &RegistryCall<'_>) -> Result<Reply, RegistryRefusal> {
        let mut request = call.to_forwarded(call.request.object.clone());
        request.is_head = call.is_head();
        let forwarded = self.forward_request(call, request).await?;
        self.pass(call, forwarded).await
    }

    pub(crate) async fn forward_request(
        &self,
        call: &RegistryCall<'_>,
        request: RegistryRequest,
    ) -> Result<ForwardedResponse, RegistryRefusal> {
        let send = |upstream: Upstream, request| async move {
            upstream.forward_opened(request, call.deadline()).await
        };
        self.ask_upstream(call, request, send).await
    }

    /// Converts upstream's response into one for the client.
    pub(crate) async fn pass(
        &self,
        call: &RegistryCall<'_>,
        forwarded: ForwardedResponse,
    ) -> Result<Reply, RegistryRefusal> {
        let status = forwarded.status();
        if status.is_success() {
            call.record_problem(PullProblem::PassedOn, "");
            return Ok(call.reply(status, forwarded));
        }
        let range = forwarded.headers.get(header::CONTENT_RANGE).cloned();
        let mut reply = self.pass_refusal(
            call,
            UpstreamRefusal::read(forwarded, call.deadline()).await,
        )?;
        reply
            .response
            .headers_mut()
            .extend(range.map(|range| (header::CONTENT_RANGE, range)));
        Ok(reply)
    }

    /// Upstream's refusal with its challenge, and with its body if that has the form of the
    /// specification.
    pub(crate) fn pass_refusal(
        &self,
        call: &RegistryCall<'_>,
        refusal: UpstreamRefusal,
    ) -> Result<Reply, RegistryRefusal> {
        if !call.passes(refusal.status) {
            self.failed(RequestFailure::Forwarding);
            return Err(
                call.unavailable(&FailureCause::Status(refusal.status.as_u16()).to_string())
            );
        }
        self.record_challenge(&call.request.repository.registry, &refusal);
        let mut response = if is_oci_error_body(&refusal.body) {
            json_response(refusal.status, refusal.body)
        } else {
            call.plain_refusal(refusal.status).into_response()
        };
        // Clients are asked for passwords only on connections that cannot be read by other
        // machines.
        for challenge in refusal
            .challenges
            .into_iter()
            .filter(|one| self.is_confidential || !is_basic(one))
        {
            response
                .headers_mut()
                .append(header::WWW_AUTHENTICATE, challenge);
        }
        Ok(response.into())
    }

    /// Adds the registry's warning to users of this repository, if it has one.
    pub(crate) async fn warn(&self, repository: &Repository, reply: &mut Reply) {
        let Some(upstream) = self.upstreams.get(&repository.registry) else {
            return;
        };
        if let Some(warning) = upstream.warning(&repository.name).await {
            let headers = reply.response.headers_mut();
            headers.append(header::WARNING, warning);
        }
    }

    /// Adds the registry's credential for the login that the client has given the mirror.
    async fn sign_in(
        &self,
        call: &RegistryCall<'_>,
        upstream: &Upstream,
        request: &mut RegistryRequest,
    ) -> Result<(), RegistryRefusal> {
        let (repository, Some(login)) = (&call.request.repository, call.sent.login()) else {
            return Ok(());
        };
        let is_anonymous = login.account().is_none();
        // The client for upstream fetches the anonymous token for a list itself.
        let is_list = call.is_list() && request.object == call.request.object;
        if is_anonymous && is_list {
            return Ok(());
        }
        let signed_in =
            self.content
                .logins()
                .authorization(upstream, (repository, login), false, call.budget);
        let cause = match Box::pin(signed_in).await {
            Ok(header) => {
                *request = request.clone().authorized(header, login.account());
                return Ok(());
            }
            Err(_) if is_anonymous || upstream.opens(&repository.name) => return Ok(()),
            Err(LoginFailure::Refused(status)) => return Err(call.plain_refusal(status)),
            Err(LoginFailure::Registry(cause) | LoginFailure::TokenService(cause)) => cause,
            Err(LoginFailure::Slow) => FailureCause::TimedOut,
        };
        Err(self.not_forwarded(call, cause))
    }

    fn not_forwarded(&self, call: &RegistryCall<'_>, cause: FailureCause) -> RegistryRefusal {
        self.failed(RequestFailure::Forwarding);
        self.not_held(call, cause, self.connect_problem(call, cause))
    }

    pub(crate) async fn ask_upstream<T, F: Future<Output = Result<T, UpstreamError>>>(
        &self,
        call: &RegistryCall<'_>,
        mut request: RegistryRequest,
        send: impl FnOnce(Upstream, RegistryRequest) -> F,
    ) -> Result<T, RegistryRefusal> {
        let repository = &call.request.repository;
        let upstream = self
            .upstreams
            .get(&repository.registry)
            .ok_or_else(|| call.unavailable("its registry is not configured"))?
            .within(call.budget);

        self.sign_in(call, &upstream, &mut request).await?;
        match timeout_at(call.deadline(), send(upstream, request)).await {
            Ok(Ok(forwarded)) => Ok(forwarded),
            Ok(Err(error)) => {
                tracing::warn!(source = %repository, error = %with_causes(&error), "cannot reach upstream on a client's behalf");
                Err(self.not_forwarded(call, error.failure_cause()))
            }
            Err(_) => Err(self.not_forwarded(call, FailureCause::TimedOut)),
        }
    }
}

/// Selects the client's headers for upstream. All `Accept` lines are joined into one, since
/// registries that read only the first would return the wrong type of manifest.
fn forwarded_headers(client: &HeaderMap) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let accepted: Vec<_> = client
        .get_all(header::ACCEPT)
        .iter()
        .filter_map(|line| line.to_str().ok())
        .collect();
    if !accepted.is_empty()
        && let Ok(value) = HeaderValue::try_from(accepted.join(", "))
    {
        headers.insert(header::ACCEPT, value);
    }
    for name in [header::AUTHORIZATION, header::RANGE] {
        if let Some(value) = client.get(&name) {
            let mut value = value.clone();
            value.set_sensitive(name == header::AUTHORIZATION);
            headers.insert(name, value);
        }
    }
    headers
}

impl RegistryCall<'_> {
    /// The client's headers for upstream. What it has sent for the mirror is not among them.
    pub(crate) fn upstream_headers(&self) -> HeaderMap {
        let mut headers = forwarded_headers(self.headers);
        if self.sent.login().is_some() {
            headers.remove(header::AUTHORIZATION);
        }
        headers
    }

    /// A `GET` in the client's repository, with its headers. A list is read also for a `HEAD`,
    /// since its length may change here.
    pub(crate) fn to_forwarded(&self, object: RequestedObject) -> RegistryRequest {
        let mut request = RegistryRequest::get(&self.request.repository.name, object);
        request.headers = self.upstream_headers();
        if !self.is_blob() {
            request.headers.remove(header::RANGE);
        }
        if let RequestedObject::Referrers(_) = self.request.object {
            request
                .headers
                .insert(header::ACCEPT, HeaderValue::from_static(OCI_INDEX));
        }
        if self.is_list() && request.object == self.request.object {
            request.query.clone_from(&self.request.query);
        }
        request
    }

    fn is_list(&self) -> bool {
        matches!(
            self.request.object,
            RequestedObject::Tags | RequestedObject::Referrers(_)
        )
    }

    pub(crate) fn is_blob(&self) -> bool {
        matches!(self.request.object, RequestedObject::Blob(_))
    }

    /// Whether to pass on upstream's refusal with this status. Other statuses would keep the
    /// client from falling back to the registry.
    fn passes(&self, status: StatusCode) -> bool {
        let refused = [
            StatusCode::UNAUTHORIZED,
            StatusCode::FORBIDDEN,
            StatusCode::NOT_FOUND,
            StatusCode::RANGE_NOT_SATISFIABLE,
        ];
        if self.is_blob() {
            return refused.contains(&status);
        }
        status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS
    }

    /// Used if upstream's own message cannot be passed on.
    fn plain_refusal(&self, status: StatusCode) -> RegistryRefusal {
        let (code, message) = match (status, &self.request.object) {
            (StatusCode::UNAUTHORIZED, _) => {
                (OciErrorCode::Unauthorized, "authentication is required")
            }
            (StatusCode::FORBIDDEN, _) => (OciErrorCode::Denied, "the registry denies access"),
            (StatusCode::RANGE_NOT_SATISFIABLE, _) => {
                (OciErrorCode::SizeInvalid, "there is no such range")
            }
            (StatusCode::NOT_FOUND, _) => return self.not_found(),
            _ => {
                let message = format!(
                    "the registry refuses this request with status {}",
                    status.as_u16()
                );
                return RegistryRefusal::new(status, OciErrorCode::Unsupported, message);
            }
        };
        RegistryRefusal::new(status, code, message)
    }

    /// Upstream's headers for the client.
    pub(crate) fn passed_headers(&self, forwarded: &ForwardedResponse) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for name in PASSED_ON {
            for value in forwarded.headers.get_all(&name) {
                headers.append(name.clone(), value.clone());
            }
        }
        headers
    }

    fn reply(&self, status: StatusCode, forwarded: ForwardedResponse) -> Reply {
        let headers = self.passed_headers(&forwarded);
        let chunks = forwarded.body.map(|chunk| chunk.map_err(io::Error::other));
        let mut response = Response::new(Body::empty());
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        if !self.is_head() {
            match self.part_of_whole(&response) {
                Some((part, size)) => {
                    describe_part(&mut response, &part, size);
                    *response.body_mut() = Body::from_stream(chunks::cut(chunks, 0, part));
                }
                None => *response.body_mut() = Body::from_stream(chunks),
            }
        }
        let content = status.is_success() && !self.is_list();
        Reply {
            response,
            source: content.then_some(ServedFrom::Upstream),
        }
    }

    /// The requested range, if upstream sent the whole blob instead: podman fails in that case.
    fn part_of_whole(&self, response: &Response<Body>) -> Option<(std::ops::Range<u64>, u64)> {
        if !self.is_blob() || response.status() != StatusCode::OK {
            return None;
        }
        let length = response.headers().get(header::CONTENT_LENGTH)?;
        let size = length.to_str().ok()?.parse().ok()?;
        match wanted(self.headers, size, "") {
            WantedRange::Part(part) => Some((part, size)),
            WantedRange::Whole | WantedRange::Parts(_) | WantedRange::Outside => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_lines_are_merged_and_only_what_upstream_needs_is_carried() {
        let mut client = HeaderMap::new();
        client.append(header::ACCEPT, HeaderValue::from_static("a/b"));
        client.append(header::ACCEPT, HeaderValue::from_static("c/d, */*"));
        client.append(header::AUTHORIZATION, HeaderValue::from_static("Bearer t"));
        client.append(header::COOKIE, HeaderValue::from_static("a=b"));
        client.append(header::HOST, HeaderValue::from_static("127.0.0.1"));
        let forwarded_headers = forwarded_headers(&client);
        assert_eq!(forwarded_headers[header::ACCEPT], "a/b, c/d, */*");
        assert_eq!(forwarded_headers[header::AUTHORIZATION], "Bearer t");
        assert!(forwarded_headers[header::AUTHORIZATION].is_sensitive());
        assert_eq!(forwarded_headers.len(), 2);
    }

    #[test]
    fn only_errors_in_the_specifications_form_are_passed_on() {
        let error = |code: &str| format!(r#"{{"errors":[{{"code":"{code}","message":"m"}}]}}"#);
        for code in ["MANIFEST_UNKNOWN", "DENIED", "PROJECTPOLICYVIOLATION"] {
            assert!(is_oci_error_body(error(code).as_bytes()), "{code}");
        }
        for body in [
            "",
            "<html>",
            "{}",
            r#"{"errors":[]}"#,
            r#"{"errors":[{"message":"m"}]}"#,
            &error("TOOMANYREQUESTS"),
        ] {
            assert!(!is_oci_error_body(body.as_bytes()), "{body}");
        }
    }
}
