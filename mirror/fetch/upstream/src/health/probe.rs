//! The requests of one probe: `/v2/`, an anonymous token, and a `HEAD` for manifests that are known
//! to exist.
//!
//! Real registries fail in parts, and keep `/v2/` and the token service working. One manifest that
//! is served ends the probe, so a healthy registry usually gets four requests. Each has a new
//! connection, since a client's request can make a gateway end a shared one.

use std::collections::HashSet;
use std::sync::Weak;
use std::time::Duration;

use darner_mirror_limits::upstream::MAX_REDIRECTS;
use darner_proto::timeouts::SLOW_REGISTRY;
use darner_proto_reports::outage::knowledge::{KnownManifest, PROBED_MANIFESTS, choose_for_probe};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::header::{ACCEPT, AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use hyper_util::client::proxy::matcher::Matcher;
use reqwest::{Request, Response, Url};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::TrafficEvent;
use super::verdict::{DownCause, FailingCause, ProbeFindings, ProbeResponse};
use crate::challenge::{Challenge, TokenService};
use crate::connect::ConnectSignal;
use crate::contact::{ConnectCause, is_of_tls};
use crate::endpoint::Endpoint;
use crate::error::{UpstreamFault, is_failure};
use crate::metrics::UpstreamRequestKind;
use crate::request::MANIFEST_TYPES;
use crate::token_request;
use crate::transport::location;
use crate::tunnel::tunnel_status;
use crate::validate::is_web_page;

/// The other manifests are requested unless the first is served within this time.
const FIRST_MANIFEST_WAIT: Duration = Duration::from_millis(300);
/// A connection has this much longer than `connect_timeout`, and a late one has this long for its
/// response.
const BEYOND_CONNECT: Duration = Duration::from_secs(2);
const NOT_SENT: ProbeResponse = ProbeResponse::Failing(FailingCause::Connection);
const SILENCE: ProbeResponse = ProbeResponse::Down(DownCause::Silence);
const NO_CONNECTION: ProbeResponse = ProbeResponse::Down(DownCause::NoConnection);

/// Learns how a request would fail if it got no further.
type StuckReport<'a> = &'a (dyn Fn(DownCause) + Sync);

/// Harbor sends that if it cannot look up the project.
pub(crate) fn has_empty_challenge(status: StatusCode, headers: &HeaderMap) -> bool {
    status == StatusCode::UNAUTHORIZED
        && headers.contains_key(WWW_AUTHENTICATE)
        && headers
            .get_all(WWW_AUTHENTICATE)
            .iter()
            .all(|it| it.as_bytes().trim_ascii().is_empty())
}

pub(super) async fn run(endpoint: &Endpoint) -> ProbeFindings {
    let (entry, service) = entry(endpoint, &|it| endpoint.health.record_step(it)).await;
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
        findings.manifests = manifests(endpoint, service.as_ref()).await;
    }
    findings
}

/// Requests `/v2/`, and returns the token service that it names.
pub(super) async fn entry(
    endpoint: &Endpoint,
    report: StuckReport<'_>,
) -> (ProbeResponse, Option<TokenService>) {
    let transport = &endpoint.transport;
    let request = Request::new(Method::GET, transport.origin.ping());
    let response = follow(endpoint, request, UpstreamRequestKind::Token, report).await;
    if let Ok(response) = &response {
        let status = response.status().as_u16();
        transport.failures.set_unrouted(status == 404);
        if matches!(status, 200 | 401) && transport.origin.owns(response.url()) {
            endpoint.health.record_answer();
        }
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
    let report = |it| endpoint.health.record_step(it);
    let response = follow(endpoint, request, UpstreamRequestKind::Token, &report).await?;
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
            let response = manifest(endpoint, service.cloned(), &known).await;
            (known, response)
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
    // A request that began later has had most of that time too, and other nodes wait only a second
    // longer for this one.
    while !is_served(&found)
        && found
            .iter()
            .all(|it| it.1.down() != Some(DownCause::Silence))
        && let Some(next) = requests.next().await
    {
        found.push(next);
    }
    found
}

/// A cached token may still work after the registry has stopped issuing them, so each manifest gets
/// a new one.
async fn manifest(
    endpoint: &Endpoint,
    mut service: Option<TokenService>,
    known: &KnownManifest,
) -> ProbeResponse {
    let origin = &endpoint.transport.origin;
    let repository = origin.repository(&known.repository);
    let mut url = origin.url(&repository, &format!("manifests/{}", known.reference), None);
    let report = |cause| {
        endpoint.health.record_step(match cause {
            DownCause::Silence => DownCause::ManifestsSilent,
            _ => DownCause::ManifestsFail,
        });
    };
    // The registry may challenge only now, and so may a host that it redirects to.
    for _ in 0..3 {
        let issued = match &service {
            Some(service) => token(endpoint, service, token_request::repository_at(&url)).await,
            None => Ok(None),
        };
        let mut request = Request::new(Method::HEAD, url.clone());
        let headers = request.headers_mut();
        headers.insert(ACCEPT, HeaderValue::from_static(MANIFEST_TYPES));
        match issued.as_ref().map_err(|it| (*it, it.down())) {
            Ok(token) => headers.extend(token.clone().map(|it| (AUTHORIZATION, it))),
            // Quay refuses anonymous tokens without its database, which only the `HEAD` needs.
            Err((ProbeResponse::Challenge, _)) => {}
            Err((_, Some(cause))) if origin.owns(&url) => return ProbeResponse::TokenDown(cause),
            Err((response, _)) => return response,
        }
        let response = follow(endpoint, request, UpstreamRequestKind::Manifest, &report).await;
        if matches!(&response, Ok(it) if is_web_page(it.status(), it.headers())) {
            return ProbeResponse::Failing(FailingCause::WebPage);
        }
        let reached = response.as_ref().map_or(&url, Response::url).clone();
        match summarize(endpoint, response) {
            (_, Some(named)) if service.is_none() || reached.origin() != url.origin() => {
                (url, service) = (reached, Some(named));
            }
            (response, _) => return response,
        }
    }
    ProbeResponse::Challenge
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

/// Follows redirects. A token stays with its host.
async fn follow(
    endpoint: &Endpoint,
    mut request: Request,
    kind: UpstreamRequestKind,
    report: StuckReport<'_>,
) -> Result<Response, ProbeResponse> {
    for _ in 0..=MAX_REDIRECTS {
        let hop = request.try_clone().ok_or(NOT_SENT)?;
        let response = Box::pin(send(endpoint, hop, kind, report)).await?;
        let origin = &endpoint.transport.origin;
        let next = location(&response).and_then(|it| origin.redirect(request.url(), it, kind).ok());
        let Some(next) = next else {
            return Ok(response);
        };
        if next.origin() != request.url().origin() {
            request.headers_mut().remove(AUTHORIZATION);
        }
        *request.url_mut() = next;
    }
    Err(NOT_SENT)
}

async fn send(
    endpoint: &Endpoint,
    request: Request,
    kind: UpstreamRequestKind,
    report: StuckReport<'_>,
) -> Result<Response, ProbeResponse> {
    let (transport, sent_at) = (&endpoint.transport, Instant::now());
    let (pool, class) = (&transport.pool, transport.class_of(&request, kind));
    let (url, method) = (request.url().clone(), request.method().clone());
    pool.guard().check(&url).map_err(|_| NOT_SENT)?;
    let (contact, connected) = (
        transport.failures.hosts.of(&url, kind),
        ConnectSignal::default(),
    );
    let home = transport.origin.owns(&url);
    let client = || Ok(pool.clients()?.unpooled_at(home).reporting_to(&connected));
    let answer = pool.execute(client, request, |client, request| async move {
        client.execute(request).await
    });
    let limit = SLOW_REGISTRY.max(transport.setup.settings.connect_timeout + BEYOND_CONNECT);
    let until_late = async {
        report(DownCause::NoConnection);
        if timeout(limit, connected.wait()).await.is_ok() {
            report(DownCause::Silence);
            sleep(
                SLOW_REGISTRY
                    .saturating_sub(sent_at.elapsed())
                    .max(BEYOND_CONNECT),
            )
            .await;
        }
    };
    let answer = tokio::select! {
        biased;
        answer = answer => Some(answer.map_err(|_| NOT_SENT)?),
        () = until_late => None,
    };
    let status = answer.iter().flatten().next().map(Response::status);
    transport.counts.request(&method, kind, status);
    match answer {
        Some(Ok(response)) => {
            contact.answered(sent_at);
            if let Some(class) = class.filter(|_| status == Some(StatusCode::SERVICE_UNAVAILABLE)) {
                transport.traffic.record(TrafficEvent::Got503(class));
            }
            Ok(response)
        }
        Some(Err(error)) => {
            let fault = UpstreamFault::network(error);
            contact.record(sent_at, &fault);
            let failure = without_response(endpoint, fault, &url);
            Err(timeout_at(sent_at + limit, failure)
                .await
                .unwrap_or(NOT_SENT))
        }
        None => {
            let has_connected = connected.initialized();
            contact.timed_out(sent_at, has_connected);
            Err(if has_connected {
                SILENCE
            } else {
                NO_CONNECTION
            })
        }
    }
}

async fn without_response(endpoint: &Endpoint, fault: UpstreamFault, url: &Url) -> ProbeResponse {
    // Otherwise the node's own rules forbid the address.
    let UpstreamFault::Network(error) = fault else {
        return NOT_SENT;
    };
    let transport = &endpoint.transport;
    let has_certificate = transport.setup.settings.client_cert_file.is_some();
    match ConnectCause::of(&error, transport.pool.uses_proxy_for(url)) {
        _ if error.is_timeout() => NO_CONNECTION,
        ConnectCause::UnknownName | ConnectCause::Silence | ConnectCause::Refused => NO_CONNECTION,
        // A load balancer without servers ends each connection. A server that refuses this node's
        // certificate may do the same.
        ConnectCause::Handshake if !is_of_tls(&error) && !has_certificate => NO_CONNECTION,
        ConnectCause::Proxy if proxy_lacks_server(url).await => NO_CONNECTION,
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
