//! Waits for a connection slot, and only then starts the registry's clock: time in this node's queue is not its silence.
//!
//! An [overdue](crate::Overdue) request goes on until its timeout, or until another request needs its slot. So a silent
//! repository cannot keep the others from being asked.

use std::sync::Arc;

use darner_proto::timeouts::SLOW_REGISTRY;
use http::StatusCode;
use tokio::time::{Instant, sleep, timeout};

use crate::endpoint::Endpoint;
use crate::error::UpstreamFault;
use crate::overdue::Overdue;
use crate::request::RegistryRequest;
use crate::service::{RegistryResult, RegistryService};
use crate::timeouts;

pub(super) async fn send(
    endpoint: Arc<Endpoint>,
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    let transport = &endpoint.transport;
    let longest = match request.download {
        Some(_) => timeouts::DOWNLOAD_SLOT_WAIT,
        None => timeouts::SLOT_WAIT,
    };
    let permit = timeout(longest, transport.slots.take_for(request.as_download())).await;
    let permit = permit.unwrap_or(Err(UpstreamFault::Full))?;
    let (sent_at, repository) = (
        Instant::now(),
        transport.origin.repository(&request.repository),
    );
    let displaced = async {
        // The hub's clients check a branch for each file, and its front end confirms a stale one.
        let is_tag = request.is_for_tag() && transport.hub.is_none();
        transport.failures.until_overdue(&repository, is_tag).await;
        if !transport
            .hub
            .as_ref()
            .is_some_and(|hub| hub.has_listed_since(sent_at))
        {
            transport.failures.record_silence(&repository);
        }
        Overdue::report();
        transport.slots.wanted().await;
    };
    let can_be_overdue = request.download.is_none() && request.policy.headers > SLOW_REGISTRY;
    let mut response = tokio::select! {
        biased;
        result = next.send(request.clone()) => result?,
        () = sleep(request.policy.headers) => return Err(UpstreamFault::TimedOut(request.policy.headers)),
        () = displaced, if can_be_overdue => return Err(UpstreamFault::TimedOut(sent_at.elapsed())),
    };
    // A gateway may still send challenges while the registry behind it hangs.
    if response.status != StatusCode::UNAUTHORIZED {
        transport.failures.end_silence(&repository);
    }
    permit.answered();
    response.body.hold(permit);
    Ok(response)
}
