//! Turns the refusals that are failures into errors, where the caller cannot judge them: for lists,
//! downloads and tokens.
//!
//! Traefik and others answer 404 for every path while the registry behind them is down, and a
//! registry never does so for `/v2/`. Most 404s are not worth a second request, so they are checked
//! only after a probe has found that.
//!
//! Harbor answers 401 with an empty challenge for a deleted project, and for all projects while its
//! database is down. A [probe](crate::health) tells which. Look-ups are checked here too: they
//! cannot tell that 401 from a private repository's, and their withdrawal would outrank the records
//! of nodes that are down at the moment.

use std::sync::Arc;

use http::StatusCode;

use crate::endpoint::Endpoint;
use crate::error::UpstreamFault;
use crate::health::has_empty_challenge;
use crate::metrics::UpstreamRequestKind;
use crate::request::RegistryRequest;
use crate::tower_stack::{RegistryResult, RegistryService};
use crate::{DownCause, RegistryHealth};

pub(super) async fn send(
    endpoint: Arc<Endpoint>,
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    let is_own = !request.is_verbatim && !endpoint.is_cache;
    let is_unjudged = request.download.is_some() || request.kind() == UpstreamRequestKind::List;
    let (result, failures) = (next.send(request).await, &endpoint.transport.failures);
    match &result {
        Ok(response) if response.status.is_success() => failures.set_unrouted(false),
        Ok(response) if is_own && response.storage.is_none() => {
            if is_unjudged && response.status == StatusCode::NOT_FOUND && failures.is_unrouted() {
                endpoint.check_route().await?;
            } else if has_empty_challenge(response.status, &response.headers)
                && has_lost_database(endpoint.probe().await, is_unjudged)
            {
                return Err(UpstreamFault::EmptyChallenge);
            }
        }
        // Otherwise it would count as the refusal of the whole repository.
        Err(UpstreamFault::Token(fault)) if fault.is_missing() => endpoint.check_route().await?,
        _ => {}
    }
    result
}

/// A held image stands in for a failed request for a name. So there the probe must meet what a
/// failing database causes: refusals or silence. A mere rate limit does not bring back a deleted
/// project.
fn has_lost_database(health: RegistryHealth, is_unjudged: bool) -> bool {
    match health {
        RegistryHealth::Healthy => false,
        RegistryHealth::Down(DownCause::EmptyChallenge { .. })
        | RegistryHealth::RefusingEveryone => true,
        _ => health.is_silent() || is_unjudged,
    }
}
