//! Turns the refusals that are failures into errors, so that they withdraw nothing.
//!
//! Traefik and others answer 404 for every path while the registry behind them is down, and a registry never does so for `/v2/`.
//! Clients ask for missing names all day, and most are not worth a second request. So a caller that would lose held content
//! [checks the route](crate::Upstream::check_route). After one such finding this layer checks each 404, until the registry answers.
//!
//! Harbor answers 401 with an empty challenge for a deleted project, and for all projects while its database is down. That is a
//! refusal only if a [probe](crate::health) finds the registry healthy.

use std::sync::Arc;

use http::StatusCode;
use http::header::AUTHORIZATION;

use crate::RegistryHealth;
use crate::endpoint::Endpoint;
use crate::error::UpstreamFault;
use crate::health::has_empty_challenge;
use crate::request::{RegistryRequest, RequestAccount};
use crate::service::{RegistryResult, RegistryService};

pub(super) async fn send(
    endpoint: Arc<Endpoint>,
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    let is_verbatim = request.is_verbatim;
    let has_token = matches!(request.account, RequestAccount::Node(_))
        || request.headers.contains_key(AUTHORIZATION);
    let (result, failures) = (next.send(request).await, &endpoint.transport.failures);
    if let Ok(response) = &result
        && !endpoint.is_cache
        && (response.status.is_success() || response.status == StatusCode::UNAUTHORIZED)
    {
        endpoint.health.record_answer();
        if has_token
            && !is_verbatim
            && has_empty_challenge(response.status, &response.headers)
            && endpoint.probe().await != RegistryHealth::Healthy
        {
            return Err(UpstreamFault::EmptyChallenge);
        }
    }
    let is_in_doubt = match &result {
        Ok(response) if response.status.is_success() => {
            failures.set_unrouted(false);
            endpoint.health.record_success();
            false
        }
        Ok(response) => {
            response.status == StatusCode::NOT_FOUND
                && response.storage.is_none()
                && failures.is_unrouted()
        }
        // Otherwise it would count as the refusal of the whole repository.
        Err(UpstreamFault::Token(fault)) => fault.is_missing(),
        Err(_) => false,
    };
    if is_in_doubt && !is_verbatim {
        endpoint.check_route().await?;
    }
    result
}
