//! Turns the results of operations into responses.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use darner_api::clusters::StoredCluster;
use darner_api::images::ShownRemoval;
use darner_api::jobs::ShownJob;
use darner_api::pins::ImagePin;
use darner_api::triggers::{Hook, MadeHook, Schedule};
use darner_api::users::{Account, StartedSession};
use serde::Serialize;

use super::access::with_session;
use crate::jobs::CreatedJob;
use crate::operations::session::AccountLogin;

/// Not `axum::Json`: its writer would compile the serializers of stored and streamed types a second
/// time.
pub(super) fn ok(body: impl Serialize) -> Response {
    json(serde_json::to_vec(&body))
}

fn json(body: serde_json::Result<Vec<u8>>) -> Response {
    match body {
        Ok(body) => ([(header::CONTENT_TYPE, "application/json")], body).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

pub(super) fn created(body: impl Serialize) -> Response {
    (StatusCode::CREATED, ok(body)).into_response()
}

pub(super) fn no_content((): ()) -> Response {
    StatusCode::NO_CONTENT.into_response()
}

pub(super) fn stream(events: Response) -> Response {
    events
}

/// A resource that is changed with `If-Match`.
pub(super) trait Versioned: Serialize {
    fn version(&self) -> i64;
}

macro_rules! versioned {
    ($($resource:ty),*) => {$(
        impl Versioned for $resource {
            fn version(&self) -> i64 {
                self.version
            }
        }
    )*};
}
versioned!(Account, Hook, ImagePin, Schedule, StoredCluster);

impl Versioned for MadeHook {
    fn version(&self) -> i64 {
        self.hook.version
    }
}

/// A resource with its version as the ETag.
pub(super) fn version(resource: impl Versioned) -> Response {
    let tag = format!("\"{}\"", resource.version());
    ([(header::ETAG, tag)], ok(resource)).into_response()
}

pub(super) fn created_version(resource: impl Versioned) -> Response {
    (StatusCode::CREATED, version(resource)).into_response()
}

pub(super) fn job(job: CreatedJob) -> Response {
    let (status, job) = match job {
        CreatedJob::New(job) => (StatusCode::CREATED, job),
        CreatedJob::Existing(job) => (StatusCode::OK, job),
    };
    let location = [(header::LOCATION, format!("/api/v1/jobs/{}", job.id))];
    (status, location, ok(ShownJob::from(job))).into_response()
}

pub(super) fn removal(removal: ShownRemoval) -> Response {
    let location = format!("/api/v1/removals/{}", removal.number);
    let location = [(header::LOCATION, location)];
    (StatusCode::ACCEPTED, location, ok(removal)).into_response()
}

pub(super) fn login(login: AccountLogin) -> Response {
    let body = StartedSession {
        csrf: login.session.csrf.clone(),
        user: login.name.to_string(),
        role: login.role,
    };
    with_session(created(body), Some(&login.session))
}

pub(super) fn logout((): ()) -> Response {
    with_session(no_content(()), None)
}
