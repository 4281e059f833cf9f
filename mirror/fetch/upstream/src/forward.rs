//! Forwards a client's request to upstream with the client's own credentials, and filters the
//! response headers.

use http::header::{
    ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, LINK, LOCATION, RETRY_AFTER,
    WARNING, WWW_AUTHENTICATE,
};
use http::{HeaderMap, HeaderName};

use super::body::ByteStream;
use super::validate::CONTENT_DIGEST;
use crate::request::{RegistryRequest, UpstreamResponse};
use crate::{Upstream, UpstreamError};

pub struct ForwardedResponse {
    /// A 429 or a 5xx only for a [verbatim](RegistryRequest::verbatim) request.
    pub status: u16,
    /// What a client needs of upstream's headers. A challenge is among them only if its token
    /// service is vetted. `Link` is as upstream wrote it.
    pub headers: HeaderMap,
    /// The body as it comes, whatever the status.
    pub body: ByteStream,
    /// Whether the registry has redirected the request to another host.
    pub is_from_storage: bool,
}

/// Response headers that are forwarded to the client.
const TO_CLIENT: [HeaderName; 10] = [
    RETRY_AFTER,
    CONTENT_TYPE,
    CONTENT_LENGTH,
    CONTENT_RANGE,
    ACCEPT_RANGES,
    CONTENT_DIGEST,
    ETAG,
    LINK,
    WARNING,
    HeaderName::from_static("oci-filters-applied"),
];

impl std::fmt::Debug for ForwardedResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ForwardedResponse")
            .field("status", &self.status)
            .field("headers", &self.headers)
            .finish_non_exhaustive()
    }
}

impl Upstream {
    /// Sends a client's request. 429 and 5xx become errors, so that clients do not retry against an
    /// overloaded registry.
    pub async fn forward(
        &self,
        request: RegistryRequest,
    ) -> Result<ForwardedResponse, UpstreamError> {
        let response = self.send(request).await;
        Ok(self.forwarded(response.map_err(|fault| self.inner.to_error(fault))?))
    }

    pub(super) fn forwarded(&self, response: UpstreamResponse) -> ForwardedResponse {
        let mut headers = picked(&response.headers, &TO_CLIENT);
        if response.status.is_redirection() {
            headers.extend(picked(&response.headers, &[LOCATION]));
        }
        for challenge in response.headers.get_all(WWW_AUTHENTICATE) {
            match response.endpoint.vet(challenge) {
                Ok(()) => {
                    headers.append(WWW_AUTHENTICATE, challenge.clone());
                }
                Err(error) => {
                    tracing::warn!(registry = %self.name(), %error, "not forwarding an unvetted authentication challenge to the client")
                }
            }
        }
        let inner = self.inner.clone();
        ForwardedResponse {
            status: response.status.as_u16(),
            headers,
            is_from_storage: response.storage.is_some(),
            body: response
                .body
                .into_stream(&self.bandwidth, move |fault| inner.to_error(fault)),
        }
    }
}

pub(super) fn picked(from: &HeaderMap, names: &[HeaderName]) -> HeaderMap {
    let mut picked = HeaderMap::new();
    for name in names {
        for value in from.get_all(name) {
            picked.append(name.clone(), value.clone());
        }
    }
    picked
}
