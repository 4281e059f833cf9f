//! Replicates a file to other nodes before the client that put it here gets its response.

use std::time::Duration;

use axum::http::StatusCode;
use darner_proto::digest::Digest;
use darner_proto::id::{Host, Role};
use darner_proto::rendezvous;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use super::{FileFront, FileRefusal};
use crate::sources::swarm::peers::PeerError;

/// The interval at which a node is asked how much it holds.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A node that received nothing for this long is replaced by another.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Nodes that need more copies get them by downloading the file.
pub(super) const MAX_REPLICAS: usize = 64;

/// Why a node does not hold the file.
#[derive(Debug, thiserror::Error)]
enum ReplicaError {
    #[error("it received nothing")]
    Stalled,
    #[error(transparent)]
    Refused(#[from] PeerError),
}

impl FileFront {
    /// Returns once `count` other nodes hold the content: the first in its rendezvous order that
    /// accept it. These are the seeds or, without seeds, the mirrors that schedulers name as owners
    /// of repositories.
    pub(super) async fn replicate(
        &self,
        digest: &Digest,
        size: u64,
        count: usize,
        term: Option<Duration>,
    ) -> Result<(), FileRefusal> {
        let me = &self.downloads.parts().swarm.me().id;
        let owners = self.downloads.parts().swarm.owners();
        let others: Vec<_> = owners.iter().filter(|host| host.id != *me).collect();
        let (candidates, are_seeds) = (
            others.len(),
            owners.iter().all(|host| host.role == Role::Seed),
        );
        let mut next = rendezvous::order(digest, others, |host| &host.id).into_iter();
        let hold = |host: &Host| self.replicate_to(host.clone(), *digest, size, term);
        let mut in_progress: FuturesUnordered<_> = next.by_ref().take(count).map(hold).collect();
        let (mut held, mut last_error) = (0, String::new());
        while held < count {
            match in_progress.next().await {
                Some(Ok(())) => held += 1,
                Some(Err(lost)) => {
                    last_error = format!("; {lost}");
                    in_progress.extend(next.next().map(hold));
                }
                None => {
                    let holder_kind = match are_seeds {
                        true => "seeds",
                        false => "mirrors that hold files for the cluster",
                    };
                    let message = format!(
                        "{held} other nodes hold {digest}, not {count}: copies are for {holder_kind}, of which there are {candidates} besides this node{last_error}; this node holds it"
                    );
                    return Err(FileRefusal::new(StatusCode::SERVICE_UNAVAILABLE, message));
                }
            }
        }
        Ok(())
    }

    async fn replicate_to(
        &self,
        host: Host,
        digest: Digest,
        size: u64,
        term: Option<Duration>,
    ) -> Result<(), String> {
        let held = self.wait_until_replicated(&host, &digest, size, term).await;
        held.map_err(|lost| {
            tracing::warn!(%digest, host = %host.id, %lost, "cannot replicate a file to another node");
            format!("{}: {lost}", host.id)
        })
    }

    async fn wait_until_replicated(
        &self,
        host: &Host,
        digest: &Digest,
        size: u64,
        term: Option<Duration>,
    ) -> Result<(), ReplicaError> {
        let peers = &self.downloads.parts().peers;
        let (mut held_so_far, mut progressed_at) = (0, Instant::now());
        loop {
            match peers.hold(host, digest, size, term).await {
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
}
