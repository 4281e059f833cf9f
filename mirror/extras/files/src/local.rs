//! Files for Darner's own programs on this machine, on paths next to the registry's:
//!
//! ```text
//! GET|HEAD /file            the file at the URL in Darner-Url; Darner-Digest may give its digest
//! GET|HEAD /file/<digest>   the file with this digest
//! PUT      /file/<digest>   stores the body, which must have the digest, for the number of seconds in
//!                           Darner-Ttl, and on the number of other nodes in Darner-Replicas
//! ```
//!
//! The URL is in a header, since web pages cannot send such headers to other sites, and so that
//! signed URLs do not appear in logs of paths. A web page could make the name of its own site
//! resolve to this address, so only requests to local host names are served.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Method, Request, Response, StatusCode, header};
use axum::routing::any;
use axum::{Extension, Router};
use darner_mirror_listeners::BodyOutlet;
use darner_mirror_middleware::layers::BUSY;
use darner_mirror_middleware::layers::admission::hold;
use darner_mirror_middleware::operator::has_local_host_header;
use darner_mirror_middleware::refusal::TextRefusal;
use darner_mirror_middleware::subtree::subtree;
use darner_mirror_store::MAX_TTL_SECONDS;
use darner_mirror_upstream::files::FILE_HEADERS_TIMEOUT;
use darner_proto::digest::Digest;
use darner_service_settings::RouteTo;
use tokio::time::Instant;
use url::Url;

use crate::by_digest::ByDigest;
use crate::service::{MAX_REPLICAS, PutOptions};
use crate::{FileFront, FileRequest};

/// Header with the full URL of a file.
pub const URL: &str = "darner-url";
/// Header with the expected digest.
pub const DIGEST: &str = "darner-digest";

/// Header with the number of seconds for which to keep a file.
pub const TTL: &str = "darner-ttl";
/// Header with the number of other nodes that must hold a file.
pub const REPLICAS: &str = "darner-replicas";

pub const PATH: &str = "/file";

impl FileFront {
    /// Files are only for programs on this machine, so a listener at another address refuses them.
    pub fn routes(&self, listen: SocketAddr) -> Router {
        if !listen.ip().is_loopback() {
            let message = "files are served only if [registry] listen is a loopback address";
            return subtree(
                PATH,
                any(async move || TextRefusal::new(StatusCode::FORBIDDEN, message)),
            );
        }
        let serve = async |State(front): State<Arc<Self>>, Extension(outlet), request| {
            let busy = || TextRefusal::new(StatusCode::SERVICE_UNAVAILABLE, BUSY);
            let permit = front.accounting.admit(None).await.ok_or_else(busy)?;
            let response = front.serve_local(request, &outlet).await;
            response.map(|response| hold(response, &outlet, Some(permit)))
        };
        let routes = subtree(PATH, any(serve).with_state(Arc::new(self.clone())));
        self.accounting.observe(routes)
    }

    async fn serve_local(
        &self,
        request: Request<Body>,
        outlet: &BodyOutlet,
    ) -> Result<Response<Body>, TextRefusal> {
        let deadline = Instant::now() + FILE_HEADERS_TIMEOUT;
        let (parts, body) = request.into_parts();
        if !has_local_host_header(&parts.headers) {
            let message = "files are served only under the names localhost and 127.0.0.1";
            return Err(TextRefusal::new(StatusCode::FORBIDDEN, message));
        }
        let named = parts.uri.path().strip_prefix("/file/");
        let reads = matches!(parts.method, Method::GET | Method::HEAD);
        match (named, &parts.method) {
            (None, _) if reads => {
                let url = url(&parts.headers)?;
                let request = FileRequest {
                    method: &parts.method,
                    url: &url,
                    headers: &parts.headers,
                    digest: digest_in(&parts.headers)?,
                    follows: true,
                    deadline,
                };
                Ok(self.answer(&request, RouteTo::Swarm, None, outlet).await)
            }
            (Some(named), _) if reads => {
                let request = ByDigest {
                    digest: digest(named)?,
                    method: &parts.method,
                    headers: &parts.headers,
                    deadline,
                };
                self.held(&request, outlet).await
            }
            (Some(named), &Method::PUT) => {
                let digest = digest(named)?;
                let size = length(&parts.headers)?;
                let options = options(&parts.headers)?;
                let expects_continue = parts.headers.contains_key(header::EXPECT);
                self.put(digest, size, options, body, expects_continue)
                    .await
            }
            _ => {
                let message =
                    "files are read with GET and HEAD, and stored with PUT by their digest";
                Err(TextRefusal::new(StatusCode::METHOD_NOT_ALLOWED, message))
            }
        }
    }
}

fn bad(message: impl Into<String>) -> TextRefusal {
    TextRefusal::new(StatusCode::BAD_REQUEST, message)
}

fn url(headers: &HeaderMap) -> Result<Url, TextRefusal> {
    let text = headers.get(URL).and_then(|value| value.to_str().ok());
    let text = text.ok_or_else(|| bad(format!("the header {URL} contains no URL")))?;
    Url::parse(text).map_err(|error| bad(format!("the header {URL} contains no URL: {error}")))
}

fn digest(text: &str) -> Result<Digest, TextRefusal> {
    let text = text.replace("%3A", ":");
    text.parse().map_err(|invalid| bad(format!("{invalid}")))
}

fn digest_in(headers: &HeaderMap) -> Result<Option<Digest>, TextRefusal> {
    let Some(value) = headers.get(DIGEST) else {
        return Ok(None);
    };
    let text = value.to_str();
    let text = text.map_err(|_| bad(format!("the header {DIGEST} is not a digest")))?;
    digest(text).map(Some)
}

fn options(headers: &HeaderMap) -> Result<PutOptions, TextRefusal> {
    let number = |name: &str, max: u64| match headers.get(name) {
        None => Ok(None),
        Some(value) => {
            let number = value.to_str().ok().and_then(|text| text.parse().ok());
            let number = number.filter(|number| (1..=max).contains(number));
            let message = format!("the header {name} is not a number from 1 to {max}");
            number.map(Some).ok_or_else(|| bad(message))
        }
    };
    let replicas = number(REPLICAS, MAX_REPLICAS as u64)?.unwrap_or(0);
    Ok(PutOptions {
        ttl: number(TTL, MAX_TTL_SECONDS)?.map(Duration::from_secs),
        replicas: usize::try_from(replicas).unwrap_or(MAX_REPLICAS),
    })
}

fn length(headers: &HeaderMap) -> Result<u64, TextRefusal> {
    let length = headers.get(header::CONTENT_LENGTH);
    let length = length.and_then(|value| value.to_str().ok()?.parse().ok());
    length.ok_or_else(|| {
        let message = "Content-Length must be the size of the file";
        TextRefusal::new(StatusCode::LENGTH_REQUIRED, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_file_requests_are_refused() {
        let mut headers = HeaderMap::new();
        assert!(url(&headers).is_err() && length(&headers).is_err());
        headers.insert(URL, "not a url".parse().unwrap());
        headers.insert(DIGEST, "file:00".parse().unwrap());
        headers.insert(header::CONTENT_LENGTH, "-1".parse().unwrap());
        assert!(url(&headers).is_err() && length(&headers).is_err());
        assert!(digest_in(&headers).is_err());
        assert_eq!(options(&headers).ok(), Some(PutOptions::default()));
        for (name, text) in [(TTL, "0"), (TTL, "1d"), (REPLICAS, "65"), (REPLICAS, "-1")] {
            let wrong = HeaderMap::from_iter([(name.parse().unwrap(), text.parse().unwrap())]);
            assert!(options(&wrong).is_err(), "{name}: {text}");
        }
        let key = format!("file:{}", "0".repeat(64));
        assert!(digest(&key).is_err());
    }
}
