//! Decides which challenge a 401 carries, and repeats a registry's challenge without a request to
//! it.
//!
//! A client on this machine is sent to [the mirror's token service](crate::logins) in place of the
//! registry's. The registry's own challenge remains for passwords, for a client that has brought
//! the registry's token, and if the mirror cannot connect to the token service.
//!
//! Clients on other machines and those of the proxy get the registry's challenge too. The mirror
//! could not help them in an outage of the token service, so it fetches a token first if it may
//! hold the image. A demand for a password (Basic) is passed on only where other machines cannot
//! read the connection.
//!
//! While the registry is unreachable, the mirror still demands passwords and its own tokens, so
//! that clients can use their grants.
//!
//! BuildKit gets public images without a challenge, unless `[registry] logins` lists their
//! registry, so that Buildx in a CI container can use the mirror.

use std::net::IpAddr;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Response, StatusCode, Version, header};
use darner_mirror_content::ResolveError;
use darner_mirror_middleware::respond::Reply;
use darner_mirror_upstream::UpstreamRefusal;
use darner_proto::id::parse_address;
use darner_proto::name::{RegistryName, Repository};
use darner_proto::peer::{FailureCause, RegistryOutage};
use darner_proto::timeouts;
use darner_service_identity::PeerCaller;
use tokio::time::{Instant, timeout_at};

use crate::RegistryFront;
use crate::call::{RegistryCall, agent_of};
use crate::logins::{SentLogin, TOKEN_PATH};
use crate::refusal::RegistryRefusal;

const SERVICE: &str = "darner";
const NO_ACCESS: &str = "insufficient_scope";
/// A reverse proxy sends one of these, or speaks HTTP/1.0 as nginx does.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "via"];

impl RegistryFront {
    /// Whether the client is on this machine, so that its password and the mirror's realm stay
    /// there.
    pub(crate) fn issues_tokens_to(&self, parts: &Parts) -> bool {
        // Docker's classic image store comes to 0.0.0.0, which Linux connects to loopback.
        let is_loopback = |host: Authority| {
            let address = host.host().trim_matches(['[', ']']).parse();
            ["localhost", "0.0.0.0"].contains(&host.host())
                || address.is_ok_and(|it: IpAddr| it.is_loopback())
        };
        let host = parts.headers.get(header::HOST);
        self.is_loopback_listener
            && host.is_some_and(|host| Authority::try_from(host.as_bytes()).is_ok_and(is_loopback))
            && parts.version > Version::HTTP_10
            && !PROXY_HEADERS
                .iter()
                .any(|name| parts.headers.contains_key(*name))
    }

    /// Whether the client is BuildKit, without a login for the mirror. It has Buildx fetch its
    /// tokens, and in a CI container the mirror's loopback address is another host's.
    pub(crate) fn avoids_challenges(&self, call: &RegistryCall<'_>) -> bool {
        call.issues_tokens
            && call.agent().contains("buildkit/")
            && !self.logins.is_stored_for(&call.request.repository.registry)
    }

    /// Sets the challenge of a 401.
    pub(crate) async fn set_challenge(
        &self,
        parts: &Parts,
        call: &RegistryCall<'_>,
        response: &mut Response<Body>,
    ) {
        let (repository, headers) = (&call.request.repository, response.headers_mut());
        if let Some(login) = call.sent.login() {
            self.content.logins().forget(repository, login).await;
        }
        if !call.issues_tokens || matches!(call.sent, SentLogin::ForRegistry) {
            return;
        }
        let of_registry = UpstreamRefusal {
            challenges: headers
                .get_all(header::WWW_AUTHENTICATE)
                .iter()
                .cloned()
                .collect(),
            ..UpstreamRefusal::of_status(StatusCode::UNAUTHORIZED)
        };
        if !of_registry.challenges.is_empty() && !of_registry.demands_token() {
            return;
        }
        let deadline = call
            .deadline()
            .min(Instant::now() + timeouts::SLOW_REGISTRY);
        if let Some(upstream) = self.upstreams.get(&repository.registry)
            && let Ok(true) = timeout_at(
                deadline,
                upstream.leaves_token_to_client(&repository.name, headers),
            )
            .await
        {
            self.upstreams.report_refusal(&upstream, true);
            return;
        }
        let error = error_for(call.sent, &of_registry.challenges);
        if let Some(own) = for_repository(parts, repository, error) {
            headers.insert(header::WWW_AUTHENTICATE, own);
        }
    }

    /// Remembers how a registry demands credentials.
    pub(crate) fn record_challenge(&self, registry: &RegistryName, refusal: &UpstreamRefusal) {
        let Some(challenges) = self.content.challenges() else {
            return;
        };
        for challenge in &refusal.challenges {
            challenges.record(registry, challenge);
        }
    }

    /// What the registry would answer a client without credentials, if that is known.
    pub(crate) async fn known_challenge(&self, call: &RegistryCall<'_>) -> Option<Reply> {
        let repository = &call.request.repository;
        let upstream = self.upstreams.get(&repository.registry)?;
        if call.headers.contains_key(header::AUTHORIZATION) {
            return None;
        }
        let (challenge, demands_token) = upstream.last_challenge(&repository.name).await?;
        // A registry with passwords may have open manifests beside private ones.
        let stands = if demands_token {
            call.issues_tokens || challenge.demands_token()
        } else {
            call.is_blob()
        };
        stands.then(|| self.pass_refusal(call, challenge).ok())?
    }

    /// A challenge that serves a client without credentials better than the refusal for `error`.
    pub(crate) async fn challenge_in_place_of(
        &self,
        call: &RegistryCall<'_>,
        error: &ResolveError,
    ) -> Option<Reply> {
        let is_missing = match error {
            ResolveError::Unavailable(failure)
                if failure.cause.outage() == Some(RegistryOutage::Down)
                    || failure.cause == FailureCause::Pending =>
            {
                return self.challenge_in_outage(call);
            }
            ResolveError::Refused(refusal) => refusal.is_not_found(),
            error => matches!(error, ResolveError::NotFound),
        };
        // When its login was refused for a digest, containerd tries that digest as a blob. A 404
        // would hide the refusal.
        if is_missing && call.is_blob() && call.is_head() && matches!(call.sent, SentLogin::Nothing)
        {
            return self.known_challenge(call).await;
        }
        None
    }

    /// After the registry has failed a request, has the client send the credentials for which it
    /// may have a grant.
    fn challenge_in_outage(&self, call: &RegistryCall<'_>) -> Option<Reply> {
        let repository = &call.request.repository;
        let may_ask = self.is_confidential && matches!(call.sent, SentLogin::Nothing);
        if !may_ask {
            return None;
        }
        let for_password = self.content.challenges()?.of(&repository.registry);
        if for_password.is_none()
            && !(call.issues_tokens && self.content.logins().has_any(repository))
        {
            return None;
        }
        let message = "the registry is unreachable or failing, and usually demands a password";
        let mut reply = RegistryRefusal::unauthorized(message).into_reply();
        let challenge = for_password.map(|challenge| (header::WWW_AUTHENTICATE, challenge));
        reply.response.headers_mut().extend(challenge);
        Some(reply)
    }
}

/// The challenge's `error`, which containerd prints. With one it fetches one new token, and without
/// it sends the same five more times.
fn error_for(sent: &SentLogin, of_registry: &[HeaderValue]) -> Option<&'static str> {
    let lacks_access = |one: &HeaderValue| one.to_str().is_ok_and(|text| text.contains(NO_ACCESS));
    Some(match sent {
        SentLogin::Nothing | SentLogin::ForRegistry => return None,
        SentLogin::ForMirror(login)
            if login.account().is_none() || of_registry.iter().any(lacks_access) =>
        {
            NO_ACCESS
        }
        SentLogin::ForMirror(_) if of_registry.is_empty() => {
            "the registry refuses this login (401 Unauthorized)"
        }
        SentLogin::ForMirror(_) | SentLogin::Invalid => "invalid_token",
    })
}

/// A challenge that a client follows once, and then reports as a failed login with `text`. BuildKit
/// stops only at [`NO_ACCESS`].
pub(crate) fn final_challenge(
    parts: &Parts,
    repository: &Repository,
    text: &str,
) -> Option<HeaderValue> {
    let text = text.replace(['"', '\\'], "'");
    for_repository(parts, repository, Some(&format!("{NO_ACCESS}: {text}")))
}

fn for_repository(
    parts: &Parts,
    repository: &Repository,
    error: Option<&str>,
) -> Option<HeaderValue> {
    let error = error.map_or(String::new(), |error| format!(r#",error="{error}""#));
    let path = format!("{TOKEN_PATH}/{}", repository.registry.to_path());
    let more = format!(r#",scope="repository:{}:pull"{error}"#, repository.name);
    own_challenge(parts, &path, &more)
}

/// The response to a ping that makes a client send what it has stored for the mirror's address.
pub(crate) fn for_stored_login(parts: &Parts) -> Response<Body> {
    let message = "this mirror demands a token, which it issues to every client";
    let mut response = RegistryRefusal::unauthorized(message).into_response();
    let challenge = own_challenge(parts, TOKEN_PATH, "");
    response
        .headers_mut()
        .extend(challenge.map(|it| (header::WWW_AUTHENTICATE, it)));
    response
}

/// The response to a token that is not valid. Only `[registry] logins` gives one to a client on
/// another machine.
pub(crate) fn for_new_token(parts: &Parts, issues_tokens: bool) -> Response<Body> {
    if !issues_tokens {
        return for_stored_login(parts);
    }
    RegistryRefusal::unauthorized("the token has expired, or is for another registry")
        .into_response()
}

/// Demands a token from `path` at the host by which the client has reached this mirror. `more` has
/// further parameters.
fn own_challenge(parts: &Parts, path: &str, more: &str) -> Option<HeaderValue> {
    let host = parts.headers.get(header::HOST)?.to_str().ok()?;
    // The port may be missing.
    parse_address(host.to_owned())
        .or_else(|_| parse_address(format!("{host}:1")))
        .ok()?;
    // With containerd's image store, Docker fetches tokens without the CA of `hosts.toml`. It sends
    // a mirror no credentials.
    let agent = agent_of(&parts.headers);
    let scheme = if agent.starts_with("docker/") && agent.contains(" containerd-client/") {
        "http"
    } else {
        PeerCaller::scheme_of(&parts.extensions)
    };
    let text = format!(r#"Bearer realm="{scheme}://{host}{path}",service="{SERVICE}"{more}"#);
    text.try_into().ok()
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    #[test]
    fn the_realm_is_the_address_that_the_client_has_used() {
        let at = |host| Request::get("/v2/").header(header::HOST, host);
        let of = |request: axum::http::request::Builder| {
            own_challenge(&request.body(()).unwrap().into_parts().0, "/token", "")
        };
        let expected = |url: &str| format!(r#"Bearer realm="{url}/token",service="darner""#);
        assert_eq!(
            of(at("127.0.0.1:7420")).unwrap(),
            expected("http://127.0.0.1:7420")
        );
        let secured = at("[::1]").extension(PeerCaller::Anonymous);
        assert_eq!(of(secured).unwrap(), expected("https://[::1]"));
        for (store, scheme) in [(" containerd-client/2.1.9", "http"), ("", "https")] {
            let agent = format!("docker/28.5.2 go/go1.25.1{store} storage-driver/overlayfs");
            let docker = at("[::1]").header(header::USER_AGENT, agent);
            let realm = of(docker.extension(PeerCaller::Anonymous)).unwrap();
            assert_eq!(realm, expected(&format!("{scheme}://[::1]")));
        }
        for host in ["a\"b", "evil.test/x", "a b"] {
            assert_eq!(of(at(host)), None, "{host}");
        }
    }
}
