//! Gives each range of a large blob a TCP connection of its own.
//!
//! With HTTP/2 all requests to a host share one connection, and with it the limit that an object
//! store sets for each. So large blobs are read with HTTP/1.1. All other requests keep HTTP/2,
//! which saves them a handshake.

use http::StatusCode;
use reqwest::{ClientBuilder, Response};
use rustls::ClientConfig;
use url::Url;

use super::connect::DialingClient;
use super::error::{UpstreamFault, caused_by};

/// What a client offers in its TLS handshakes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HttpVersions {
    Any,
    Http1,
}

impl HttpVersions {
    /// Without TLS, every client speaks HTTP/1.1.
    pub(super) fn for_request(url: &Url, is_large: bool) -> Self {
        if is_large && url.scheme() == "https" {
            Self::Http1
        } else {
            Self::Any
        }
    }

    /// The client from `get`, with a fallback for servers that speak only HTTP/2.
    pub(super) fn client(
        self,
        get: impl Fn(Self) -> Result<DialingClient, UpstreamFault>,
    ) -> Result<DialingClient, UpstreamFault> {
        match self {
            Self::Any => get(self),
            Self::Http1 => Ok(get(self)?.with_http2_fallback(get(Self::Any)?)),
        }
    }

    pub(super) fn restrict(self, builder: ClientBuilder) -> ClientBuilder {
        match self {
            Self::Any => builder,
            Self::Http1 => builder.http1_only(),
        }
    }

    /// The HTTP library leaves a ready TLS configuration as it is.
    pub(super) fn offer(self, mut tls: ClientConfig) -> ClientConfig {
        tls.alpn_protocols = match self {
            Self::Any => vec![b"h2".to_vec(), b"http/1.1".to_vec()],
            Self::Http1 => vec![b"http/1.1".to_vec()],
        };
        tls
    }
}

/// Whether the server may lack HTTP/1.1. Such servers end the handshake, hang up, send frames of
/// HTTP/2, or say so.
pub(super) fn may_need_http2(answer: &reqwest::Result<Response>) -> bool {
    match answer {
        Ok(response) => matches!(
            response.status(),
            StatusCode::UPGRADE_REQUIRED | StatusCode::HTTP_VERSION_NOT_SUPPORTED
        ),
        Err(error) if error.is_connect() => caused_by(error).is_some_and(is_of_tls),
        Err(error) => !error.is_timeout(),
    }
}

/// `source` skips the error that an I/O error wraps.
fn is_of_tls(error: &std::io::Error) -> bool {
    error.get_ref().is_some_and(|inner| {
        inner.is::<rustls::Error>() || inner.downcast_ref().is_some_and(is_of_tls)
    })
}
