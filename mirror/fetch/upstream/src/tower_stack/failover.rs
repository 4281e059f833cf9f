//! Tries the registry's caches (`mirrors`), then the registry, whose response is final.
//!
//! A cache that has failed a moment ago moves behind the registry. So does one that misses its
//! short timeout. Both get the long timeout if the registry is unreachable. No endpoint is left
//! out.

use std::sync::Arc;

use darner_service::telemetry::with_causes;
use http::StatusCode;

use crate::Access;
use crate::endpoint::Endpoint;
use crate::error::{UpstreamErrorKind, UpstreamFault};
use crate::request::{EndpointChoice, RegistryRequest, RequestAccount};
use crate::timeouts::UpstreamRetryPolicy;
use crate::tower_stack::{RegistryResult, RegistryService};

pub(super) async fn send(
    caches: Arc<[(Arc<Endpoint>, RegistryService)]>,
    request: RegistryRequest,
    registry: RegistryService,
) -> RegistryResult {
    match request.route {
        EndpointChoice::Registry => return registry.send(request).await,
        EndpointChoice::Cache(index) => return ask_cache(&caches[index], request).await,
        EndpointChoice::CachesFirst => {}
    }
    let (first, mut last): (Vec<_>, Vec<_>) =
        caches.iter().partition(|(cache, _)| cache.is_preferred());
    let mut refusals = Vec::new();
    for cache in first {
        let quick = RegistryRequest {
            policy: UpstreamRetryPolicy::FIRST,
            ..request.clone()
        };
        match ask_cache(cache, quick).await {
            Ok(response) => return Ok(response),
            Err(fault) if fault.is_timed_out() => last.push(cache),
            Err(fault) if fault.is_about_credentials() => refusals.push((&cache.0, fault)),
            Err(_) => {}
        }
    }
    let result = registry.send(request.clone()).await;
    if result.as_ref().is_ok_and(|it| it.status.is_success()) {
        let is_operators = matches!(request.account, RequestAccount::Node(Access::Configured));
        for (cache, fault) in refusals {
            // A cache with a login may refuse anonymous requests, and one without may refuse what
            // only the operator can read.
            if cache.has_login(&request.repository).await == is_operators {
                cache.record_refusal(&request.repository, &fault, is_operators);
            }
        }
    }
    if result.as_ref().is_err_and(UpstreamFault::is_unreachable) {
        for cache in last {
            if let Ok(response) = ask_cache(cache, request.clone()).await {
                return Ok(response);
            }
        }
    }
    result
}

/// A cache may lack content, deny access or have an old tag. That is an error, but does not count
/// against the cache.
async fn ask_cache(
    (cache, service): &(Arc<Endpoint>, RegistryService),
    request: RegistryRequest,
) -> RegistryResult {
    // The check of access to a held blob requests the range behind its end.
    let may_pass_end = request.reads_blob() && request.download.is_none();
    let result = service.send(request).await;
    let fault = match result.and_then(|response| match response.status {
        StatusCode::RANGE_NOT_SATISFIABLE if may_pass_end => Ok(response),
        _ => response.successful(),
    }) {
        Ok(response) => {
            cache.prefer();
            return Ok(response);
        }
        Err(fault) => fault,
    };
    let (registry, mirror) = (
        cache.transport.registry(),
        cache.transport.origin.host_and_port(),
    );
    if matches!(
        fault.kind(),
        UpstreamErrorKind::Unavailable | UpstreamErrorKind::Invalid
    ) && !matches!(fault, UpstreamFault::StaleCache)
    {
        cache.demote();
        tracing::warn!(%registry, mirror, fault = with_causes(&fault), "a mirror of the registry does not answer; trying the next endpoint");
    } else {
        tracing::debug!(%registry, mirror, fault = with_causes(&fault), "a mirror of the registry does not have it; trying the next endpoint");
    }
    Err(fault)
}
