//! A request for content as the handlers see it, and the refusals that fit it.

use axum::http::{HeaderMap, Method, StatusCode, header};
use darner_mirror_content::observer::ObservedRequest;
use darner_mirror_listeners::BodyOutlet;
use darner_mirror_upstream::RequestBudget;
use darner_proto_reports::pulls::PullProblem;
use tokio::time::Instant;

use crate::entries::MirrorEntry;
use crate::logins::SentLogin;
use crate::refusal::{OciErrorCode, RegistryRefusal};
use crate::request::{ContentRequest, RequestedObject};

#[derive(Debug)]
pub(crate) struct RegistryCall<'a> {
    pub(crate) request: &'a ContentRequest,
    pub(crate) entry: MirrorEntry,
    /// See [`MayHideLogin`](crate::entries::MayHideLogin).
    pub(crate) may_hide_login: bool,
    pub(crate) method: &'a Method,
    pub(crate) path: &'a str,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) sent: &'a SentLogin,
    /// Whether the mirror names itself as this client's token service.
    pub(crate) issues_tokens: bool,
    pub(crate) budget: &'a RequestBudget,
    pub(crate) outlet: &'a BodyOutlet,
    pub(crate) pull: Option<&'a dyn ObservedRequest>,
}

impl RegistryCall<'_> {
    pub(crate) fn deadline(&self) -> Instant {
        self.budget.deadline()
    }

    /// The same call with another budget.
    pub(crate) fn within<'b>(&'b self, budget: &'b RequestBudget) -> RegistryCall<'b> {
        RegistryCall { budget, ..*self }
    }

    pub(crate) fn is_head(&self) -> bool {
        self.method == Method::HEAD
    }

    pub(crate) fn agent(&self) -> &str {
        agent_of(self.headers)
    }

    /// Docker only names containerd later in its `User-Agent`.
    pub(crate) fn is_containerd(&self) -> bool {
        self.agent().starts_with("containerd/")
    }

    /// The refusal on which all clients fall back to the registry.
    pub(crate) fn unavailable(&self, message: &str) -> RegistryRefusal {
        self.record_problem(PullProblem::Unavailable, message);
        let refusal = match &self.request.object {
            // If the registry fails too, containerd reports this refusal, and would call the layer
            // "not found".
            RequestedObject::Blob(_) if self.agent().contains("containerd") => {
                RegistryRefusal::unavailable(OciErrorCode::BlobUnknown, message)
            }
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

    pub(crate) fn unavailable_by(&self, message: &str, problem: Option<String>) -> RegistryRefusal {
        let Some(text) = problem else {
            return self.unavailable(message);
        };
        self.record_problem(PullProblem::Unavailable, &text);
        self.unavailable(&format!("{message}. {text}"))
    }

    /// The same status as for content that cannot be served, so that clients fall back to another
    /// source.
    pub(crate) fn blocked(&self) -> RegistryRefusal {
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

    pub(crate) fn not_found(&self) -> RegistryRefusal {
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

pub(crate) fn agent_of(headers: &HeaderMap) -> &str {
    let agent = headers.get(header::USER_AGENT);
    agent.and_then(|it| it.to_str().ok()).unwrap_or_default()
}
