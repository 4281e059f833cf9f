mod broken_cluster;
mod files;
mod giving_way;
mod holders;
mod no_scheduler;
mod parallel;
mod plain;
mod reading;
mod restoring;
mod seeds;
mod stuck;
mod trust;
mod upstream_model;
mod window;
mod zones;

use super::*;
use crate::parallelism::ReadWidth;
use darner_proto::digest::Digest;
use darner_proto::geometry::MIN_PIECE_LENGTH as PIECE;
use darner_proto::id::{Host, Role};
use darner_proto::name::Repository;
use darner_proto::peer::ReaderReport;
use darner_proto::piece_map::PieceRun;
use darner_proto::scheduler::{FailureKind, Lease, Parent, ReturnReason};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

pub(super) fn at(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn host(name: &str, role: Role) -> Host {
    Host {
        id: name.parse().expect("valid"),
        address: format!("{name}:7421"),
        role,
        labels: BTreeMap::new(),
        signing_key: None,
        upload_slots: 8,
    }
}

pub(super) fn download(pieces: u64) -> DownloadState {
    let geometry = Geometry::of(pieces * PIECE);
    let me = "me".parse().expect("valid");
    let held = PieceSet::empty(geometry.pieces());
    DownloadState::new(
        at(0),
        Digest::sha256(b"content"),
        me,
        held,
        geometry,
        vec![repository_named("a").into()],
    )
}

pub(super) fn geometry_of(pieces: u32) -> Geometry {
    Geometry::of(u64::from(pieces) * PIECE)
}

fn repository_named(repository: &str) -> Repository {
    Repository {
        registry: "docker.io".parse().expect("valid"),
        name: repository.parse().expect("valid"),
    }
}

pub(super) fn parents(names: &[(&str, Role)]) -> DownloadEvent {
    let parents = names.iter().map(|(name, role)| Parent {
        host: host(name, *role),
        complete: false,
    });
    DownloadEvent::Scheduler(TaskEvent::Parents {
        parents: parents.collect(),
        signers: Vec::new(),
        mirrors_only: false,
    })
}

pub(super) fn offer(parent: &str, pieces: Range<u32>, trusted: bool) -> DownloadEvent {
    offer_with_hash(parent, pieces, 0, trusted)
}

/// `parent` offers these pieces, each with a hash that repeats the byte `hash`.
fn offer_with_hash(parent: &str, pieces: Range<u32>, hash: u8, trusted: bool) -> DownloadEvent {
    let run = Arc::new(PieceRun {
        first: pieces.start,
        hashes: vec![[hash; 32]; pieces.len()],
        signer: "seed".parse().expect("valid"),
        signature: Vec::new(),
    });
    DownloadEvent::Offered {
        parent: parent.parse().expect("valid"),
        available: vec![pieces],
        runs: vec![(run, trusted)],
        received_bytes: 1,
        reader: ReaderReport::default(),
    }
}

/// A frame of `parent` with a reader that waits for the registry, and last had a byte this many
/// milliseconds ago.
fn reader_waits(parent: &str, last_byte: Option<u64>) -> DownloadEvent {
    DownloadEvent::Offered {
        parent: parent.parse().expect("valid"),
        available: Vec::new(),
        runs: Vec::new(),
        received_bytes: 0,
        reader: ReaderReport {
            wait: Some((WaitCause::Registry, Duration::ZERO)),
            last_byte: last_byte.map(at),
            found_unavailable: false,
            is_rate_limited: false,
        },
    }
}

fn lease(number: u64, ranges: Vec<Range<u32>>) -> DownloadEvent {
    DownloadEvent::Scheduler(TaskEvent::Lease(Lease {
        task: Digest::sha256(b"content"),
        size: 0,
        lease: number,
        ranges,
        expires_ms: 5000,
        trial_bytes: None,
        repositories: vec![repository_named("b")],
    }))
}

/// Object storage has sent the headers of a response.
fn answered(read: u64, ranged: bool) -> DownloadEvent {
    let server = BlobServer::Storage;
    DownloadEvent::ReadAnswered {
        read,
        ranged,
        server,
    }
}

/// What each parent was asked for.
pub(super) fn fetches(actions: &[DownloadAction]) -> Vec<(u64, String, Vec<u32>)> {
    actions
        .iter()
        .filter_map(|action| match action {
            DownloadAction::Fetch {
                request,
                parent,
                want,
                ..
            } => Some((
                *request,
                parent.id.to_string(),
                want.iter().map(|(index, _)| *index).collect(),
            )),
            _ => None,
        })
        .collect()
}

fn reads(actions: &[DownloadAction]) -> Vec<(u64, Range<u32>)> {
    actions
        .iter()
        .filter_map(|action| match action {
            DownloadAction::Read { read, pieces, .. } => Some((*read, pieces.clone())),
            _ => None,
        })
        .collect()
}

fn reports_failure(actions: &[DownloadAction], kind: FailureKind) -> bool {
    actions.iter().any(
        |action| matches!(action, DownloadAction::Report(SessionInput::ParentFailed(_, _, reported)) if *reported == kind),
    )
}

#[test]
fn parents_are_asked_for_different_pieces_and_peers_before_seeds() {
    let mut download = download(100);
    download.apply(
        at(0),
        parents(&[("seed", Role::Seed), ("peer", Role::Mirror)]),
    );
    download.apply(at(1), offer("peer", 0..4, true));
    let requests = fetches(&download.apply(at(2), offer("seed", 0..100, true)));
    let mut all: Vec<_> = requests
        .iter()
        .flat_map(|(_, _, pieces)| pieces.clone())
        .collect();
    let count = all.len();
    all.sort_unstable();
    all.dedup();
    assert_eq!(
        all.len(),
        count,
        "a piece was asked for twice: {requests:?}"
    );
    assert!(
        requests
            .iter()
            .all(|(_, parent, pieces)| parent == "seed" && pieces[0] >= 4),
        "{requests:?}"
    );
}

#[test]
fn downloads_of_one_node_share_its_requests() {
    let requested_pieces = |downloads: u32| {
        let mut download = download(1000);
        download.apply(at(0), DownloadEvent::RunningDownloads { downloads });
        let names: Vec<_> = (0..30).map(|n| format!("p-{n}")).collect();
        let named: Vec<_> = names
            .iter()
            .map(|name| (name.as_str(), Role::Mirror))
            .collect();
        download.apply(at(1), parents(&named));
        let offers = names.iter();
        let actions = offers.flat_map(|name| download.apply(at(2), offer(name, 0..1000, true)));
        fetches(&actions.collect::<Vec<_>>()).len()
    };
    assert_eq!(
        (
            requested_pieces(1),
            requested_pieces(2),
            requested_pieces(4)
        ),
        (32, 16, 8)
    );
    // Every download goes on, however many there are.
    assert_eq!(requested_pieces(1000), 2);
}

#[test]
fn pieces_not_chosen_by_the_parent_are_requested_again() {
    let mut download = download(8);
    download.apply(at(0), parents(&[("seed", Role::Seed)]));
    let mut open = fetches(&download.apply(at(1), offer("seed", 0..8, true)));
    let (_, _, left) = open[0].clone();
    let mut again = BTreeSet::new();
    while let Some((request, _, wanted)) = open.pop() {
        let index = wanted[0];
        let pieces = index..index + 1;
        let end = RequestEnd::Done;
        for event in [
            DownloadEvent::Chosen { request, pieces },
            DownloadEvent::Arrived { index },
            DownloadEvent::RequestEnded { request, end },
        ] {
            let requests = fetches(&download.apply(at(2), event));
            again.extend(requests.iter().flat_map(|(_, _, wanted)| wanted.clone()));
            open.extend(requests);
        }
    }
    assert!(
        left[1..].iter().all(|index| again.contains(index)),
        "{again:?}"
    );
    assert!(download.held().is_full());
}

#[test]
fn a_piece_is_not_asked_for_before_its_hash_is_trusted() {
    // Small content falls back sooner, unless a seed may still send trusted hashes.
    for (pieces, with_seed, timeout) in [(4, false, 100), (4, true, 1500), (1000, false, 1500)] {
        let mut download = download(pieces);
        let both = [("peer", Role::Mirror), ("seed", Role::Seed)];
        download.apply(at(0), parents(&both[..if with_seed { 2 } else { 1 }]));
        assert_eq!(
            fetches(&download.apply(at(0), offer("peer", 0..4, false))),
            []
        );
        assert_eq!(download.apply(at(timeout - 1), DownloadEvent::Tick), []);
        let actions = download.apply(at(timeout), DownloadEvent::Tick);
        assert!(
            actions.contains(&DownloadAction::MarkUntrusted),
            "{actions:?}"
        );
        assert!(!fetches(&actions).is_empty());
    }
}

#[test]
fn only_a_fast_parent_among_few_gets_more_than_two_requests() {
    let named = ["a", "b", "c"].map(|name| (name, Role::Mirror));
    for (count, took_ms, expected) in [(1, 2, 6), (1, 5, 4), (1, 20, 2), (2, 2, 3), (3, 2, 2)] {
        let mut download = download(400);
        download.apply(at(0), parents(&named[..count]));
        let (request, _, wanted) =
            fetches(&download.apply(at(0), offer("a", 0..400, true))).remove(0);
        let (pieces, end) = (wanted[0]..wanted[0] + 4, RequestEnd::Done);
        download.apply(at(0), DownloadEvent::Chosen { request, pieces });
        let new =
            fetches(&download.apply(at(took_ms), DownloadEvent::RequestEnded { request, end }));
        assert_eq!(1 + new.len(), expected, "{count} parents, {took_ms} ms");
    }
}

#[test]
fn readers_come_first() {
    let mut download = download(100);
    download.apply(
        at(0),
        DownloadEvent::Cursor {
            reader: 1,
            piece: Some(50),
        },
    );
    download.apply(at(0), parents(&[("seed", Role::Seed)]));
    let requests = fetches(&download.apply(at(1), offer("seed", 0..100, true)));
    assert!(requests[0].2.starts_with(&[50, 51, 52, 53]), "{requests:?}");
}

#[test]
fn parent_that_sends_wrong_bytes_is_dropped() {
    let mut download = download(8);
    download.apply(at(0), parents(&[("liar", Role::Mirror)]));
    download.apply(at(1), offer("liar", 0..8, true));
    let end = RequestEnd::Failed(FailureKind::WrongBytes);
    let actions = download.apply(at(2), DownloadEvent::RequestEnded { request: 1, end });
    assert!(reports_failure(&actions, FailureKind::WrongBytes));
    assert!(actions.contains(&DownloadAction::ReportCorrupt(host("liar", Role::Mirror))));
    assert!(fetches(&actions).is_empty());
    assert_eq!(
        fetches(&download.apply(at(3), offer("liar", 0..8, true))),
        []
    );
}

#[test]
fn a_busy_parent_is_asked_again_soon_without_a_strike() {
    let mut download = download(2);
    download.apply(at(0), parents(&[("seed", Role::Seed)]));
    download.apply(at(1), offer("seed", 0..2, true));
    let actions = download.apply(
        at(2),
        DownloadEvent::RequestEnded {
            request: 1,
            end: RequestEnd::Busy { again: None },
        },
    );
    assert!(fetches(&actions).is_empty());
    assert_eq!(
        fetches(&download.apply(at(102), DownloadEvent::Tick)).len(),
        1
    );
}

#[test]
fn a_late_request_is_hedged_at_another_parent_once() {
    let mut download = download(1);
    download.apply(
        at(0),
        parents(&[("slow", Role::Mirror), ("other", Role::Mirror)]),
    );
    assert_eq!(
        fetches(&download.apply(at(1), offer("slow", 0..1, true))).len(),
        1
    );
    let (request, pieces) = (1, 0..1);
    download.apply(at(2), DownloadEvent::Chosen { request, pieces });
    assert_eq!(
        fetches(&download.apply(at(3), offer("other", 0..1, true))),
        []
    );
    let actions = download.apply(at(2100), DownloadEvent::Tick);
    assert_eq!(fetches(&actions), [(2, "other".to_owned(), vec![0])]);
    assert!(reports_failure(&actions, FailureKind::Slow));
    assert_eq!(fetches(&download.apply(at(2200), DownloadEvent::Tick)), []);
}

#[test]
fn late_queued_request_moves_to_an_idle_parent() {
    let mut download = download(1);
    download.apply(
        at(0),
        parents(&[("seed", Role::Seed), ("peer", Role::Mirror)]),
    );
    download.apply(at(1), offer("seed", 0..1, true));
    assert_eq!(download.apply(at(2), offer("peer", 0..1, true)), []);
    let actions = download.apply(at(2001), DownloadEvent::Tick);
    assert!(
        actions.contains(&DownloadAction::CancelFetch(1)),
        "{actions:?}"
    );
    assert_eq!(fetches(&actions), [(2, "peer".to_owned(), vec![0])]);
}

/// Two unresponsive parents must not trade a request back and forth while a third has the piece.
#[test]
fn a_request_tries_every_parent_before_retrying_a_silent_one() {
    let mut download = download(1);
    download.start(at(0), false);
    let named = [
        ("a", Role::Mirror),
        ("b", Role::Mirror),
        ("c", Role::Mirror),
    ];
    download.apply(at(0), parents(&named));
    let mut requests = Vec::new();
    for name in ["a", "b", "c"] {
        requests.extend(fetches(&download.apply(at(1), offer(name, 0..1, true))));
    }
    for tick in 1..65 {
        requests.extend(fetches(
            &download.apply(at(tick * 100), DownloadEvent::Tick),
        ));
    }
    let order: Vec<_> = requests
        .iter()
        .map(|(_, parent, _)| parent.as_str())
        .collect();
    // `b` has kept the request for less time than `a`.
    assert_eq!(order, ["a", "b", "c", "b"]);
}

#[test]
fn a_read_that_fails_gives_the_lease_back() {
    let mut download = download(4);
    download.apply(at(0), lease(7, vec![0..4]));
    let result = Err(ReturnReason::Unavailable);
    let actions = download.apply(at(1), DownloadEvent::ReadEnded { read: 1, result });
    let returned =
        SessionInput::LeaseReturn(Digest::sha256(b"content"), 7, ReturnReason::Unavailable);
    assert_eq!(actions, [DownloadAction::Report(returned)]);
}

#[test]
fn without_a_scheduler_the_seeds_are_asked_in_order_then_upstream() {
    let mut download = download(4);
    download.apply(
        at(0),
        DownloadEvent::Cursor {
            reader: 1,
            piece: Some(0),
        },
    );
    let owners = vec![host("s-1", Role::Seed), host("s-2", Role::Seed)];
    download.apply(
        at(0),
        DownloadEvent::Scheduler(TaskEvent::NoScheduler {
            owners,
            expected: true,
        }),
    );
    assert_eq!(download.apply(at(500), DownloadEvent::Tick), []);
    let actions = download.apply(at(1000), DownloadEvent::Tick);
    assert_eq!(
        actions,
        [DownloadAction::Subscribe(host("s-1", Role::Seed))]
    );
    let actions = download.apply(at(4000), DownloadEvent::Tick);
    assert_eq!(
        actions[0],
        DownloadAction::Subscribe(host("s-2", Role::Seed))
    );
    assert_eq!(reads(&actions), []);
    assert_eq!(
        reads(&download.apply(at(7000), DownloadEvent::Tick)).len(),
        1
    );
}

#[test]
fn where_no_scheduler_is_configured_upstream_is_read_at_once() {
    let mut download = download(4);
    let alone = TaskEvent::NoScheduler {
        owners: Vec::new(),
        expected: false,
    };
    let actions = download.apply(at(0), DownloadEvent::Scheduler(alone));
    assert_eq!(reads(&actions), [(1, 0..4)]);
}

#[test]
fn owners_that_cannot_be_reached_are_not_waited_for() {
    let mut download = download(4);
    let alone = TaskEvent::NoScheduler {
        owners: vec![host("s-1", Role::Seed), host("s-2", Role::Seed)],
        expected: false,
    };
    let gone = |parent: &str| DownloadEvent::LinkClosed {
        parent: parent.parse().expect("valid"),
        failure: Some(FailureKind::Unreachable),
    };
    let actions = download.apply(at(0), DownloadEvent::Scheduler(alone));
    assert_eq!(
        actions,
        [DownloadAction::Subscribe(host("s-1", Role::Seed))]
    );
    let actions = download.apply(at(1), gone("s-1"));
    assert!(actions.contains(&DownloadAction::Subscribe(host("s-2", Role::Seed))));
    assert_eq!(reads(&actions), []);
    assert_eq!(reads(&download.apply(at(2), gone("s-2"))), [(1, 0..4)]);
}

#[test]
fn losing_a_parent_does_not_shorten_the_wait_for_a_scheduler() {
    let mut download = download(4);
    download.apply(at(0), parents(&[("s-1", Role::Seed)]));
    let alone = TaskEvent::NoScheduler {
        owners: vec![host("s-1", Role::Seed)],
        expected: true,
    };
    download.apply(at(0), DownloadEvent::Scheduler(alone));
    let gone = DownloadEvent::LinkClosed {
        parent: "s-1".parse().expect("valid"),
        failure: Some(FailureKind::Unreachable),
    };
    assert_eq!(reads(&download.apply(at(1), gone)), []);
    assert_eq!(reads(&download.apply(at(900), DownloadEvent::Tick)), []);
    let retried = DownloadEvent::LinkClosed {
        parent: "s-1".parse().expect("valid"),
        failure: Some(FailureKind::Unreachable),
    };
    assert_eq!(reads(&download.apply(at(901), retried)), []);
    assert_eq!(
        reads(&download.apply(at(1000), DownloadEvent::Tick)),
        [(1, 0..4)]
    );
}

#[test]
fn a_seed_that_pauses_is_waited_for_before_upstream_is_read_once_more() {
    let mut download = download(4);
    download.apply(at(0), parents(&[("s-1", Role::Seed)]));
    let alone = TaskEvent::NoScheduler {
        owners: Vec::new(),
        expected: true,
    };
    download.apply(at(0), DownloadEvent::Scheduler(alone));
    download.apply(at(1), offer("s-1", 0..1, true));
    download.apply(at(900), DownloadEvent::Arrived { index: 0 });
    assert_eq!(reads(&download.apply(at(3800), DownloadEvent::Tick)), []);
    assert_eq!(
        reads(&download.apply(at(3900), DownloadEvent::Tick)),
        [(2, 1..4)]
    );
}

#[test]
fn the_last_piece_completes_the_task_and_releases_everything() {
    let mut download = download(2);
    download.apply(at(0), parents(&[("seed", Role::Seed)]));
    download.apply(at(1), offer("seed", 0..2, true));
    download.apply(at(2), DownloadEvent::Arrived { index: 0 });
    let actions = download.apply(at(3), DownloadEvent::Arrived { index: 1 });
    assert_eq!(actions.last(), Some(&DownloadAction::Complete));
    assert!(actions.contains(&DownloadAction::Unsubscribe("seed".parse().expect("valid"))));
    assert_eq!(download.apply(at(9000), DownloadEvent::Tick), []);
}

#[test]
fn a_parent_that_could_not_be_reached_gets_another_chance() {
    let mut download = download(8);
    download.apply(at(0), parents(&[("seed", Role::Seed)]));
    let gone = || DownloadEvent::LinkClosed {
        parent: "seed".parse().expect("valid"),
        failure: Some(FailureKind::Unreachable),
    };
    let mut now = 0;
    let mut subscribed = |download: &mut DownloadState, until: u64| {
        while now < until {
            now += 100;
            let actions = download.apply(at(now), DownloadEvent::Tick);
            if actions
                .iter()
                .any(|one| matches!(one, DownloadAction::Subscribe(_)))
            {
                return true;
            }
        }
        false
    };
    for _ in 0..3 {
        download.apply(at(1), gone());
        assert!(subscribed(&mut download, 20_000));
    }
    // The fourth failure drops it, for a while.
    let actions = download.apply(at(3_000), gone());
    assert!(
        actions
            .iter()
            .any(|one| matches!(one, DownloadAction::Unsubscribe(_)))
    );
    assert!(!subscribed(&mut download, 7_900));
    assert!(subscribed(&mut download, 8_200));
}
