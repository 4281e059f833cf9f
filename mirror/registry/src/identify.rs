//! The layer that parses a request for content, takes its login, and begins its record.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderName, Request, Response};
use axum::middleware::Next;
use axum::response::IntoResponse as _;
use darner_mirror_content::observer::ObservedRequest;
use darner_mirror_frontend::layers::BUSY;
use darner_mirror_frontend::layers::access_log::RequestedName;
use darner_mirror_frontend::layers::metrics::RequestKind;
use darner_mirror_frontend::respond::insert;
use darner_mirror_http::BodyOutlet;
use darner_mirror_upstream::RequestBudget;
use darner_proto::pulls::PullProblem;
use darner_service::traces::TraceParent;

use crate::call::RegistryCall;
use crate::entries::{MayHideLogin, MirrorEntry};
use crate::logins::SentLogin;
use crate::request::{self, ContentRequest, RequestedObject};
use crate::{RegistryFront, challenge, staying};

const NAMESPACE: HeaderName = HeaderName::from_static("oci-namespace");

/// A request extension. Such a client reaches the registry's token service through the proxy too.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Proxied;

/// A request extension.
#[derive(Debug)]
pub(crate) struct IdentifiedRequest {
    pub(crate) front: Arc<RegistryFront>,
    request: ContentRequest,
    sent: SentLogin,
    issues_tokens: bool,
    budget: RequestBudget,
    outlet: BodyOutlet,
    pull: Option<Arc<dyn ObservedRequest>>,
}

pub(crate) async fn identify(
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
pub(crate) fn refuse_busy(parts: Parts) -> Response<Body> {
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
            budget: RequestBudget::until(front.accounting.deadline()),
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

    pub(crate) fn of(parts: &Parts) -> &Self {
        parts
            .extensions
            .get::<Arc<Self>>()
            .expect("the route has the layer `identify`")
    }

    pub(crate) fn call<'a>(&'a self, parts: &'a Parts) -> RegistryCall<'a> {
        RegistryCall {
            request: &self.request,
            entry: match parts.extensions.get() {
                Some(entry) => *entry,
                None if self.request.is_first_entry => MirrorEntry::First,
                None => MirrorEntry::Last,
            },
            may_hide_login: self.request.may_hide_login
                || parts.extensions.get::<MayHideLogin>().is_some(),
            method: &parts.method,
            path: parts.uri.path(),
            headers: &parts.headers,
            sent: &self.sent,
            issues_tokens: self.issues_tokens,
            budget: &self.budget,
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
