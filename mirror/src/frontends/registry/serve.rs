//! Handles a request up to the headers of its response.
//!
//! The header `X-Darner-Source` names the source of the first byte: `store`, `peer`, `seed` or `upstream`. It is
//! missing for a `HEAD` of a blob that is known but not held.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header,
};
use darner_mirror_http::BodyOutlet;
use darner_mirror_upstream::STALE_WARNING;
use darner_proto::name::{Reference, RegistryName};
use darner_proto::peer::{FailureCause, LookupFailure, ResolveTarget};
use darner_proto::pulls::PullProblem;
use darner_service::traces::TraceParent;
use tokio::time::Instant;

use super::logins::SentLogin;
use super::refusal::{OciErrorCode, RegistryRefusal, json_response};
use super::request::{ContentRequest, KnownRegistries, RegistryRequest, RequestedObject};
use super::{RegistryFront, challenge, holders, request, staying};
use crate::content::downloads::ClientKind;
use crate::content::pulls::PullRequest;
use crate::content::service::{
    Caller, CallerKind, Descriptor, Freshness, ManifestBytes, OpenError, ResolveError,
};
use crate::frontends::accounting::metrics::{RequestFailure, RequestKind};
use crate::frontends::accounting::{BUSY, pulls};
use crate::frontends::respond;
use crate::frontends::respond::{ContentCall, Reply, conditions, insert};

pub(super) const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
const BYTES: &str = "application/octet-stream";
const NAMESPACE: HeaderName = HeaderName::from_static("oci-namespace");
const REMOVED: &str = r#"299 - "the registry has removed this; it is the last known version""#;

#[derive(Debug)]
pub(super) struct RegistryCall<'a> {
    pub(super) request: &'a ContentRequest,
    pub(super) method: &'a Method,
    pub(super) path: &'a str,
    pub(super) headers: &'a HeaderMap,
    pub(super) sent: &'a SentLogin,
    /// Whether the mirror names itself as this client's token service.
    pub(super) issues_tokens: bool,
    /// The time by which the client gets a response.
    pub(super) deadline: Instant,
    pub(super) outlet: &'a BodyOutlet,
    pub(super) pull: Option<&'a PullRequest>,
}

impl RegistryFront {
    /// Answers a request at the mirror's own address.
    pub(crate) async fn serve(
        &self,
        request: Request<Body>,
        outlet: &BodyOutlet,
    ) -> Response<Body> {
        let ((parts, body), deadline) = (request.into_parts(), self.accounting.deadline());
        let other = match holders::digest_in_path(parts.uri.path()) {
            Some(digest) => Some(self.holders(&parts.method, digest, deadline).await),
            None => self.serve_login(&parts, body, deadline).await,
        };
        let Some(mut response) = other else {
            let issues_tokens = self.issues_tokens_to(&parts);
            return self.serve_api(parts, issues_tokens, outlet).await;
        };
        add_common_headers(response.headers_mut(), None);
        (self.accounting.metrics).answered(RequestKind::Other, response.status(), None);
        response
    }

    /// Answers a request to the proxy. Its client reaches the registry's token service through that proxy too.
    pub(crate) async fn serve_proxied(&self, parts: Parts, outlet: &BodyOutlet) -> Response<Body> {
        self.serve_api(parts, false, outlet).await
    }

    /// Answers a request of the distribution API.
    pub(super) async fn serve_api(
        &self,
        mut parts: Parts,
        issues_tokens: bool,
        outlet: &BodyOutlet,
    ) -> Response<Body> {
        let parsed = request::check_method(&parts.method, &parts.headers)
            .and_then(|()| request::parse(&parts.uri, self.registries()));
        let request = match parsed {
            Ok(RegistryRequest::Of(request)) => request,
            other => {
                self.runtime_requests.record(&parts, None);
                let (kind, mut reply) = self.without_content(&parts, other.err());
                add_common_headers(reply.response.headers_mut(), None);
                let accounted = self.accounting.begin(outlet, None);
                return accounted.finish(&parts, kind, &parts.uri.path(), reply);
            }
        };
        let ContentRequest {
            repository, object, ..
        } = &request;
        self.runtime_requests
            .record(&parts, Some(&repository.registry));
        let span = TraceParent::current();
        span.text("darner.repository", repository);
        span.text("darner.object", object);
        if self.takes_unnamed {
            self.upstreams.admit_local(&repository.registry);
        }
        let sent = self.logins.take(&mut parts.headers, &repository.registry);
        let pull = self.begin_pull(&parts, &request);
        let mut accounted = self.accounting.begin(outlet, pull.as_ref());
        let call = RegistryCall {
            request: &request,
            method: &parts.method,
            path: parts.uri.path(),
            headers: &parts.headers,
            sent: &sent,
            issues_tokens,
            deadline: accounted.deadline(),
            outlet,
            pull: pull.as_ref(),
        };
        let reply = if let SentLogin::Invalid = sent {
            Ok(challenge::for_new_token(&parts, issues_tokens).into())
        } else if accounted.admit().await {
            if self.stays(&call) {
                Box::pin(self.serve_staying(&call)).await
            } else {
                self.serve_content(&call).await
            }
        } else {
            call.record_problem(PullProblem::Busy, BUSY);
            if self.stays(&call) {
                Ok(staying::busy())
            } else {
                Err(call.unavailable(BUSY))
            }
        };
        let mut reply = reply.unwrap_or_else(RegistryRefusal::into_reply);
        if reply.response.status() == StatusCode::UNAUTHORIZED {
            Box::pin(self.set_challenge(&parts, &call, &mut reply.response)).await;
        }
        if let Some(problem) = pulls::problem_of(reply.response.status(), &parts.headers) {
            call.record_problem(problem, "");
        }
        // For manifests, and for what the registry has answered.
        if conditions::is_known(&parts.headers, reply.response.headers()) {
            reply.response = conditions::not_modified(reply.response);
        }
        add_common_headers(reply.response.headers_mut(), request.namespace.as_deref());
        let requested = format_args!("{repository}/{object}");
        let response = accounted.finish(&parts, request.kind(), &requested, reply);
        pulls::recorded(response, pull)
    }

    /// The reply to a request that the parser has refused, or else to a ping.
    fn without_content(
        &self,
        parts: &Parts,
        refusal: Option<RegistryRefusal>,
    ) -> (RequestKind, Reply) {
        let Some(refusal) = refusal else {
            return (
                RequestKind::Ping,
                json_response(StatusCode::OK, "{}".into()).into(),
            );
        };
        if refusal.code == OciErrorCode::NameUnknown {
            self.record_not_mirrored(parts);
            self.failed(RequestFailure::NotMirrored);
        } else {
            self.failed(RequestFailure::Malformed);
        }
        (RequestKind::Other, refusal.into_reply())
    }

    pub(super) fn registries(
        &self,
    ) -> KnownRegistries<'_, impl Fn(&RegistryName, request::NameMatch) -> bool> {
        KnownRegistries {
            known: |name: &RegistryName, by| {
                self.upstreams.has_entry(name)
                    || by == request::NameMatch::Pattern && self.upstreams.is_named(name)
                    || !self.is_public_only && self.content.has_imports_of(name)
            },
            takes_unnamed: self.takes_unnamed,
            default: &self.default_upstream,
        }
    }

    pub(super) async fn serve_content(
        &self,
        call: &RegistryCall<'_>,
    ) -> Result<Reply, RegistryRefusal> {
        if self.is_public_only {
            return Box::pin(self.serve_public(call)).await;
        }
        let repository = &call.request.repository;
        let target = match &call.request.object {
            RequestedObject::Manifest(reference) => ResolveTarget::Manifest(reference.clone()),
            RequestedObject::Blob(digest) => ResolveTarget::Blob(*digest),
            _ if self.content.is_repository_blocked(repository) => return Err(self.block(call)),
            RequestedObject::Tags => return self.tag_list(call).await,
            RequestedObject::Referrers(subject) => {
                return Box::pin(self.referrers_list(call, subject)).await;
            }
        };
        let was_private = self.content.is_known_private(repository);
        let asked_at = Instant::now();
        let resolved = self
            .content
            .resolve(repository, &target, self.caller(call))
            .await;
        if !was_private && self.content.is_known_private(repository) {
            self.last_lists.forget(repository);
        }
        match resolved {
            Ok(content) => {
                self.record_lookup(call, &content, asked_at.elapsed());
                self.send(call, &content).await
            }
            Err(error) => {
                let challenge = Box::pin(self.challenge_in_place_of(call, &error)).await;
                let reply = self.unresolved(call, error).await;
                challenge.map_or(reply, Ok)
            }
        }
    }

    pub(super) fn caller(&self, call: &RegistryCall<'_>) -> Caller {
        Caller {
            kind: if self.is_public_only {
                CallerKind::PublicOnly
            } else {
                CallerKind::of_client(call.headers)
            },
            is_head: call.is_head(),
            headers: call.upstream_headers(),
            login: call.sent.login().cloned(),
            issues_tokens: call.issues_tokens,
            avoids_challenges: self.avoids_challenges(call),
            may_send_passwords: self.is_confidential,
            deadline: call.deadline,
        }
    }

    pub(super) async fn send(
        &self,
        call: &RegistryCall<'_>,
        content: &Descriptor,
    ) -> Result<Reply, RegistryRefusal> {
        let mut reply = match &content.manifest {
            Some(manifest) => self.send_manifest(call, content, manifest),
            None => self.send_blob(call, content).await?,
        };
        let warning = match content.freshness {
            Freshness::Current => None,
            Freshness::Stale => Some(STALE_WARNING),
            Freshness::Removed => Some(REMOVED),
        };
        let warning = warning.map(|text| (header::WARNING, HeaderValue::from_static(text)));
        reply.response.headers_mut().extend(warning);
        if content.manifest.is_some() && !content.is_private() {
            self.warn(&call.request.repository, &mut reply).await;
        }
        Ok(reply)
    }

    fn send_manifest(
        &self,
        call: &RegistryCall<'_>,
        content: &Descriptor,
        manifest: &ManifestBytes,
    ) -> Reply {
        self.prefetcher.manifest_served(content);
        let mut response = Response::new(Body::empty());
        *response.headers_mut() = describe(content, &manifest.media_type);
        let length = HeaderValue::from(content.size);
        response
            .headers_mut()
            .insert(header::CONTENT_LENGTH, length);
        if !call.is_head() {
            *response.body_mut() = respond::body(self.content.open_manifest(content), call.outlet);
        }
        Reply {
            response,
            source: Some(manifest.from),
        }
    }

    async fn send_blob(
        &self,
        call: &RegistryCall<'_>,
        blob: &Descriptor,
    ) -> Result<Reply, RegistryRefusal> {
        let mut described = describe(blob, BYTES);
        // Ollama reads a blob from the address that its first response names.
        if call.agent().starts_with("ollama/") {
            insert(
                &mut described,
                header::LOCATION,
                format!("./{}", blob.digest),
            );
        }
        // Docker names containerd too, if it uses its image store.
        let client = match call.agent() {
            _ if self.stays(call) => ClientKind::Staying,

            // A pod's layers do not end up in the node's runtime, so the store needs its own copy.
            _ if self.is_public_only => ClientKind::Verifying,
            agent if agent.contains("containerd") => ClientKind::Containerd,
            _ => ClientKind::Verifying,
        };
        let wants_all = !call.is_head() && !call.headers.contains_key(header::RANGE);
        if wants_all && !conditions::is_known(call.headers, &described) {
            self.prefetcher
                .blob_requested(blob, self.caller(call), client);
        }
        let content_call = ContentCall {
            method: call.method,
            headers: call.headers,
            client,
            multipart: true,
            can_restart: false,
            deadline: call.deadline,
            outlet: call.outlet,
            pull: call.pull,
        };
        match respond::respond(&self.content, content_call, blob, &described).await {
            Ok(reply) if reply.response.status() == StatusCode::RANGE_NOT_SATISFIABLE => {
                Err(RegistryRefusal::outside(blob.size))
            }
            Ok(reply) => Ok(reply),
            Err(OpenError::Blocked) => Err(self.block(call)),
            Err(error) => {
                self.failed(RequestFailure::Source);
                let problem = match error {
                    OpenError::Upstream(cause) => self.connect_problem(call, cause),
                    OpenError::NoSource | OpenError::TimedOut => {
                        self.connect_problem(call, FailureCause::Unreachable)
                    }
                    _ => None,
                };
                Err(call.unavailable_by(&error.to_string(), problem))
            }
        }
    }

    /// The reply if the content service has no content for this client. Refusals are the registry's own where possible.
    pub(super) async fn unresolved(
        &self,
        call: &RegistryCall<'_>,
        error: ResolveError,
    ) -> Result<Reply, RegistryRefusal> {
        match error {
            ResolveError::Blocked => Err(self.block(call)),
            ResolveError::NotFound => Err(call.not_found()),
            ResolveError::NotPublic | ResolveError::Undescribed => {
                match self.known_challenge(call).await {
                    Some(challenge) => Ok(challenge),
                    None => self.forward(call).await,
                }
            }
            ResolveError::Refused(refusal) => self.pass_refusal(call, refusal),
            ResolveError::AccessUnknown(cause) => {
                self.failed(RequestFailure::Forwarding);
                let why = cause.map_or_else(String::new, |cause| format!(": {cause}"));
                let problem = cause.and_then(|cause| self.connect_problem(call, cause));
                Err(call
                    .unavailable_by(&format!("access to it cannot be checked now{why}"), problem))
            }
            ResolveError::Unavailable(LookupFailure { cause, detail }) => {
                let ContentRequest {
                    repository, object, ..
                } = call.request;
                tracing::warn!(source = %repository, %object, detail, "cannot resolve a name");
                self.failed(RequestFailure::Resolve);
                let upstream = self.upstreams.get(&repository.registry);
                let problem = self.connect_problem(call, cause);
                if upstream.is_none_or(|upstream| upstream.is_out_of_reach()) {
                    call.record_problem(
                        PullProblem::NotMirrored,
                        problem.as_ref().unwrap_or(&detail),
                    );
                }
                Err(call.not_held(cause, problem))
            }
        }
    }

    /// The failed connection that explains `cause`, if any. It becomes a problem of the node's health.
    pub(super) fn connect_problem(
        &self,
        call: &RegistryCall<'_>,
        cause: FailureCause,
    ) -> Option<String> {
        if !matches!(
            cause,
            FailureCause::Unreachable | FailureCause::TimedOut | FailureCause::Pending
        ) {
            return None;
        }
        // A runtime fetches by digest when it has resolved the name at the registry.
        let is_real = !call.is_head()
            && matches!(
                call.request.object,
                RequestedObject::Blob(_) | RequestedObject::Manifest(Reference::Digest(_))
            );
        let upstream = self.upstreams.get(&call.request.repository.registry)?;
        self.upstreams.report_refusal(&upstream, is_real)
    }

    fn block(&self, call: &RegistryCall<'_>) -> RegistryRefusal {
        let ContentRequest {
            repository, object, ..
        } = call.request;
        tracing::info!(source = %repository, %object, "blocked by the manager's rules");
        self.failed(RequestFailure::Blocked);
        call.record_problem(PullProblem::Blocked, "");
        call.blocked()
    }

    pub(super) fn failed(&self, failure: RequestFailure) {
        self.accounting.metrics.failed(failure);
    }
}

impl ContentRequest {
    fn kind(&self) -> RequestKind {
        match &self.object {
            RequestedObject::Manifest(_) => RequestKind::Manifest,
            RequestedObject::Blob(_) => RequestKind::Blob,
            RequestedObject::Tags => RequestKind::Tags,
            RequestedObject::Referrers(_) => RequestKind::Referrers,
        }
    }
}

impl RegistryCall<'_> {
    pub(super) fn is_head(&self) -> bool {
        self.method == Method::HEAD
    }

    pub(super) fn agent(&self) -> &str {
        self.headers
            .get(header::USER_AGENT)
            .and_then(|agent| agent.to_str().ok())
            .unwrap_or_default()
    }

    /// The refusal on which all clients fall back to the registry.
    pub(super) fn unavailable(&self, message: &str) -> RegistryRefusal {
        self.record_problem(PullProblem::Unavailable, message);
        let refusal = match &self.request.object {
            RequestedObject::Blob(_) => RegistryRefusal::no_blob(message),
            RequestedObject::Manifest(_) => {
                RegistryRefusal::unavailable(OciErrorCode::ManifestUnknown, message)
            }
            RequestedObject::Tags | RequestedObject::Referrers(_) => {
                RegistryRefusal::unavailable(OciErrorCode::NameUnknown, message)
            }
        };
        RegistryRefusal {
            is_outage: true,
            ..refusal
        }
    }

    fn unavailable_by(&self, message: &str, problem: Option<String>) -> RegistryRefusal {
        let Some(text) = problem else {
            return self.unavailable(message);
        };
        self.record_problem(PullProblem::Unavailable, &text);
        self.unavailable(&format!("{message}. {text}"))
    }

    /// The refusal in an outage. Its text does not show whether the node has private content of that name.
    pub(super) fn not_held(&self, cause: FailureCause, problem: Option<String>) -> RegistryRefusal {
        let cause = match cause {
            FailureCause::Pending => FailureCause::TimedOut,
            cause => cause,
        };
        self.unavailable_by(
            &format!("{cause}, and the content is not held here"),
            problem,
        )
    }

    /// The same status as for content that cannot be served, so that clients fall back to another
    /// source.
    fn blocked(&self) -> RegistryRefusal {
        let message = "the rules of this cluster block this content";
        match &self.request.object {
            RequestedObject::Blob(_) => RegistryRefusal::no_blob(message),
            RequestedObject::Manifest(_)
            | RequestedObject::Tags
            | RequestedObject::Referrers(_) => {
                RegistryRefusal::new(StatusCode::FORBIDDEN, OciErrorCode::Denied, message)
            }
        }
    }

    pub(super) fn not_found(&self) -> RegistryRefusal {
        let ContentRequest { repository, .. } = self.request;
        match &self.request.object {
            RequestedObject::Manifest(reference) => {
                RegistryRefusal::no_manifest(format!("{repository} has no manifest {reference}"))
            }
            RequestedObject::Blob(digest) => {
                RegistryRefusal::no_blob(format!("{repository} has no blob {digest}"))
            }
            RequestedObject::Tags | RequestedObject::Referrers(_) => RegistryRefusal::new(
                StatusCode::NOT_FOUND,
                OciErrorCode::NameUnknown,
                format!("there is no {repository}"),
            ),
        }
    }
}

impl RegistryRefusal {
    pub(super) fn into_reply(self) -> Reply {
        self.into_response().into()
    }
}

/// Adds the headers that all responses have.
fn add_common_headers(headers: &mut HeaderMap, namespace: Option<&str>) {
    headers.insert(
        "docker-distribution-api-version",
        HeaderValue::from_static("registry/2.0"),
    );
    if let Some(namespace) = namespace {
        insert(headers, NAMESPACE, namespace.to_owned());
    }
}

/// The headers that identify a manifest or a blob.
fn describe(content: &Descriptor, media_type: &str) -> HeaderMap {
    // Upstream's media type may contain characters that a header cannot.
    let media_type = HeaderValue::try_from(media_type).unwrap_or(HeaderValue::from_static(BYTES));
    let mut headers = HeaderMap::from_iter([(header::CONTENT_TYPE, media_type)]);
    let digest = content.registry_digest();
    insert(&mut headers, CONTENT_DIGEST, digest.to_string());
    insert(&mut headers, header::ETAG, format!("\"{digest}\""));
    headers
}
