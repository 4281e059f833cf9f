//! Refusals in the form of the OCI distribution specification.

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, Response, StatusCode, header};
use darner_mirror_middleware::respond::Reply;
use hyper::ext::ReasonPhrase;
use serde::Deserialize;
use serde_json::json;

/// The error codes that the mirror uses. `TOOMANYREQUESTS` is not among them: containerd repeats
/// such a request immediately, podman for half a minute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OciErrorCode {
    BlobUnknown,
    Denied,
    DigestInvalid,
    ManifestUnknown,
    NameInvalid,
    NameUnknown,
    SizeInvalid,
    Unauthorized,
    Unsupported,
}

impl OciErrorCode {
    fn as_str(self) -> &'static str {
        match self {
            Self::BlobUnknown => "BLOB_UNKNOWN",
            Self::Denied => "DENIED",
            Self::DigestInvalid => "DIGEST_INVALID",
            Self::ManifestUnknown => "MANIFEST_UNKNOWN",
            Self::NameInvalid => "NAME_INVALID",
            Self::NameUnknown => "NAME_UNKNOWN",
            Self::SizeInvalid => "SIZE_INVALID",
            Self::Unauthorized => "UNAUTHORIZED",
            Self::Unsupported => "UNSUPPORTED",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RegistryRefusal {
    pub(crate) status: StatusCode,
    pub(crate) code: OciErrorCode,
    pub(crate) message: String,
    /// For a range outside the content: the size of the content.
    pub(crate) size: Option<u64>,
    /// Whether to close the connection after the response.
    pub(crate) close: bool,
    /// Whether it only sends the client to the registry, because the mirror has got no answer or no
    /// bytes.
    pub(crate) is_outage: bool,
    /// The mirror does not know what the registry would say. See [`step_aside`](crate::step_aside).
    pub(crate) steps_aside: bool,
}

impl RegistryRefusal {
    pub(crate) fn new(status: StatusCode, code: OciErrorCode, message: impl Into<String>) -> Self {
        Self {
            status,
            code,
            message: message.into(),
            size: None,
            close: false,
            is_outage: false,
            steps_aside: false,
        }
    }

    /// Also used for failures of blobs: Docker's classic image store repeats requests for a minute
    /// on 5xx, while on 404 every client falls back to another source immediately.
    pub(crate) fn no_blob(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, OciErrorCode::BlobUnknown, message)
    }

    pub(crate) fn no_manifest(message: impl Into<String>) -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            OciErrorCode::ManifestUnknown,
            message,
        )
    }

    /// For anything but a blob, all clients fall back to the registry on 503.
    pub(crate) fn unavailable(code: OciErrorCode, message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, code, message)
    }

    pub(crate) fn unauthorized(message: impl Into<String>) -> Self {
        Self::new(
            StatusCode::UNAUTHORIZED,
            OciErrorCode::Unauthorized,
            message,
        )
    }

    pub(crate) fn outside(size: u64) -> Self {
        Self {
            size: Some(size),
            ..Self::new(
                StatusCode::RANGE_NOT_SATISFIABLE,
                OciErrorCode::SizeInvalid,
                format!("the range is outside the content's {size} bytes"),
            )
        }
    }

    pub(crate) fn and_step_aside(self) -> Self {
        Self {
            steps_aside: true,
            ..self
        }
    }

    pub(crate) fn and_close(self) -> Self {
        Self {
            close: true,
            ..self
        }
    }

    pub(crate) fn into_response(self) -> Response<Body> {
        let error = json!({"code": self.code.as_str(), "message": self.message, "detail": null});
        let body = json!({"errors": [error]}).to_string();
        let mut response = json_response(self.status, body.into());
        // containerd puts a mirror's status line into the pod's error, in place of its own. The
        // response to a `HEAD` has no body.
        if self.status == StatusCode::SERVICE_UNAVAILABLE
            && let Ok(phrase) =
                ReasonPhrase::try_from(format!("Service Unavailable: {}", self.message))
        {
            response.extensions_mut().insert(phrase);
        }
        let headers = response.headers_mut();
        if self.status == StatusCode::METHOD_NOT_ALLOWED {
            headers.insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
        }
        if let Some(size) = self.size
            && let Ok(value) = HeaderValue::try_from(format!("bytes */{size}"))
        {
            headers.insert(header::CONTENT_RANGE, value);
        }
        if self.close {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

/// A refusal with `body`, which is JSON in the form of the specification.
pub(crate) fn json_response(status: StatusCode, body: Bytes) -> Response<Body> {
    let length = body.len();
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    let json = HeaderValue::from_static("application/json");
    headers.insert(header::CONTENT_TYPE, json);
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    response
}

/// Whether a body has the form of the specification. Registries add codes of their own, such as
/// Harbor's for a policy. Only the one that makes clients retry rapidly is not passed on.
pub(crate) fn is_oci_error_body(body: &[u8]) -> bool {
    let Ok(parsed) = serde_json::from_slice::<ErrorBody>(body) else {
        return false;
    };
    !parsed.errors.is_empty()
        && parsed
            .errors
            .iter()
            .all(|error| error.code != "TOOMANYREQUESTS")
}

#[derive(Deserialize)]
struct ErrorBody {
    errors: Vec<ErrorEntry>,
}

#[derive(Deserialize)]
struct ErrorEntry {
    code: String,
}

impl RegistryRefusal {
    pub(crate) fn into_reply(self) -> Reply {
        self.into_response().into()
    }
}
