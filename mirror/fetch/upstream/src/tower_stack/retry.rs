//! Repeats a request after a transient failure. The pauses begin at 200 ms, unless `Retry-After`
//! names a longer one.
//!
//! A download waits out rate limits in its reader, which tells the other nodes why it waits. A
//! request for a manifest is sent only as long as the client's [budget](crate::RequestBudget)
//! admits it.

use std::sync::Arc;
use std::time::Duration;

use darner_service::telemetry::with_causes;
use http::StatusCode;
use http::header::RANGE;
use tokio::time::{Instant, sleep};

use crate::endpoint::Endpoint;
use crate::error::UpstreamFault;
use crate::metrics::UpstreamRequestKind;
use crate::request::{RegistryRequest, RequestAccount};
use crate::timeouts;
use crate::tower_stack::{RegistryResult, RegistryService};

/// Retries of a blob after a 429: they span about three seconds.
const LIMITED_BLOB_RETRIES: usize = 4;
/// The sum of the pauses for a manifest, a list or a token. A seed, a mirror and the client's own
/// account may try in turn.
const MAX_PAUSES: Duration = Duration::from_millis(1500);
/// The same for the check of a client's access to a blob.
const MAX_BLOB_PAUSES: Duration = Duration::from_secs(8);

/// The pauses of one request. Pure.
#[derive(Debug, Default)]
pub(crate) struct RetryPauses {
    retries: usize,
    backoff: Duration,
    total: Duration,
}

impl RetryPauses {
    /// The pause before a sign-in is repeated; `None` if `fault` is final.
    pub(crate) fn of_sign_in(&mut self, fault: &UpstreamFault) -> Option<Duration> {
        let may_pass = fault.is_transient() || fault.is_limit();
        self.next(fault.retry_after(), usize::from(may_pass), MAX_PAUSES)
    }

    /// `is_requeued` says that a 429 has lowered the number of slots for downloads.
    fn of_request(
        &mut self,
        request: &RegistryRequest,
        fault: &UpstreamFault,
        is_requeued: bool,
    ) -> Option<Duration> {
        let (policy, is_download) = (request.policy, request.download.is_some());
        let is_of_node = matches!(request.account, RequestAccount::Node(_));
        let get_follows =
            request.is_head && (request.kind() == UpstreamRequestKind::Manifest || is_of_node);
        let retries = match fault {
            _ if is_requeued => return self.next(None, LIMITED_BLOB_RETRIES, MAX_BLOB_PAUSES),
            // The layer above falls back to another request.
            _ if get_follows && fault.should_try_get() => 0,
            _ if request.headers.contains_key(RANGE) && fault.is_refusal() => 0,
            // Another node may reach the registry sooner.
            _ if is_download && fault.is_timed_out() => 0,
            _ if fault.is_limit() && (is_download || !policy.retries_limits) => 0,
            _ if fault.is_limit() && request.kind() == UpstreamRequestKind::Blob && !is_of_node => {
                return self.next(fault.retry_after(), LIMITED_BLOB_RETRIES, MAX_BLOB_PAUSES);
            }
            _ if fault.is_limit() || fault.is_transient() => policy.retries,
            // A single refused connection must not make a tag stale.
            _ if request.is_for_tag() && fault.is_quick_connect_failure() => policy.retries.min(1),
            _ => 0,
        };
        self.next(fault.retry_after(), retries, MAX_PAUSES)
    }

    fn next(
        &mut self,
        named: Option<Duration>,
        max_retries: usize,
        max_total: Duration,
    ) -> Option<Duration> {
        self.backoff = timeouts::RETRY_DELAYS.after(self.backoff);
        let pause = self.backoff.max(named.unwrap_or_default());
        self.retries += 1;
        self.total += pause;
        (self.retries <= max_retries && self.total <= max_total).then_some(pause)
    }
}

pub(super) async fn send(
    endpoint: Arc<Endpoint>,
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    request.admit(&endpoint)?;
    let result = with_retries(&endpoint, &request, &next).await;
    if request.reads_blob() && !endpoint.is_cache {
        let transport = &endpoint.transport;
        match &result {
            Ok(response) if response.status.is_success() => transport.counts.downloaded(),
            Ok(_) => {}
            Err(fault) => transport.counts.failed_download(fault),
        }
    }
    result
}

/// Tells the budget how a request has ended. A challenge shows nothing, since a gateway may send it
/// for a registry that fails.
fn record_attempt(endpoint: &Endpoint, request: &RegistryRequest, result: &RegistryResult) {
    let Some(mut attempts) = request.counted_at(endpoint).map(|it| it.attempts()) else {
        return;
    };
    match result {
        Ok(response) if response.status == StatusCode::UNAUTHORIZED => {}
        Ok(_) => attempts.record(request.sender(), None),
        Err(fault) if fault.is_outage() => {
            if matches!(fault, UpstreamFault::Token(_)) {
                attempts.spend();
            }
            attempts.record(request.sender(), Some(fault.cause()));
        }
        Err(_) => {}
    }
}

async fn with_retries(
    endpoint: &Endpoint,
    request: &RegistryRequest,
    next: &RegistryService,
) -> RegistryResult {
    let mut pauses = RetryPauses::default();
    loop {
        let sent_at = Instant::now();
        let result = next.send(request.clone()).await;
        record_attempt(endpoint, request, &result);
        let fault = match result {
            Ok(response) => return Ok(response),
            Err(fault) => fault,
        };
        let is_requeued = matches!(fault, UpstreamFault::Limited(_))
            && request.as_download().is_some()
            && endpoint.transport.slots.were_lowered_since(sent_at);
        // A model has many files, and the hub has no probe that would spare them the retries.
        if endpoint.transport.hub.is_some() && pauses.retries > 0 && fault.is_unreachable() {
            let transport = &endpoint.transport;
            transport
                .failures
                .record_silence(&transport.origin.repository(&request.repository));
        }
        // The download's other ranges fill the gateway until it learns of the refusal.
        if request.is_further_range && endpoint.transport.slots.is_gateway_share_used() {
            return Err(fault);
        }
        if request.download.is_none() && !fault.is_limit() && endpoint.has_just_failed() {
            return Err(fault);
        }
        let pause = pauses.of_request(request, &fault, is_requeued);
        let Some(pause) = pause.filter(|_| request.admit(endpoint).is_ok()) else {
            return Err(fault);
        };
        tracing::debug!(registry = %endpoint.transport.registry(), fault = %with_causes(&fault), delay = ?pause, "retrying an upstream request");
        sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RequestedObject;

    #[test]
    fn only_the_registry_names_a_long_pause() {
        let blob = RequestedObject::Blob(darner_proto::digest::Digest::sha256(b""));
        let tag = RequestedObject::Manifest("v1".parse().unwrap());
        let limited = |seconds| UpstreamFault::Limited(Duration::from_secs(seconds));
        for (object, fault, expected) in [
            (&tag, limited(0), &[200, 400][..]),
            (&tag, limited(1), &[1000]),
            (&tag, limited(30), &[]),
            (
                &tag,
                UpstreamFault::Status(http::StatusCode::BAD_GATEWAY),
                &[200, 400],
            ),
            (&tag, UpstreamFault::Large, &[]),
            (&blob, limited(0), &[200, 400, 800, 1600]),
            (&blob, limited(3), &[3000, 3000]),
        ] {
            let request = RegistryRequest::get(&"app".parse().unwrap(), object.clone());
            let mut pauses = RetryPauses::default();
            let all = std::iter::from_fn(|| pauses.of_request(&request, &fault, false));
            let all: Vec<_> = all.map(|pause| pause.as_millis()).collect();
            assert_eq!(all, expected, "{object}: {fault}");
        }
    }
}
