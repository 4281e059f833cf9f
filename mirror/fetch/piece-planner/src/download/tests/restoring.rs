//! Pieces that an earlier process wrote.

use super::*;

#[test]
fn only_corrupt_pieces_of_an_earlier_process_are_fetched_again() {
    let (mut download, mut on_disk) = (download(8), PieceSet::empty(8));
    on_disk.insert_range(0..6);
    download.set_restoring(on_disk);
    let (reader, piece) = (1, Some(0));
    download.apply(at(0), DownloadEvent::Cursor { reader, piece });
    assert_eq!(
        reads(&download.apply(at(0), lease(1, vec![0..7]))),
        [(1, 6..7)]
    );
    download.apply(at(0), parents(&[("a", Role::Mirror)]));
    assert_eq!(
        fetches(&download.apply(at(1), offer("a", 0..8, true)))[0].2,
        [7]
    );
    download.apply(at(2), DownloadEvent::ReadPiece { index: 6 });
    let (read, result) = (1, Ok(()));
    download.apply(at(2), DownloadEvent::ReadEnded { read, result });
    let checks = (0..6).map(|index| DownloadEvent::Restored {
        index,
        is_intact: index != 2,
    });
    let actions: Vec<_> = checks
        .flat_map(|check| download.apply(at(3), check))
        .collect();
    assert_eq!(reads(&actions), [(3, 2..3)]);
    let lost = SessionInput::Lost(Digest::sha256(b"content"), vec![2]);
    assert!(actions.contains(&DownloadAction::Report(lost)));
}
