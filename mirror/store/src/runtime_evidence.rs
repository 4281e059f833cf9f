//! What the content service and the scan of the runtime's folder tell each other.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use darner_proto::digest::Digest;
use darner_proto::name::{RegistryName, Repository};
use darner_proto::piece_map::PieceMap;
use darner_service::fast_unpack::MAX_DURATION;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Each scan takes or drops them, so there are few. Further ones are offered only after a restart.
const MAX_EXPECTED: usize = 4096;
/// Beyond this number, the layers of earlier pulls are forgotten.
const MAX_DISCARDED: usize = 4096;

#[derive(Debug, Default)]
pub struct RuntimeEvidence {
    /// The runtime's content folder, if the settings name one.
    folder: OnceLock<PathBuf>,
    keeps_layers: AtomicBool,
    /// Of the runtime's last layer that the store had no room for.
    obstacle: Mutex<Option<SharingObstacle>>,
    expected: Mutex<HashMap<Digest, (Instant, PassedBlob)>>,
    added: Notify,
    /// The layers that the runtime will remove after their pull, each with the time at which fast
    /// unpacking has said so.
    discarded: Mutex<HashMap<Digest, Instant>>,
    /// The blobs that the runtime had before this process, with their repositories.
    labels: OnceLock<Arc<[(Digest, Repository)]>>,
}

/// A blob that has reached the runtime with a verified digest, and of which the store has no copy.
#[derive(Debug, Clone)]
pub struct PassedBlob {
    pub registry: RegistryName,
    pub map: PieceMap,
}

/// Why a node without room shares less than it could.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SharingObstacle {
    #[error(
        "only nodes that pull at the same time share layers, because [store] runtime_content does not name containerd's folder"
    )]
    NoFolder,
    #[error(
        "later pulls may not find this node's layers, because containerd has removed layers soon after their pull (as with discard_unpacked_layers), or its folder cannot be read"
    )]
    LayersNotKept,
    #[error(
        "nodes that fall behind in a pull may read the registry again, because the mirror cannot read the files in containerd's ingest folder"
    )]
    NoIngest,
    #[error(
        "nodes that pull at the same time share no layers, because the runtime fetches them in parts; remove concurrent_layer_fetch_buffer from containerd's config"
    )]
    FetchesInParts,
}

impl RuntimeEvidence {
    pub fn folder(&self) -> Option<&Path> {
        self.folder.get().map(PathBuf::as_path)
    }

    pub fn set_folder(&self, folder: &Path) {
        self.folder.get_or_init(|| folder.to_owned());
    }

    pub fn set_obstacle(&self, obstacle: Option<SharingObstacle>) {
        *self.obstacle.lock() = obstacle;
    }

    pub(super) fn obstacle(&self) -> Option<SharingObstacle> {
        match *self.obstacle.lock() {
            parts @ Some(SharingObstacle::FetchesInParts) => parts,
            _ if self.folder().is_none() => Some(SharingObstacle::NoFolder),
            _ if !self.keeps_layers() => Some(SharingObstacle::LayersNotKept),
            seen => seen,
        }
    }

    /// Judged by the runtime's earlier pulls.
    pub fn keeps_layers(&self) -> bool {
        self.keeps_layers.load(Ordering::Relaxed)
    }

    pub fn set_keeps_layers(&self, keeps: bool) {
        self.keeps_layers.store(keeps, Ordering::Relaxed);
    }

    /// Whether the runtime's file can take the place of the store's copy.
    pub fn will_keep(&self, digest: &Digest) -> bool {
        self.keeps_layers() && !self.will_discard(digest)
    }

    pub fn will_discard(&self, digest: &Digest) -> bool {
        let discarded = self.discarded.lock();
        discarded
            .get(digest)
            .is_some_and(|since| since.elapsed() < MAX_DURATION)
    }

    /// The runtime will remove these layers when their pull ends.
    pub fn add_discarded(&self, layers: &[Digest]) {
        let (mut discarded, now) = (self.discarded.lock(), Instant::now());
        if discarded.len() + layers.len() > MAX_DISCARDED {
            discarded.clear();
        }
        discarded.extend(layers.iter().map(|digest| (*digest, now)));
    }

    pub fn set_labels(&self, labels: Arc<[(Digest, Repository)]>) {
        self.labels.get_or_init(|| labels);
    }

    pub(super) fn labels(&self) -> &[(Digest, Repository)] {
        self.labels.get().map_or(&[], |all| all)
    }

    pub fn expect(&self, digest: Digest, blob: PassedBlob) {
        let mut expected = self.expected.lock();
        if expected.len() < MAX_EXPECTED {
            expected.insert(digest, (Instant::now(), blob));
            self.added.notify_one();
        }
    }

    pub fn expected(&self) -> Vec<Digest> {
        self.expected.lock().keys().copied().collect()
    }

    /// Returns once a blob is expected. For one waiter.
    pub async fn any_expected(&self) {
        while self.expected.lock().is_empty() {
            self.added.notified().await;
        }
    }

    /// The registry of a blob that is expected in the runtime's folder.
    pub fn expected_from(&self, digest: &Digest) -> Option<RegistryName> {
        Some(self.expected.lock().get(digest)?.1.registry.clone())
    }

    pub(super) fn arrived(&self, digest: &Digest) -> Option<PassedBlob> {
        Some(self.expected.lock().remove(digest)?.1)
    }

    /// Stops expecting blobs that `is_overdue` by the time of their passing, and returns them.
    pub fn expire(&self, is_overdue: impl Fn(Instant) -> bool) -> Vec<Digest> {
        let mut expected = self.expected.lock();
        expected
            .extract_if(|_, (at, _)| is_overdue(*at))
            .map(|(digest, _)| digest)
            .collect()
    }
}
