//! Handles a request up to the headers of its response.
//!
//! The header `X-Darner-Source` names the source of the first byte: `store`, `peer`, `seed` or
//! `upstream`. It is missing for a `HEAD` of a blob that is known but not held.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use darner_mirror_content::{
    Caller, CallerKind, ClientKind, Descriptor, Freshness, ManifestBytes, OpenError, ResolveError,
};
use darner_mirror_listeners::BodyOutlet;
use darner_mirror_middleware::layers::metrics::RequestFailure;
use darner_mirror_middleware::layers::{BUSY, admission, pulls};
use darner_mirror_middleware::respond::{self, ContentCall, Reply, conditions, insert};
use darner_mirror_upstream::STALE_WARNING;
use darner_proto::name::{Reference, RegistryName};
use darner_proto::peer::{FailureCause, LookupFailure, RegistryOutage, ResolveTarget};
use darner_proto::timeouts;
use darner_proto_reports::pulls::PullProblem;
use tokio::time::Instant;

use crate::call::RegistryCall;
use crate::identify::IdentifiedRequest;
use crate::logins::SentLogin;
use crate::refusal::RegistryRefusal;
use crate::request::{self, ContentRequest, KnownRegistries, RequestedObject};
use crate::{RegistryFront, challenge, staying};

pub(crate) const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
const BYTES: &str = "application/octet-stream";
const REMOVED: &str = r#"299 - "the registry has removed this; it is the last known version""#;

pub(crate) async fn serve(
    State(front): State<Arc<RegistryFront>>,
    Extension(outlet): Extension<BodyOutlet>,
    request: Request<Body>,
) -> Response<Body> {
    let (mut parts, _) = request.into_parts();
    let parsed = request::check_method(&parts.method, &parts.headers)
        .and_then(|()| request::parse(&parts.uri, front.registries()));
    let identified = match parsed {
        Ok(request) => IdentifiedRequest::new(&front, &mut parts, request, outlet),
        Err(refusal) => return front.refuse_unparsed(&parts, refusal),
    };
    let response = front.answer_call(&parts, &identified.call(&parts)).await;
    identified.describe(response)
}

impl RegistryCall<'_> {
    /// After the mirror has failed, a runtime fetches by digest only if it has resolved the name at
    /// the registry.
    fn shows_registry_works(&self) -> bool {
        !self.is_head()
            && matches!(
                self.request.object,
                RequestedObject::Blob(_) | RequestedObject::Manifest(Reference::Digest(_))
            )
    }
}

impl RegistryFront {
    async fn answer_call(&self, parts: &Parts, call: &RegistryCall<'_>) -> Response<Body> {
        if let SentLogin::Invalid = call.sent {
            let challenge = challenge::for_new_token(parts, call.issues_tokens);
            return self.complete(parts, call, challenge.into()).await;
        }
        let Some(permit) = self.accounting.admit(call.pull).await else {
            call.record_problem(PullProblem::Busy, BUSY);
            return if self.stays(call) {
                staying::busy().response
            } else {
                call.unavailable(BUSY).into_response()
            };
        };
        let reply = self.serve_at_entry(call).await;
        if let Err(refusal) = &reply
            && refusal.steps_aside
            && let Some(response) = self.step_aside(parts, &call.request.repository, refusal)
        {
            return response;
        }
        let reply = reply.unwrap_or_else(RegistryRefusal::into_reply);
        let response = self.complete(parts, call, reply).await;
        admission::hold(response, call.outlet, Some(permit))
    }

    /// Adds the mirror's challenge to a 401, and applies the client's conditions.
    async fn complete(
        &self,
        parts: &Parts,
        call: &RegistryCall<'_>,
        mut reply: Reply,
    ) -> Response<Body> {
        if reply.response.status() == StatusCode::UNAUTHORIZED {
            Box::pin(self.set_challenge(parts, call, &mut reply.response)).await;
        }
        if let Some(problem) = pulls::problem_of(reply.response.status(), &parts.headers) {
            call.record_problem(problem, "");
        }
        // For manifests, and for what the registry has answered.
        if conditions::is_known(&parts.headers, reply.response.headers()) {
            reply.response = conditions::not_modified(reply.response);
        }
        reply.into_response()
    }

    pub(crate) fn registries(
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

    pub(crate) async fn serve_content(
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
        let resolved = self.resolve(call, &target).await;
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

    pub(crate) async fn resolve(
        &self,
        call: &RegistryCall<'_>,
        target: &ResolveTarget,
    ) -> Result<Descriptor, ResolveError> {
        let repository = &call.request.repository;
        let (resolved, reason) = self
            .content
            .resolve_explained(repository, target, self.caller(call))
            .await;
        call.pull.inspect(|pull| pull.explain(reason));
        resolved
    }

    pub(crate) fn caller(&self, call: &RegistryCall<'_>) -> Caller {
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
            is_own_client: !self.is_public_only,
            budget: call.budget.clone(),
            held_tags: self.held_tags_for(call),
        }
    }

    pub(crate) async fn send(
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
                .blob_requested(blob, || self.caller(call), client);
        }
        let content_call = ContentCall {
            method: call.method,
            headers: call.headers,
            client,
            multipart: true,
            can_restart: false,
            // The wait for the registry may have outlasted the deadline.
            deadline: match blob.failure {
                Some(_) => call
                    .deadline()
                    .max(Instant::now() + timeouts::SLOW_REGISTRY),
                None => call.deadline().max(Instant::now() + timeouts::HELD_RECORD),
            },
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

    /// The reply if the content service has no content for this client. Refusals are the registry's
    /// own where possible.
    pub(crate) async fn unresolved(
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
            ResolveError::Withheld { cause, is_private } => {
                Err(self.withhold(call, cause, is_private))
            }
            ResolveError::AccessUnknown(cause) => {
                self.failed(RequestFailure::Forwarding);
                let problem = cause.and_then(|cause| self.connect_problem(call, cause));
                Err(match cause {
                    Some(cause)
                        if cause.outage() == Some(RegistryOutage::Down)
                            || matches!(
                                cause,
                                FailureCause::Pending | FailureCause::NotContacted
                            ) =>
                    {
                        self.not_held(call, cause, problem)
                    }
                    Some(cause) => call.unavailable(&format!(
                        "{cause}, so access to the image cannot be checked now"
                    )),
                    None => call.unavailable("access to it cannot be checked now"),
                })
            }
            ResolveError::Unavailable(LookupFailure { cause, detail }) => {
                let ContentRequest {
                    repository, object, ..
                } = call.request;
                tracing::warn!(source = %repository, %object, detail, "cannot resolve a name");
                self.failed(RequestFailure::Resolve);
                let upstream = self.upstreams.get(&repository.registry);
                let problem = self.connect_problem(call, cause);
                let is_unanswered = matches!(cause, FailureCause::TimedOut | FailureCause::Pending);
                if upstream
                    .is_none_or(|it| it.needs_settings(is_unanswered, call.shows_registry_works()))
                {
                    call.record_problem(
                        PullProblem::NotMirrored,
                        problem.as_ref().unwrap_or(&detail),
                    );
                }
                Err(self.not_held(call, cause, problem))
            }
        }
    }

    /// The refusal in an outage, with the cause before any advice. Its text does not show whether
    /// the cluster holds the image.
    pub(crate) fn not_held(
        &self,
        call: &RegistryCall<'_>,
        cause: FailureCause,
        problem: Option<String>,
    ) -> RegistryRefusal {
        let cause = match cause {
            FailureCause::Pending => FailureCause::TimedOut,
            cause => cause,
        };
        // The mirror has not tried the registry, so the settings for an outage are no remedy.
        if cause == FailureCause::NotContacted {
            return call
                .unavailable_by(&cause.to_string(), problem)
                .and_step_aside();
        }
        let repository = &call.request.repository;
        let upstream = self.upstreams.get(&repository.registry);
        let status = upstream.map(|it| it.status(None));
        let is_down = status.is_some_and(|it| it.health.is_down());
        let place = place_of_outage_files();
        let cover = if let Some(remedy) = self.remedy_at_entry(call) {
            format!("If the registry is down, {remedy} {place}")
        } else if !self.content.opens_in_outage(repository) {
            format!(
                "If the next attempt fails too, and the image is private or only one node has it, add {repository} to open_in_outage {place}"
            )
        } else if is_down {
            "`darner images --outage` shows which images the nodes hold".to_owned()
        } else {
            format!(
                "If the image is private and the registry is down, add {} to assume_down {place}",
                repository.registry
            )
        };
        // A registry that has never answered may work, and the mirror may lack a setting.
        let needs_no_setting = is_down && status.is_some_and(|it| it.has_answered);
        // A pull's record has room for one remedy.
        let recorded = problem.clone().filter(|_| !needs_no_setting);
        call.record_problem(
            PullProblem::Unavailable,
            &recorded.unwrap_or(format!("{cause}. {cover}")),
        );
        let problem = problem.map_or(String::new(), |it| format!(" {it}."));
        call.unavailable(&format!("{cause}.{problem} {cover}"))
    }

    /// The failed connection that explains `cause`, if any. It becomes a problem of the node's
    /// health.
    pub(crate) fn connect_problem(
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
        let upstream = self.upstreams.get(&call.request.repository.registry)?;
        self.upstreams
            .report_refusal(&upstream, call.shows_registry_works())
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

    pub(crate) fn failed(&self, failure: RequestFailure) {
        self.accounting.metrics.failed(failure);
    }
}

/// Where an operator lists repositories and registries during an outage, by default.
fn place_of_outage_files() -> &'static str {
    if darner_service::kubernetes::is_in_pod() {
        "in the ConfigMap darner-outage"
    } else {
        "in /etc/darner-outage on every node"
    }
}

/// The headers that identify a manifest or a blob.
fn describe(content: &Descriptor, media_type: &str) -> HeaderMap {
    // Upstream's media type may contain characters that a header cannot.
    let media_type = HeaderValue::try_from(media_type).unwrap_or(HeaderValue::from_static(BYTES));
    let mut headers = HeaderMap::from_iter([(header::CONTENT_TYPE, media_type)]);
    let digest = content.registry_digest().to_string();
    insert(&mut headers, header::ETAG, ["\"", &digest, "\""].concat());
    insert(&mut headers, CONTENT_DIGEST, digest);
    headers
}
