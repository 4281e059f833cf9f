//! Runs [`ClusterWait`] beside a pass-through's requests to other nodes.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_swarm::{ClusterWait, LastStep, Turn, WaitingNode};
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::timeouts;
use futures_util::FutureExt as _;
use futures_util::future::pending;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::super::{Downloads, read};

/// A pass-through is in no swarm, and no scheduler knows of it.
const NODE: WaitingNode = WaitingNode {
    turn: Turn::ALONE,
    can_complain: false,
    has_requests: false,
    has_read_failed: false,
};

/// Clones share the evidence.
#[derive(Debug, Clone)]
pub(crate) struct PassThroughWatch(Arc<WatchedTransfer>);

#[derive(Debug)]
struct WatchedTransfer {
    downloads: Downloads,
    origin: ContentOrigin,
    digest: Digest,
    size: u64,
    started_at: Instant,
    wait: Mutex<ClusterWait>,
}

impl PassThroughWatch {
    pub(crate) fn new(
        downloads: &Downloads,
        origin: &ContentOrigin,
        digest: Digest,
        size: u64,
    ) -> Self {
        Self(Arc::new(WatchedTransfer {
            downloads: downloads.clone(),
            origin: origin.clone(),
            digest,
            size,
            started_at: Instant::now(),
            wait: Mutex::new(ClusterWait::new(Duration::ZERO)),
        }))
    }

    /// Adds evidence, and records what it shows about the cluster.
    pub(crate) fn note<T>(&self, evidence: impl FnOnce(&mut ClusterWait, Duration) -> T) -> T {
        let transfer = &self.0;
        let mut wait = transfer.wait.lock();
        let result = evidence(&mut wait, transfer.started_at.elapsed());
        if let Some(finding) = wait.take_finding() {
            let registry = transfer.origin.repository().map(|one| &one.registry);
            transfer
                .downloads
                .parts()
                .swarm
                .failures()
                .record(finding, registry);
        }
        result
    }

    /// Records that the transfer goes on upstream.
    pub(crate) fn fell_back(&self) {
        self.note(|wait, now| wait.fell_back(now, NODE));
    }

    /// Waits for this node's own limit.
    pub(super) async fn excused(&self, limit: impl Future<Output = ()>) {
        let mut limit = std::pin::pin!(limit);
        while timeout(timeouts::PROGRESS_REPORT, &mut limit)
            .await
            .is_err()
        {
            self.note(ClusterWait::excused);
        }
    }

    /// Completes when other nodes are no longer worth waiting for.
    pub(crate) async fn until_last_step(&self) {
        let WatchedTransfer {
            downloads,
            origin,
            digest,
            size,
            ..
        } = &*self.0;
        let (parts, registry) = (
            downloads.parts(),
            origin.repository().map(|one| &one.registry),
        );
        // The time that the client took for the last piece is no silence of the cluster.
        self.note(ClusterWait::received);
        let mut probe = pending().boxed();
        loop {
            if let Ok(is_answered) = timeout(timeouts::FAILING_CLUSTER_PIECE, &mut probe).await {
                probe = pending().boxed();
                if is_answered {
                    self.note(ClusterWait::probe_answered);
                }
            }
            let condition = parts.swarm.condition(&parts.peers, registry);
            let step = self.note(|wait, now| {
                wait.condition = condition;
                if wait.gives_up(now, false) {
                    LastStep::Read
                } else {
                    wait.next_step(now, NODE)
                }
            });
            match step {
                LastStep::Wait => {}
                LastStep::Probe => {
                    let credentials = parts.kind.client_credentials();
                    probe = read::sends_first_byte(
                        &parts.upstreams,
                        credentials,
                        origin,
                        (digest, *size),
                    )
                    .boxed();
                }
                LastStep::Read => return,
            }
        }
    }
}
