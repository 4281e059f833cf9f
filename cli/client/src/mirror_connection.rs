//! The HTTP client with which every command reaches a mirror. The commands word its errors, because
//! their remedies differ.

use std::time::Duration;

use reqwest::{Certificate, Client, ClientBuilder, Method, RequestBuilder, Url};

use crate::http_clients;

pub const LOCAL_MIRROR: &str = "http://127.0.0.1:7420";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Clones share their connections.
#[derive(Debug, Clone)]
pub struct MirrorConnection {
    http: Client,
    via: Url,
}

impl MirrorConnection {
    /// `ca` is the only CA to trust, in PEM; without it the system's. Responses have no timeout
    /// unless `options` sets one.
    pub fn with_options(
        via: &Url,
        ca: Option<&str>,
        options: fn(ClientBuilder) -> ClientBuilder,
    ) -> reqwest::Result<Self> {
        let mut http = options(configured(http_clients::for_node(via.as_str())));
        if let Some(ca) = ca {
            http = http.tls_certs_only(Certificate::from_pem_bundle(ca.as_bytes())?);
        }
        Ok(Self {
            http: http.build()?,
            via: via.clone(),
        })
    }

    pub fn url(&self) -> &str {
        self.via.as_str().trim_end_matches('/')
    }

    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("{}{path}", self.url()))
    }

    /// `None` for a URL of another server.
    pub fn get_if_own(&self, url: &Url) -> Option<RequestBuilder> {
        (url.origin() == self.via.origin()).then(|| self.http.get(url.clone()))
    }
}

/// Also for the servers that a command reaches beside the mirror.
pub fn configured(http: ClientBuilder) -> ClientBuilder {
    http.user_agent(concat!("darner/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
}

/// The URL of a mirror, from a command line.
pub fn parse_mirror(text: &str) -> Result<Box<Url>, String> {
    let example = "a mirror's URL is like http://127.0.0.1:7420";
    let url: Url = text
        .parse()
        .map_err(|error| format!("{error}; {example}"))?;
    let plain = url.query().is_none() && url.fragment().is_none();
    if !matches!(url.scheme(), "http" | "https") || !url.has_host() || !plain {
        return Err(example.to_owned());
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err("credentials in a URL end up in logs; a mirror needs none".to_owned());
    }
    Ok(Box::new(url))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_mirror_urls_are_refused() {
        for text in [
            "",
            "127.0.0.1:7420",
            "ftp://x",
            "http://u:p@x",
            "http://x?a=b",
            "http://",
        ] {
            assert!(parse_mirror(text).is_err(), "{text:?}");
        }
    }
}
