//! Asking other nodes to hold content.

use std::time::Duration;

use darner_proto::id::{Host, TaskId};
use darner_proto::peer::HELD_BYTES;
use http::Method;
use tokio::time::{Instant, sleep};

use super::{PeerError, PeerRequest, Peers, header};

/// The interval at which a node is asked how much it holds.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A node that received nothing for this long is replaced by another.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a node does not hold the content.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    #[error("it received nothing")]
    Stalled,
    #[error(transparent)]
    Refused(#[from] PeerError),
}

impl Peers {
    /// Returns once `host` holds the content.
    pub async fn replicate_to(
        &self,
        host: &Host,
        digest: &TaskId,
        size: u64,
        ttl: Option<Duration>,
    ) -> Result<(), ReplicaError> {
        let (mut held_so_far, mut progressed_at) = (0, Instant::now());
        loop {
            match self.hold(host, digest, size, ttl).await {
                Ok(held) if held >= size => return Ok(()),
                Ok(held) if held > held_so_far => {
                    (held_so_far, progressed_at) = (held, Instant::now())
                }
                // It may be busy, or have restarted the download.
                Ok(_) | Err(PeerError::Busy { .. } | PeerError::Silent | PeerError::NotHeld) => {}
                Err(error) => return Err(error.into()),
            }
            if progressed_at.elapsed() > STALL_TIMEOUT {
                return Err(ReplicaError::Stalled);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks `host` to hold content, for `ttl` if given. Returns how many bytes it has; the caller
    /// repeats the request until it has all.
    pub async fn hold(
        &self,
        host: &Host,
        task: &TaskId,
        size: u64,
        ttl: Option<Duration>,
    ) -> Result<u64, PeerError> {
        let mut path = format!("/tasks/{task}/hold?size={size}");
        if let Some(ttl) = ttl {
            path.push_str(&format!("&seconds={}", ttl.as_secs().max(1)));
        }
        let peer_request = PeerRequest::new(Method::POST, path);
        let answer = self.send_with_timeout(host, peer_request).await?;
        header(&answer, HELD_BYTES)
    }
}
