//! Waits for a connection slot, and only then starts the registry's clock: time in this node's
//! queue is not its silence.
//!
//! A request that has had its time goes on until its timeout, or until another request needs its
//! slot. So a silent repository cannot keep the others from being asked. A manifest has as long as
//! a client waits for a held name.

use std::sync::Arc;
use std::time::Duration;

use darner_proto::timeouts::{HELD_NAME, SLOW_REGISTRY};
use http::StatusCode;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::endpoint::Endpoint;
use crate::error::UpstreamFault;
use crate::metrics::UpstreamRequestKind;
use crate::request::RegistryRequest;
use crate::timeouts;
use crate::tower_stack::{RegistryResult, RegistryService};

/// A download without a response for this long is reported, and goes on.
const SILENT_DOWNLOAD: Duration = Duration::from_secs(20);

pub(super) async fn send(
    endpoint: Arc<Endpoint>,
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    let transport = &endpoint.transport;
    let (longest, kept_for) = match request.kind() {
        _ if request.download.is_some() => (timeouts::DOWNLOAD_SLOT_WAIT, Duration::ZERO),
        UpstreamRequestKind::Manifest if transport.hub.is_none() => (HELD_NAME, HELD_NAME),
        _ => (timeouts::SLOT_WAIT, SLOW_REGISTRY),
    };
    let permit = timeout(longest, transport.slots.take_for(request.as_download())).await;
    let mut permit = permit.unwrap_or(Err(UpstreamFault::Full))?;
    let (sent_at, repository) = (
        Instant::now(),
        transport.origin.repository(&request.repository),
    );
    let displaced = async {
        sleep(SLOW_REGISTRY).await;
        if !transport
            .hub
            .as_ref()
            .is_some_and(|hub| hub.has_listed_since(sent_at))
        {
            transport.failures.record_silence(&repository);
            if !endpoint.is_cache {
                transport
                    .counts
                    .unanswered(transport.registry(), SLOW_REGISTRY);
            }
        }
        sleep_until(sent_at + kept_for).await;
        transport.slots.wanted().await;
    };
    let report_silent_download = async {
        sleep(SILENT_DOWNLOAD).await;
        transport.counts.silent_download(SILENT_DOWNLOAD);
        std::future::pending().await
    };
    let can_be_displaced = request.download.is_none() && request.policy.headers > SLOW_REGISTRY;
    let mut response = tokio::select! {
        biased;
        result = next.send(request.clone()) => result?,
        () = sleep(request.policy.headers) => return Err(UpstreamFault::TimedOut(request.policy.headers)),
        () = displaced, if can_be_displaced => return Err(UpstreamFault::TimedOut(sent_at.elapsed())),
        never = report_silent_download, if !endpoint.is_cache && request.reads_blob() => never,
    };
    // A gateway may still send challenges while the registry behind it hangs.
    if response.status != StatusCode::UNAUTHORIZED {
        transport.failures.end_silence(&repository);
    }
    permit.answered();
    if response.status.is_success() && response.storage.is_none() {
        permit.open_body = Some(transport.traffic.open_bodies.subscribe());
    }
    response.body.hold(permit);
    Ok(response)
}
