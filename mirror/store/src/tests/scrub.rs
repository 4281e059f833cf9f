//! Scrubbing: what it finds, what it skips, and its events.

use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use super::*;
use crate::encoding::ScrubPass;

const SOON: Duration = Duration::from_millis(50);
/// Enough for every step on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

fn scrubbed(path: &Path, every: Duration) -> ContentStore {
    let schedule = ScrubSchedule { every, share: 100 };
    let options = options(path, 1 << 30).scrubbed(schedule);
    ContentStore::open(options, &MetricsRegistry::default()).unwrap()
}

/// Flips a bit of a blob without replacing the file, like a failing disk.
fn rot(path: &Path, at: u64) {
    std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let file = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
    file.sync_all().unwrap();
}

async fn until_damaged(events: &mut broadcast::Receiver<StoreEvent>) -> (Digest, u64) {
    let reported = async {
        loop {
            if let StoreEvent::Damaged(digest, size) = events.recv().await.unwrap() {
                return (digest, size);
            }
        }
    };
    tokio::time::timeout(TIMEOUT, reported).await.unwrap()
}

async fn until(what: &str, is_so: impl Fn() -> bool) {
    let started = tokio::time::Instant::now();
    while !is_so() {
        assert!(started.elapsed() < TIMEOUT, "{what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn pass(store: &ContentStore) -> Option<ScrubPass> {
    let kept = store.inner.index.get(IndexTable::State, b"scrub")?;
    ScrubPass::decode(&kept)
}

#[tokio::test]
async fn corrupt_content_is_quarantined_and_reported() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let store = scrubbed(&path, SOON);
    // Sizes of whole chunks, of parts, and below one block.
    let lengths = [2 * MIB, 3 * MIB + 77, 4096, 5, 0];
    let mut digests = Vec::new();
    for (seed, length) in (1..).zip(lengths) {
        digests.push(put(&store, length, seed).await);
    }
    for (bad, at) in [(1, 3 * MIB + 70), (2, 17)] {
        let mut events = store.inner.events.subscribe();
        let digest = digests[bad];
        rot(&blob(&path, &digest), at);
        let (found, size) = until_damaged(&mut events).await;
        assert_eq!((found, size), (digest, lengths[bad]));
        assert!(store.get(&digest).is_none());
        assert!(!blob(&path, &digest).exists());
        let aside = format!("{}-{}", digest.algorithm(), digest.hex());
        assert!(path.join("quarantine").join(aside).exists());
        // The replacement is intact.
        store
            .put(&digest, bytes(lengths[bad], u8::try_from(bad + 1).unwrap()))
            .await
            .unwrap();
    }
    let passes = || store.inner.metrics.passes();
    let before = passes();
    until("two more passes", || passes() >= before + 2).await;
    for digest in &digests {
        assert!(store.get(digest).is_some(), "{digest}");
    }
}

#[tokio::test]
async fn pass_resumes_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let store = open(&path).unwrap();
    let mut digests = vec![put(&store, 9000, 1).await, put(&store, 9000, 2).await];
    digests.sort_unstable();
    let half_way = ScrubPass {
        began_ms: now_ms(),
        after: Some(digests[0]),
        done: false,
    };
    let change = IndexChange::set(IndexTable::State, b"scrub".to_vec(), half_way.encode());
    store.inner.index.commit(vec![change]).unwrap();
    drop(store);
    for digest in &digests {
        rot(&blob(&path, digest), 100);
    }

    let store = scrubbed(&path, Duration::from_secs(3600));
    until("the pass ends", || {
        pass(&store).is_some_and(|pass| pass.done)
    })
    .await;
    assert!(store.size_of(&digests[0]).is_some(), "was read before");
    assert!(store.size_of(&digests[1]).is_none());
    assert_eq!(pass(&store).unwrap().began_ms, half_way.began_ms);
}

#[tokio::test]
async fn a_store_that_was_never_scrubbed_waits_for_its_time() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let store = scrubbed(&path, Duration::from_secs(3600));
    let digest = put(&store, 9000, 1).await;
    until("the time is noted", || pass(&store).is_some()).await;
    let noted = pass(&store).unwrap();
    assert!(noted.done && now_ms() - noted.began_ms < 3_600_000);
    rot(&blob(&path, &digest), 5);
    assert!(store.size_of(&digest).is_some());
    assert_eq!(store.inner.metrics.passes(), 0);
}

#[tokio::test]
async fn scrubbing_pauses_during_downloads() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let store = open(&path).unwrap();
    let digest = put(&store, 9000, 1).await;
    let started = ScrubPass {
        began_ms: now_ms(),
        after: None,
        done: false,
    };
    let change = IndexChange::set(IndexTable::State, b"scrub".to_vec(), started.encode());
    store.inner.index.commit(vec![change]).unwrap();
    rot(&blob(&path, &digest), 5);
    let sample = Sample::new(9000, 7);
    let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
    assert!(store.inner.ledger.lock().is_busy());
    drop(store);
    // The download keeps the store open, so the test starts another scrub itself.
    let inner = partial.shared.store().clone();
    let (_running, stop) = std::sync::mpsc::sync_channel(1);
    let schedule = ScrubSchedule {
        every: Duration::from_secs(3600),
        share: 100,
    };
    let mut events = inner.events.subscribe();
    crate::scrub::start(&inner, schedule, stop).unwrap();
    let reported = tokio::time::timeout(Duration::from_secs(2), until_damaged(&mut events));
    assert!(reported.await.is_err(), "it reads beside a download");
    drop(partial);
    assert_eq!(until_damaged(&mut events).await.0, digest);
}

#[tokio::test]
async fn scrubs_of_two_stores_count_together_and_pause_for_downloads_to_either() {
    let directory = tempfile::tempdir().unwrap();
    let metrics = MetricsRegistry::default();
    let schedule = |every| ScrubSchedule { every, share: 100 };
    let first = options(&directory.path().join("store"), 1 << 30).scrubbed(schedule(SOON));
    let public = ContentStore::open(first, &metrics).unwrap();
    let path = directory.path().join("private");
    let second = StoreOptions::new(path.clone(), None).beside(&public);
    let private = ContentStore::open(second, &metrics).unwrap();
    let passes = public.inner.metrics.passes();
    let digest = put(&private, 9000, 1).await;
    rot(&blob(&path, &digest), 5);
    let started = ScrubPass {
        began_ms: now_ms(),
        after: None,
        done: false,
    };
    let change = IndexChange::set(IndexTable::State, b"scrub".to_vec(), started.encode());
    private.inner.index.commit(vec![change]).unwrap();
    let sample = Sample::new(9000, 7);
    let download = public.begin(&sample.digest, sample.size()).await.unwrap();
    let (_running, stop) = std::sync::mpsc::sync_channel(1);
    let (mut events, hourly) = (
        private.inner.events.subscribe(),
        schedule(Duration::from_secs(3600)),
    );
    crate::scrub::start(&private.inner, hourly, stop).unwrap();
    let reported = tokio::time::timeout(Duration::from_secs(1), until_damaged(&mut events));
    assert!(reported.await.is_err(), "the scrub reads beside a download");
    assert_eq!(public.inner.metrics.passes(), passes);
    drop(download);
    assert_eq!(until_damaged(&mut events).await.0, digest);
    until("a pass of both", || public.inner.metrics.passes() > passes).await;
    let text = metrics.encode().unwrap();
    for line in ["quarantined_total 1", "scrubbed_bytes_total 9000"] {
        assert!(text.contains(&format!("\ndarner_store_{line}\n")), "{text}");
    }
}

#[tokio::test]
async fn scrubbing_adds_states_to_an_old_piece_map() {
    let directory = tempfile::tempdir().unwrap();
    let store = scrubbed(&directory.path().join("store"), SOON);
    let sample = Sample::new(3 * MIB + 5, 1);
    store
        .put(&sample.digest, sample.content.clone())
        .await
        .unwrap();
    let (mut old, new) = (sample.map(), sample.map());
    old.states.clear();
    assert_ne!(old, new);
    store.set_piece_map(&sample.digest, &old).unwrap();
    until("the states", || {
        store.piece_map(&sample.digest).as_ref() == Some(&new)
    })
    .await;
}
