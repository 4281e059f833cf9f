//! Downloads, and their state after a restart.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

fn journal(store: &Path, sample: &Sample) -> PathBuf {
    let name = format!("sha256-{}.pieces", sample.digest.hex());
    store.join("partial").join(name)
}

fn data(store: &Path, sample: &Sample) -> PathBuf {
    journal(store, sample).with_extension("")
}

#[tokio::test]
async fn pieces_in_any_order_become_content() {
    let fixture = fixture(1 << 30);
    let store = &fixture.store;
    let mut events = store.inner.events.subscribe();
    let sample = Sample::new(3 * PIECE + 500, 1);
    let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
    assert_eq!(partial.geometry(), sample.geometry);
    assert!(partial.restored().await.0.is_empty());
    sample.write(&partial, [3, 0]).await;
    partial.shared.hash_to(1).unwrap();
    assert_eq!(partial.read(10..20).await.unwrap(), sample.content[10..20]);
    // Neither bytes nor hashes of missing pieces are available.
    assert!(partial.read(PIECE - 1..PIECE + 1).await.is_err());
    assert!(partial.shared.hash_to(2).is_err());
    assert!(partial.verify().await.is_err());
    assert!(store.get(&sample.digest).is_none());
    sample.write(&partial, [2, 1, 2]).await;
    partial.shared.hash_to(4).unwrap();
    partial.verify().await.unwrap();
    assert!(store.get(&sample.digest).is_none());
    assert!(events.try_recv().is_err());
    let reader = partial.clone();
    let content = partial.commit().await.unwrap();
    assert_eq!(events.try_recv().unwrap(), StoreEvent::Held(sample.digest));
    assert_eq!(read(&content).await, sample.content);
    assert_eq!(reader.read(0..sample.size()).await.unwrap(), sample.content);
    assert_eq!(
        read(&store.get(&sample.digest).unwrap()).await,
        sample.content
    );
    assert_eq!(
        std::fs::read_dir(fixture.path.join("partial"))
            .unwrap()
            .count(),
        0
    );

    store.set_piece_map(&sample.digest, &sample.map()).unwrap();
    assert_eq!(store.piece_map(&sample.digest), Some(sample.map()));
    let again = store.begin(&sample.digest, sample.size()).await;
    assert!(matches!(again, Err(StoreError::Held(_))));
    drop((content, reader));
    drop(fixture.store);
    let store = open(&fixture.path).unwrap();
    assert_eq!(store.piece_map(&sample.digest), Some(sample.map()));
}

#[tokio::test]
async fn download_with_a_wrong_digest_is_discarded_and_restarted() {
    let fixture = fixture(1 << 30);
    let store = &fixture.store;
    let mut sample = Sample::new(2 * PIECE, 1);
    let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
    let right = sample.content.clone();
    sample.content = bytes(2 * PIECE, 9);
    sample.write(&partial, 0..2).await;
    let verified = partial.verify().await;
    assert!(matches!(verified, Err(StoreError::Mismatch(_))));
    assert!(partial.clone().commit().await.is_err());
    assert!(store.get(&sample.digest).is_none());
    // Readers may still use the old one.
    let restarted = store.begin(&sample.digest, sample.size()).await.unwrap();
    assert!(restarted.restored().await.0.is_empty());
    let late = sample.write_one(&partial, 0, sample.piece(0), 0).await;
    assert!(late.is_ok() || matches!(late, Err(StoreError::Gone(_))));
    partial.discard().await;
    sample.content = right;
    sample.write(&restarted, 0..2).await;
    let content = restarted.commit().await.unwrap();
    assert_eq!(read(&content).await, sample.content);
}

#[tokio::test]
async fn pieces_of_the_wrong_length_or_place_are_refused() {
    let fixture = fixture(1 << 30);
    let sample = Sample::new(2 * PIECE, 1);
    let partial = fixture
        .store
        .begin(&sample.digest, sample.size())
        .await
        .unwrap();
    let short = sample.piece(0).slice(1..);
    for (index, piece, stated) in [(0, short, 0), (0, sample.piece(0), 1), (2, Bytes::new(), 1)] {
        let written = sample.write_one(&partial, index, piece, stated).await;
        assert!(written.is_err(), "piece {index}, statement {stated}");
    }
    assert!(partial.restored().await.0.is_empty());
}

#[tokio::test]
async fn writing_ends_with_a_piece_that_is_refused() {
    let fixture = fixture(1 << 30);
    let sample = Sample::new(3 * PIECE, 1);
    let started = fixture.store.begin(&sample.digest, sample.size()).await;
    let partial = started.unwrap();
    let pieces = (0..3).map(|index| (index, sample.piece(index))).collect();
    let runs = sample.runs.clone();
    let state = move |index: u32, _: &[u8]| match index {
        1 => Err("not this one"),
        index => Ok(Arc::new(runs[index as usize].clone()).into()),
    };
    let written = partial.write(pieces, state).await.unwrap();
    let held: Vec<_> = written.held.clone();
    assert_eq!((held, written.refused), (vec![0], Some("not this one")));
    assert_eq!(partial.restored().await.0.iter().collect::<Vec<_>>(), [0]);
}

#[tokio::test]
async fn small_content_has_no_journal() {
    let fixture = fixture(1 << 30);
    let store = &fixture.store;
    let files = || std::fs::read_dir(fixture.path.join("partial")).unwrap();
    let sample = Sample::new(2 * PIECE, 1);
    let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
    drop(partial);
    assert_eq!(files().count(), 1);
    let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
    assert_eq!(files().count(), 1);
    sample.write(&partial, [0, 1]).await;
    let content = partial.commit().await.unwrap();
    assert_eq!(read(&content).await, sample.content);
    assert_eq!(files().count(), 0);
}

#[tokio::test]
async fn pieces_from_untrusted_signers_are_not_resumed() {
    let fixture = fixture(1 << 30);
    let store = &fixture.store;
    let sample = Sample::new(LARGE, 1);
    let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
    partial.mark_untrusted().await.unwrap();
    sample.write(&partial, [0, 1]).await;
    let next = store.begin(&sample.digest, sample.size()).await.unwrap();
    assert!(next.has_untrusted_hashes());
    let copy = fixture.path.with_extension("copy");
    copy_directory(&fixture.path, &copy);
    let store = open(&copy).unwrap();
    let after = store.begin(&sample.digest, sample.size()).await.unwrap();
    assert!(!after.has_untrusted_hashes() && after.restored().await.0.is_empty());
    sample.write(&next, 2..MANY).await;
    assert_eq!(read(&next.commit().await.unwrap()).await, sample.content);
}

#[tokio::test]
async fn the_map_is_there_as_soon_as_the_content_is() {
    let fixture = fixture(1 << 30);
    let store = &fixture.store;
    // Larger than content that becomes visible before it is in the index.
    let sample = Sample::new(20 << 20, 1);
    let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
    let pieces = sample.geometry.pieces();
    sample.write(&partial, 0..pieces).await;
    partial.verify().await.unwrap();
    partial.store_piece_map(&sample.runs);
    partial.commit().await.unwrap();
    // A copy of the files, as after a crash at this moment.
    let copy = fixture.path.with_extension("copy");
    copy_directory(&fixture.path, &copy);
    let store = open(&copy).unwrap();
    assert!(store.size_of(&sample.digest).is_some());
    assert_eq!(store.piece_map(&sample.digest), Some(sample.map()));
}

#[tokio::test]
async fn concurrent_callers_share_one_download() {
    let fixture = fixture(1 << 30);
    let store = &fixture.store;
    let sample = Sample::new(LARGE, 1);
    let (first, second) = tokio::join!(
        store.begin(&sample.digest, sample.size()),
        store.begin(&sample.digest, sample.size())
    );
    let (first, second) = (first.unwrap(), second.unwrap());
    let other = store.begin(&sample.digest, sample.size() + 1).await;
    assert!(matches!(other, Err(StoreError::Size { .. })));
    sample.write(&first, [0]).await;
    drop(first);
    sample.write(&second, [1]).await;
    drop(second);
    let third = store.begin(&sample.digest, sample.size()).await.unwrap();
    assert_eq!(third.restored().await.0.iter().collect::<Vec<_>>(), [0, 1]);
    // Writing a piece twice at the same time stores it once.
    tokio::join!(sample.write(&third, 2..MANY), sample.write(&third, 2..MANY));
    assert_eq!(read(&third.commit().await.unwrap()).await, sample.content);
}

#[tokio::test]
async fn download_resumes_with_intact_pieces_after_a_crash() {
    let fixture = fixture(1 << 30);
    let sample = Sample::new(LARGE, 1);
    let partial = fixture
        .store
        .begin(&sample.digest, sample.size())
        .await
        .unwrap();
    sample.write(&partial, [5, 1, 2, 4]).await;
    let crashed = fixture.crash();
    let file = OpenOptions::new()
        .write(true)
        .open(data(&crashed, &sample))
        .unwrap();
    file.write_all_at(b"rot", 2 * PIECE + 9).unwrap();

    let store = open(&crashed).unwrap();
    assert!(store.get(&sample.digest).is_none());
    let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
    let (held, runs) = partial.restored().await;
    assert_eq!(held.iter().collect::<Vec<_>>(), [1, 4, 5]);
    assert_eq!(runs, [1, 4, 5].map(|index| sample.runs[index].clone()));
    assert!(partial.read(2 * PIECE..3 * PIECE).await.is_err());
    drop(partial);
    assert_eq!(read(&sample.download(&store).await).await, sample.content);
}

#[tokio::test]
async fn torn_journal_loses_only_the_torn_records() {
    let fixture = fixture(1 << 30);
    let sample = Sample::new(LARGE, 1);
    let partial = fixture
        .store
        .begin(&sample.digest, sample.size())
        .await
        .unwrap();
    sample.write(&partial, [0, 1, 2]).await;
    let crashed = fixture.crash();
    let torn = OpenOptions::new()
        .write(true)
        .open(journal(&crashed, &sample))
        .unwrap();
    torn.set_len(torn.metadata().unwrap().len() - 3).unwrap();
    drop(torn);

    let store = open(&crashed).unwrap();
    let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
    assert_eq!(
        partial.restored().await.0.iter().collect::<Vec<_>>(),
        [0, 1]
    );
    sample.write(&partial, [3]).await;
    abandon(partial).await;
    drop(store);
    let store = open(&crashed).unwrap();
    let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
    assert_eq!(
        partial.restored().await.0.iter().collect::<Vec<_>>(),
        [0, 1, 3]
    );
}

#[tokio::test]
async fn invalid_partial_is_restarted() {
    let fixture = fixture(1 << 30);
    let sample = Sample::new(2 * PIECE, 1);
    let other = Sample::new(2 * PIECE, 2);
    let partial = fixture
        .store
        .begin(&sample.digest, sample.size())
        .await
        .unwrap();
    sample.write(&partial, [0]).await;
    let cut = fixture
        .store
        .begin(&other.digest, other.size())
        .await
        .unwrap();
    other.write(&cut, [0]).await;
    let crashed = fixture.crash();
    std::fs::write(journal(&crashed, &sample), b"not a journal").unwrap();
    std::fs::write(data(&crashed, &other), b"short").unwrap();
    std::fs::write(crashed.join("partial/new-17"), b"being written").unwrap();
    std::fs::write(crashed.join("partial/old-3"), b"being removed").unwrap();

    let store = open(&crashed).unwrap();
    assert!(!crashed.join("partial/new-17").exists());
    assert!(!crashed.join("partial/old-3").exists());
    for sample in [&sample, &other] {
        let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
        assert!(partial.restored().await.0.is_empty());
        drop(partial);
        assert_eq!(read(&sample.download(&store).await).await, sample.content);
    }
    // An unfinished download with another size is discarded.
    let third = Sample::new(2 * PIECE, 3);
    drop(store.begin(&third.digest, 5 * PIECE).await.unwrap());
    let partial = store.begin(&third.digest, third.size()).await.unwrap();
    assert_eq!(partial.geometry(), third.geometry);
}

#[tokio::test]
async fn start_of_a_piece_is_readable_before_it_is_complete() {
    let fixture = fixture(1 << 30);
    let sample = Sample::new(2 * PIECE, 1);
    let store = &fixture.store;
    let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
    let part = |range: std::ops::Range<usize>| sample.content.slice(PIECE as usize..).slice(range);
    let write = async |from: u64, to: usize| {
        let bytes = part(usize::try_from(from).unwrap()..to);
        partial.write_part(1, from, bytes).await.unwrap()
    };
    assert!(partial.span(PIECE..PIECE + 1).is_err());
    assert_eq!(write(0, 1000).await, 1000);
    let span = partial.span(PIECE + 5..PIECE + 1000).unwrap();
    assert_eq!(span.read().await.unwrap(), part(5..1000));
    for missing in [PIECE - 1..PIECE + 1, PIECE..PIECE + 1001, 0..10] {
        assert!(partial.span(missing).is_err());
    }
    // A second read starts behind the first one, then overtakes it.
    assert_eq!(write(0, 400).await, 1000);
    assert_eq!(write(400, 1500).await, 1500);
    assert_eq!(write(1700, 1800).await, 1500, "a gap");
    let span = partial.span(PIECE..PIECE + 1500).unwrap();
    assert_eq!(span.read().await.unwrap(), part(0..1500));
    assert!(partial.write_part(1, PIECE, part(0..1)).await.is_err());
    // It counts as a piece only when it is complete.
    assert!(partial.restored().await.0.is_empty());
    sample.write(&partial, [0, 1]).await;
    assert_eq!(write(0, 1).await, PIECE);
    partial.verify().await.unwrap();
    assert_eq!(read(&partial.commit().await.unwrap()).await, sample.content);
}

#[tokio::test]
async fn piece_that_differs_from_bytes_already_sent_is_refused() {
    let fixture = fixture(1 << 30);
    let sample = Sample::new(2 * PIECE, 1);
    let store = &fixture.store;
    let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
    let other = bytes(1000, 9);
    partial.write_part(0, 0, other.clone()).await.unwrap();
    let span = partial.span(0..1000).unwrap();
    let written = sample.write_one(&partial, 0, sample.piece(0), 0).await;
    assert!(matches!(written, Err(StoreError::Changed(of)) if of == sample.digest));
    let read = span.clone().read().await.unwrap();
    assert_eq!(read, other, "it stays as it was");
    assert!(partial.restored().await.0.is_empty());
    // The next download does not remember it.
    drop((span, partial));
    sample.download(store).await;
}

#[tokio::test]
async fn start_of_a_piece_stays_readable_while_it_completes() {
    let fixture = fixture(1 << 30);
    let store = &fixture.store;
    for number in 0..100 {
        let sample = Sample::new(1000, number);
        let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
        let first = sample.content.slice(..100);
        partial.write_part(0, 0, first).await.unwrap();
        let (reader, is_whole) = (partial.clone(), AtomicBool::new(false));
        let is_whole = Arc::new(is_whole);
        let until = is_whole.clone();
        let reading = std::thread::spawn(move || {
            while !until.load(Ordering::Relaxed) {
                reader.span(0..100)?;
            }
            Ok::<_, StoreError>(())
        });
        sample.write(&partial, [0]).await;
        is_whole.store(true, Ordering::Relaxed);
        let read = reading.join().unwrap();
        assert!(read.is_ok(), "piece {number}: {read:?}");
    }
}

/// The thread that has written a piece continues the digest, unless another thread does so already.
/// That thread must not miss the new pieces.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn digest_keeps_up_with_writes_in_any_order() {
    let fixture = fixture(1 << 30);
    let sample = Sample::new(12 * PIECE, 5);
    for round in 0..20_u32 {
        let store = &fixture.store;
        let partial = store.begin(&sample.digest, sample.size()).await.unwrap();
        let order = (0..12).map(|at| (at * 5 + round) % 12);
        let writes = order.map(|index| sample.write(&partial, [index]));
        futures_util::future::join_all(writes).await;
        let all = async {
            while partial.shared.hashed() < 12 {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
        };
        let within = std::time::Duration::from_secs(20);
        tokio::time::timeout(within, all).await.expect("all of it");
        partial.verify().await.unwrap();
        partial.discard().await;
    }
}
