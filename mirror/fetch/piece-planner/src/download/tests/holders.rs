//! Downloads whose parents all hold the content: which of them are followed, and which one computes
//! missing hashes.

use super::*;

const HOLDERS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// All holders are trusted signers if there is no seed.
fn listed(holders: &[&str], has_seed: bool) -> DownloadEvent {
    let parents = holders.iter().map(|name| Parent {
        host: host(name, Role::Mirror),
        complete: true,
    });
    let signers = if has_seed { &["seed"] } else { holders };
    DownloadEvent::Scheduler(TaskEvent::Parents {
        parents: parents.collect(),
        signers: signers
            .iter()
            .map(|name| (name.parse().unwrap(), darner_proto::id::SigningKey([0; 32])))
            .collect(),
        mirrors_only: true,
    })
}

fn subscribed(actions: &[DownloadAction]) -> Vec<String> {
    let hosts = actions.iter().filter_map(|action| match action {
        DownloadAction::Subscribe(host) => Some(host.id.to_string()),
        _ => None,
    });
    hosts.collect()
}

fn hashers(actions: &[DownloadAction]) -> Vec<String> {
    let hosts = actions.iter().filter_map(|action| match action {
        DownloadAction::RequestHashes(host) => Some(host.id.to_string()),
        _ => None,
    });
    hosts.collect()
}

fn closed(parent: &str, failure: Option<FailureKind>) -> DownloadEvent {
    DownloadEvent::LinkClosed {
        parent: parent.parse().unwrap(),
        failure,
    }
}

fn answer_without_hashes(
    download: &mut DownloadState,
    ms: u64,
    parent: &str,
) -> Vec<DownloadAction> {
    let offered = DownloadEvent::Offered {
        parent: parent.parse().unwrap(),
        available: vec![0..400],
        runs: Vec::new(),
        received_bytes: 1,
        reader: ReaderReport::default(),
    };
    [offered, closed(parent, None)]
        .into_iter()
        .flat_map(|event| download.apply(at(ms), event))
        .collect()
}

/// When the holders on standby are followed, if the first two deliver this many pieces in 100 ms.
fn standby_ends_at(pieces_per_tick: u32) -> Option<u64> {
    let mut download = download(400);
    let first = subscribed(&download.apply(at(0), listed(&HOLDERS, false)));
    assert_eq!(first.len(), 2);
    for name in &first {
        download.apply(at(1), offer(name, 0..400, true));
    }
    (1..=10).find_map(|tick: u32| {
        let pieces = (tick - 1) * pieces_per_tick..(tick * pieces_per_tick).min(400);
        let events = pieces
            .map(|index| DownloadEvent::Arrived { index })
            .chain([DownloadEvent::Tick]);
        let ms = u64::from(tick) * 100;
        let actions: Vec<_> = events
            .flat_map(|event| download.apply(at(ms), event))
            .collect();
        (subscribed(&actions).len() == 4).then_some(ms)
    })
}

#[test]
fn two_holders_serve_a_download_unless_they_are_slow_or_it_is_long() {
    assert_eq!(
        [0, 4, 20, 100].map(standby_ends_at),
        [Some(200), Some(200), Some(500), None]
    );
}

#[test]
fn a_failed_throttled_or_untrusted_holder_ends_the_standby_at_once() {
    let events: [fn(&str) -> DownloadEvent; 3] = [
        |_| DownloadEvent::ParentThrottled,
        |name| closed(name, Some(FailureKind::Unreachable)),
        |name| offer(name, 0..400, false),
    ];
    for event in events {
        let mut download = download(400);
        let first = subscribed(&download.apply(at(0), listed(&HOLDERS, true)));
        let actions = download.apply(at(1), event(&first[0]));
        assert_eq!(subscribed(&actions).len(), 4);
        assert!(!actions.contains(&DownloadAction::MarkUntrusted));
    }
}

#[test]
fn receivers_spread_over_the_holders_and_keep_theirs_for_all_layers() {
    let first_of = |me: u32, layer: &[u8]| {
        let (me, held) = (format!("node-{me}").parse().unwrap(), PieceSet::empty(4));
        let mut download = DownloadState::new(
            at(0),
            Digest::sha256(layer),
            me,
            held,
            geometry_of(4),
            Vec::new(),
        );
        subscribed(&download.apply(at(0), listed(&HOLDERS, false)))
    };
    let chosen: Vec<_> = (0..60).flat_map(|me| first_of(me, b"one")).collect();
    assert_eq!(
        chosen,
        Vec::from_iter((0..60).flat_map(|me| first_of(me, b"other")))
    );
    for holder in HOLDERS {
        assert!(
            (10..=30).contains(&chosen.iter().filter(|it| *it == holder).count()),
            "{chosen:?}"
        );
    }
}

#[test]
fn one_holder_hashes_whatever_the_order_of_the_answers_and_the_next_if_it_fails() {
    let mut chosen = BTreeSet::new();
    for shift in 0..HOLDERS.len() {
        let mut download = download(400);
        let first = subscribed(&download.apply(at(0), listed(&HOLDERS, false)));
        let mut actions = answer_without_hashes(&mut download, 1, &first[0]);
        for name in HOLDERS
            .iter()
            .cycle()
            .skip(shift)
            .take(HOLDERS.len())
            .filter(|name| **name != first[0])
        {
            actions.extend(answer_without_hashes(&mut download, 2, name));
        }
        actions.extend(download.apply(at(900), DownloadEvent::Tick));
        let [hasher] = &hashers(&actions)[..] else {
            panic!("{actions:?}")
        };
        chosen.insert(hasher.clone());

        let next =
            hashers(&download.apply(at(901), closed(hasher, Some(FailureKind::Unreachable))));
        assert!(next.len() == 1 && next[0] != *hasher);
        let requests = fetches(&download.apply(at(902), offer(&next[0], 0..400, true)));
        assert!(
            requests.iter().any(|(_, parent, _)| *parent != next[0]),
            "holders without hashes send pieces"
        );
    }
    assert_eq!(chosen.len(), 1);
}

#[test]
fn a_holder_hashes_beside_untrusted_hashes_only_if_it_is_trusted() {
    for has_seed in [false, true] {
        let mut download = download(400);
        download.apply(at(0), listed(&["a", "b"], has_seed));
        download.apply(at(1), offer("a", 0..400, false));
        let actions = answer_without_hashes(&mut download, 2, "b");
        assert_eq!(
            (
                hashers(&actions).is_empty(),
                actions.contains(&DownloadAction::MarkUntrusted)
            ),
            (has_seed, has_seed)
        );
    }
}

#[test]
fn a_silent_holder_delays_the_hashing_only_briefly() {
    let mut download = download(400);
    download.apply(at(0), listed(&["a", "silent"], false));
    assert!(hashers(&answer_without_hashes(&mut download, 1, "a")).is_empty());
    assert_eq!(
        hashers(&download.apply(at(300), DownloadEvent::Tick)),
        ["a"]
    );
}

#[test]
fn a_preferred_holder_is_the_only_parent_until_a_client_waits() {
    let mut download = download(400);
    download.prefer_parent("c".parse().unwrap());
    assert_eq!(
        subscribed(&download.apply(at(0), listed(&HOLDERS, true))),
        ["c"]
    );
    let mut actions = download.apply(at(1), offer("c", 0..400, false));
    actions.extend(download.apply(at(2000), DownloadEvent::Tick));
    assert!(subscribed(&actions).is_empty() && !fetches(&actions).is_empty());
    assert_eq!(
        subscribed(&download.apply(at(2001), DownloadEvent::Wanted)).len(),
        5
    );
}
