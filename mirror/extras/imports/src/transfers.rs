//! Carries out the tasks of the latest plan, many at a time.
//!
//! A copy is one request with the whole blob, which the receiver checks against its digest. That
//! needs no scheduler, no trusted piece hashes and no open port of the sender, so a node that stops
//! can still do it.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::sync::Arc;

use darner_mirror_download::Downloads;
use darner_mirror_limits::bandwidth::{BandwidthLimit, SharedPriority};
use darner_mirror_store::{OfferedBlob, StoredContent};
use darner_proto::digest::Digest;
use darner_proto::id::{Host, HostId};
use darner_proto::peer::Priority;
use darner_proto_reports::imports::holders::CopyAnswer;
use futures_util::StreamExt as _;
use futures_util::stream::{self, FuturesUnordered};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::holder::CopyBytes;
use crate::placement::CopyTask;
use crate::survey::ImportSurveyor;

const MAX_RUNNING: usize = 12;
const CHUNK: u64 = 256 << 10;

#[derive(Debug)]
pub(crate) struct CopyTransfers {
    surveyor: Arc<ImportSurveyor>,
    downloads: Downloads,
    queue: Mutex<VecDeque<CopyTask>>,
    queued: Notify,
    /// Signals that all tasks have ended, and some have made a copy.
    pub(crate) progressed: Notify,
}

impl CopyTransfers {
    pub(crate) fn new(surveyor: Arc<ImportSurveyor>, downloads: Downloads) -> Self {
        Self {
            surveyor,
            downloads,
            queue: Mutex::default(),
            queued: Notify::new(),
            progressed: Notify::new(),
        }
    }

    /// Replaces the tasks that have not begun.
    pub(crate) fn replace(&self, tasks: Vec<CopyTask>) {
        *self.queue.lock() = tasks.into();
        self.queued.notify_one();
    }

    /// Runs until it is dropped, which cancels the running tasks.
    pub(crate) async fn run(&self, priority: Priority) {
        let limit = &self
            .downloads
            .parts()
            .bandwidth
            .upload
            .with_priority(&SharedPriority::new(priority));
        let mut running = FuturesUnordered::new();
        let mut begun: HashSet<(Digest, Option<HostId>)> = HashSet::new();
        let mut has_copied = false;
        loop {
            while running.len() < MAX_RUNNING {
                let Some(task) = self.queue.lock().pop_front() else {
                    break;
                };
                let id = (task.digest, task.to.as_ref().map(|host| host.id.clone()));
                if begun.insert(id.clone()) {
                    running.push(async move { (id, self.carry_out(task, limit).await) });
                }
            }
            if running.is_empty() && std::mem::take(&mut has_copied) {
                self.progressed.notify_one();
            }
            tokio::select! {
                Some((id, is_copied)) = running.next() => {
                    begun.remove(&id);
                    has_copied |= is_copied;
                }
                () = self.queued.notified() => {}
            }
        }
    }

    async fn carry_out(
        &self,
        CopyTask { digest, size, to }: CopyTask,
        limit: &BandwidthLimit,
    ) -> bool {
        let blob = OfferedBlob {
            digest,
            size,
            upload: None,
        };
        let Some(host) = to else {
            return self.rescue(blob).await;
        };
        let parts = self.downloads.parts();
        let Some(content) = parts.store.get_without_use(&digest) else {
            // A file that is missing is withdrawn when it is used.
            return parts.store.get(&digest).is_none();
        };
        let answer = match self.surveyor.claim_at(&host, blob).await {
            CopyAnswer::Wanted => {
                self.surveyor
                    .send_to(&host, blob, chunks(content, limit.clone()))
                    .await
            }
            answer => answer,
        };
        match answer {
            CopyAnswer::Kept => self.surveyor.copy_succeeded(&host),
            CopyAnswer::Corrupt => parts.store.check(&digest).await,
            CopyAnswer::Arriving => {}
            // The node may know of a removal that this one has missed, and take all other blobs.
            CopyAnswer::Unlisted => self.surveyor.copy_failed(&host),
            CopyAnswer::Wanted | CopyAnswer::NoRoom | CopyAnswer::Stopping | CopyAnswer::Failed => {
                tracing::debug!(%digest, host = %host.id, ?answer, "a node has not taken a copy of imported content");
                self.surveyor.copy_failed(&host);
                self.queue
                    .lock()
                    .retain(|task| task.to.as_ref().is_none_or(|to| to.id != host.id));
            }
        }
        answer == CopyAnswer::Kept
    }

    /// Makes a cached copy count, wherever there is one.
    async fn rescue(&self, blob: OfferedBlob) -> bool {
        if self.surveyor.holder.claim(blob).await == CopyAnswer::Kept {
            return true;
        }
        for host in self.downloads.parts().swarm.find(&blob.digest).await {
            if self.surveyor.claim_at(&host, blob).await == CopyAnswer::Kept {
                self.surveyor.copy_succeeded(&host);
                return true;
            }
        }
        false
    }
}

impl ImportSurveyor {
    /// Asks any node, also this one, to keep a blob.
    pub(crate) async fn claim_at(&self, host: &Host, blob: OfferedBlob) -> CopyAnswer {
        if host.id == self.spreader.swarm.me().id {
            return self.holder.claim(blob).await;
        }
        let answer = self
            .spreader
            .peers
            .claim_copy(host, &blob.digest, blob.size, blob.upload)
            .await;
        answer.unwrap_or(CopyAnswer::Failed)
    }

    pub(crate) async fn send_to(
        &self,
        host: &Host,
        blob: OfferedBlob,
        bytes: CopyBytes,
    ) -> CopyAnswer {
        if host.id == self.spreader.swarm.me().id {
            return self.holder.receive(blob, bytes).await;
        }
        let answer = self
            .spreader
            .peers
            .send_copy(host, &blob.digest, blob.size, blob.upload, bytes)
            .await;
        answer.unwrap_or_else(|error| {
            tracing::debug!(digest = %blob.digest, host = %host.id, %error, "cannot send a copy of imported content");
            CopyAnswer::Failed
        })
    }
}

fn chunks(content: StoredContent, limit: BandwidthLimit) -> CopyBytes {
    let chunks = stream::try_unfold((0, content, limit), |(start, content, limit)| async move {
        let end = content.size().min(start + limit.slot_bytes(CHUNK));
        if start == end {
            return Ok(None);
        }
        limit.take(end - start).await;
        let chunk = content.read(start..end).await.map_err(io::Error::other)?;
        Ok(Some((chunk, (end, content, limit))))
    });
    chunks.boxed()
}
