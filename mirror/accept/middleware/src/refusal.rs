//! Refusals in plain text, for all routes outside the distribution API.

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
use axum::response::IntoResponse;
use darner_mirror_content::{ContentBlocked, OpenError};
use darner_mirror_upstream::UpstreamError;
use darner_service::telemetry::with_causes;

#[derive(Debug)]
pub struct TextRefusal {
    pub status: StatusCode,
    pub message: String,
}

impl TextRefusal {
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
        }
    }
}

impl IntoResponse for TextRefusal {
    fn into_response(self) -> Response<Body> {
        let mut response = Response::new(Body::from(format!("darner: {}\n", self.message)));
        *response.status_mut() = self.status;
        let text = HeaderValue::from_static("text/plain; charset=utf-8");
        response.headers_mut().insert(header::CONTENT_TYPE, text);
        response
    }
}

impl From<ContentBlocked> for TextRefusal {
    fn from(blocked: ContentBlocked) -> Self {
        Self::new(StatusCode::FORBIDDEN, blocked.to_string())
    }
}

impl From<UpstreamError> for TextRefusal {
    fn from(error: UpstreamError) -> Self {
        // Clients retry after 502, which cannot mend a missing route.
        let status = if error.is_refused_by_routes() {
            StatusCode::FORBIDDEN
        } else {
            StatusCode::BAD_GATEWAY
        };
        Self::new(status, with_causes(&error))
    }
}

impl From<OpenError> for TextRefusal {
    fn from(error: OpenError) -> Self {
        let status = match error {
            OpenError::Blocked => StatusCode::FORBIDDEN,
            // Not 416, which curl and wget take for a complete file.
            OpenError::CannotResume => StatusCode::CONFLICT,
            OpenError::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            OpenError::NotStorable(_)
            | OpenError::Mismatch
            | OpenError::NoSource
            | OpenError::Upstream(_) => StatusCode::BAD_GATEWAY,
        };
        Self::new(status, error.to_string())
    }
}
