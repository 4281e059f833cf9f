use std::fs;

use darner_mirror_name_lookup::served_from::ServedFrom;
use darner_proto::digest::Digest;
use darner_proto::geometry::{Geometry, MIN_PIECE_LENGTH as UNIT};
use darner_proto::piece_map::PieceSigner;
use darner_service::metrics::MetricsRegistry;
use futures_util::FutureExt as _;

use super::*;

fn digest() -> Digest {
    Digest::sha256(b"layer")
}

fn open(role: WindowRole, bytes: Range<u64>, ingest: Option<RuntimeIngest>) -> Arc<PieceWindow> {
    let progress = DownloadProgress::new(digest(), Geometry::of(8 * UNIT), Default::default());
    Arc::new(PieceWindow::new(Arc::new(progress), role, bytes, ingest))
}

fn move_to(window: &PieceWindow, in_memory: Range<u32>) {
    window.move_to(&WindowExtent {
        first_useful: in_memory.start,
        length: 2,
        in_memory,
        wanted_length: 2,
        position: window.offered().1,
    });
}

#[test]
fn upstream_is_held_up_until_the_window_moves() {
    let window = open(WindowRole::Guest, 0..8 * UNIT, None);
    let has_room = |index| window.until_room_for(index).now_or_never().is_some();
    move_to(&window, 0..4);
    assert!(has_room(3) && !has_room(4));
    move_to(&window, 1..5);
    assert!(has_room(4) && !has_room(5));
}

#[test]
fn the_client_gets_each_byte_once_and_a_failure_last() {
    let window = open(WindowRole::Guest, UNIT - 4..3 * UNIT, None);
    let read = |position| Some(window.try_read(position)?.map(|(bytes, _)| bytes));
    window.add_piece(1, vec![7; UNIT as usize].into(), ServedFrom::Upstream, None);
    assert_eq!(read(UNIT - 4), None);
    window.add_part(0, 0, "a".into());
    window.add_part(0, 1, "b".into());
    assert_eq!(read(UNIT - 4), Some(Ok("a".into())));
    window.add_piece(0, "abcd".into(), ServedFrom::Upstream, None);
    window.add_part(0, 0, "a".into());
    window.close(None);
    assert_eq!(read(2 * UNIT), None);
    window.close(Some(DownloadFailure::Stopping));
    assert_eq!(read(UNIT - 3), Some(Ok("bcd".into())));
    assert_eq!(read(UNIT).unwrap().unwrap().len() as u64, UNIT);
    assert_eq!(read(2 * UNIT), Some(Err(DownloadFailure::Stopping)));
}

#[tokio::test(start_paused = true)]
async fn the_runtimes_file_is_used_until_a_piece_in_it_is_wrong_or_its_blocks_are_needed() {
    let pieces = [0, 1, 2].map(|byte| Bytes::from(vec![byte; UNIT as usize]));
    let signer =
        PieceSigner::from_pkcs8("me".parse().unwrap(), &PieceSigner::generate().unwrap()).unwrap();
    let run = Arc::new(signer.sign(
        &digest(),
        8 * UNIT,
        0,
        pieces.iter().map(|it| piece_map::hash(it)).collect(),
    ));
    let buffers = Buffers::new(&MetricsRegistry::default());
    for second in [&pieces[2][..], &pieces[1][..100], &pieces[1]] {
        let folder = tempfile::tempdir().unwrap();
        let (ingest, blobs) = (
            folder.path().join("ingest/1"),
            folder.path().join("blobs/sha256"),
        );
        [&ingest, &blobs]
            .map(fs::create_dir_all)
            .into_iter()
            .for_each(Result::unwrap);
        fs::write(ingest.join("ref"), format!("k8s.io/7/layer-{}", digest())).unwrap();
        fs::write(ingest.join("data"), [&pieces[0], second].concat()).unwrap();
        assert!(RuntimeIngest::find(folder.path(), &Digest::sha256(b"other")).is_none());
        let window = open(
            WindowRole::Member,
            0..8 * UNIT,
            RuntimeIngest::find(folder.path(), &digest()),
        );
        for (index, piece) in (0..).zip(&pieces) {
            window.add_piece(
                index,
                piece.clone(),
                ServedFrom::Peer,
                Some(run.clone().into()),
            );
        }
        move_to(&window, 2..4);
        window.until_room_for(3).await;
        assert_eq!(window.piece(0, &buffers).await.unwrap(), pieces[0]);
        fs::rename(ingest.join("data"), blobs.join(digest().hex())).unwrap();
        assert_eq!(window.piece(0, &buffers).await.unwrap(), pieces[0]);
        window.release_removed_file(|| true);
        fs::remove_file(blobs.join(digest().hex())).unwrap();
        window.release_removed_file(|| false);
        assert_eq!(window.piece(0, &buffers).await.unwrap(), pieces[0]);
        window.release_removed_file(|| second == pieces[1]);
        assert!(window.piece(1, &buffers).await.is_none() && !window.is_backed());
        assert_eq!(window.piece(2, &buffers).await.unwrap(), pieces[2]);
    }
}

#[test]
fn a_parents_piece_does_not_prove_the_early_part_that_the_client_got() {
    let (layer, piece) = (Bytes::from(vec![7; 8 * UNIT as usize]), ..UNIT as usize);
    let run = Arc::new(PieceRun {
        first: 0,
        hashes: vec![[0; 32]],
        signer: "seed".parse().unwrap(),
        signature: Vec::new(),
    });
    for early in [7, 8] {
        let window = open(WindowRole::Member, 0..8 * UNIT, None);
        let [mut of_seed, mut chain] = [(); 2].map(|()| DigestChain::new(&digest(), 8 * UNIT));
        of_seed.update(&layer);
        window
            .states
            .learn(of_seed.into_states().remove(0), |_| true);
        let checked = window.states.check(0, &layer[piece], &run, false).unwrap();
        window.add_piece(0, layer.slice(piece), ServedFrom::Peer, Some(checked));
        window.hash(&mut chain, &[early]);
        window.hash(&mut chain, &layer[1..piece.end]);
        chain.update(&layer[piece.end..]);
        assert_eq!(chain.digest() == Some(Digest::sha256(&layer)), early == 7);
    }
}

#[test]
fn pieces_are_freed_once_the_runtime_has_written_them() {
    let folder = tempfile::tempdir().unwrap();
    let ingest = folder.path().join("ingest/1");
    fs::create_dir_all(&ingest).unwrap();
    fs::write(ingest.join("ref"), digest().to_string()).unwrap();
    let data = fs::File::create(ingest.join("data")).unwrap();
    let window = open(
        WindowRole::Member,
        0..8 * UNIT,
        RuntimeIngest::find(folder.path(), &digest()),
    );
    for index in 0..6 {
        window.add_piece(index, vec![0; UNIT as usize].into(), ServedFrom::Peer, None);
    }
    for (written, first_useful, first_in_memory) in
        [(0, 4, 0), (2 * UNIT - 1, 4, 1), (5 * UNIT, 3, 3)]
    {
        data.set_len(written).unwrap();
        window.move_to(&WindowExtent {
            in_memory: 5..8,
            first_useful,
            length: 8,
            wanted_length: 8,
            position: window.offered().1,
        });
        assert_eq!(
            window.content.lock().chunks.keys().next(),
            Some(&(first_in_memory * UNIT))
        );
    }
}
