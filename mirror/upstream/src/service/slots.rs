//! Waits for a connection slot, and only then starts the registry's clock: time in this node's queue is not its silence.
//!
//! An [overdue](crate::RequestBudget) request goes on until its timeout, or until another request needs its slot. So a silent
//! repository cannot keep the others from being asked.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::timeouts::SLOW_REGISTRY;
use http::StatusCode;
use tokio::time::{Instant, sleep, timeout};

use crate::contact::hang::{PROBE_AFTER, PROBE_INTERVAL};
use crate::endpoint::Endpoint;
use crate::error::UpstreamFault;
use crate::request::RegistryRequest;
use crate::service::{RegistryResult, RegistryService};
use crate::timeouts;

/// A download without a response for this long is reported, and goes on.
const SILENT_DOWNLOAD: Duration = Duration::from_secs(20);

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
            if !endpoint.is_cache && sent_at.elapsed() >= SLOW_REGISTRY {
                transport
                    .counts
                    .unanswered(transport.registry(), SLOW_REGISTRY);
            }
        }
        request.report_overdue();
        transport.slots.wanted().await;
    };
    let can_be_overdue = request.download.is_none() && request.policy.headers > SLOW_REGISTRY;
    let mut response = tokio::select! {
        biased;
        result = next.send(request.clone()) => result?,
        () = sleep(request.policy.headers) => return Err(UpstreamFault::TimedOut(request.policy.headers)),
        () = displaced, if can_be_overdue => return Err(UpstreamFault::TimedOut(sent_at.elapsed())),
        never = watch_silence(&endpoint, &request, sent_at), if !endpoint.is_cache => match never {},
    };
    // A gateway may still send challenges while the registry behind it hangs.
    if response.status != StatusCode::UNAUTHORIZED {
        transport.failures.end_silence(&repository);
    }
    permit.answered();
    response.body.hold(permit);
    Ok(response)
}

/// Runs while a request is without a response, and finds out what the node's status should say about that.
async fn watch_silence(
    endpoint: &Endpoint,
    request: &RegistryRequest,
    sent_at: Instant,
) -> Infallible {
    let transport = &endpoint.transport;
    sleep(PROBE_AFTER).await;
    // The hub has no `/v2/`, and some registries send nothing until they have fetched a whole layer.
    if transport.hub.is_none() && !request.reads_blob() {
        let (counts, registry) = (transport.counts.clone(), transport.registry().clone());
        let unanswered = move || counts.unanswered(&registry, PROBE_INTERVAL);
        transport.failures.hosts.probe_silence(sent_at, unanswered);
    }
    if request.reads_blob() {
        sleep(SILENT_DOWNLOAD - PROBE_AFTER).await;
        transport.counts.silent_download(SILENT_DOWNLOAD);
    }
    std::future::pending().await
}
