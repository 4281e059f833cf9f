//! Tells a gateway without a route from a registry that lacks a name. Traefik and others answer 404 for every path while the
//! registry behind them is down, and a registry never does so for `/v2/`.
//!
//! Clients ask for missing names all day, and most are not worth a second request. So a caller that would lose held content
//! [checks the route](Upstream::check_route). After one such finding this layer checks each 404, until the registry answers.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use tokio::time::timeout;

use crate::endpoint::Endpoint;
use crate::error::UpstreamFault;
use crate::request::RegistryRequest;
use crate::service::{RegistryResult, RegistryService};
use crate::{Upstream, UpstreamError};

/// A gateway that has just answered 404 repeats that at once.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn send(
    endpoint: Arc<Endpoint>,
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    let is_verbatim = request.is_verbatim;
    let (result, failures) = (next.send(request).await, &endpoint.transport.failures);
    let is_in_doubt = match &result {
        Ok(response) if response.status.is_success() => {
            failures.set_unrouted(false);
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

impl Endpoint {
    pub(crate) async fn check_route(&self) -> Result<(), UpstreamFault> {
        if self.is_cache || self.transport.hub.is_some() {
            return Ok(());
        }
        let ping = timeout(PROBE_TIMEOUT, Box::pin(self.transport.ping(None))).await;
        let is_unrouted = matches!(ping, Ok(Ok(ping)) if ping.status() == StatusCode::NOT_FOUND);
        self.transport.failures.set_unrouted(is_unrouted);
        (!is_unrouted).then_some(()).ok_or(UpstreamFault::Unrouted)
    }
}

impl Upstream {
    /// Fails if `/v2/` gets 404 too, so that an earlier 404 says nothing about its name.
    pub async fn check_route(&self) -> Result<(), UpstreamError> {
        let checked = self.inner.registry.check_route().await;
        checked.map_err(|fault| self.inner.to_error(fault))
    }
}
