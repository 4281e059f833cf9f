//! Tests of file downloads: the URL comes from other nodes, and only trusted piece hashes can
//! verify the bytes.

use super::*;
use darner_proto::file::FileLocation;

/// A file download that has no source yet.
fn file_download() -> DownloadState {
    let me = "me".parse().expect("valid");
    let geometry = geometry_of(4);
    let held = PieceSet::empty(geometry.pieces());
    DownloadState::new(at(0), Digest::File([1; 32]), me, held, geometry, Vec::new())
}

fn lease_of_file(number: u64) -> DownloadEvent {
    DownloadEvent::Scheduler(TaskEvent::Lease(Lease {
        task: Digest::File([1; 32]),
        size: 0,
        lease: number,
        ranges: std::iter::once(0..4).collect(),
        expires_ms: 5000,
        trial_bytes: None,
        repositories: Vec::new(),
    }))
}

fn returned(actions: &[DownloadAction]) -> Vec<u64> {
    let returned = actions.iter().filter_map(|action| match action {
        DownloadAction::Report(SessionInput::LeaseReturn(_, number, _)) => Some(*number),
        _ => None,
    });
    returned.collect()
}

#[test]
fn a_file_lease_waits_for_the_url() {
    let mut download = file_download();
    let is_read = |action: &DownloadAction| matches!(action, DownloadAction::Read { .. });
    let waiting = download.apply(at(10), lease_of_file(1));
    assert!(!waiting.iter().any(is_read));
    assert!(
        !download
            .apply(at(2000), DownloadEvent::Tick)
            .iter()
            .any(is_read)
    );
    let supply = ContentOrigin::File(Arc::new(FileLocation {
        url: "https://files.example/a".to_owned(),
        validator: None,
    }));
    let reads = download.apply(at(2100), DownloadEvent::Supplied(supply.clone()));
    let origins = reads.iter().find_map(|action| match action {
        DownloadAction::Read { origins, .. } => Some(origins.clone()),
        _ => None,
    });
    assert_eq!(origins, Some(vec![supply]));
}

#[test]
fn a_file_lease_without_a_url_is_returned() {
    let mut download = file_download();
    download.apply(at(10), lease_of_file(1));
    // Renewing the lease does not restart the wait for the URL.
    download.apply(at(2000), lease_of_file(1));
    assert!(returned(&download.apply(at(2900), DownloadEvent::Tick)).is_empty());
    assert_eq!(
        returned(&download.apply(at(3100), DownloadEvent::Tick)),
        [1]
    );
    download.apply(at(3200), lease_of_file(2));
    assert!(returned(&download.apply(at(6100), DownloadEvent::Tick)).is_empty());
    assert_eq!(
        returned(&download.apply(at(6300), DownloadEvent::Tick)),
        [2]
    );
}

#[test]
fn untrusted_hashes_are_never_used_for_a_file() {
    let mut download = file_download();
    download.apply(at(0), parents(&[("a", Role::Mirror)]));
    download.apply(at(10), offer("a", 0..4, false));
    for ms in [1000, 2000, 4000, 8000] {
        let actions = download.apply(at(ms), DownloadEvent::Tick);
        assert!(!actions.contains(&DownloadAction::MarkUntrusted));
        assert!(fetches(&actions).is_empty());
    }
}
