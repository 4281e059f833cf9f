//! Limits routes to programs on this machine, and to callers with the token in the data directory.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use axum::Router;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::map_request;
use darner_mirror_listeners::ClientAddress;
use darner_proto_reports::pulls::TOKEN_FILE;
use http::Request;
use http::uri::Authority;
use url::Host;

use crate::refusal::TextRefusal;

/// The hash of the `Authorization` header with the token in the data directory. Hashes are compared
/// in constant time.
#[derive(Debug, Clone, Copy)]
pub struct OperatorToken(Option<blake3::Hash>);

impl OperatorToken {
    /// Writes a new token. A mirror starts on a full disk too, so that may fail.
    pub fn write(data_dir: &Path) -> Self {
        let path = data_dir.join(TOKEN_FILE);
        let token = write_token(&path).inspect_err(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot write the token; this node lists only public pulls until its next start");
        });
        let header = token.ok().map(|token| format!("Bearer {token}"));
        Self(header.map(|header| blake3::hash(header.as_bytes())))
    }

    pub fn is_in(self, request: &Parts) -> bool {
        let sent = request.headers.get(header::AUTHORIZATION);
        sent.is_some_and(|sent| Some(blake3::hash(sent.as_bytes())) == self.0)
    }

    /// Adds a layer that refuses a request which neither comes from this machine nor has the token.
    pub fn guard(self, routes: Router) -> Router {
        routes.route_layer(map_request(move |request: Request<Body>| async move {
            let (parts, body) = request.into_parts();
            self.admit(&parts)
                .map(|()| Request::from_parts(parts, body))
        }))
    }

    fn admit(self, request: &Parts) -> Result<(), TextRefusal> {
        let address = request
            .extensions
            .get::<ClientAddress>()
            .and_then(|address| address.0);
        let is_local = address.is_some_and(|address| address.to_canonical().is_loopback())
            && has_local_host_header(&request.headers);
        if is_local || self.is_in(request) {
            return Ok(());
        }
        let message = format!(
            "records are served at localhost, or with the bearer token in {TOKEN_FILE} in the data directory"
        );
        Err(TextRefusal::new(StatusCode::FORBIDDEN, message))
    }
}

fn write_token(path: &Path) -> io::Result<String> {
    let mut random = [0; 32];
    aws_lc_rs::rand::fill(&mut random).map_err(io::Error::other)?;
    let token = blake3::Hash::from(random).to_string();
    // An existing file would keep its mode.
    let _ = fs::remove_file(path);
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(token.as_bytes())?;
    Ok(token)
}

/// Whether the client used a local host name. The listener is on a loopback address if files are
/// served.
pub fn has_local_host_header(headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST).and_then(|host| {
        let host: Authority = host.to_str().ok()?.parse().ok()?;
        Host::parse(host.host()).ok()
    });
    match host {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.to_canonical().is_loopback(),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_rebinding_is_refused() {
        let request = |host: &str| {
            let host = (header::HOST, host.parse().unwrap());
            has_local_host_header(&HeaderMap::from_iter([host]))
        };
        for ours in [
            "localhost:5000",
            "LOCALHOST",
            "127.0.0.1:5000",
            "127.8.8.8",
            "[::1]:5000",
        ] {
            assert!(request(ours), "{ours}");
        }
        for other in [
            "evil.example:5000",
            "localhost.evil.example",
            "10.0.0.1",
            "[2001:db8::1]",
            "",
        ] {
            assert!(!request(other), "{other}");
        }
        assert!(!has_local_host_header(&HeaderMap::new()));
    }
}
