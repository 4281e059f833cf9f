//! The piece maps of stored content. A map that is missing or wrong, as with a damaged index or a
//! file of the container runtime, is computed again, once for all clients and children that need
//! it.

use std::collections::HashMap;
use std::sync::Arc;

use darner_mirror_store::StoredContent;
use darner_proto::digest::Digest;
use darner_proto::geometry::Geometry;
use darner_proto::hash_states::StateRun;
use darner_proto::id::Role;
use darner_proto::piece_map::{PieceHash, PieceMap, PieceRun, PieceSigner};
use darner_proto::piece_set::PieceSet;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::Downloads;

/// Each rebuild reads a whole content. With two, a large one does not hold up the small ones.
const MAX_CONCURRENT_REBUILDS: usize = 2;

/// The channel closes when the rebuild ends; it has the hashes unless the content is corrupt.
type RebuildResult = watch::Receiver<Option<Arc<[PieceHash]>>>;

#[derive(Debug)]
pub(super) struct PieceMapRebuilds {
    in_progress: Mutex<HashMap<Digest, RebuildResult>>,
    permits: Semaphore,
}

impl Default for PieceMapRebuilds {
    fn default() -> Self {
        Self {
            in_progress: Mutex::default(),
            permits: Semaphore::new(MAX_CONCURRENT_REBUILDS),
        }
    }
}

impl Downloads {
    pub fn signer(&self) -> &PieceSigner {
        &self.parts().signer
    }

    /// The stored map, if it covers all pieces.
    fn stored_piece_map(&self, content: &StoredContent) -> Option<PieceMap> {
        let map = self
            .parts()
            .store
            .piece_map(&content.digest())
            .unwrap_or_default();
        let mut covered = PieceSet::empty(Geometry::of(content.size()).pieces());
        for run in &map.runs {
            covered.insert_range(run.indexes());
        }
        covered.is_full().then_some(map)
    }

    /// The same for a child. This node signs its own states when the first child asks for them.
    pub fn piece_map(&self, content: &StoredContent) -> Option<PieceMap> {
        let mut map = self.stored_piece_map(content)?;
        if !map.states.iter().all(StateRun::is_signed) {
            for run in &mut map.states {
                run.sign(self.signer(), &content.digest(), content.size());
            }
            self.store_piece_map(content, &map);
        }
        Some(map)
    }

    fn store_piece_map(&self, content: &StoredContent, map: &PieceMap) {
        let digest = content.digest();
        if let Err(error) = self.parts().store.set_piece_map(&digest, map) {
            tracing::debug!(%digest, %error, "cannot store a piece map");
        }
    }

    /// Whether this node is a seed, and a mirror has signed some of `runs`. Children may not trust
    /// those.
    pub fn should_sign_again(&self, runs: &[PieceRun]) -> bool {
        let (parts, me) = (self.parts(), self.parts().swarm.me());
        if me.role != Role::Seed || parts.kind.is_private() {
            return false;
        }
        let seeds = parts.swarm.owners();
        runs.iter()
            .any(|run| run.signer != me.id && seeds.iter().all(|seed| seed.id != run.signer))
    }

    /// The hash of each piece according to the stored map.
    pub(super) fn piece_hashes(&self, content: &StoredContent) -> Option<Arc<[PieceHash]>> {
        let mut hashes = vec![PieceHash::default(); Geometry::of(content.size()).pieces() as usize];
        for run in self.stored_piece_map(content)?.runs {
            let slots = hashes.iter_mut().skip(run.first as usize);
            slots.zip(run.hashes).for_each(|(slot, hash)| *slot = hash);
        }
        Some(hashes.into())
    }

    /// Checks the digest of the whole content, then signs and stores its piece map. Returns the
    /// hashes; `None` if the content is corrupt, which quarantines it. The work goes on if the
    /// caller leaves.
    pub fn rebuild_piece_map(
        &self,
        content: &StoredContent,
    ) -> impl Future<Output = Option<Arc<[PieceHash]>>> + Send + use<> {
        let mut in_progress = self.inner.integrity.rebuilds.in_progress.lock();
        let running = in_progress.entry(content.digest());
        let mut result = running
            .or_insert_with(|| self.spawn_rebuild(content.clone()))
            .clone();
        async move { result.wait_for(Option::is_some).await.ok()?.clone() }
    }

    fn spawn_rebuild(&self, content: StoredContent) -> RebuildResult {
        let (done, result) = watch::channel(None);
        let downloads = self.clone();
        self.parts().shutdown.spawn(async move {
            let hashes = tokio::select! {
                hashes = downloads.verify_and_sign(&content) => hashes,
                () = downloads.parts().shutdown.cancelled() => None,
            };
            let rebuilds = &downloads.inner.integrity.rebuilds;
            rebuilds.in_progress.lock().remove(&content.digest());
            done.send_replace(hashes);
        });
        result
    }

    async fn verify_and_sign(&self, content: &StoredContent) -> Option<Arc<[PieceHash]>> {
        let _permit = self.inner.integrity.rebuilds.permits.acquire().await;
        // The store logs why it fails.
        let hashed = content.verified_hashes().await.ok()?;
        let hashes = hashed.hashes().into();
        self.store_piece_map(content, &hashed.into_map(self.signer()));
        Some(hashes)
    }
}
