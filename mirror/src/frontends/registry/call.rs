//! The layer that parses a request for content and begins its record, and what it hands to the handler.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, Method, Request, Response, StatusCode, header};
use axum::middleware::Next;
use axum::response::IntoResponse as _;
use darner_mirror_http::BodyOutlet;
use darner_proto::peer::FailureCause;
use darner_proto::pulls::PullProblem;
use darner_service::traces::TraceParent;
use tokio::time::Instant;

use super::logins::SentLogin;
use super::refusal::{OciErrorCode, RegistryRefusal};
use super::request::{self, ContentRequest, RequestedObject};
use super::routes::Proxied;
use super::{RegistryFront, challenge, staying};
use crate::content::observer::ObservedRequest;
use crate::frontends::accounting::BUSY;
use crate::frontends::accounting::access_log::RequestedName;
use crate::frontends::accounting::metrics::RequestKind;
use crate::frontends::respond::insert;

const NAMESPACE: HeaderName = HeaderName::from_static("oci-namespace");

/// A request extension.
#[derive(Debug)]
pub(super) struct IdentifiedRequest {
    pub(super) front: Arc<RegistryFront>,
    request: ContentRequest,
    sent: SentLogin,
    issues_tokens: bool,
    deadline: Instant,
    outlet: BodyOutlet,
    pull: Option<Arc<dyn ObservedRequest>>,
}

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
    pub(super) pull: Option<&'a dyn ObservedRequest>,
}

pub(super) async fn identify(
    State(front): State<Arc<RegistryFront>>,
    Extension(outlet): Extension<BodyOutlet>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    let (mut parts, body) = request.into_parts();
    let parsed = request::check_method(&parts.method, &parts.headers)
        .and_then(|()| request::parse(&parts.uri, front.registries()));
    let identified = match parsed {
        Ok(request) => IdentifiedRequest::attach(front, &mut parts, request, outlet),
        Err(refusal) => return front.refuse_unparsed(&parts, refusal),
    };
    let response = if let SentLogin::Invalid = identified.sent {
        let challenge = challenge::for_new_token(&parts, identified.issues_tokens);
        identified
            .front
            .complete(&parts, &identified.call(&parts), challenge.into())
            .await
    } else {
        next.run(Request::from_parts(parts, body)).await
    };
    identified.describe(response)
}

/// Responds to a request that got no permit.
pub(super) fn refuse_busy(parts: Parts) -> Response<Body> {
    let identified = IdentifiedRequest::of(&parts);
    let call = identified.call(&parts);
    call.record_problem(PullProblem::Busy, BUSY);
    if identified.front.stays(&call) {
        staying::busy().response
    } else {
        call.unavailable(BUSY).into_response()
    }
}

impl IdentifiedRequest {
    fn attach(
        front: Arc<RegistryFront>,
        parts: &mut Parts,
        request: ContentRequest,
        outlet: BodyOutlet,
    ) -> Arc<Self> {
        let registry = &request.repository.registry;
        front.runtime_requests.record(parts, Some(registry));
        let span = TraceParent::current();
        span.text("darner.repository", &request.repository);
        span.text("darner.object", &request.object);
        if front.takes_unnamed {
            front.upstreams.admit_local(registry);
        }
        let identified = Arc::new(Self {
            issues_tokens: parts.extensions.get::<Proxied>().is_none()
                && front.issues_tokens_to(parts),
            sent: front.logins.take(&mut parts.headers, registry),
            pull: front.begin_pull(parts, &request),
            deadline: front.accounting.deadline(),
            front,
            request,
            outlet,
        });
        if let Some(pull) = &identified.pull {
            parts.extensions.insert(pull.clone());
        }
        parts.extensions.insert(identified.clone());
        identified
    }

    pub(super) fn of(parts: &Parts) -> &Self {
        parts
            .extensions
            .get::<Arc<Self>>()
            .expect("the route has the layer `identify`")
    }

    pub(super) fn call<'a>(&'a self, parts: &'a Parts) -> RegistryCall<'a> {
        RegistryCall {
            request: &self.request,
            method: &parts.method,
            path: parts.uri.path(),
            headers: &parts.headers,
            sent: &self.sent,
            issues_tokens: self.issues_tokens,
            deadline: self.deadline,
            outlet: &self.outlet,
            pull: self.pull.as_deref(),
        }
    }

    /// Tells the client and the outer layers what the response is about.
    fn describe(&self, mut response: Response<Body>) -> Response<Body> {
        let ContentRequest {
            repository,
            object,
            namespace,
            ..
        } = &self.request;
        if let Some(namespace) = namespace {
            insert(response.headers_mut(), NAMESPACE, namespace.clone());
        }
        RequestedName::set(&mut response, &format_args!("{repository}/{object}"));
        (
            Extension(self.request.kind()),
            self.pull.clone().map(Extension),
            response,
        )
            .into_response()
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

    pub(super) fn unavailable_by(&self, message: &str, problem: Option<String>) -> RegistryRefusal {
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
    pub(super) fn blocked(&self) -> RegistryRefusal {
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
