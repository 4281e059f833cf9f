//! Follows the redirects of one request.
//!
//! Credentials and the client certificate go only to the registry's own scheme, host and port.
//! After the first redirect to another host they are dropped for good. That host gets at most an
//! anonymous token of its own.

use std::sync::Arc;

use darner_mirror_limits::upstream::MAX_REDIRECTS;
use http::header::{ACCEPT, AUTHORIZATION, LOCATION, RANGE};
use http::{HeaderValue, StatusCode};
use reqwest::{Request, Response};

use crate::Access;
use crate::body::UpstreamBody;
use crate::endpoint::Endpoint;
use crate::error::{UpstreamFault, is_verdict};
use crate::forward::picked;
use crate::health::{TrafficEvent, has_empty_challenge};
use crate::metrics::UpstreamRequestKind;
use crate::request::{RegistryRequest, RequestAccount, UpstreamResponse};
use crate::storage_url::RedirectTarget;
use crate::tower_stack::RegistryResult;
use crate::transport::{RegistryTransport, location};

/// The `Authorization` headers of a request. Each is sent only to its own host.
#[derive(Debug, Default, Clone)]
pub(crate) struct HostAuthHeaders {
    pub(super) home: Option<HeaderValue>,
    pub(super) guest: Option<(url::Origin, HeaderValue)>,
    /// Whose rate limit applies; `None` for a client's credentials, which have their own limits.
    pub(super) account: Option<Access>,
}

impl HostAuthHeaders {
    fn at(&self, target: &RedirectTarget) -> Option<HeaderValue> {
        if target.home {
            return self.home.clone();
        }
        let (host, header) = self.guest.as_ref()?;
        (*host == target.url.origin()).then(|| header.clone())
    }
}

pub(super) async fn send(endpoint: Arc<Endpoint>, request: RegistryRequest) -> RegistryResult {
    let (mut response, source) = from_storage_or_registry(&endpoint.transport, &request).await?;
    let status = response.status();
    if !endpoint.is_cache && (status.is_success() || status == StatusCode::UNAUTHORIZED) {
        endpoint.health.record_answer();
    }
    Ok(UpstreamResponse {
        status,
        headers: std::mem::take(response.headers_mut()),
        body: UpstreamBody::new(
            response,
            endpoint.transport.counts.bytes(request.kind()),
            endpoint.stop.clone(),
            None,
        ),
        manifest: None,
        storage: (!source.home).then_some(source.url),
        endpoint,
    })
}

/// A download's further ranges go straight to its [`StorageUrl`](crate::storage_url::StorageUrl).
async fn from_storage_or_registry(
    transport: &RegistryTransport,
    request: &RegistryRequest,
) -> Result<(Response, RedirectTarget), UpstreamFault> {
    let origin = &transport.origin;
    let url = origin.url(
        &origin.repository(&request.repository),
        &request.object.to_string(),
        request.query.as_deref(),
    );
    let storage = request
        .download
        .as_ref()
        .map(|one| one.storage.clone())
        .unwrap_or_default();
    let mut failure = None;
    if let Some(target) = storage.target(&url, &request.headers) {
        failure = match follow(transport, request, target.clone()).await {
            Ok((response, source)) if storage.accepts(&target, &request.headers, &response) => {
                return Ok((response, source));
            }
            Ok((response, _)) => Some(response.status())
                .filter(StatusCode::is_server_error)
                .map(UpstreamFault::Storage),
            Err(fault) if fault.is_limit() => return Err(fault),
            Err(fault) => Some(fault),
        };
    }
    let (response, source) = follow(
        transport,
        request,
        RedirectTarget {
            url: url.clone(),
            home: true,
        },
    )
    .await?;
    if let Some(event) = content_event(request, &response, &source) {
        transport.traffic.record(event);
    }
    // A client's token has expired, and the storage is worth a retry.
    if let Some(fault) = failure
        && !matches!(request.account, RequestAccount::Node(_))
        && response.status().is_client_error()
    {
        return Err(fault);
    }
    storage.record(&url, source.clone(), response.status());
    Ok((response, source))
}

/// `None` unless the registry has served or refused a manifest or a blob. A challenge is neither.
fn content_event(
    request: &RegistryRequest,
    response: &Response,
    source: &RedirectTarget,
) -> Option<TrafficEvent> {
    let status = response.status();
    let is_challenge = status == StatusCode::UNAUTHORIZED && request.authorization.home.is_none()
        || has_empty_challenge(status, response.headers());
    match request.kind() {
        UpstreamRequestKind::List => None,
        _ if status.is_success() => Some(TrafficEvent::ContentServed),
        UpstreamRequestKind::Blob if !source.home => None,
        _ => (is_verdict(status) && !is_challenge).then_some(TrafficEvent::ContentRefused),
    }
}

async fn follow(
    transport: &RegistryTransport,
    request: &RegistryRequest,
    mut target: RedirectTarget,
) -> Result<(Response, RedirectTarget), UpstreamFault> {
    let repository = transport.origin.repository(&request.repository);
    let labels = (request.kind(), request.authorization.account);
    for _ in 0..=MAX_REDIRECTS {
        let mut hop = Request::new(request.method(), target.url.clone());
        *hop.headers_mut() = picked(&request.headers, &[ACCEPT, RANGE]);
        hop.headers_mut().extend(
            request
                .authorization
                .at(&target)
                .map(|header| (AUTHORIZATION, header)),
        );
        let mut response = transport
            .send(hop, labels, &repository, target.home, Some(request))
            .await?;
        let Some(next) = location(&response) else {
            return Ok((response, target));
        };
        target.url = transport
            .origin
            .redirect(&target.url, next, request.kind())?;
        target.home &= transport.origin.owns(&target.url);
        if request.is_verbatim
            && !target.home
            && let Ok(absolute) = target.url.as_str().try_into()
        {
            response.headers_mut().insert(LOCATION, absolute);
            return Ok((response, target));
        }
    }
    Err(UpstreamFault::Redirects(MAX_REDIRECTS))
}
