//! Errors of the API, as `application/problem+json` (RFC 9457).

use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use darner_api::problem::ProblemDocument;
use darner_proto::invalid::Invalid;
use darner_service::telemetry::with_causes;

use crate::database::DatabaseError;
use crate::users::password::PasswordError;

/// `Retry-After` in seconds while the database is unavailable.
const RETRY_AFTER: &str = "5";

/// An error response. Its type is `about:blank`, so the status says what it is.
#[derive(Debug, Clone)]
pub struct Problem {
    status: StatusCode,
    detail: String,
    retry_after: Option<String>,
}

impl Problem {
    pub fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self {
            status,
            detail: detail.into(),
            retry_after: None,
        }
    }

    pub fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, detail)
    }

    pub fn not_found(what: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("nothing is at {what}"))
    }

    /// `kind` is a noun, such as `node`.
    pub fn no_such(kind: &str, name: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("there is no {kind} {name}"))
    }

    pub(crate) fn method_not_allowed(method: &Method) -> Self {
        let why = format!("{method} is not possible here");
        Self::new(StatusCode::METHOD_NOT_ALLOWED, why)
    }

    pub fn unauthorized() -> Self {
        let why = "the token or session is missing, expired or revoked; log in, or send a token: Authorization: Bearer …";
        Self::new(StatusCode::UNAUTHORIZED, why)
    }

    pub fn forbidden(why: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, why)
    }

    pub(crate) fn conflict(why: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, why)
    }

    pub(crate) fn unavailable(why: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, why).retry_after(RETRY_AFTER)
    }

    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// What is wrong, and what to do about it.
    pub fn detail(&self) -> &str {
        &self.detail
    }

    /// Seconds after which a retry makes sense.
    pub fn retry_after_seconds(&self) -> Option<&str> {
        self.retry_after.as_deref()
    }

    pub(crate) fn retry_after(mut self, seconds: impl Into<String>) -> Self {
        self.retry_after = Some(seconds.into());
        self
    }
}

impl From<DatabaseError> for Problem {
    fn from(error: DatabaseError) -> Self {
        tracing::warn!(
            error = with_causes(&error),
            "a request failed: the database cannot be used"
        );
        Self::unavailable("the manager's database cannot be used at the moment; pulls go on")
    }
}

impl From<Invalid> for Problem {
    fn from(error: Invalid) -> Self {
        Self::bad_request(error.to_string())
    }
}

impl From<PasswordError> for Problem {
    fn from(error: PasswordError) -> Self {
        match error {
            PasswordError::Length => Self::bad_request(error.to_string()),
            PasswordError::Hash(_) => {
                tracing::error!(%error, "a password cannot be hashed");
                Self::new(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "the password cannot be hashed",
                )
            }
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let document = ProblemDocument {
            r#type: "about:blank",
            title: self.status.canonical_reason().unwrap_or_default(),
            status: self.status.as_u16(),
            detail: &self.detail,
        };
        let kind = [(header::CONTENT_TYPE, "application/problem+json")];
        let mut response = match serde_json::to_vec(&document) {
            Ok(body) => (self.status, kind, body).into_response(),
            Err(_) => self.status.into_response(),
        };
        let headers = response.headers_mut();
        if self.status == StatusCode::UNAUTHORIZED {
            let scheme = HeaderValue::from_static("Bearer realm=\"darner\"");
            headers.insert(header::WWW_AUTHENTICATE, scheme);
        }
        let retry = self.retry_after.as_ref().map(HeaderValue::try_from);
        if let Some(Ok(retry)) = retry {
            headers.insert(header::RETRY_AFTER, retry);
        }
        // The console shows it as a page.
        response.extensions_mut().insert(self);
        response
    }
}
