//! The requests of one probe: `/v2/`, an anonymous token, and a `HEAD` for manifests that are known to exist.
//!
//! Real registries fail in parts, and keep `/v2/` and the token service working. One manifest that is served ends the probe, so a
//! healthy registry usually gets four requests.

use std::collections::HashSet;
use std::sync::Weak;
use std::time::Duration;

use darner_proto::outage::knowledge::{KnownManifest, PROBED_MANIFESTS, choose_for_probe};
use darner_proto::timeouts::SLOW_REGISTRY;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use http::header::{ACCEPT, AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use hyper_util::client::proxy::matcher::Matcher;
use reqwest::{Request, Response, Url};
use tokio::time::{Instant, timeout, timeout_at};

use super::verdict::{DownCause, FailingCause, ProbeFindings, ProbeResponse, RegistryHealth};
use crate::challenge::{Challenge, TokenService};
use crate::contact::{ConnectCause, is_of_tls};
use crate::endpoint::Endpoint;
use crate::error::{UpstreamFault, is_failure};
use crate::metrics::UpstreamRequestKind;
use crate::request::MANIFEST_TYPES;
use crate::token_request;
use crate::tunnel::tunnel_status;

/// The other manifests are requested unless the first is served within this time.
const FIRST_MANIFEST_WAIT: Duration = Duration::from_millis(300);
const NOT_SENT: ProbeResponse = ProbeResponse::Failing(FailingCause::Connection);
const SILENCE: ProbeResponse = ProbeResponse::Down(DownCause::Silence);

/// Harbor sends that if it cannot look up the project.
pub(crate) fn has_empty_challenge(status: StatusCode, headers: &HeaderMap) -> bool {
    status == StatusCode::UNAUTHORIZED
        && headers.contains_key(WWW_AUTHENTICATE)
        && headers
            .get_all(WWW_AUTHENTICATE)
            .iter()
            .all(|it| it.as_bytes().trim_ascii().is_empty())
}

pub(super) async fn run(endpoint: &Endpoint) -> RegistryHealth {
    let (entry, service) = entry(endpoint).await;
    let mut findings = ProbeFindings {
        is_public_registry: endpoint.transport.setup.settings.public_registry,
        entry,
        token: None,
        manifests: Vec::new(),
    };
    if let Some(service) = &service {
        findings.token = token(endpoint, service, None).await.err();
    }
    if findings.needs_manifests() {
        endpoint.health.record_manifest_step();
        findings.manifests = manifests(endpoint, service.as_ref()).await;
    }
    findings.verdict()
}

/// Requests `/v2/`, and returns the token service that it names.
pub(super) async fn entry(endpoint: &Endpoint) -> (ProbeResponse, Option<TokenService>) {
    let request = Request::new(Method::GET, endpoint.transport.origin.ping());
    let response = send(endpoint, request, UpstreamRequestKind::Token).await;
    if response
        .as_ref()
        .is_ok_and(|it| matches!(it.status().as_u16(), 200 | 401))
    {
        endpoint.health.record_answer();
    }
    summarize(endpoint, response)
}

/// `None` if the service has issued nothing usable, which is no failure by itself.
async fn token(
    endpoint: &Endpoint,
    service: &TokenService,
    repository: Option<&str>,
) -> Result<Option<HeaderValue>, ProbeResponse> {
    let scope = repository.map(|name| ("scope", token_request::pull_scope(name)));
    let name = service.service.clone().map(|name| ("service", name));
    let request =
        token_request::query(&service.url, &Vec::from_iter(scope.into_iter().chain(name)));
    let response = send(endpoint, request, UpstreamRequestKind::Token).await?;
    match response.status() {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(ProbeResponse::Challenge),
        status if !status.is_success() => Err(ProbeResponse::Status(status)),
        _ => {
            let issued = timeout(
                SLOW_REGISTRY,
                token_request::issued(&endpoint.transport, response),
            )
            .await;
            Ok(issued.map_err(|_| SILENCE)?.ok().map(|it| it.header))
        }
    }
}

async fn manifests(
    endpoint: &Endpoint,
    service: Option<&TokenService>,
) -> Vec<(KnownManifest, ProbeResponse)> {
    let registry = &endpoint.health.registry;
    let knowledge = endpoint
        .health
        .context
        .knowledge
        .get()
        .and_then(Weak::upgrade);
    let of_node = knowledge.iter().flat_map(|it| it.of_node(registry));
    let own = choose_for_probe(endpoint.built_in_manifest().into_iter().chain(of_node));
    let request = |known: KnownManifest| {
        Box::pin(async move {
            let response = timeout(SLOW_REGISTRY, manifest(endpoint, service, &known)).await;
            (known, response.unwrap_or(SILENCE))
        })
    };
    let mut requests = FuturesUnordered::from_iter(own.first().cloned().map(request));
    let mut found = Vec::from_iter(
        timeout(FIRST_MANIFEST_WAIT, requests.next())
            .await
            .ok()
            .flatten(),
    );
    let is_served =
        |found: &[(KnownManifest, ProbeResponse)]| found.iter().any(|it| it.1.is_served());
    if is_served(&found) {
        return found;
    }
    let projects = own
        .iter()
        .map(KnownManifest::project)
        .collect::<HashSet<_>>()
        .len();
    // It takes two public manifests to show that a registry refuses everyone.
    let wanted_public = 1 + usize::from(endpoint.transport.setup.settings.public_registry);
    let lacks_public = own.iter().filter(|it| it.is_public).count() < wanted_public;
    let told = match &knowledge {
        Some(knowledge) if projects < PROBED_MANIFESTS || lacks_public => {
            knowledge.of_holders(registry, found.is_empty()).await
        }
        _ => Vec::new(),
    };
    let all = choose_for_probe(own.iter().cloned().chain(told));
    requests.extend(
        all.into_iter()
            .filter(|it| Some(it) != own.first())
            .map(request),
    );
    // A request that began later has had most of that time too, and other nodes wait only a second longer for this one.
    while !is_served(&found)
        && found.iter().all(|it| it.1 != SILENCE)
        && let Some(next) = requests.next().await
    {
        found.push(next);
    }
    found
}

/// A cached token may still work after the registry has stopped issuing them, so each manifest gets a new one.
async fn manifest(
    endpoint: &Endpoint,
    service: Option<&TokenService>,
    known: &KnownManifest,
) -> ProbeResponse {
    let origin = &endpoint.transport.origin;
    let repository = origin.repository(&known.repository);
    let head = |token: Option<HeaderValue>| {
        let url = origin.url(&repository, &format!("manifests/{}", known.reference), None);
        let mut request = Request::new(Method::HEAD, url);
        request
            .headers_mut()
            .insert(ACCEPT, HeaderValue::from_static(MANIFEST_TYPES));
        request
            .headers_mut()
            .extend(token.map(|it| (AUTHORIZATION, it)));
        send(endpoint, request, UpstreamRequestKind::Manifest).map(|it| summarize(endpoint, it))
    };
    let service = match service {
        Some(service) => service.clone(),
        None => match head(None).await {
            (_, Some(service)) => service,
            (response, None) => return response,
        },
    };
    match token(endpoint, &service, Some(&repository)).await {
        Ok(token) => head(token).await.0,
        Err(ProbeResponse::Status(status)) if status.is_redirection() => ProbeResponse::Challenge,
        Err(response) => response,
    }
}

fn summarize(
    endpoint: &Endpoint,
    response: Result<Response, ProbeResponse>,
) -> (ProbeResponse, Option<TokenService>) {
    let (status, headers) = match &response {
        Ok(response) => (response.status(), response.headers()),
        Err(failure) => return (*failure, None),
    };
    let is_denied = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
    match Challenge::of(&endpoint.transport.origin, headers) {
        Ok(Some(Challenge::Bearer(service))) if is_denied => {
            (ProbeResponse::Challenge, Some(service))
        }
        Ok(Some(Challenge::Basic)) | Err(_) if is_denied => (ProbeResponse::Challenge, None),
        _ if has_empty_challenge(status, headers) => (ProbeResponse::EmptyChallenge, None),
        _ => (ProbeResponse::Status(status), None),
    }
}

async fn send(
    endpoint: &Endpoint,
    request: Request,
    kind: UpstreamRequestKind,
) -> Result<Response, ProbeResponse> {
    let (transport, sent_at) = (&endpoint.transport, Instant::now());
    let (pool, url, method) = (
        &transport.pool,
        request.url().clone(),
        request.method().clone(),
    );
    pool.guard().check(&url).map_err(|_| NOT_SENT)?;
    let client = || Ok(pool.clients()?.at(transport.origin.owns(&url)));
    let answer = pool.execute(client, request, |client, request| async move {
        client.execute(request).await
    });
    let answer = timeout(SLOW_REGISTRY, answer).await.map_err(|_| SILENCE);
    let answer = answer.and_then(|sent| sent.map_err(|_| NOT_SENT));
    let status = answer.iter().flatten().next().map(Response::status);
    transport.counts.request(&method, kind, status);
    match answer? {
        Ok(response) => {
            transport.failures.hosts.of(&url, kind).answered(sent_at);
            Ok(response)
        }
        Err(error) => {
            let failure = without_response(endpoint, error, &url);
            Err(timeout_at(sent_at + SLOW_REGISTRY, failure)
                .await
                .unwrap_or(NOT_SENT))
        }
    }
}

async fn without_response(endpoint: &Endpoint, error: reqwest::Error, url: &Url) -> ProbeResponse {
    // Otherwise the node's own rules forbid the address.
    let UpstreamFault::Network(error) = UpstreamFault::network(error) else {
        return NOT_SENT;
    };
    let transport = &endpoint.transport;
    let has_certificate = transport.setup.settings.client_cert_file.is_some();
    match ConnectCause::of(&error, transport.pool.uses_proxy_for(url)) {
        _ if error.is_timeout() => SILENCE,
        ConnectCause::UnknownName | ConnectCause::Silence | ConnectCause::Refused => {
            ProbeResponse::Down(DownCause::NoConnection)
        }
        // A host that has restarted resets the pooled connections, and a load balancer without servers ends each new one.
        // A server that refuses this node's certificate may do the same.
        ConnectCause::Handshake if !is_of_tls(&error) && !has_certificate => {
            ProbeResponse::Down(DownCause::NoConnection)
        }
        ConnectCause::Proxy if proxy_lacks_server(url).await => {
            ProbeResponse::Down(DownCause::NoConnection)
        }
        ConnectCause::ExpiredCertificate => ProbeResponse::Down(DownCause::ExpiredCertificate),
        ConnectCause::UnknownAuthority | ConnectCause::InvalidCertificate => {
            ProbeResponse::Failing(FailingCause::Certificate)
        }
        ConnectCause::NoTls | ConnectCause::Handshake | ConnectCause::Proxy => NOT_SENT,
    }
}

async fn proxy_lacks_server(url: &Url) -> bool {
    let Ok(server) = url.as_str().parse() else {
        return false;
    };
    url.scheme() == "https"
        && tunnel_status(&Matcher::from_env(), &server)
            .await
            .is_some_and(is_failure)
}
