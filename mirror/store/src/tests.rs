mod blobs;
mod capacity;
mod crash;
mod damage;
mod eviction;
mod files;
mod imports;
mod partials;
mod retention;
mod runtime;
mod scrub;
mod size;
mod states;
mod tags;

use std::convert::Infallible;

use darner_proto::geometry::Geometry;
use darner_proto::geometry::MIN_PIECE_LENGTH as PIECE;
use darner_proto::piece_map::{self, PieceRun, PieceSigner};
use tempfile::TempDir;
use tokio::sync::broadcast;

use super::*;
use crate::index::{IndexChange, IndexTable};

const MIB: u64 = 1 << 20;
/// The number of pieces in the smallest content whose download is continued after a restart.
const MANY: u32 = 17;
const LARGE: u64 = MANY as u64 * PIECE;

/// A store in a directory of its own.
struct Fixture {
    store: ContentStore,
    path: PathBuf,
    directory: TempDir,
}

fn options(path: &Path, capacity: u64) -> StoreOptions {
    StoreOptions::new(path.to_owned(), Some(capacity))
}

fn open(path: &Path) -> Result<ContentStore, StoreError> {
    ContentStore::open(options(path, 1 << 30), &MetricsRegistry::default())
}

fn fixture(capacity: u64) -> Fixture {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let store = ContentStore::open(options(&path, capacity), &MetricsRegistry::default()).unwrap();
    Fixture {
        store,
        path,
        directory,
    }
}

impl Fixture {
    /// A copy of the files, as after a crash.
    fn crash(&self) -> PathBuf {
        let copy = self.directory.path().join("after-crash");
        copy_directory(&self.path, &copy);
        copy
    }

    fn blob(&self, digest: &Digest) -> PathBuf {
        blob(&self.path, digest)
    }
}

fn blob(store: &Path, digest: &Digest) -> PathBuf {
    store
        .join("blobs")
        .join(digest.algorithm())
        .join(digest.hex())
}

fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_directory(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Bytes that depend on their position.
fn bytes(length: u64, seed: u8) -> Bytes {
    let mut bytes = vec![0; usize::try_from(length).unwrap()];
    let mut reader = blake3::Hasher::new().update(&[seed]).finalize_xof();
    reader.fill(&mut bytes);
    bytes.into()
}

async fn put(store: &ContentStore, length: u64, seed: u8) -> Digest {
    let content = bytes(length, seed);
    let digest = Digest::sha256(&content);
    store.put(&digest, content).await.unwrap();
    digest
}

/// The thread that has written a piece keeps the download open while it hashes. This closes it
/// after that thread.
async fn abandon(partial: PartialContent) {
    while Arc::strong_count(&partial.shared) > 1 {
        tokio::task::yield_now().await;
    }
}

/// Content with signed hashes of its pieces.
struct Sample {
    content: Bytes,
    digest: Digest,
    geometry: Geometry,
    runs: Vec<PieceRun>,
}

impl Sample {
    fn new(length: u64, seed: u8) -> Self {
        let content = bytes(length, seed);
        let digest = Digest::sha256(&content);
        let geometry = Geometry::of(length);
        let key = PieceSigner::generate().unwrap();
        let signer = PieceSigner::from_pkcs8("seed-1".parse().unwrap(), &key).unwrap();
        let mut sample = Self {
            content,
            digest,
            geometry,
            runs: Vec::new(),
        };
        sample.runs = (0..geometry.pieces())
            .map(|index| {
                let hash = piece_map::hash(&sample.piece(index));
                signer.sign(&digest, length, index, vec![hash])
            })
            .collect();
        sample
    }

    fn map(&self) -> piece_map::PieceMap {
        let mut chain = darner_proto::hash_states::DigestChain::new(&self.digest, self.size());
        chain.update(&self.content);
        piece_map::PieceMap {
            runs: self.runs.clone(),
            states: chain.into_states(),
        }
    }

    fn size(&self) -> u64 {
        self.geometry.size()
    }

    fn piece(&self, index: u32) -> Bytes {
        let range = self.geometry.bytes_of(index);
        self.content
            .slice(usize::try_from(range.start).unwrap()..usize::try_from(range.end).unwrap())
    }

    async fn write(&self, partial: &PartialContent, indexes: impl IntoIterator<Item = u32>) {
        for index in indexes {
            self.write_one(partial, index, self.piece(index), index)
                .await
                .unwrap();
        }
    }

    /// Writes piece `index` with the signed hash of piece `stated`.
    async fn write_one(
        &self,
        partial: &PartialContent,
        index: u32,
        piece: Bytes,
        stated: u32,
    ) -> Result<(), StoreError> {
        let run = Arc::new(self.runs[stated as usize].clone());
        let state = move |_, _: &[u8]| Ok::<_, Infallible>(run.clone().into());
        partial.write(vec![(index, piece)], state).await?;
        Ok(())
    }

    async fn download(&self, store: &ContentStore) -> StoredContent {
        let partial = store.begin(&self.digest, self.size()).await.unwrap();
        let (held, _) = partial.restored().await;
        self.write(&partial, held.complement().iter().collect::<Vec<_>>())
            .await;
        partial.verify().await.unwrap();
        let content = partial.commit().await.unwrap();
        store.set_piece_map(&self.digest, &self.map()).unwrap();
        content
    }
}

async fn read(content: &StoredContent) -> Bytes {
    content.read(0..content.size()).await.unwrap()
}

/// Waits for the event that the content is stored.
async fn until_held(
    store: &ContentStore,
    events: &mut broadcast::Receiver<StoreEvent>,
    digest: &Digest,
) {
    while store.size_of(digest).is_none() {
        events.recv().await.unwrap();
    }
}

#[tokio::test]
async fn content_that_is_evicted_last_goes_only_when_its_room_is_needed() {
    let fixture = fixture(1 << 20);
    let store = &fixture.store;
    let kept = put(store, 500 << 10, 0).await;
    store.set_pinned([kept].into());
    // Each fills the store to more than nine tenths.
    for seed in 1..4 {
        put(store, 500 << 10, seed).await;
        assert!(store.size_of(&kept).is_some());
    }
    put(store, 600 << 10, 4).await;
    assert_eq!(store.size_of(&kept), None);
}
