//! Parses a request for content, takes its login, and begins its record.

use std::sync::Arc;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderName, Response};
use darner_mirror_content::observer::ObservedRequest;
use darner_mirror_listeners::BodyOutlet;
use darner_mirror_middleware::layers::access_log::RequestedName;
use darner_mirror_middleware::layers::metrics::RequestKind;
use darner_mirror_middleware::respond::insert;
use darner_mirror_upstream::RequestBudget;
use darner_service::traces::TraceParent;

use crate::RegistryFront;
use crate::call::RegistryCall;
use crate::entries::{MayHideLogin, MirrorEntry};
use crate::logins::SentLogin;
use crate::request::{ContentRequest, RequestedObject};

const NAMESPACE: HeaderName = HeaderName::from_static("oci-namespace");

/// A request extension. Such a client reaches the registry's token service through the proxy too.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Proxied;

#[derive(Debug)]
pub(crate) struct IdentifiedRequest {
    request: ContentRequest,
    sent: SentLogin,
    issues_tokens: bool,
    budget: RequestBudget,
    outlet: BodyOutlet,
    pull: Option<Arc<dyn ObservedRequest>>,
}

impl IdentifiedRequest {
    pub(crate) fn new(
        front: &RegistryFront,
        parts: &mut Parts,
        request: ContentRequest,
        outlet: BodyOutlet,
    ) -> Self {
        let registry = &request.repository.registry;
        front.runtime_requests.record(parts, Some(registry));
        let span = TraceParent::current();
        span.text("darner.repository", &request.repository);
        span.text("darner.object", &request.object);
        if front.takes_unnamed {
            front.upstreams.admit_local(registry);
        }
        Self {
            issues_tokens: parts.extensions.get::<Proxied>().is_none()
                && front.issues_tokens_to(parts),
            sent: front.logins.take(&mut parts.headers, registry),
            pull: front.begin_pull(parts, &request),
            budget: RequestBudget::until(front.accounting.deadline()),
            request,
            outlet,
        }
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
    pub(crate) fn describe(self, mut response: Response<Body>) -> Response<Body> {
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
        response.extensions_mut().insert(self.request.kind());
        if let Some(pull) = self.pull {
            response.extensions_mut().insert(pull);
        }
        response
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
