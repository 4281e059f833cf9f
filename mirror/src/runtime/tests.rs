use std::path::PathBuf;

use bytes::Bytes;
use darner_mirror_store::{LinkRecord, PassedBlob, StoreOptions};
use darner_proto::name::Repository;
use darner_service::clock::now_ms;
use darner_service::metrics::MetricsRegistry;

use super::*;

const REPOSITORY: &str = "r.example/team/app";

struct RuntimeContentFixture {
    content: RuntimeContent,
    directory: tempfile::TempDir,
}

/// The runtime has pulled `labelled` from [`REPOSITORY`].
fn fixture(labelled: &[&[u8]]) -> RuntimeContentFixture {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(directory.path().join("content/blobs/sha256")).unwrap();
    let line = |bytes: &&[u8]| format!("{} {REPOSITORY}\n", Digest::sha256(bytes));
    let labels: String = labelled.iter().map(line).collect();
    std::fs::write(directory.path().join("runtime-images"), labels).unwrap();
    let content = start(directory.path());
    RuntimeContentFixture { content, directory }
}

fn start(directory: &Path) -> RuntimeContent {
    let store = |name| {
        let options = StoreOptions::new(directory.join(name), Some(1 << 20));
        ContentStore::open(options, &MetricsRegistry::default()).unwrap()
    };
    let folder = directory.join("content");
    let upstreams = Upstreams::new(&[], &Default::default(), &Default::default()).unwrap();
    RuntimeContent::new(
        directory,
        &folder,
        store("public"),
        Some(PrivateLinks::new(store("private"))),
        upstreams,
    )
}

impl RuntimeContentFixture {
    fn path(&self, digest: &Digest) -> PathBuf {
        self.content.folder.blobs().join(digest.hex())
    }

    /// As containerd does: in a new file.
    fn put(&self, bytes: &[u8]) -> Digest {
        let (digest, new) = (Digest::sha256(bytes), self.directory.path().join("ingest"));
        std::fs::write(&new, bytes).unwrap();
        std::fs::rename(new, self.path(&digest)).unwrap();
        digest
    }

    fn remove(&self, digest: &Digest) {
        std::fs::remove_file(self.path(digest)).unwrap();
    }

    fn scan(&mut self, after: Duration) {
        self.content.scan(Instant::now() + after).unwrap();
    }

    fn restart(self) -> Self {
        let Self { content, directory } = self;
        drop(content);
        let content = start(directory.path());
        Self { content, directory }
    }
}

/// A public repository lists the blob, and its registry has sent it.
fn publish(store: &ContentStore, name: &str, digest: &Digest) {
    list(store, name, digest);
    store.add_senders(digest, &"r.example".parse().unwrap());
}

/// A manifest of a public repository lists the blob.
fn list(store: &ContentStore, name: &str, digest: &Digest) {
    let (registry, name) = name.split_once('/').unwrap();
    let repository = Repository {
        registry: registry.parse().unwrap(),
        name: name.parse().unwrap(),
    };
    let link = LinkRecord {
        manifest: false,
        media_type: String::new(),
        size: 3,
    };
    store.add_links(&repository, &[(*digest, link)]).unwrap();
    store.set_public(&repository, now_ms()).unwrap();
}

async fn download(store: &ContentStore, bytes: &'static [u8]) {
    let digest = Digest::sha256(bytes);
    store.put(&digest, Bytes::from_static(bytes)).await.unwrap();
}

async fn read(store: &ContentStore, digest: &Digest) -> Bytes {
    store.get(digest).unwrap().read(0..3).await.unwrap()
}

#[tokio::test]
async fn runtime_content_is_offered_once_known_to_be_public() {
    let mut fixture = fixture(&[b"one", b"two", b"sea"]);
    let (public, other) = (fixture.put(b"one"), fixture.put(b"two"));
    fixture.scan(Duration::ZERO);
    let store = fixture.content.public.clone();
    assert_eq!(store.keys(), []);
    publish(&store, REPOSITORY, &public);
    fixture.scan(Duration::ZERO);
    assert_eq!(store.keys(), [public]);
    assert_eq!(read(&store, &public).await, "one");
    assert!(store.get(&other).is_none());
    // Content that was read here is kept; unread content is removed with the runtime's file.
    let third = fixture.put(b"sea");
    publish(&store, REPOSITORY, &third);
    fixture.scan(Duration::ZERO);
    assert!(store.is_runtime_backed(&third));
    fixture.remove(&public);
    fixture.remove(&third);
    fixture.scan(Duration::ZERO);
    assert_eq!(store.keys(), [public]);
    assert!(!store.is_runtime_backed(&public));
    assert_eq!(read(&store, &public).await, "one");
}

#[tokio::test]
async fn a_private_copy_does_not_hide_a_layer_that_is_proved_public() {
    let mut fixture = fixture(&[b"one", b"two"]);
    let public = fixture.content.public.clone();
    let private = fixture.content.private.as_ref().unwrap().store().clone();
    for bytes in [b"one", b"two"] {
        download(&private, bytes).await;
    }
    let (proved, listed) = (fixture.put(b"one"), fixture.put(b"two"));
    publish(&public, REPOSITORY, &proved);
    list(&public, REPOSITORY, &listed);
    fixture.scan(Duration::ZERO);
    assert_eq!(public.keys(), [proved]);
}

#[test]
fn more_blobs_than_open_files_allow_are_reported_with_the_limit() {
    let mut fixture = fixture(&[b"one", b"two"]);
    fixture.content.max_open = 1;
    let store = fixture.content.public.clone();
    for digest in [fixture.put(b"one"), fixture.put(b"two")] {
        publish(&store, REPOSITORY, &digest);
    }
    let problem = fixture.content.scan(Instant::now()).unwrap_err();
    assert!(problem.to_string().contains("more than 1 blobs"));
    assert_eq!(store.keys().len(), 1);
}

#[test]
fn neither_a_public_manifest_nor_a_label_opens_a_blob() {
    let mut fixture = fixture(&[b"one"]);
    let store = fixture.content.public.clone();
    for digest in [fixture.put(b"one"), fixture.put(b"two")] {
        list(&store, REPOSITORY, &digest);
    }
    fixture.scan(Duration::ZERO);
    fixture.scan(SETTLED_AFTER);
    assert_eq!(store.keys(), []);
}

#[tokio::test]
async fn content_that_came_through_the_mirror_is_offered_after_a_restart() {
    let mut fixture = fixture(&[]);
    let digest = fixture.put(b"one");
    publish(&fixture.content.public, REPOSITORY, &digest);
    download(&fixture.content.public, b"one").await;
    fixture.scan(Duration::ZERO);
    fixture.scan(SETTLED_AFTER);
    let mut fixture = fixture.restart();
    assert_eq!(fixture.content.public.keys(), []);
    fixture.scan(Duration::ZERO);
    assert!(fixture.content.public.is_runtime_backed(&digest));
}

#[tokio::test]
async fn content_in_store_and_runtime_is_deduplicated() {
    let mut fixture = fixture(&[]);
    let digest = fixture.put(b"one");
    for store in [
        fixture.content.private.as_ref().unwrap().store().clone(),
        fixture.content.public.clone(),
    ] {
        download(&store, b"one").await;
        fixture.scan(Duration::ZERO);
        assert!(!store.is_runtime_backed(&digest));
        fixture.scan(SETTLED_AFTER);
        assert!(store.is_runtime_backed(&digest));
        assert_eq!(read(&store, &digest).await, "one");
        fixture.remove(&digest);
        fixture.scan(SETTLED_AFTER);
        assert!(store.size_of(&digest).is_some() && !store.is_runtime_backed(&digest));
        store.remove(&[digest]);
        fixture.put(b"one");
    }
}

#[tokio::test]
async fn a_corrupt_file_is_not_used_until_the_runtime_has_pulled_it_again() {
    let mut fixture = fixture(&[b"one"]);
    let digest = fixture.put(b"one");
    let store = fixture.content.public.clone();
    publish(&store, REPOSITORY, &digest);
    fixture.scan(Duration::ZERO);
    std::fs::write(fixture.path(&digest), b"eno").unwrap();
    store.check(&digest).await;
    assert_eq!(store.keys(), []);
    fixture.scan(SETTLED_AFTER);
    assert_eq!(store.keys(), []);
    // The repaired copy stays, also after a restart.
    download(&store, b"one").await;
    drop(store);
    let mut fixture = fixture.restart();
    let store = fixture.content.public.clone();
    download(&store, b"one").await;
    fixture.scan(Duration::ZERO);
    fixture.scan(SETTLED_AFTER);
    assert_eq!(read(&store, &digest).await, "one");

    fixture.put(b"one");
    fixture.scan(Duration::ZERO);
    fixture.scan(SETTLED_AFTER);
    assert!(store.is_runtime_backed(&digest));
}

#[test]
fn a_full_folder_is_offered_in_one_scan_without_hashing() {
    let blobs: Vec<_> = (0..200_u32).map(u32::to_be_bytes).collect();
    let blobs: Vec<_> = blobs.iter().map(|bytes| &bytes[..]).collect();
    let mut fixture = fixture(&blobs);
    let store = fixture.content.public.clone();
    for bytes in &blobs {
        let digest = Digest::sha256(bytes);
        // Hashing would refuse it.
        std::fs::write(fixture.path(&digest), b"any").unwrap();
        publish(&store, REPOSITORY, &digest);
    }
    fixture.scan(Duration::ZERO);
    assert_eq!(store.keys().len(), blobs.len());
}

#[tokio::test]
async fn a_folder_that_is_unreadable_or_away_is_reported_and_forgets_nothing() {
    let mut fixture = fixture(&[]);
    let (digest, store) = (fixture.put(b"one"), fixture.content.public.clone());
    publish(&store, REPOSITORY, &digest);
    download(&store, b"one").await;
    fixture.scan(Duration::ZERO);
    fixture.scan(SETTLED_AFTER);
    drop(store);
    let mut fixture = fixture.restart();
    fixture.scan(Duration::ZERO);
    let (blobs, away) = (
        fixture.content.folder.blobs(),
        fixture.directory.path().join("away"),
    );
    std::fs::rename(&blobs, &away).unwrap();
    std::fs::write(&blobs, b"").unwrap();
    let unreadable = fixture.content.scan(Instant::now());
    assert!(matches!(
        unreadable,
        Err(RuntimeFolderError::Unreadable(..))
    ));
    assert_eq!(fixture.content.public.keys(), [digest]);
    std::fs::remove_file(&blobs).unwrap();
    let missing = fixture.content.scan(Instant::now());
    assert!(matches!(missing, Err(RuntimeFolderError::NoBlobs(_))));
    assert_eq!(fixture.content.public.keys(), []);
    std::fs::rename(&away, &blobs).unwrap();
    fixture.scan(Duration::ZERO);
    assert_eq!(read(&fixture.content.public, &digest).await, "one");
}

fn passed() -> PassedBlob {
    PassedBlob {
        registry: "r.example".parse().unwrap(),
        map: Default::default(),
    }
}

#[test]
fn the_runtime_keeps_layers_until_it_is_seen_to_drop_one() {
    let mut fixture = fixture(&[]);
    let store = fixture.content.public.clone();
    let mut keeps_after = |change: &dyn Fn(&RuntimeContentFixture), seconds| {
        change(&fixture);
        fixture.scan(Duration::from_secs(seconds));
        store.runtime_evidence().keeps_layers()
    };
    assert!(keeps_after(&|_| (), 0));
    assert!(keeps_after(&|it| _ = it.put(b"{}"), 0));
    assert!(!keeps_after(&|_| (), 31));
    assert!(!keeps_after(&|it| _ = it.put(b"one"), 32));
    assert!(keeps_after(&|it| _ = it.put(b"two"), 70));
    assert!(!keeps_after(&|it| it.remove(&Digest::sha256(b"two")), 80));
    assert!(!keeps_after(&|it| _ = it.put(b"sea"), 1000));
    assert!(keeps_after(&|_| (), 2000));
    let never_seen = Digest::sha256(b"gone");
    assert!(!keeps_after(
        &|_| store.runtime_evidence().expect(never_seen, passed()),
        2001
    ));
}

#[tokio::test]
async fn a_passed_blob_is_offered_by_the_store_that_passed_it() {
    let mut fixture = fixture(&[]);
    let (public, private) = (
        fixture.content.public.clone(),
        fixture.content.private.as_ref().unwrap().store().clone(),
    );
    let (open, secret) = (fixture.put(b"one"), fixture.put(b"two"));
    public.runtime_evidence().expect(open, passed());
    private.runtime_evidence().expect(secret, passed());
    fixture.scan(Duration::ZERO);
    assert_eq!((public.keys(), private.keys()), (vec![open], vec![secret]));
    // A runtime that discards it at once costs no copy.
    fixture.remove(&open);
    fixture.scan(Duration::ZERO);
    assert_eq!(read(&public, &open).await, "one");
}

#[tokio::test]
async fn a_file_that_the_runtime_has_just_written_replaces_the_copy_without_hashing() {
    let mut fixture = fixture(&[]);
    let (digest, store) = (Digest::sha256(b"one"), fixture.content.public.clone());
    fixture.scan(Duration::ZERO);
    download(&store, b"one").await;
    // Hashing would refuse it.
    std::fs::write(fixture.path(&digest), b"any").unwrap();
    fixture.scan(Duration::ZERO);
    fixture.scan(SETTLED_AFTER);
    assert!(store.is_runtime_backed(&digest));
}

#[test]
fn the_public_blobs_of_an_earlier_version_are_offered_as_presumed() {
    let fixture = fixture(&[]);
    let digest = fixture.put(b"one");
    list(&fixture.content.public, REPOSITORY, &digest);
    std::fs::write(
        fixture.directory.path().join("runtime-public"),
        format!("{digest}\n"),
    )
    .unwrap();
    let mut fixture = fixture.restart();
    fixture.scan(Duration::ZERO);
    assert!(fixture.content.public.is_runtime_backed(&digest));
    assert_eq!(fixture.content.public.senders(&digest).to_string(), "?");
}

#[tokio::test]
async fn the_store_keeps_its_copy_of_a_layer_that_the_runtime_will_discard() {
    let mut fixture = fixture(&[]);
    let store = fixture.content.public.clone();
    let layers @ [discarded, _] = [b"one", b"two"].map(|bytes| Digest::sha256(bytes));
    fixture.scan(Duration::ZERO);
    store.runtime_evidence().add_discarded(&[discarded]);
    let evidence = store.runtime_evidence();
    assert_eq!(layers.map(|it| evidence.will_keep(&it)), [false, true]);
    for bytes in [b"one", b"two"] {
        download(&store, bytes).await;
        fixture.put(bytes);
    }
    fixture.scan(Duration::ZERO);
    fixture.scan(SETTLED_AFTER);
    assert_eq!(layers.map(|it| store.is_runtime_backed(&it)), [false, true]);
}

#[test]
fn a_private_layer_without_labels_is_offered_after_a_restart_if_its_registry_has_sent_it() {
    let fixture = fixture(&[]);
    let (sent, listed) = (fixture.put(b"one"), fixture.put(b"two"));
    let store = fixture.content.private.as_ref().unwrap().store().clone();
    publish(&store, REPOSITORY, &sent);
    list(&store, REPOSITORY, &listed);
    drop(store);
    let mut fixture = fixture.restart();
    fixture.scan(Duration::ZERO);
    let private = fixture.content.private.as_ref().unwrap();
    assert_eq!(private.store().keys(), [sent]);
    assert_eq!(private.senders_of_blob(&sent), [passed().registry]);
    assert_eq!(fixture.content.public.keys(), []);
}
