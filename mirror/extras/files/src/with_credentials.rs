//! Files that clients read with credentials: cached on this node only, and served only to clients
//! that the host lets read them, which is checked for each request.
//!
//! The check is a HEAD request with everything that the client sent. If the host answers with a
//! version that depends on nothing else (no `Cache-Control: private`, no new cookie, no `Vary`),
//! the file is downloaded with this client's credentials, or served from what another client's
//! request cached: a strong entity tag means the same bytes for all (RFC 9110, section 8.8.3). All
//! other requests are passed on.

use axum::http::{HeaderMap, header};

use crate::forward::end_to_end;
use crate::service::FileVersion;
use crate::{FileFront, FileRequest};

/// Headers that say which bytes are requested, and nothing about the client.
const BYTE_SELECTION_HEADERS: [header::HeaderName; 8] = [
    header::RANGE,
    header::IF_RANGE,
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_UNMODIFIED_SINCE,
    header::ACCEPT_ENCODING,
    header::CONTENT_LENGTH,
];

impl FileFront {
    /// The version that the host has for this client; `None` if the
    /// request must be passed on.
    pub(crate) async fn version_with_credentials(
        &self,
        request: &FileRequest<'_>,
    ) -> Option<FileVersion> {
        let headers = client_headers(request.headers);
        self.files
            .resolve_private_version(request.url, headers, request.deadline)
            .await
    }
}

/// The headers that may identify the client.
fn client_headers(headers: &HeaderMap) -> HeaderMap {
    let mut client_headers = end_to_end(headers);
    for name in BYTE_SELECTION_HEADERS {
        client_headers.remove(name);
    }
    for value in client_headers.values_mut() {
        value.set_sensitive(true);
    }
    client_headers
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn identity_headers_are_kept_and_range_headers_dropped() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("authorization", "Bearer x"),
            ("private-token", "y"),
            ("range", "bytes=0-1"),
            ("if-none-match", "*"),
            ("connection", "keep-alive"),
            ("darner-url", "z"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        let client_headers = client_headers(&headers);
        let names: Vec<_> = client_headers
            .keys()
            .map(header::HeaderName::as_str)
            .collect();
        assert_eq!(names, ["authorization", "private-token"]);
        assert!(client_headers.values().all(HeaderValue::is_sensitive));
    }
}
