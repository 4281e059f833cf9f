//! Damaged files never stop the start, and only evidence of damage removes content.

use std::io;

use rustix::io::Errno;

use super::*;

/// `None` removes the file.
type Damage = fn(Vec<u8>) -> Option<Vec<u8>>;

/// The files that are not blobs, relative to `root`.
fn small_files(root: &Path) -> Vec<PathBuf> {
    let entries = |folder| std::fs::read_dir(root.join(folder)).unwrap();
    let paths = entries("").chain(entries("partial"));
    let paths = paths.map(|entry| entry.unwrap().path());
    let files = paths.filter(|path| path.is_file());
    files
        .map(|path| path.strip_prefix(root).unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn each_file_may_be_damaged_in_turn() {
    let fixture = fixture(1 << 30);
    let held = put(&fixture.store, 9000, 1).await;
    let sample = Sample::new(LARGE, 2);
    let partial = fixture.store.begin(&sample.digest, sample.size());
    let partial = partial.await.unwrap();
    sample.write(&partial, 0..2).await;
    fixture.store.flush().await;
    let damages: [Damage; 5] = [
        |_| None,
        |_| Some(Vec::new()),
        |bytes| Some(bytes[..bytes.len() / 2].to_vec()),
        |bytes| Some(vec![0; bytes.len()]),
        |found| Some(bytes(found.len() as u64, 3).to_vec()),
    ];
    let files = small_files(&fixture.path);
    assert_eq!(files.len(), 7, "{files:?}");
    for (name, damage) in files.iter().flat_map(|name| damages.map(|one| (name, one))) {
        let crashed = fixture.crash();
        let path = crashed.join(name);
        match damage(std::fs::read(&path).unwrap()) {
            Some(bytes) => std::fs::write(&path, bytes).unwrap(),
            None => std::fs::remove_file(&path).unwrap(),
        }
        ContentStore::check_format(&crashed).unwrap();
        let store = open(&crashed).unwrap_or_else(|error| panic!("{name:?}: {error}"));
        until_held(&store, &mut store.inner.events.subscribe(), &held).await;
        let resumed = store.begin(&sample.digest, sample.size()).await.unwrap();
        for index in resumed.held().iter() {
            let piece = resumed.read(sample.geometry.bytes_of(index)).await;
            assert_eq!(piece.unwrap(), sample.piece(index), "{name:?}");
        }
        drop((resumed, store));
        for name in ["format", "oci-layout", "index.json"] {
            let read = |root: &Path| std::fs::read(root.join(name)).unwrap();
            assert_eq!(read(&crashed), read(&fixture.path), "{name}");
        }
        let done = tempfile::tempdir_in(fixture.directory.path()).unwrap();
        std::fs::rename(crashed, done.path().join("store")).unwrap();
    }
}

#[test]
fn a_newer_format_is_refused_in_a_directory_that_looks_familiar() {
    let fixture = fixture(1 << 30);
    for text in [
        "darner-store 2",
        "darner-store 2.1\nmore",
        "darner-store 99999999999",
    ] {
        std::fs::write(fixture.path.join("format"), text).unwrap();
        let refused = open(&fixture.path);
        assert!(matches!(refused, Err(StoreError::Newer { .. })), "{text}");
        assert_eq!(
            std::fs::read(fixture.path.join("format")).unwrap(),
            text.as_bytes()
        );
    }
}

#[tokio::test]
async fn an_unreadable_index_is_kept_in_the_quarantine() {
    let fixture = fixture(1 << 30);
    let held = put(&fixture.store, 9000, 1).await;
    let crashed = fixture.crash();
    std::fs::remove_file(crashed.join("index.redb")).unwrap();
    std::fs::create_dir(crashed.join("index.redb")).unwrap();
    let store = open(&crashed).unwrap();
    until_held(&store, &mut store.inner.events.subscribe(), &held).await;
    assert!(crashed.join("quarantine/index.redb").is_dir());
}

#[tokio::test]
async fn a_read_error_withdraws_content_and_keeps_its_file() {
    let fixture = fixture(1 << 30);
    let store = &fixture.store;
    let digest = put(store, 9000, 1).await;
    for errno in [Errno::IO, Errno::ACCESS] {
        let mut events = store.inner.events.subscribe();
        store.inner.read_failed(&digest, &io::Error::from(errno));
        assert_eq!(events.try_recv(), Ok(StoreEvent::Withdrawn(digest)));
        assert!(fixture.blob(&digest).exists());
        let again = store.begin(&digest, 9000).await;
        assert!(matches!(again, Err(StoreError::Held(_))), "{again:?}");
    }
    assert_eq!(read(&store.get(&digest).unwrap()).await, bytes(9000, 1));
}

#[tokio::test]
async fn a_file_that_stays_unreadable_is_replaced_by_a_download() {
    let fixture = fixture(1 << 30);
    let (store, sample) = (&fixture.store, Sample::new(PIECE, 1));
    drop(sample.download(store).await);
    // The store refuses to open a link.
    let path = fixture.blob(&sample.digest);
    std::fs::remove_file(&path).unwrap();
    std::os::unix::fs::symlink("elsewhere", &path).unwrap();
    assert!(store.get(&sample.digest).is_none());
    assert!(store.try_peek(&sample.digest, PIECE).is_err());
    drop(store.begin(&sample.digest, sample.size()).await.unwrap());
    assert!(path.is_symlink());
    assert_eq!(read(&sample.download(store).await).await, sample.content);
    assert_eq!(store.inner.ledger.lock().totals().bytes, PIECE);
}

#[tokio::test]
async fn a_missing_store_directory_says_nothing_about_its_blobs() {
    let fixture = fixture(1 << 30);
    let digest = put(&fixture.store, 9000, 1).await;
    let away = fixture.directory.path().join("away");
    std::fs::rename(&fixture.path, &away).unwrap();
    assert!(fixture.store.get(&digest).is_none());
    std::fs::rename(&away, &fixture.path).unwrap();
    drop(fixture.store);
    assert_eq!(open(&fixture.path).unwrap().keys(), [digest]);
}

#[tokio::test]
async fn a_request_with_a_wrong_size_removes_no_unverified_file() {
    let fixture = fixture(1 << 30);
    let digest = put(&fixture.store, 9000, 1).await;
    let error = io::Error::from(Errno::IO);
    fixture.store.inner.read_failed(&digest, &error);
    drop(fixture.store.begin(&digest, 1).await);
    assert_eq!(fixture.store.keys(), [digest]);
}
