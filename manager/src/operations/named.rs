//! What clusters, schedules, webhooks and accounts have in common: people name them, and change a
//! version of them.

use axum::http::StatusCode;
use darner_api::name::Name;

use super::problem::Problem;
use crate::database::named::{ChangeOutcome, NamedChange};
use crate::users::credentials::ApiCaller;

/// A caller's request to create, change or remove a resource.
#[derive(Debug)]
pub struct ResourceChange {
    /// The actor for the audit log.
    pub actor: String,
    pub name: Name,
    /// The version that the resource must have; `None` for any.
    pub expected: Option<i64>,
}

impl ResourceChange {
    /// The creation of a resource.
    pub fn new(caller: &ApiCaller, name: Name) -> Result<Self, Problem> {
        check_new(&name)?;
        Self::in_path(caller, name.as_str(), None)
    }

    /// A change of the resource that a path names.
    pub fn in_path(caller: &ApiCaller, name: &str, expected: Option<i64>) -> Result<Self, Problem> {
        Ok(Self {
            actor: caller.actor(),
            name: name_in_path(name)?,
            expected,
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
    pub fn check(&self, kind: &str, outcome: ChangeOutcome) -> Result<(), Problem> {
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

/// Browsers drop such a part from a path, so the console could never remove it.
pub(crate) fn check_new(name: &Name) -> Result<(), Problem> {
    match name.as_str() {
        "." | ".." => Err(Problem::bad_request("name: needs a letter or a digit")),
        _ => Ok(()),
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
