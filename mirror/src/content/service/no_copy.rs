//! Passes a layer through to a runtime that will keep it, so that it is written to the disk once. The store then offers the runtime's
//! file.
//!
//! The scheduler allows this only while no other node needs this one's pieces. Whatever fails, a download into the store takes over at the next byte.
//!
//! The store keeps the signed piece hashes, which other nodes need to read the runtime's file.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use darner_mirror_store::PassedBlob;
use darner_proto::piece_map::PieceRun;
use darner_proto::scheduler::WantedNodes;
use darner_proto::timeouts;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::no_room::into_chunks;
use super::open::ContentBody;
use super::{ContentService, Descriptor, chunks};
use crate::content::downloads::pass_through::{PassThrough, PassThroughReason};
use crate::content::downloads::{ClientKind, ServedFrom};

impl ContentService {
    fn may_need_no_copy(&self, blob: &Descriptor) -> bool {
        self.0
            .public
            .parts()
            .store
            .runtime_evidence()
            .keeps_layers()
            && blob.size > 0
            && !self.is_stored(blob)
            && self.downloaded_bytes(blob).is_none()
    }

    /// Whether the blob would be passed through if containerd requested it now.
    pub(crate) async fn needs_no_copy(&self, blob: &Descriptor) -> bool {
        if !self.may_need_no_copy(blob) {
            return false;
        }
        let task = self.scope_of(blob).await.task(&blob.digest);
        let swarm = &self.own_downloads(blob).parts().swarm;
        !swarm
            .find_nodes(&task, WantedNodes::SpareHolders)
            .await
            .is_empty()
    }

    /// The whole blob; `None` if the node should download it.
    pub(super) async fn open_without_copy(
        &self,
        blob: &Descriptor,
    ) -> Option<(ContentBody, ServedFrom)> {
        let origin = blob
            .origin
            .as_ref()
            .filter(|_| self.may_need_no_copy(blob))?;
        let registry = origin.repository()?.registry.clone();
        let mut passing = self
            .pass_through(blob, origin, &[0..blob.size], PassThroughReason::NoCopy)
            .await;
        if !passing.has_parents() {
            return None;
        }
        let first = timeout(2 * timeouts::FIND_SPARE_HOLDERS, passing.next());
        let Ok(Ok(Some((first, from)))) = first.await else {
            return None;
        };
        let runs = Arc::default();
        let rest = self
            .clone()
            .pass_or_download(blob.clone(), passing, Arc::clone(&runs));
        let all = stream::iter([Ok(first)]).chain(rest);
        let service = self.clone();
        let blob = blob.clone();
        let mut sent = 0;
        // The last bytes come only after the digest has matched.
        let checked = chunks::checked(all, blob.digest, |_| ()).inspect_ok(move |bytes| {
            sent += bytes.len() as u64;
            if sent == blob.size
                && service.downloaded_bytes(&blob).is_none()
                && !service.is_stored(&blob)
            {
                let passed = PassedBlob {
                    registry: registry.clone(),
                    runs: std::mem::take(&mut runs.lock()),
                };
                let store = &service.own_downloads(&blob).parts().store;
                if let Some(senders) = blob.provenance.as_ref().and_then(|it| it.senders()) {
                    store.add_senders(&blob.digest, &senders);
                }
                store.runtime_evidence().expect(blob.digest, passed);
            }
        });
        Some((ContentBody::Chunks(checked.boxed()), from))
    }

    /// The rest of the blob. `runs` gets the signed hashes of the pieces that were passed through.
    fn pass_or_download(
        self,
        blob: Descriptor,
        passing: PassThrough,
        runs: Arc<Mutex<Vec<PieceRun>>>,
    ) -> BoxStream<'static, io::Result<Bytes>> {
        let parts = stream::unfold(Some((self, blob, passing, runs)), |state| async move {
            let (service, blob, mut passing, runs) = state?;
            if let Ok(Some((bytes, _))) = passing.next().await {
                return Some((
                    stream::iter([Ok(bytes)]).left_stream(),
                    Some((service, blob, passing, runs)),
                ));
            }
            *runs.lock() = passing.runs();
            let rest = Some(passing.rest()).filter(|rest| !rest.is_empty())?;
            tracing::warn!(digest = %blob.digest, "other nodes stopped sending passed-through content");
            Some((service.download_rest(blob, rest).right_stream(), None))
        });
        parts.flatten().boxed()
    }

    fn download_rest(
        self,
        blob: Descriptor,
        rest: Range<u64>,
    ) -> BoxStream<'static, io::Result<Bytes>> {
        let opening = async move {
            let deadline = Instant::now() + timeouts::SILENT_REGISTRY;
            let opened = self
                .open_with_store(&blob, vec![rest], ClientKind::Verifying, deadline)
                .await;
            Ok::<_, io::Error>(into_chunks(opened.map_err(io::Error::other)?.0))
        };
        stream::once(opening).try_flatten().boxed()
    }
}
