//! Parses request bodies and queries, with problem documents as errors, and handles the versions of
//! resources as ETags.

use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use url::form_urlencoded;

use super::MAX_BODY;
use super::problem::Problem;

#[derive(Debug)]
pub(crate) struct Json<T>(pub(crate) T);

#[derive(Debug)]
pub(crate) struct Query<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Json<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Problem> {
        // Only objects: serde would also accept a list as the fields in order.
        let read = axum::Json::<Map<String, Value>>::from_request(request, state).await;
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
            Problem::new(status, refused.body_text())
        };
        let axum::Json(fields) = read.map_err(refused)?;
        let parsed = serde_path_to_error::deserialize(Value::Object(fields));
        parsed
            .map(Self)
            .map_err(|error| Problem::bad_request(error.to_string()))
    }
}

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let query = parts.uri.query().unwrap_or_default();
        // PostgreSQL cannot store NUL in text.
        let with_nul =
            form_urlencoded::parse(query.as_bytes()).find(|(_, value)| value.contains('\0'));
        if let Some((name, _)) = with_nul {
            return Err(Problem::bad_request(format!("{name}: has a NUL in it")));
        }
        let read = axum::extract::Query::from_request_parts(parts, state).await;
        let refused = |refused: QueryRejection| Problem::bad_request(refused.body_text());
        read.map(|axum::extract::Query(read)| Self(read))
            .map_err(refused)
    }
}

/// A response with the version of its content as the ETag.
pub(crate) fn versioned(status: StatusCode, body: impl Serialize, version: i64) -> Response {
    let mut response = (status, axum::Json(body)).into_response();
    if let Ok(tag) = HeaderValue::try_from(format!("\"{version}\"")) {
        response.headers_mut().insert(header::ETAG, tag);
    }
    response
}
