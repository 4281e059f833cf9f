//! Passes writes on to the hub.
//!
//! `huggingface_hub` parses the repository's URL in the response to a commit or a new repository.
//! It fails if the URL has an unknown host, and older versions take the mirror's `/hf` for the
//! repository's type. Only then is the URL rewritten.

use axum::body::Body;
use axum::http::{Method, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use darner_mirror_files::FileRequest;
use darner_mirror_middleware::refusal::TextRefusal;
use darner_proto::hub::{HubKind, REGISTRY};
use serde_json::{Map, Value};
use url::Url;

use crate::ModelCall;

/// Versions of `huggingface_hub` from this one on take an endpoint with a path.
const FIRST_WITH_PATHS: (u32, u32) = (2, 0);
const MAX_RESPONSE: usize = 4 << 20;

impl ModelCall<'_> {
    /// Whether the client will parse a repository's URL in the response.
    pub(crate) fn expects_repository_url(&self) -> bool {
        let path = self.url.path();
        let has_url = path.ends_with("/api/repos/create") || path.contains("/commit/");
        self.head.method == Method::POST && has_url && self.python_version().is_some()
    }

    pub(crate) async fn forward_write(&self, body: Option<Body>) -> Response<Body> {
        let mut headers = self.head.headers.clone();
        headers.remove(header::ACCEPT_ENCODING);
        let request = FileRequest {
            headers: &headers,
            ..self.file_request()
        };
        let (mut head, body) = self.forward(&request, body).await.into_parts();
        let Ok(body) = axum::body::to_bytes(body, MAX_RESPONSE).await else {
            let message = "the hub's response broke off, or is larger than 4 MiB; the hub may have made the change";
            return TextRefusal::new(StatusCode::BAD_GATEWAY, message).into_response();
        };
        let body = self.with_readable_url(&body).map_or(body, Into::into);
        head.headers
            .insert(header::CONTENT_LENGTH, body.len().into());
        Response::from_parts(head, body.into())
    }

    /// `None` if the client can read the response as it is.
    fn with_readable_url(&self, body: &[u8]) -> Option<Vec<u8>> {
        let mut fields: Map<String, Value> = serde_json::from_slice(body).ok()?;
        let (_, field) = fields
            .iter_mut()
            .find(|(name, _)| ["commitUrl", "url"].contains(&name.as_str()))?;
        let (url, here) = (
            Url::parse(field.as_str()?).ok()?,
            Url::parse(&self.here()?).ok()?,
        );
        let is_known = [Some(REGISTRY), here.host_str()].contains(&url.host_str());
        if is_known && self.python_version() >= Some(FIRST_WITH_PATHS) {
            return None;
        }
        let rest = url.as_str().strip_prefix(self.hub.at_hub("")?.as_str());
        let rest = rest.unwrap_or(url.path().trim_start_matches('/'));
        *field = match rest.split('/').next().and_then(HubKind::of_plural) {
            Some(_) => format!("{here}{rest}").into(),
            None => format!("{here}models/{rest}").into(),
        };
        serde_json::to_vec(&fields).ok()
    }
}
