//! Access to the upstream registry: open, with a password, or with a token that the same host
//! issues.

use std::net::SocketAddr;

use darner_mock::{MockRequest, MockResponse};

/// The credentials that a request needs.
#[derive(Debug, Clone, Default)]
pub enum TestUpstreamAuth {
    #[default]
    Open,
    /// This `Authorization` header. The challenge is `Basic`.
    Basic(String),
    /// A token from this host's `/token`, which requires this `Authorization` header, or nothing
    /// for `None`.
    Bearer(Option<String>),
    /// Repositories, each with a token that no server issues.
    Tokens(Vec<(String, String)>),
}

/// The token that `/token` issues.
pub const TOKEN: &str = "token-that-no-log-may-show";

impl TestUpstreamAuth {
    /// The answer to a request that is not forwarded to the registry.
    pub(super) fn answer(
        &self,
        request: &MockRequest,
        own_address: SocketAddr,
    ) -> Option<MockResponse> {
        let authorization = request.headers.get("authorization");
        let authorization = authorization.and_then(|value| value.to_str().ok());
        match self {
            Self::Open => None,
            Self::Basic(expected) if authorization == Some(expected) => None,
            Self::Basic(_) => Some(challenge("Basic realm=\"upstream\"".to_owned())),
            Self::Bearer(expected) if request.path == "/token" => {
                let granted = expected.is_none() || authorization == expected.as_deref();
                Some(token(granted))
            }
            Self::Bearer(_) if authorization == Some(&format!("Bearer {TOKEN}")) => None,
            Self::Tokens(tokens) if grants_access(tokens, &request.path, authorization) => None,
            Self::Bearer(_) | Self::Tokens(_) => Some(challenge(format!(
                "Bearer realm=\"http://{own_address}/token\",service=\"upstream\",scope=\"{}\"",
                scope(&request.path)
            ))),
        }
    }
}

fn grants_access(tokens: &[(String, String)], path: &str, authorization: Option<&str>) -> bool {
    let token = authorization.and_then(|authorization| authorization.strip_prefix("Bearer "));
    tokens.iter().any(|(repository, expected)| {
        path.starts_with(&format!("/v2/{repository}/")) && token == Some(expected)
    })
}

fn scope(path: &str) -> String {
    let name = path.trim_start_matches("/v2/");
    let end = name.find("/manifests/").or_else(|| name.find("/blobs/"));
    format!("repository:{}:pull", &name[..end.unwrap_or(name.len())])
}

fn challenge(challenge: String) -> MockResponse {
    MockResponse::refusal(401).with("www-authenticate", challenge)
}

fn token(granted: bool) -> MockResponse {
    if !granted {
        return MockResponse::refusal(401);
    }
    let body = format!(r#"{{"token":"{TOKEN}","expires_in":300}}"#);
    MockResponse::typed(200, "application/json", body)
}
