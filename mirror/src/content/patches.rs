//! Patches between layers: which earlier layers may serve as bases, and on a relay the patches that it has made.
//!
//! A patch is a file without a name, so a restart leaves none behind.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use darner_mirror_limits::relay::{
    MAX_BASES, MAX_LAYER, MAX_MAKERS, MAX_PATCH, MAX_PATCH_BYTES, MAX_PATCHES, MIN_LAYER,
};
use darner_mirror_store::{ContentStore, StoredContent};
use darner_patch::{Blob, PatchError, SegmentStart};
use darner_proto::digest::Digest;
use darner_proto::name::{RegistryName, Repository};
use darner_service::shutdown::ProcessShutdown;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

/// Patches that are being made, or wait for their layers or a maker.
const MAX_PENDING: usize = 32;
/// A maker gives up after a minute, and a second for each of these many bytes of both layers. It needs a tenth of that.
const MIN_BYTES_PER_SECOND: u64 = 4 << 20;
const CHUNK: u64 = 256 << 10;

/// The held layers of the repository that `target` may have replaced, the likeliest first.
///
/// A rebuilt layer has nearly the size that it had. Among those of about that size, the latest has changed least.
pub(in crate::content) fn earlier_layers(
    store: &ContentStore,
    repository: &Repository,
    (target, size): (&Digest, u64),
) -> Vec<StoredContent> {
    let sizes = MIN_LAYER..=MAX_LAYER;
    if !sizes.contains(&size) {
        return Vec::new();
    }
    let mut seen = HashSet::from([*target]);
    let others = store.blobs_of(repository).into_iter();
    let held = others.filter(|digest| seen.insert(*digest));
    let mut ranked: Vec<_> = held
        .filter_map(|digest| {
            let other = store.size_of(&digest).filter(|it| sizes.contains(it))?;
            let sixteenths = 16 * other.abs_diff(size) / other.max(size);
            (sixteenths < 12).then_some((sixteenths, digest))
        })
        .collect();
    ranked.sort_by_key(|(sixteenths, _)| *sixteenths);
    let opened = ranked.iter().filter_map(|it| store.get_without_use(&it.1));
    opened.take(MAX_BASES).collect()
}

/// A stored layer, for the codec. Its reads block.
pub(in crate::content) struct StoredBlob {
    content: StoredContent,
    /// Reads fail after this time, or once the process drains.
    until: Option<(Instant, ProcessShutdown)>,
}

impl StoredBlob {
    pub(in crate::content) fn of(content: StoredContent) -> Self {
        Self {
            content,
            until: None,
        }
    }
}

impl Blob for StoredBlob {
    fn size(&self) -> u64 {
        self.content.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if let Some((deadline, shutdown)) = &self.until
            && (Instant::now() >= *deadline || shutdown.is_draining())
        {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let bytes = self.content.read_now(offset..offset + buffer.len() as u64);
        buffer.copy_from_slice(&bytes.map_err(io::Error::other)?);
        Ok(())
    }
}

/// Base and target, each with whether it is private. Another registry, or a public manifest, may only claim their digests.
pub(in crate::content) type PatchKey = (RegistryName, [(Digest, bool); 2]);

#[derive(Debug, Clone)]
pub(in crate::content) enum PatchState {
    Pending,
    Ready(Arc<MadePatch>),
    /// The layers are no gzip, or too different.
    Useless,
    /// It may succeed another time.
    Failed,
}

#[derive(Debug)]
pub(in crate::content) struct MadePatch {
    file: File,
    starts: Vec<SegmentStart>,
}

/// Clones share the patches.
#[derive(Debug, Clone)]
pub(crate) struct Patches(Arc<PatchesInner>);

#[derive(Debug)]
struct PatchesInner {
    /// The most recently used last.
    known: Mutex<Vec<(PatchKey, watch::Receiver<PatchState>)>>,
    makers: Semaphore,
    directory: PathBuf,
    next_file: AtomicU64,
    shutdown: ProcessShutdown,
}

impl Patches {
    pub(crate) fn new(directory: &Path, shutdown: &ProcessShutdown) -> Self {
        Self(Arc::new(PatchesInner {
            known: Mutex::default(),
            makers: Semaphore::new(MAX_MAKERS),
            directory: directory.to_owned(),
            next_file: AtomicU64::new(0),
            shutdown: shutdown.clone(),
        }))
    }

    pub(in crate::content) fn ready(&self, key: &PatchKey) -> Option<Arc<MadePatch>> {
        let mut known = self.0.known.lock();
        let at = known.iter().position(|it| it.0 == *key)?;
        known[at..].rotate_left(1);
        match &*known.last()?.1.borrow() {
            PatchState::Ready(patch) => Some(patch.clone()),
            _ => None,
        }
    }

    /// Follows the patch. If it is unknown, it is made of the base and target that `layers` brings. `None` while too many
    /// are pending.
    pub(in crate::content) fn follow(
        &self,
        key: PatchKey,
        layers: impl Future<Output = Option<[StoredContent; 2]>> + Send + 'static,
    ) -> Option<watch::Receiver<PatchState>> {
        let mut known = self.0.known.lock();
        known.retain(|it| !matches!(*it.1.borrow(), PatchState::Failed));
        if let Some((_, state)) = known.iter().find(|it| it.0 == key) {
            return Some(state.clone());
        }
        if known.iter().filter(|it| is_pending(&it.1)).count() >= MAX_PENDING {
            return None;
        }
        let (sender, state) = watch::channel(PatchState::Pending);
        known.push((key, state.clone()));
        let patches = self.clone();
        self.0.shutdown.spawn(async move {
            let made = tokio::select! {
                made = async { patches.make(layers.await?).await } => made,
                () = patches.0.shutdown.draining() => None,
            };
            sender.send_replace(made.unwrap_or(PatchState::Failed));
            patches.evict();
        });
        Some(state)
    }

    async fn make(&self, layers: [StoredContent; 2]) -> Option<PatchState> {
        let _maker = self.0.makers.acquire().await.ok()?;
        let [base, target] = layers.each_ref().map(StoredContent::digest);
        let (patches, began) = (self.clone(), Instant::now());
        let made = tokio::task::spawn_blocking(move || patches.write(layers));
        match made.await.ok()? {
            Ok(patch) => {
                let (bytes, seconds) = (patch.size(), began.elapsed().as_secs_f64());
                tracing::info!(%base, %target, bytes, seconds, "made a patch");
                Some(PatchState::Ready(Arc::new(patch)))
            }
            Err(PatchError::Io(error)) if error.kind() != io::ErrorKind::TimedOut => {
                tracing::warn!(%base, %target, %error, "cannot make a patch");
                None
            }
            Err(why) => {
                tracing::info!(%base, %target, %why, "a layer gets no patch from this base");
                Some(PatchState::Useless)
            }
        }
    }

    /// Blocks.
    fn write(&self, layers: [StoredContent; 2]) -> Result<MadePatch, PatchError> {
        let bytes: u64 = layers.iter().map(StoredContent::size).sum();
        let deadline = Instant::now() + Duration::from_secs(60 + bytes / MIN_BYTES_PER_SECOND);
        let [base, target] = layers.map(|content| StoredBlob {
            content,
            until: Some((deadline, self.0.shutdown.clone())),
        });
        let number = self.0.next_file.fetch_add(1, Ordering::Relaxed);
        let path = self.0.directory.join(format!("patch-{number}"));
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)?;
        std::fs::remove_file(&path)?;
        let (limit, mut out) = (MAX_PATCH.min(target.size() / 10 * 9), BufWriter::new(&file));
        let starts = darner_patch::make(&base, &target, limit, &mut out)?;
        out.flush()?;
        drop(out);
        Ok(MadePatch { file, starts })
    }

    fn evict(&self) {
        let mut known = self.0.known.lock();
        let size_of = |state: &watch::Receiver<PatchState>| match &*state.borrow() {
            PatchState::Ready(patch) => patch.size(),
            _ => 0,
        };
        while (known.len() > MAX_PATCHES
            || known.iter().map(|it| size_of(&it.1)).sum::<u64>() > MAX_PATCH_BYTES)
            && let Some(oldest) = known.iter().position(|it| !is_pending(&it.1))
        {
            known.remove(oldest);
        }
    }
}

fn is_pending(state: &watch::Receiver<PatchState>) -> bool {
    matches!(*state.borrow(), PatchState::Pending)
}

impl MadePatch {
    pub(in crate::content) fn size(&self) -> u64 {
        self.starts.last().map_or(0, |end| end.in_patch)
    }

    /// The length and the bytes of the segments that rebuild this range of the target.
    pub(in crate::content) fn segments(
        self: Arc<Self>,
        range: &Range<u64>,
    ) -> Option<(u64, BoxStream<'static, io::Result<Bytes>>)> {
        let first = self.starts.iter().rfind(|it| it.in_target <= range.start)?;
        let end = self.starts.iter().find(|it| it.in_target >= range.end)?;
        let (start, end) = (first.in_patch, end.in_patch);
        let chunks = stream::iter((start..end).step_by(CHUNK as usize)).then(move |offset| {
            let patch = self.clone();
            let read = tokio::task::spawn_blocking(move || {
                let mut bytes = vec![0; CHUNK.min(end - offset) as usize];
                patch.file.read_exact_at(&mut bytes, offset)?;
                Ok(Bytes::from(bytes))
            });
            async move { read.await? }
        });
        Some((end - start, chunks.boxed()))
    }
}
