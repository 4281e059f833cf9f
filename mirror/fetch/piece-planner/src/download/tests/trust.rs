//! Conflicting information: untrusted piece hashes, leases from several schedulers, and several
//! sources.

use super::*;
use darner_proto::file::FileLocation;

/// The first request to a parent, and the first byte of its expected hash.
fn first_fetch(actions: &[DownloadAction], of: &str) -> Option<(u64, u8)> {
    actions.iter().find_map(|action| match action {
        DownloadAction::Fetch {
            request,
            parent,
            want,
            ..
        } if parent.id.as_str() == of => {
            let (index, run) = want.first()?;
            Some((*request, run.hashes[(index - run.first) as usize][0]))
        }
        _ => None,
    })
}

/// A download that accepted a malicious peer's hashes because the seed had nothing yet.
fn misled() -> DownloadState {
    let mut download = download(1000);
    let both = [("liar", Role::Mirror), ("seed", Role::Seed)];
    download.apply(at(0), parents(&both));
    download.apply(at(5), offer_with_hash("liar", 0..1000, 9, false));
    let mut untrusted_hashes = false;
    for ms in (100..=1700).step_by(100) {
        untrusted_hashes |= download
            .apply(at(ms), DownloadEvent::Tick)
            .contains(&DownloadAction::MarkUntrusted);
    }
    assert!(untrusted_hashes);
    download
}

#[test]
fn content_that_only_mirrors_hold_costs_no_wait_and_stays_untrusted() {
    // Whether the second holder's hashes are marked as untrusted, and whether pieces are requested.
    let outcome = |mirrors_only, has_seeds_hashes| {
        let mut download = download(100);
        let parents = [("first", true), ("second", true), ("empty", false)];
        let parents = parents.map(|(name, complete)| Parent {
            host: host(name, Role::Mirror),
            complete,
        });
        let event = TaskEvent::Parents {
            parents: parents.into(),
            signers: Vec::new(),
            mirrors_only,
        };
        download.apply(at(0), DownloadEvent::Scheduler(event));
        let actions = download.apply(at(1), offer("first", 0..100, false));
        assert!(fetches(&actions).is_empty());
        let actions = download.apply(at(2), offer("second", 0..100, has_seeds_hashes));
        (
            actions.contains(&DownloadAction::MarkUntrusted),
            !fetches(&actions).is_empty(),
        )
    };
    assert_eq!(outcome(true, false), (true, true));
    assert_eq!(outcome(true, true), (false, true));
    assert_eq!(outcome(false, false), (false, false));
}

#[test]
fn a_trusted_hash_replaces_an_untrusted_one() {
    let mut download = misled();
    let actions = download.apply(at(2000), offer_with_hash("seed", 0..1000, 0, true));
    let (request, hash) = first_fetch(&actions, "seed").expect("the seed is asked");
    assert_eq!(hash, 0);
    // A mismatch with the trusted hash is reported.
    let end = RequestEnd::Failed(FailureKind::WrongBytes);
    let actions = download.apply(at(2010), DownloadEvent::RequestEnded { request, end });
    assert!(reports_failure(&actions, FailureKind::WrongBytes));
}

#[test]
fn a_mismatch_with_an_untrusted_hash_is_reported_only_to_the_parent() {
    let mut download = misled();
    let peer = parents(&[("liar", Role::Mirror), ("peer", Role::Mirror)]);
    download.apply(at(1800), peer);
    let actions = download.apply(at(2000), offer_with_hash("peer", 0..1000, 0, false));
    let (request, hash) = first_fetch(&actions, "peer").expect("the peer is asked");
    assert_eq!(hash, 9);
    let end = RequestEnd::Failed(FailureKind::WrongBytes);
    let actions = download.apply(at(2010), DownloadEvent::RequestEnded { request, end });
    assert!(!reports_failure(&actions, FailureKind::WrongBytes));
    assert!(actions.contains(&DownloadAction::ReportCorrupt(host("peer", Role::Mirror))));
}

#[test]
fn a_lower_lease_number_is_accepted_after_a_scheduler_change() {
    let mut download = download(100);
    let read = reads(&download.apply(at(1), lease(2000, vec![0..100])))[0].0;
    let result = Err(ReturnReason::Unavailable);
    download.apply(at(2), DownloadEvent::ReadEnded { read, result });
    assert_eq!(reads(&download.apply(at(3), lease(1000, vec![0..100]))), []);
    download.apply(at(3), DownloadEvent::Scheduler(TaskEvent::Registered));
    assert_ne!(reads(&download.apply(at(4), lease(1000, vec![0..100]))), []);
}

#[test]
fn a_repository_is_preferred_to_a_url() {
    let url = ContentOrigin::File(Arc::new(FileLocation {
        url: "https://files.example/a".to_owned(),
        validator: None,
    }));
    let geometry = geometry_of(100);
    let (me, held) = ("me".parse().expect("valid"), PieceSet::empty(100));
    let digest = Digest::sha256(b"content");
    let mut download = DownloadState::new(at(0), digest, me, held, geometry, vec![url.clone()]);
    download.start(at(0), true);
    let repository = ContentOrigin::from(repository_named("b"));
    let actions = download.apply(at(1), DownloadEvent::Supplied(repository.clone()));
    let cancelled = actions
        .iter()
        .filter(|action| matches!(action, DownloadAction::CancelRead(_)));
    assert_eq!(cancelled.count(), 1);
    let origins = actions.iter().find_map(|action| match action {
        DownloadAction::Read { origins, .. } => Some(origins.clone()),
        _ => None,
    });
    assert_eq!(origins, Some(vec![repository, url]));
}
