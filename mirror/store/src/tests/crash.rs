//! Restarts after a crash or after the disk has lost data.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use super::*;

/// All files with their content.
fn everything(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mode = std::fs::metadata(directory).unwrap().permissions().mode();
    found.insert(directory.to_owned(), mode.to_string().into_bytes());
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(everything(&path));
        } else {
            let content = std::fs::read(&path).unwrap();
            found.insert(path, content);
        }
    }
    found
}

#[tokio::test]
async fn vanished_store_directory_is_reported() {
    let fixture = fixture(1 << 30);
    let sample = Sample::new(5, 1);
    assert!(fixture.store.write_problem().is_none());
    std::fs::remove_dir_all(&fixture.path).unwrap();
    // This process holds no lock for the new directory.
    std::fs::create_dir(&fixture.path).unwrap();
    let path = fixture.path.display().to_string();
    let problem = fixture.store.watch()().unwrap();
    assert!(
        problem.contains(&path) && problem.contains("was removed"),
        "{problem}"
    );
    let started = fixture.store.begin(&sample.digest, sample.size()).await;
    assert!(
        matches!(started, Err(StoreError::Removed(_))),
        "{started:?}"
    );
}

#[tokio::test]
async fn large_content_is_there_at_once_after_a_crash() {
    let fixture = fixture(1 << 30);
    let sample = Sample::new((16 << 20) + 1, 1);
    sample.download(&fixture.store).await;
    let crashed = fixture.crash();
    let store = open(&crashed).unwrap();
    assert_eq!(store.size_of(&sample.digest), Some(sample.size()));
    assert_eq!(
        read(&store.get(&sample.digest).unwrap()).await,
        sample.content
    );
}

#[tokio::test]
async fn crash_at_any_point_leaves_verified_or_resumable_content() {
    let sample = Sample::new(LARGE, 1);
    for steps in [0, 1, 2, MANY, MANY + 1, MANY + 2] {
        let fixture = fixture(1 << 30);
        let partial = fixture.store.begin(&sample.digest, sample.size());
        let partial = partial.await.unwrap();
        sample.write(&partial, 0..steps.min(MANY)).await;
        if steps > MANY {
            partial.verify().await.unwrap();
        }
        if steps == MANY + 2 {
            partial.clone().commit().await.unwrap();
        }
        let crashed = fixture.crash();
        let store = open(&crashed).unwrap();
        let content = match store.begin(&sample.digest, sample.size()).await {
            Err(StoreError::Held(_)) => {
                assert_eq!(steps, MANY + 2);
                store.get(&sample.digest).unwrap()
            }
            left => {
                assert_eq!(left.unwrap().restored().await.0.len(), steps.min(MANY));
                assert!(store.get(&sample.digest).is_none(), "after {steps} steps");
                sample.download(&store).await
            }
        };
        assert_eq!(read(&content).await, sample.content);
    }
}

#[tokio::test]
async fn unindexed_file_is_served_once_hashed() {
    let fixture = fixture(1 << 30);
    fixture.store.flush().await;
    let crashed = fixture.crash();
    // Killed after the rename and before the update of the index, once with intact content and once
    // with lost bytes.
    let (good, bad) = (bytes(PIECE, 1), bytes(PIECE, 2));
    let (good_digest, bad_digest) = (Digest::sha256(&good), Digest::sha256(&bad));
    std::fs::write(blob(&crashed, &good_digest), &good).unwrap();
    std::fs::write(blob(&crashed, &bad_digest), vec![0; bad.len()]).unwrap();
    std::fs::write(crashed.join("blobs/sha256/notes.txt"), b"not ours").unwrap();

    let store = open(&crashed).unwrap();
    let mut events = store.inner.events.subscribe();
    until_held(&store, &mut events, &good_digest).await;
    assert_eq!(read(&store.get(&good_digest).unwrap()).await, good);
    // Requests for the damaged content start a new download, whether it was checked yet or not.
    drop(store.begin(&bad_digest, PIECE).await.unwrap());
    assert!(store.get(&bad_digest).is_none());
    assert!(!blob(&crashed, &bad_digest).exists());
    assert!(crashed.join("blobs/sha256/notes.txt").exists());
    drop(store);
    let store = open(&crashed).unwrap();
    assert_eq!(store.keys(), [good_digest]);
}

#[tokio::test]
async fn requested_unindexed_file_is_verified_at_once() {
    let fixture = fixture(1 << 30);
    fixture.store.flush().await;
    let crashed = fixture.crash();
    let content = bytes(PIECE, 1);
    let digest = Digest::sha256(&content);
    std::fs::write(blob(&crashed, &digest), &content).unwrap();
    let store = open(&crashed).unwrap();
    let started = store.begin(&digest, PIECE).await;
    assert!(matches!(started, Err(StoreError::Held(_))));
    assert_eq!(read(&store.get(&digest).unwrap()).await, content);
}

#[tokio::test]
async fn a_damaged_index_costs_hashing_and_no_content() {
    let fixture = fixture(1 << 30);
    let mut digests = Vec::new();
    for seed in 0..20 {
        digests.push(put(&fixture.store, 10_000, seed).await);
    }
    drop(fixture.store);
    let index = fixture.path.join("index.redb");
    let whole = std::fs::read(&index).unwrap();
    let mut scrambled = whole.clone();
    for byte in scrambled.iter_mut().skip(4096).step_by(3) {
        *byte ^= 0x5a;
    }
    let damages = [
        b"not a database".to_vec(),
        whole[..whole.len() / 3].to_vec(),
        whole[..100].to_vec(),
        scrambled,
        vec![0; whole.len()],
        Vec::new(),
    ];
    for (number, damaged) in damages.into_iter().enumerate() {
        std::fs::write(&index, &damaged).unwrap();
        let store = open(&fixture.path).unwrap();
        let mut events = store.inner.events.subscribe();
        for digest in &digests {
            until_held(&store, &mut events, digest).await;
        }
        let late = put(&store, 10_000, 100 + u8::try_from(number).unwrap()).await;
        drop(store);
        let store = open(&fixture.path).unwrap();
        assert_eq!(store.keys().len(), digests.len() + 1, "damage {number}");
        assert!(store.get(&late).is_some());
        digests.push(late);
    }
}

#[tokio::test]
async fn blobs_removed_or_truncated_while_closed_are_dropped() {
    let fixture = fixture(1 << 30);
    let mut digests = Vec::new();
    for seed in 0..3 {
        digests.push(put(&fixture.store, 10_000, seed).await);
    }
    drop(fixture.store);
    let path = |digest| blob(&fixture.path, digest);
    std::fs::remove_file(path(&digests[0])).unwrap();
    std::fs::remove_file(path(&digests[1])).unwrap();
    std::fs::write(path(&digests[1]), b"short").unwrap();
    let store = open(&fixture.path).unwrap();
    assert!(store.get(&digests[0]).is_none());
    // Sizes are checked in the background, so the content may be listed for a moment.
    while store.keys() != [digests[2]] {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(store.get(&digests[1]).is_none());
}

#[test]
fn a_newer_format_is_left_as_it_is() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    std::fs::create_dir(&path).unwrap();
    std::fs::write(path.join("format"), "darner-store 2\n").unwrap();
    std::fs::write(path.join("index.redb"), b"of the future").unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    let before = everything(&path);
    let refused = open(&path);
    assert!(
        matches!(
            refused,
            Err(StoreError::Newer {
                found: 2,
                known: 1,
                ..
            })
        ),
        "{refused:?}"
    );
    assert_eq!(everything(&path), before);
}

#[test]
fn foreign_directory_is_not_changed() {
    for (name, text) in [
        ("format", "something else"),
        ("format", ""),
        ("letters.txt", "dear"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(name), text).unwrap();
        let before = everything(directory.path());
        let refused = open(directory.path());
        assert!(
            matches!(refused, Err(StoreError::NotAStore(_))),
            "{refused:?}"
        );
        assert_eq!(everything(directory.path()), before);
    }
}

#[test]
fn store_opens_after_an_interrupted_first_start() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("lock"), b"").unwrap();
    std::fs::write(directory.path().join("format.new"), b"darn").unwrap();
    std::fs::create_dir(directory.path().join("lost+found")).unwrap();
    drop(open(directory.path()).unwrap());
    drop(open(directory.path()).unwrap());
}

#[test]
fn only_one_process_can_open_a_store() {
    let fixture = fixture(1 << 30);
    let second = open(&fixture.path);
    assert!(matches!(second, Err(StoreError::InUse(_))), "{second:?}");
    drop(fixture.store);
    drop(open(&fixture.path).unwrap());
}
