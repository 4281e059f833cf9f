//! What clusters, schedules, webhooks and accounts have in common: people name them, and change a version of them.

use axum::extract::{FromRequestParts, Path};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use darner_api::name::Name;

use super::problem::Problem;
use crate::database::named::{ChangeOutcome, NamedChange};
use crate::users::credentials::ApiCaller;

/// A caller's request to create, change or remove a resource. As an extractor it takes the name from the path and the
/// version from `If-Match`, which only `DELETE` may leave out.
#[derive(Debug)]
pub(crate) struct ResourceChange {
    /// The actor for the audit log.
    pub(crate) actor: String,
    pub(crate) name: Name,
    /// The version that the resource must have; `None` for any.
    pub(crate) expected: Option<i64>,
}

impl ResourceChange {
    pub(crate) fn new(caller: &ApiCaller, name: Name) -> Self {
        Self {
            actor: caller.actor(),
            name,
            expected: None,
        }
    }

    /// A change of the resource that a path names.
    pub(crate) fn in_path(
        caller: &ApiCaller,
        name: &str,
        expected: Option<i64>,
    ) -> Result<Self, Problem> {
        Ok(Self {
            expected,
            ..Self::new(caller, name_in_path(name)?)
        })
    }

    pub(crate) fn for_database(&self) -> NamedChange<'_> {
        NamedChange {
            actor: &self.actor,
            name: &self.name,
            expected: self.expected,
        }
    }

    /// Converts the result of this change to a `kind` of resource.
    pub(crate) fn check(&self, kind: &str, outcome: ChangeOutcome) -> Result<(), Problem> {
        let name = &self.name;
        match outcome {
            ChangeOutcome::Applied => Ok(()),
            ChangeOutcome::NotFound => Err(Problem::no_such(kind, name.as_str())),
            ChangeOutcome::Stale => Err(stale()),
            ChangeOutcome::AlreadyExists => Err(Problem::conflict(format!(
                "there is a {kind} {name} already"
            ))),
            ChangeOutcome::Full => Err(Problem::conflict(format!(
                "the limit is reached: remove a {kind} first"
            ))),
        }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for ResourceChange {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let name = Path::<String>::from_request_parts(parts, state).await;
        let Path(name) = name.map_err(|refused| Problem::bad_request(refused.body_text()))?;
        let caller = parts.extensions.get().ok_or_else(Problem::unauthorized)?;
        let tag = parts.headers.get(header::IF_MATCH);
        let change = Self::in_path(caller, &name, tag.and_then(version))?;
        if tag.is_none() && parts.method != Method::DELETE {
            let why = "If-Match: is missing; give the ETag of what is to be changed, or *";
            return Err(Problem::new(StatusCode::PRECONDITION_REQUIRED, why));
        }
        Ok(change)
    }
}

/// Parses a name in a path. An invalid name is not found.
pub(crate) fn name_in_path(name: &str) -> Result<Name, Problem> {
    name.parse()
        .map_err(|_| Problem::no_such("item named", name))
}

/// The response if the version does not match.
pub(crate) fn stale() -> Problem {
    let why = "it has changed in the meantime; read it again";
    Problem::new(StatusCode::PRECONDITION_FAILED, why)
}

/// The version in `If-Match`; `None` for any (`*`).
fn version(tag: &HeaderValue) -> Option<i64> {
    let version = tag.to_str().ok().and_then(|text| {
        let version = text.strip_prefix('"')?.strip_suffix('"')?;
        version.parse().ok()
    });
    // An ETag that is not ours matches no version.
    (tag != "*").then(|| version.unwrap_or(-1))
}
