//! Requests to seeds. Only a seed knows which of its pieces are still unsent.

use super::*;

fn at_seed(download: &mut DownloadState, ms: u64, pieces: Range<u32>) -> Vec<DownloadAction> {
    download.apply(at(ms), offer("seed", pieces, true))
}

/// Three parents, of which one is a seed and has everything.
fn task_with_seed() -> (DownloadState, Vec<DownloadAction>) {
    let mut download = download(64);
    download.start(at(0), false);
    let named = [
        ("a", Role::Mirror),
        ("b", Role::Mirror),
        ("seed", Role::Seed),
    ];
    download.apply(at(0), parents(&named));
    let actions = at_seed(&mut download, 1, 0..24);
    (download, actions)
}

#[test]
fn a_seed_may_choose_among_many_pieces_and_a_peer_among_its_share() {
    let (_, actions) = task_with_seed();
    let fetches = fetches(&actions);
    let wanted: Vec<_> = fetches.iter().map(|(_, _, want)| want.len()).collect();
    assert_eq!(wanted, [16, 8]);
    let (mut download, _) = task_with_seed();
    let actions = download.apply(at(2), offer("a", 32..56, true));
    let share = super::fetches(&actions);
    assert!(
        share
            .iter()
            .all(|(_, parent, want)| parent == "a" && want.len() <= 4)
    );
    assert!(!share.is_empty());
}
