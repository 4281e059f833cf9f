//! Follows the content folder of the container runtime: what is there is offered to other nodes, and the stores keep no
//! second copy of it.
//!
//! containerd hashes a blob before it moves it to a name that is its digest, and changes it no more. So names are
//! trusted, and a file is hashed only if a peer reports it as corrupt: receivers verify everything. Content that the
//! stores do not hold is offered only if it is part of a public repository.

pub(crate) mod images;

use std::collections::{HashMap, HashSet};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use darner_proto::digest::Digest;
use darner_service::shutdown::ProcessShutdown;
use rustix::fs::OFlags;
use rustix::process::{Resource, getrlimit};

use crate::content::names::{STRETCHED_FOR, now_ms};
use crate::content::store::ContentStore;

const BLOBS: &str = "blobs/sha256";
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// By this time, a runtime with `discard_unpacked_layers` has removed the layers that it unpacked.
const SETTLED_AFTER: Duration = Duration::from_secs(30);
/// The runtime's files may take at most 1/N of the process's file descriptors.
const SHARE_OF_FILES: u64 = 4;

/// The folder, and the stores that read from it.
#[derive(Debug)]
pub(crate) struct RuntimeContent {
    folder: PathBuf,
    public: ContentStore,
    private: Option<ContentStore>,
    files: HashMap<Digest, RuntimeFile>,
    most: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RuntimeFile {
    /// A store may have a copy of its own.
    SeenAt(Instant),
    /// A store reads it. If the store no longer has the content, it was removed on purpose and is not offered again.
    Read,
}

impl RuntimeContent {
    /// `folder` is `io.containerd.content.v1.content`, or one like it.
    pub(crate) fn new(folder: &Path, public: ContentStore, private: Option<ContentStore>) -> Self {
        let most = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / SHARE_OF_FILES;
        Self {
            folder: folder.join(BLOBS),
            public,
            private,
            files: HashMap::new(),
            most: usize::try_from(most).unwrap_or(usize::MAX),
        }
    }

    /// Lists the folder every few seconds until the process drains.
    pub(crate) async fn follow(mut self, shutdown: ProcessShutdown) {
        let mut trouble = None;
        loop {
            let looked = tokio::task::spawn_blocking(move || {
                let looked = self.look(Instant::now());
                (self, looked)
            });
            let Ok((content, looked)) = looked.await else {
                return;
            };
            self = content;
            let now = looked.err().map(|error| error.to_string());
            if let Some(error) = now.as_ref().filter(|_| now != trouble) {
                let folder = self.folder.display();
                tracing::warn!(%folder, error, "the container runtime's content cannot be shared; check [store] runtime_content");
            }
            trouble = now;
            tokio::select! {
                () = tokio::time::sleep(LOOK_EVERY) => {}
                () = shutdown.draining() => return,
            }
        }
    }

    /// Compares the folder with the stores. Blocks.
    fn look(&mut self, now: Instant) -> io::Result<()> {
        let listed = list(&self.folder)?;
        let removed = self.files.keys().filter(|digest| !listed.contains(digest));
        for digest in removed.copied().collect::<Vec<_>>() {
            self.files.remove(&digest);
            for store in self.stores() {
                store.runtime_removed(&digest);
            }
        }
        for digest in &listed {
            let seen = RuntimeFile::SeenAt(now);
            self.files.entry(*digest).or_insert(seen);
        }
        let since = now_ms().saturating_sub(u64::try_from(STRETCHED_FOR.as_millis()).unwrap_or(0));
        let offered = self.public.public_contents(since);
        let mut read = self
            .files
            .values()
            .filter(|file| **file == RuntimeFile::Read)
            .count();
        for digest in listed {
            if read >= self.most {
                break;
            }
            if self.is_due(&digest, now, &offered) && self.read(&digest)? {
                self.files.insert(digest, RuntimeFile::Read);
                read += 1;
            }
        }
        Ok(())
    }

    fn stores(&self) -> impl Iterator<Item = &ContentStore> {
        std::iter::once(&self.public).chain(&self.private)
    }

    fn is_due(&self, digest: &Digest, now: Instant, offered: &HashSet<Digest>) -> bool {
        let Some(RuntimeFile::SeenAt(then)) = self.files.get(digest) else {
            return false;
        };
        match self.holder(digest) {
            Some(_) => now.duration_since(*then) >= SETTLED_AFTER,
            None => offered.contains(digest),
        }
    }

    /// The store that has a copy.
    fn holder(&self, digest: &Digest) -> Option<&ContentStore> {
        self.stores().find(|store| store.size_of(digest).is_some())
    }

    fn read(&self, digest: &Digest) -> io::Result<bool> {
        let store = self.holder(digest).unwrap_or(&self.public);
        match open(&self.folder.join(digest.hex())) {
            Ok(file) => store.take_from_runtime(digest, file),
            // It has just been removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}

fn list(folder: &Path) -> io::Result<HashSet<Digest>> {
    let mut listed = HashSet::new();
    let entries = match std::fs::read_dir(folder) {
        // The node may have another runtime.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(listed),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let digest = name
            .to_str()
            .and_then(|name| Digest::from_hex("sha256", name).ok());
        if entry.file_type()?.is_file() {
            listed.extend(digest);
        }
    }
    Ok(listed)
}

fn open(path: &Path) -> io::Result<File> {
    // The flag is a small positive number on every platform.
    let flags = i32::try_from(OFlags::NOFOLLOW.bits()).unwrap_or(0);
    OpenOptions::new().read(true).custom_flags(flags).open(path)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use darner_proto::name::Source;
    use darner_service::metrics::MetricsRegistry;

    use super::*;
    use crate::content::store::{LinkRecord, StoreOptions};

    struct Fixture {
        content: RuntimeContent,
        folder: PathBuf,
        _directory: tempfile::TempDir,
    }

    fn fixture() -> Fixture {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path().join("content");
        std::fs::create_dir_all(folder.join("blobs/sha256")).unwrap();
        let store = |name| {
            let options = StoreOptions::new(directory.path().join(name), Some(1 << 20));
            ContentStore::open(options, &MetricsRegistry::default()).unwrap()
        };
        let content = RuntimeContent::new(&folder, store("public"), Some(store("private")));
        Fixture {
            content,
            folder: folder.join("blobs/sha256"),
            _directory: directory,
        }
    }

    impl Fixture {
        fn put(&self, bytes: &[u8]) -> Digest {
            let digest = Digest::sha256(bytes);
            std::fs::write(self.folder.join(digest.hex()), bytes).unwrap();
            digest
        }

        fn remove(&self, digest: &Digest) {
            std::fs::remove_file(self.folder.join(digest.hex())).unwrap();
        }

        fn look(&mut self, after: Duration) {
            self.content.look(Instant::now() + after).unwrap();
        }
    }

    fn publish(store: &ContentStore, digest: &Digest) {
        let source: Source = Source {
            registry: "r.example".parse().unwrap(),
            repository: "team/app".parse().unwrap(),
        };
        let link = LinkRecord {
            manifest: false,
            media_type: String::new(),
            size: 3,
        };
        store.add_links(&source, &[(*digest, link)]).unwrap();
        store.set_public(&source, now_ms()).unwrap();
    }

    #[tokio::test]
    async fn runtime_content_is_offered_once_known_to_be_public() {
        let mut fixture = fixture();
        let (public, other) = (fixture.put(b"one"), fixture.put(b"two"));
        fixture.look(Duration::ZERO);
        let store = fixture.content.public.clone();
        assert_eq!(store.keys(), []);
        publish(&store, &public);
        fixture.look(Duration::ZERO);
        assert_eq!(store.keys(), [public]);
        let content = store.get(&public).unwrap();
        assert_eq!(content.read(0..3).await.unwrap(), "one");
        assert!(store.get(&other).is_none());
        // Content that was read here is kept; unread content is removed with the runtime's file.
        let third = fixture.put(b"sea");
        publish(&store, &third);
        fixture.look(Duration::ZERO);
        fixture.remove(&public);
        fixture.remove(&third);
        fixture.look(Duration::ZERO);
        assert_eq!(store.keys(), [public]);
        assert!(!store.is_of_runtime(&public));
        assert_eq!(store.get(&public).unwrap().read(0..3).await.unwrap(), "one");
    }

    #[tokio::test]
    async fn content_in_store_and_runtime_is_deduplicated() {
        let mut fixture = fixture();
        let digest = fixture.put(b"one");
        for store in [
            fixture.content.private.clone().unwrap(),
            fixture.content.public.clone(),
        ] {
            store
                .put(&digest, Bytes::from_static(b"one"))
                .await
                .unwrap();
            fixture.look(Duration::ZERO);
            assert!(!store.is_of_runtime(&digest));
            fixture.look(SETTLED_AFTER);
            assert!(store.is_of_runtime(&digest));
            assert_eq!(store.get(&digest).unwrap().read(0..3).await.unwrap(), "one");
            fixture.remove(&digest);
            fixture.look(SETTLED_AFTER);
            assert!(store.size_of(&digest).is_some() && !store.is_of_runtime(&digest));
            store.remove(&[digest]);
            fixture.put(b"one");
        }
    }

    #[tokio::test]
    async fn removed_content_is_not_offered_again() {
        let mut fixture = fixture();
        let digest = fixture.put(b"one");
        let store = fixture.content.public.clone();
        publish(&store, &digest);
        fixture.look(Duration::ZERO);
        // Such as a file that a peer has found corrupt.
        std::fs::write(fixture.folder.join(digest.hex()), b"eno").unwrap();
        store.check(&digest).await;
        assert_eq!(store.keys(), []);
        fixture.look(SETTLED_AFTER);
        assert_eq!(store.keys(), []);
    }
}
