//! Passes a layer through to a runtime that will keep it, so that it is written to the disk once. The store then offers the runtime's
//! file.
//!
//! The scheduler allows this only while no other node needs this one's pieces. Whatever fails, a download takes over at the next byte.

use std::io;
use std::ops::Range;

use darner_mirror_store::PassedBlob;
use darner_proto::scheduler::WantedNodes;
use darner_proto::timeouts;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use tokio::time::{Instant, timeout};

use super::no_room::into_chunks;
use super::open::ContentBody;
use super::pass_through::{self, FirstFromPeers, PassThroughStream};
use super::{ContentService, Descriptor};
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
        let (digest, size, scope) = (blob.digest, blob.size, self.scope_of(blob).await);
        let downloads = self.own_downloads(blob);
        let mut passing = PassThroughStream::new(downloads, origin, digest, size, vec![0..size])
            .of_spare_holders();
        let first = timeout(
            2 * timeouts::FIND_SPARE_HOLDERS,
            passing.first_from_peers(scope),
        );
        let Ok(FirstFromPeers::Bytes(first, from)) = first.await else {
            return None;
        };
        // A holder sends all hashes before it offers a piece.
        let mut passed = Some(PassedBlob {
            registry,
            runs: passing.take_runs(),
        });
        let (service, content) = (self.clone(), blob.clone());
        let rest = stream::unfold(Some((passing, service, content)), |state| async move {
            let (mut passing, service, content) = state?;
            Some(match passing.next_or_rest().await {
                Ok(bytes) => (
                    stream::iter([Ok(bytes)]).boxed(),
                    Some((passing, service, content)),
                ),
                Err(rest) if rest.is_empty() => return None,
                Err(rest) => (service.download_rest(content, rest), None),
            })
        });
        let chunks = stream::iter([Ok(first)]).chain(rest.flatten()).boxed();
        let (store, mut sent) = (downloads.parts().store.clone(), 0);
        // The last bytes come only after the digest has matched.
        let checked = pass_through::checked(chunks, digest, || ()).inspect_ok(move |bytes| {
            sent += bytes.len() as u64;
            if let Some(passed) = passed.take_if(|_| sent == size) {
                store.runtime_evidence().expect(digest, passed);
            }
        });
        Some((ContentBody::Chunks(checked.boxed()), from))
    }

    fn download_rest(
        self,
        blob: Descriptor,
        rest: Range<u64>,
    ) -> BoxStream<'static, io::Result<bytes::Bytes>> {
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
