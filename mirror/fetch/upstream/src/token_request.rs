//! Requests one token from a token service.

use std::time::Duration;

use darner_mirror_limits::upstream::MAX_REPLY;
use darner_service::secret::Secret;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method};
use reqwest::Request;
use serde::Deserialize;
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use url::Url;

use crate::Access;
use crate::body::UpstreamBody;
use crate::challenge::TokenService;
use crate::credentials::RegistryCredential;
use crate::error::UpstreamFault;
use crate::health::TrafficEvent;
use crate::metrics::UpstreamRequestKind;
use crate::sign_in::SignedIn;
use crate::transport::RegistryTransport;

/// The token specification's own default and minimum.
const DEFAULT_LIFE: Duration = Duration::from_secs(60);
/// Caps a token's lifetime, because access can be revoked.
pub(super) const MAX_LIFE: Duration = Duration::from_secs(3600);
/// A token is dropped up to this long before it expires, so that it does not expire in transit.
const MAX_MARGIN: Duration = Duration::from_secs(30);

/// Fetches a token, for a repository if one is given. `account` selects the rate limit; it is
/// `None` for a client's login.
///
/// Podman sends a password with `GET`, and containerd with `POST`. A service may know only one of
/// them, so both are tried.
pub(super) async fn fetch(
    transport: &RegistryTransport,
    repository: Option<&str>,
    account: Option<Access>,
    service: &TokenService,
    login: Option<RegistryCredential>,
) -> Result<SignedIn, UpstreamFault> {
    let url = &service.url;
    // A client's login goes where the client itself would send it, but never in plain text from a
    // registry with TLS.
    let is_of_client = account.is_none() || transport.setup.is_of_user;
    let takes_login = service.is_own || is_of_client && transport.origin.may_use_scheme_of(url);
    if login.is_some() && !takes_login {
        return Err(UpstreamFault::Realm(url.origin().ascii_serialization()));
    }
    let parameters = parameters(service, repository);
    let with_password = |username: &str, password: &Secret| {
        let mut request = query(url, &parameters);
        request
            .headers_mut()
            .insert(AUTHORIZATION, transport.basic(username, password)?);
        Ok::<_, UpstreamFault>(request)
    };
    let (first, second) = match &login {
        Some(RegistryCredential::Identity(token)) => (
            post(
                url,
                &parameters,
                "refresh_token",
                &[("refresh_token", token.reveal())],
            ),
            Some(with_password("", token)?),
        ),
        Some(RegistryCredential::Password { username, password }) => {
            let fields = [
                ("username", username.as_str()),
                ("password", password.reveal()),
            ];
            (
                with_password(username, password)?,
                Some(post(url, &parameters, "password", &fields)),
            )
        }
        Some(RegistryCredential::Bearer(_)) | None => (query(url, &parameters), None),
    };
    let labels = (UpstreamRequestKind::Token, account);
    let mut response = Box::pin(transport.exchange(first, labels)).await?;
    // A 401 is not repeated, since a second wrong password could lock the account. The operator's
    // 400 is final too: some services answer an unknown form with an anonymous token.
    let status = response.status().as_u16();
    if let Some(second) =
        second.filter(|_| matches!(status, 404 | 405) || status == 400 && is_of_client)
    {
        let other = Box::pin(transport.exchange(second, labels)).await?;
        if other.status().is_success() || status != 400 {
            response = other;
        }
    }
    if !response.status().is_success() {
        return Err(UpstreamFault::Status(response.status()));
    }
    transport.traffic.record(TrafficEvent::TokenServed);
    issued(transport, response).await
}

/// The scope is that of the challenge, or else the repository.
fn parameters(service: &TokenService, repository: Option<&str>) -> Vec<(&'static str, String)> {
    let scope = service.scope.clone().or_else(|| repository.map(pull_scope));
    let all = [("scope", scope), ("service", service.service.clone())];
    let given = all
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)));
    given.collect()
}

/// Where the challenge in `refusal` sends a client without credentials. This is for commands that
/// pull from a mirror, and so send their requests themselves.
pub fn anonymous_token_url(refusal: &HeaderMap, repository: Option<&str>) -> Option<Url> {
    let service = TokenService::for_anonymous(refusal)?;
    Some(
        query(&service.url, &parameters(&service, repository))
            .url()
            .clone(),
    )
}

/// The `Authorization` header for the token in a token service's response.
pub fn issued_token(json: &[u8]) -> Option<HeaderValue> {
    read(json).ok().map(|(header, _)| header)
}

/// Reads the token in a successful response.
pub(super) async fn issued(
    transport: &RegistryTransport,
    response: reqwest::Response,
) -> Result<SignedIn, UpstreamFault> {
    let received = transport.counts.bytes(UpstreamRequestKind::Token);
    let body = UpstreamBody::new(response, received, CancellationToken::new(), None);
    let (header, life) = read(&body.document(MAX_REPLY).await?)?;
    Ok(SignedIn { header, life })
}

pub(super) fn pull_scope(repository: &str) -> String {
    format!("repository:{repository}:pull")
}

/// Which repository a URL is about.
pub(super) fn repository_at(url: &Url) -> Option<&str> {
    let (_, path) = url.path().split_once("/v2/")?;
    let parts = ["/manifests/", "/blobs/", "/tags/", "/referrers/"];
    parts
        .iter()
        .find_map(|part| Some(path.rsplit_once(part)?.0))
}

/// A token request by the distribution token specification.
pub(super) fn query(service_url: &Url, parameters: &[(&str, String)]) -> Request {
    let mut url = service_url.clone();
    for (name, value) in parameters {
        // A challenge separates its scopes with spaces, and a query repeats the parameter.
        let values = value.split(|letter| letter == ' ' && *name == "scope");
        url.query_pairs_mut()
            .extend_pairs(values.map(|value| (name, value)));
    }
    Request::new(Method::GET, url)
}

/// An OAuth 2 token request.
fn post(
    service_url: &Url,
    parameters: &[(&str, String)],
    grant_type: &str,
    login: &[(&str, &str)],
) -> Request {
    let form = url::form_urlencoded::Serializer::new(String::new())
        .append_pair("grant_type", grant_type)
        .append_pair("client_id", "darner")
        .extend_pairs(login)
        .extend_pairs(parameters)
        .finish();
    let mut request = Request::new(Method::POST, service_url.clone());
    let kind = HeaderValue::from_static("application/x-www-form-urlencoded");
    request.headers_mut().insert(CONTENT_TYPE, kind);
    *request.body_mut() = Some(form.into());
    request
}

pub(super) fn bearer(token: &str) -> Result<HeaderValue, UpstreamFault> {
    let header = HeaderValue::try_from(format!("Bearer {token}"));
    let mut header = header.map_err(|_| UpstreamFault::NoToken("its token fits into no header"))?;
    header.set_sensitive(true);
    Ok(header)
}

/// The token service's response. It has no `Debug`, so that the token cannot be logged.
#[derive(Deserialize)]
struct TokenServiceReply {
    token: Option<String>,
    access_token: Option<String>,
    expires_in: Option<Value>,
}

/// The token in a token service's answer, and for how long it is used.
fn read(json: &[u8]) -> Result<(HeaderValue, Duration), UpstreamFault> {
    // Drop the parser's error: it may quote the token.
    let reply: TokenServiceReply = serde_json::from_slice(json)
        .map_err(|_| UpstreamFault::NoToken("not the JSON of the token specification"))?;
    let token = reply.token.filter(|token| !token.is_empty());
    let token = token
        .or(reply.access_token)
        .ok_or(UpstreamFault::NoToken("it has no token in it"))?;
    let seconds = reply.expires_in.as_ref().and_then(seconds);
    // Like other clients, use the minimum if the lifetime is invalid or too short.
    let life = seconds
        .unwrap_or(DEFAULT_LIFE)
        .clamp(DEFAULT_LIFE, MAX_LIFE);
    Ok((bearer(&token)?, life - MAX_MARGIN.min(life / 4)))
}

/// Parses seconds from an integer, a float or a string: token services send all three.
fn seconds(written: &Value) -> Option<Duration> {
    let number = written.as_f64().or_else(|| written.as_str()?.parse().ok());
    Duration::try_from_secs_f64(number?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutated_tokens_are_not_quoted_in_errors() {
        let good = [
            &br#"{"token":"canary","expires_in":300,"issued_at":"2026-01-01T00:00:00Z"}"#[..],
            br#"{"access_token":"canary","refresh_token":"canary"}"#,
        ];
        darner_mutate::each("token-responses", &good, |bytes| match read(bytes) {
            Ok((header, life)) => assert!(life <= MAX_LIFE && header.is_sensitive()),
            Err(fault) => assert!(!format!("{fault} {fault:?}").contains("canary")),
        });
    }

    #[test]
    fn the_life_of_a_token_is_read_as_clients_read_it() {
        for (written, seconds) in [
            ("300", 270),
            ("\"300\"", 270),
            ("300.5", 270),
            ("7200", 3570),
            ("1e99", 45),
            ("0", 45),
            ("-1", 45),
            ("null", 45),
            ("\"soon\"", 45),
            ("[]", 45),
        ] {
            let reply = format!(r#"{{"token":"t","expires_in":{written}}}"#);
            let (_, life) = read(reply.as_bytes()).unwrap();
            assert_eq!(life.as_secs(), seconds, "{written}");
        }
    }

    #[test]
    fn a_challenge_leads_an_anonymous_client_only_to_a_web_server() {
        let url_of = |challenge: &[u8]| {
            let value = HeaderValue::from_bytes(challenge).ok()?;
            let refusal = HeaderMap::from_iter([(http::header::WWW_AUTHENTICATE, value)]);
            anonymous_token_url(&refusal, Some("a")).map(String::from)
        };
        let both =
            r#"Basic realm="r", bearer realm="https://a.test/t?k=v",service="s",scope="x y""#;
        for (challenge, expected) in [
            (both, Some("https://a.test/t?k=v&scope=x&scope=y&service=s")),
            (
                r#"Bearer realm="http://a.test/t""#,
                Some("http://a.test/t?scope=repository%3Aa%3Apull"),
            ),
            (r#"Bearer realm="file:///t""#, None),
            (r#"Basic realm="https://a.test""#, None),
        ] {
            assert_eq!(url_of(challenge.as_bytes()).as_deref(), expected);
        }
        darner_mutate::each("command-challenges", &[both.as_bytes()], |bytes| {
            assert!(url_of(bytes).is_none_or(|url| url.starts_with("http")));
        });
    }

    #[test]
    fn a_url_says_which_repository_it_is_about() {
        for (url, repository) in [
            ("https://r.example/v2/a/b/manifests/v1", Some("a/b")),
            ("https://r.example/x/v2/a/blobs/sha256:0", Some("a")),
            ("https://r.example/v2/", None),
            ("https://r.example/bucket/x", None),
        ] {
            let url = url.parse().unwrap();
            assert_eq!(repository_at(&url), repository, "{url}");
        }
    }
}
