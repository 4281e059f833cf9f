//! Makes a relay's patches, each once for all sites.
//!
//! The layers of a base are indexed first, and an index serves all patches against its layer. Then
//! the patches take turns, one segment each, so that a large layer holds up no other. A patch that
//! stops early is still of use: sites read the rest whole.

mod file;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_limits::relay::{
    MAX_LAYER, MAX_MAKERS, MAX_PATCH, MAX_PATCH_BYTES, MAX_PATCHES, MIN_LAYER,
};
use darner_mirror_store::StoredContent;
use darner_patch::{Blob, LayerIndex, PatchError, PatchMaker};
use darner_proto::digest::Digest;
use darner_proto::name::RegistryName;
use darner_service::shutdown::ProcessShutdown;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

pub(crate) use file::PatchFile;

/// Patches that are being made, or wait for their layers.
const MAX_PENDING: usize = 64;
/// Reads of a layer fail after a minute, and a second for each of these many of its bytes. Indexing
/// needs a tenth of that.
const MIN_BYTES_PER_SECOND: u64 = 4 << 20;
/// The memory for the indexes of the patches that are being made, by their upper bounds. Further
/// patches wait.
const INDEXES_IN_USE: usize = 256 << 20;
const CACHED_INDEXES: u64 = 96 << 20;
const INDEX_LIFETIME: Duration = Duration::from_secs(600);

pub(crate) fn may_patch(size: u64) -> bool {
    (MIN_LAYER..=MAX_LAYER).contains(&size)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PatchKey {
    /// Another registry, or a public manifest, may only claim the target's digest.
    pub(crate) registry: RegistryName,
    pub(crate) is_private: bool,
    pub(crate) target: Digest,
    pub(crate) base: Vec<Digest>,
}

/// The target and its base; `None` if they cannot be had.
type PatchLayers = BoxFuture<'static, Option<(StoredContent, Vec<StoredContent>)>>;

/// Clones share the patches.
#[derive(Debug, Clone)]
pub struct Patches(Arc<PatchesInner>);

#[derive(Debug)]
struct PatchesInner {
    /// The most recently used last.
    known: Mutex<Vec<(PatchKey, Arc<PatchFile>)>>,
    indexes: LazyCache<Digest, Arc<LayerIndex>>,
    index_memory: Semaphore,
    indexers: Semaphore,
    makers: Semaphore,
    directory: PathBuf,
    shutdown: ProcessShutdown,
}

/// A stored layer, for the codec. Its reads block, and fail after the deadline or once the process
/// drains.
struct StoredBlob {
    content: StoredContent,
    deadline: Instant,
    shutdown: ProcessShutdown,
}

impl Patches {
    pub fn new(directory: &Path, shutdown: &ProcessShutdown) -> Self {
        Self(Arc::new(PatchesInner {
            known: Mutex::default(),
            indexes: LazyCache::recently_used(
                CACHED_INDEXES,
                |index: &Arc<LayerIndex>| index.memory(),
                INDEX_LIFETIME,
            ),
            index_memory: Semaphore::new(INDEXES_IN_USE),
            indexers: Semaphore::new(MAX_MAKERS),
            makers: Semaphore::new(MAX_MAKERS),
            directory: directory.to_owned(),
            shutdown: shutdown.clone(),
        }))
    }

    pub fn get(&self, key: &PatchKey) -> Option<Arc<PatchFile>> {
        let known = self.0.known.lock();
        Some(known.iter().find(|it| it.0 == *key)?.1.clone())
    }

    /// `None` while too many are pending.
    pub(crate) fn get_or_begin(
        &self,
        key: PatchKey,
        layers: PatchLayers,
    ) -> Option<Arc<PatchFile>> {
        let mut known = self.0.known.lock();
        if let Some(at) = known.iter().position(|it| it.0 == key) {
            known[at..].rotate_left(1);
            return Some(known.last()?.1.clone());
        }
        if known.iter().filter(|it| !it.1.has_ended()).count() >= MAX_PENDING {
            return None;
        }
        let patch = Arc::new(PatchFile::default());
        known.push((key.clone(), patch.clone()));
        let (patches, made) = (self.clone(), patch.clone());
        self.0.shutdown.spawn(async move {
            tokio::select! {
                () = patches.run(key, &made, layers) => {}
                // The patch does not end, so its sites ask the next process for it.
                () = patches.0.shutdown.draining() => {}
            }
        });
        Some(patch)
    }

    async fn run(&self, key: PatchKey, patch: &Arc<PatchFile>, layers: PatchLayers) {
        let (began, target) = (Instant::now(), key.target);
        let made = match layers.await {
            Some((target, base)) => Some(self.make(patch, target, base).await),
            None => None,
        };
        if self.0.shutdown.is_draining() {
            return;
        }
        let (bytes, seconds) = (patch.size(), began.elapsed().as_secs_f64());
        match &made {
            Some(Ok(())) => tracing::info!(task = %target, bytes, seconds, "made a patch"),
            Some(Err(PatchError::Io(error))) => {
                tracing::warn!(task = %target, bytes, %error, "cannot make a patch")
            }
            Some(Err(why)) => tracing::info!(task = %target, bytes, %why, "a patch ends early"),
            None => {}
        }
        patch.end();
        // A later attempt may succeed. One that has come some way stays: a site would otherwise
        // start it again and again.
        if bytes == 0 {
            self.0.known.lock().retain(|it| !Arc::ptr_eq(&it.1, patch));
        }
    }

    async fn make(
        &self,
        patch: &Arc<PatchFile>,
        target: StoredContent,
        base: Vec<StoredContent>,
    ) -> Result<(), PatchError> {
        let memory: usize = base
            .iter()
            .map(|it| LayerIndex::max_memory(it.size()))
            .sum();
        let _memory = self
            .0
            .index_memory
            .acquire_many(memory.min(INDEXES_IN_USE) as u32)
            .await;
        let indexed = join_all(base.into_iter().map(|layer| self.indexed(layer))).await;
        let base: Arc<[_]> = indexed.into_iter().flatten().collect();
        if base.is_empty() {
            return Err(PatchError::NotGzip);
        }
        patch.begin(
            &self.0.directory,
            base.iter().map(|it| it.0.digest()).collect(),
        )?;
        let mut maker = PatchMaker::default();
        while maker.covered() < target.size() {
            if patch.size() >= MAX_PATCH || !self.make_room() {
                return Err(io::Error::other("the limit on the size of patches is reached").into());
            }
            let _maker = self.0.makers.acquire().await;
            let layers = Vec::from_iter(
                base.iter()
                    .map(|(layer, index)| (self.blob(layer), index.clone())),
            );
            let (patch, target) = (patch.clone(), self.blob(&target));
            let step = tokio::task::spawn_blocking(move || {
                let base = Vec::from_iter(
                    layers
                        .iter()
                        .map(|(layer, index)| (layer as &dyn Blob, &**index)),
                );
                let segment = maker.next_segment(&base, &target)?;
                patch.append(&segment.unwrap_or_default(), maker.covered())?;
                Ok::<_, PatchError>(maker)
            });
            maker = step.await.map_err(io::Error::other)??;
        }
        Ok(())
    }

    /// `None` for a layer that is no gzip, or cannot be read.
    async fn indexed(&self, layer: StoredContent) -> Option<(StoredContent, Arc<LayerIndex>)> {
        let indexing = async {
            let _indexer = self.0.indexers.acquire().await;
            let blob = self.blob(&layer);
            let index = tokio::task::spawn_blocking(move || LayerIndex::of(&blob)).await;
            index.map_err(io::Error::other)?.map(Arc::new)
        };
        let index = self
            .0
            .indexes
            .try_get_with(layer.digest(), indexing)
            .await
            .ok()?;
        Some((layer, index))
    }

    fn blob(&self, content: &StoredContent) -> StoredBlob {
        StoredBlob {
            content: content.clone(),
            deadline: Instant::now()
                + Duration::from_secs(60 + content.size() / MIN_BYTES_PER_SECOND),
            shutdown: self.0.shutdown.clone(),
        }
    }

    /// Evicts patches that have ended. Returns whether the others are within the limits.
    fn make_room(&self) -> bool {
        let mut known = self.0.known.lock();
        while known.len() > MAX_PATCHES
            || known.iter().map(|it| it.1.size()).sum::<u64>() > MAX_PATCH_BYTES
        {
            let Some(oldest) = known.iter().position(|it| it.1.has_ended()) else {
                return false;
            };
            known.remove(oldest);
        }
        true
    }
}

impl Blob for StoredBlob {
    fn size(&self) -> u64 {
        self.content.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if Instant::now() >= self.deadline || self.shutdown.is_draining() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let bytes = self.content.read_now(offset..offset + buffer.len() as u64);
        buffer.copy_from_slice(&bytes.map_err(io::Error::other)?);
        Ok(())
    }
}
