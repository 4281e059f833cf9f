//! Mock registries that demand tokens, as Docker Hub does, and have every kind of outage.
//!
//! While they work, they also give clients the responses of an outage, for the [`PROVOKING`]
//! repositories and a malformed token. They know a mirror by the name of its process, so that they
//! can fail for it while they work for its runtime.

use std::collections::{HashMap, HashSet};
use std::io;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use darner_mock::{InjectedFault, MockRequest, MockResponse, RegistryContent};
use futures_util::future::BoxFuture;
use http::header::{CONTENT_LENGTH, HOST};
use http::{HeaderValue, Request, Response, StatusCode};
use parking_lot::Mutex;
use rustls::CertificateError;
use tokio::time::sleep;

use crate::event::{
    Access, DrawnRepository, FOREIGN, Login, Member, Outage, OutageKind, REGISTRIES, RouteFault,
};
use crate::simulation::{OutsideServers, host_name};

const HOSTS: [&str; 3] = [REGISTRIES[0], REGISTRIES[1], FOREIGN];
/// Comes before a registry's name in the name of its cache.
pub(super) const CACHE_PREFIX: &str = "cache.";
const MEMBER_TOKEN: &str = "token-of-a-member";
const STRANGER_TOKEN: &str = "token-of-a-stranger";
const ANONYMOUS_TOKEN: &str = "token-without-an-account";
const MALFORMED_TOKEN: &str = "malformed";
/// Two deleted projects, which get Harbor's empty challenge, and a repository that always gets 500.
pub(super) const PROVOKING: [&str; 3] = ["deleted-1/app", "deleted-2/app", BROKEN];
const BROKEN: &str = "broken/app";
const TOKEN_PATH: &str = "/token";
/// The time of a request to a registry in the same region.
const LATENCY: Duration = Duration::from_millis(2);

/// In the order of [`HOSTS`].
#[derive(Default)]
pub(super) struct Registries {
    contents: [RegistryContent; 3],
    states: Mutex<[FailingState; 3]>,
    route_faults: Mutex<HashMap<String, RouteFault>>,
    /// An outage, and the number of requests that are answered before it.
    coming: Mutex<Option<(Outage, usize)>>,
}

#[derive(Default)]
struct FailingState {
    private: HashSet<String>,
    outage: Option<OutageKind>,
    requests: Vec<MockRequest>,
}

impl Login {
    /// The `Authorization` header for a token service.
    pub(super) fn credentials(self) -> Option<String> {
        let basic = || format!("Basic {}", STANDARD.encode(format!("{self:?}:password")));
        (self != Self::Anonymous).then(basic)
    }
}

fn token_for(request: &MockRequest) -> &'static str {
    let tokens = [
        (Login::Member, MEMBER_TOKEN),
        (Login::Stranger, STRANGER_TOKEN),
        (Login::Malformed, MALFORMED_TOKEN),
    ];
    let sent = Some(request.header("authorization"));
    let found = tokens
        .iter()
        .find(|it| it.0.credentials().as_deref() == sent);
    found.map_or(ANONYMOUS_TOKEN, |it| it.1)
}

fn position(registry: &str) -> Option<usize> {
    HOSTS.iter().position(|it| *it == registry)
}

fn position_of(repository: DrawnRepository) -> usize {
    position(repository.registry).expect("a repository is in one of the registries")
}

impl Registries {
    /// Creates the repository if it is new.
    pub(super) fn content(&self, repository: DrawnRepository) -> &RegistryContent {
        if repository.access != Access::Public {
            self.make_private(repository);
        }
        &self.contents[position_of(repository)]
    }

    pub(super) fn foreign_content(&self) -> &RegistryContent {
        &self.contents[REGISTRIES.len()]
    }

    pub(super) fn cut_route(&self, member: Member, fault: RouteFault) {
        self.route_faults.lock().insert(member.to_string(), fault);
    }

    pub(super) fn restore_route(&self, member: Member) {
        self.route_faults.lock().remove(&member.to_string());
    }

    pub(super) fn make_private(&self, repository: DrawnRepository) {
        let state = &mut self.states.lock()[position_of(repository)];
        state.private.insert(repository.name());
    }

    /// The requests since [`Registries::forget_requests`], without those that only fetch a
    /// challenge.
    pub(super) fn requests_about(&self, repository: DrawnRepository) -> Vec<MockRequest> {
        let (states, name) = (self.states.lock(), repository.name());
        let requests = states[position_of(repository)]
            .requests
            .iter()
            .filter(|it| {
                repository_of(it) == Some(&name) && !it.header("authorization").is_empty()
            });
        requests.cloned().collect()
    }

    /// The number of probes among those requests. Only a probe wants a token without a scope.
    pub(super) fn probes(&self, registry: &str) -> usize {
        let states = self.states.lock();
        let requests = position(registry)
            .into_iter()
            .flat_map(|it| &states[it].requests);
        requests
            .filter(|it| it.path == TOKEN_PATH && !it.query.contains("scope"))
            .count()
    }

    /// Returns how many there were.
    pub(super) fn forget_requests(&self) -> usize {
        let mut states = self.states.lock();
        let forget = |state: &mut FailingState| std::mem::take(&mut state.requests).len();
        states.iter_mut().map(forget).sum()
    }

    /// A request that already hangs is never answered.
    pub(super) fn set_outage(&self, outage: Option<Outage>) {
        *self.coming.lock() = None;
        for (position, state) in self.states.lock().iter_mut().enumerate() {
            state.outage = outage.and_then(|kinds| kinds.get(position).copied());
        }
    }

    pub(super) async fn fail_for(&self, time: Duration, outage: Outage) {
        self.set_outage(Some(outage));
        sleep(time).await;
        self.set_outage(None);
    }

    pub(super) fn fail_after(&self, requests: usize, outage: Outage) {
        *self.coming.lock() = Some((outage, requests));
    }

    fn receive(&self, request: Request<Bytes>) -> io::Result<MockResponse> {
        let for_this_member = match self.route_faults.lock().get(&host_name()) {
            None => None,
            Some(RouteFault::Unreachable) => return Err(io::ErrorKind::HostUnreachable.into()),
            Some(RouteFault::Refused) => Some(OutageKind::RefusesConnections),
            Some(RouteFault::Forbidden) => Some(OutageKind::RefusesAddresses),
            Some(RouteFault::Limited) => Some(OutageKind::Limits),
            Some(RouteFault::FailingCache) => Some(OutageKind::Unavailable),
            Some(RouteFault::HangingCache) => Some(OutageKind::Hangs),
        };
        let coming = *self.coming.lock();
        match coming {
            Some((outage, 0)) => self.set_outage(Some(outage)),
            Some((outage, left)) => self.fail_after(left - 1, outage),
            None => {}
        }
        let (mut head, body) = request.into_parts();
        let host = head.uri.host().unwrap_or_default();
        let registry = host.strip_prefix(CACHE_PREFIX).unwrap_or(host);
        let position = position(registry).ok_or(io::ErrorKind::HostUnreachable)?;
        let state = &mut self.states.lock()[position];
        let outage = for_this_member.or(state.outage);
        let invalid = |error| Err(io::Error::other(rustls::Error::InvalidCertificate(error)));
        match outage {
            Some(OutageKind::RefusesConnections) => {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            Some(OutageKind::ExpiredCertificate) => return invalid(CertificateError::Expired),
            Some(OutageKind::UntrustedCertificate) => {
                return invalid(CertificateError::UnknownIssuer);
            }
            _ => {}
        }
        head.headers
            .insert(HOST, HeaderValue::from_static(HOSTS[position]));
        let request = MockRequest {
            method: head.method,
            path: head.uri.path().to_owned(),
            query: head.uri.query().unwrap_or_default().to_owned(),
            headers: head.headers,
            body,
            before: state.requests.len(),
        };
        let mut response = state.respond(&self.contents[position], &request, outage);
        match outage {
            Some(OutageKind::Slow(delay)) => response.after = delay,
            Some(OutageKind::SlowManifests(delay))
                if request.is_manifest() && state.admits(&request) =>
            {
                response.after = delay;
            }
            _ => {}
        }
        let length = response.body.len().into();
        response.headers.entry(CONTENT_LENGTH).or_insert(length);
        if request.is_head() {
            response.body.clear();
        }
        tracing::debug!(host, method = %request.method, request.path, response.status, ?response.after);
        state.requests.push(request);
        Ok(response)
    }
}

impl OutsideServers for Registries {
    fn respond(&self, request: Request<Bytes>) -> BoxFuture<'_, io::Result<Response<Bytes>>> {
        Box::pin(async move {
            let mock = self.receive(request)?;
            sleep(mock.after.max(LATENCY)).await;
            let mut response = Response::new(mock.body);
            *response.status_mut() = StatusCode::from_u16(mock.status).map_err(io::Error::other)?;
            *response.headers_mut() = mock.headers;
            Ok(response)
        })
    }
}

impl FailingState {
    fn respond(
        &self,
        content: &RegistryContent,
        request: &MockRequest,
        outage: Option<OutageKind>,
    ) -> MockResponse {
        let silence = || MockResponse::new(200, "").with_fault(Some(InjectedFault::Silent));
        let empty_challenge = || MockResponse::refusal(401).with("www-authenticate", "");
        let token = request.header("authorization").strip_prefix("Bearer ");
        let repository = repository_of(request).filter(|_| token.is_some());
        match (
            outage.filter(|it| !it.is_slow()),
            request.path == TOKEN_PATH,
        ) {
            (Some(OutageKind::RefusesAddresses), _) => {
                MockResponse::typed(403, "text/html", "Forbidden")
            }
            (Some(OutageKind::Unavailable | OutageKind::RefusesConnections), _)
            | (Some(OutageKind::TokenServiceFails), true) => MockResponse::refusal(503),
            (Some(OutageKind::Hangs), _) | (Some(OutageKind::TokenServiceHangs), true) => silence(),
            (Some(OutageKind::NoRoute), _) => {
                MockResponse::typed(404, "text/plain", "404 page not found\n")
            }
            (_, true) => {
                let token = format!(r#"{{"token":"{}","expires_in":300}}"#, token_for(request));
                MockResponse::typed(200, "application/json", token)
            }
            (Some(OutageKind::RepositoriesHang), false) if repository_of(request).is_some() => {
                silence()
            }
            (Some(OutageKind::DatabaseFails), false) if repository.is_some() => empty_challenge(),
            (Some(OutageKind::StorageFails), false)
                if repository.is_some() && self.admits(request) =>
            {
                MockResponse::refusal(502)
            }
            (Some(OutageKind::StorageHangs), false)
                if repository.is_some() && self.admits(request) =>
            {
                silence()
            }
            (None, false) if token == Some(MALFORMED_TOKEN) || repository == Some(BROKEN) => {
                MockResponse::refusal(500)
            }
            (None, false) if repository.is_some_and(|it| PROVOKING.contains(&it)) => {
                empty_challenge()
            }
            (None, false) if self.admits(request) => content.respond(request),
            (Some(OutageKind::Limits), false) if repository_of(request).is_some() => {
                MockResponse::refusal(429)
            }
            (_, false) => challenge(request),
        }
    }

    fn admits(&self, request: &MockRequest) -> bool {
        let is_private = repository_of(request).is_some_and(|it| self.private.contains(it));
        let token = request.header("authorization").strip_prefix("Bearer ");
        token == Some(MEMBER_TOKEN)
            || matches!(token, Some(ANONYMOUS_TOKEN | STRANGER_TOKEN)) && !is_private
    }
}

fn repository_of(request: &MockRequest) -> Option<&str> {
    let path = request.path.strip_prefix("/v2/")?;
    let parts = path.split_once("/manifests/");
    Some(parts.or_else(|| path.split_once("/blobs/"))?.0)
}

fn challenge(request: &MockRequest) -> MockResponse {
    let host = request.header("host");
    let scope = repository_of(request).map(|it| format!(r#",scope="repository:{it}:pull""#));
    let scope = scope.unwrap_or_default();
    let error = match request.header("authorization") {
        "" => "",
        _ => r#",error="insufficient_scope""#,
    };
    let challenge =
        format!(r#"Bearer realm="https://{host}{TOKEN_PATH}",service="aged"{scope}{error}"#);
    MockResponse::refusal(401).with("www-authenticate", challenge)
}
