//! Asking other nodes to hold content.

use std::time::Duration;

use darner_proto::id::{Host, TaskId};
use darner_proto::peer::HELD_BYTES;
use http::Method;

use super::{PeerError, PeerRequest, Peers, header};

impl Peers {
    /// Asks `host` to hold content, for `ttl` if given. Returns how many bytes it has; the caller repeats the request
    /// until it has all.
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
