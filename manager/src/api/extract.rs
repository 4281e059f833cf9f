//! Extracts the arguments of operations from requests, with problem documents as errors.

use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use url::form_urlencoded;

use super::{MAX_BODY, access};
use crate::operations::named::ResourceChange;
use crate::operations::problem::Problem;
use crate::operations::roles::Authorized;

#[derive(Debug)]
pub(crate) struct Json<T>(pub(crate) T);

#[derive(Debug)]
pub struct Query<T>(pub T);

impl<T: DeserializeOwned, S: Sync> FromRequest<S> for Json<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        match serde_path_to_error::deserialize(read_object(request).await?) {
            Ok(parsed) => Ok(Self(parsed)),
            Err(error) => Err(Problem::bad_request(describe(&error))),
        }
    }
}

/// Only objects: serde would also accept a list as the fields in order.
async fn read_object(request: Request) -> Result<Value, Problem> {
    let read = axum::Json::<Map<String, Value>>::from_request(request, &()).await;
    let refused = |refused: JsonRejection| {
        if refused.status() == StatusCode::PAYLOAD_TOO_LARGE {
            let why = format!("the request is longer than {} KiB", MAX_BODY >> 10);
            return Problem::new(refused.status(), why);
        }
        let status = match refused.status() {
            // Valid JSON with wrong fields is a bad request too.
            StatusCode::UNPROCESSABLE_ENTITY => StatusCode::BAD_REQUEST,
            other => other,
        };
        Problem::new(status, without_value(&refused.body_text()))
    };
    let axum::Json(fields) = read.map_err(refused)?;
    Ok(Value::Object(fields))
}

fn describe(error: &serde_path_to_error::Error<serde_json::Error>) -> String {
    let (path, why) = (
        error.path().to_string(),
        without_value(&error.inner().to_string()),
    );
    // In YAML, a key whose items are all removed has the value null.
    let advice = match why.strip_prefix("invalid type: null, expected ") {
        Some("a sequence") => "; write [] for an empty list",
        Some(kind) if kind == "a map" || kind.starts_with("struct ") => {
            "; write {} for an empty map"
        }
        _ => "",
    };
    match path.as_str() {
        "." => why,
        // A key may be a password too, after a slip in the syntax.
        path if path.starts_with("passwords.") => format!("passwords: {why}"),
        path => format!("{path}: {why}{advice}"),
    }
}

/// serde quotes a value of the wrong type, which may be a password in the wrong place.
fn without_value(message: &str) -> String {
    let parts = message
        .split_once("invalid type: ")
        .and_then(|(before, rest)| {
            let (found, expected) = rest.rsplit_once(", expected ")?;
            let kind = found.split(['"', '`']).next()?.trim_end();
            Some(format!("{before}invalid type: {kind}, expected {expected}"))
        });
    parts.unwrap_or_else(|| message.to_owned())
}

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        parse_query(&parts.uri).map(Self)
    }
}

pub fn parse_query<T: DeserializeOwned>(uri: &Uri) -> Result<T, Problem> {
    refuse_nul(uri.query().unwrap_or_default())?;
    match axum::extract::Query::try_from_uri(uri) {
        Ok(axum::extract::Query(query)) => Ok(query),
        Err(refused) => Err(Problem::bad_request(refused.body_text())),
    }
}

/// PostgreSQL cannot store NUL in text.
fn refuse_nul(query: &str) -> Result<(), Problem> {
    match form_urlencoded::parse(query.as_bytes()).find(|(_, value)| value.contains('\0')) {
        Some((name, _)) => Err(Problem::bad_request(format!("{name}: has a NUL in it"))),
        None => Ok(()),
    }
}

impl<S: Sync, const ROLE: usize> FromRequestParts<S> for Authorized<ROLE> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Self::new(parts.extensions.get().ok_or_else(Problem::unauthorized)?)
    }
}

#[derive(Debug)]
pub struct SessionCookie(pub Option<String>);

impl<S: Sync> FromRequestParts<S> for SessionCookie {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Ok(Self(
            access::cookie(&parts.headers, access::COOKIE).map(str::to_owned),
        ))
    }
}

#[derive(Debug)]
pub(super) struct IdempotencyHeader(pub(super) Option<HeaderValue>);

impl<S: Sync> FromRequestParts<S> for IdempotencyHeader {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Ok(Self(parts.headers.get("idempotency-key").cloned()))
    }
}

/// Takes the name from the path and the version from `If-Match`, which only `DELETE` may leave out.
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

/// The version in `If-Match`; `None` for any (`*`).
fn version(tag: &HeaderValue) -> Option<i64> {
    let version = tag.to_str().ok().and_then(|text| {
        let version = text.strip_prefix('"')?.strip_suffix('"')?;
        version.parse().ok()
    });
    // An ETag that is not ours matches no version.
    (tag != "*").then(|| version.unwrap_or(-1))
}
