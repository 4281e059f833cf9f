use darner_api::pulls::views::PullView;
use darner_manager::pulls::progress::SizedPull;
use darner_proto::amounts::{ByteSource, SourceBytes};
use darner_proto_reports::pulls::PullOutcome;

use super::*;

const MIB: u64 = 1 << 20;

/// A pull of 100 MiB that has `mib` after four seconds, a quarter of them from seeds.
fn pull(node: u64, image: &str, minute: u64, mib: u64) -> SizedPull {
    let mut record = darner_manager::testing::pulls::record(node, &format!("r.test/{image}"));
    record.started_ms = minute * 60_000;
    record.bytes = SourceBytes {
        seed: mib * MIB / 4,
        same_zone: mib * MIB / 4 * 3,
        ..SourceBytes::default()
    };
    if mib < 100 {
        record.outcome = PullOutcome::Running;
    }
    SizedPull {
        view: PullView::new(format!("node-{node}"), record),
        size_bytes: 100 * MIB,
    }
}

fn shown(pulls: &[SizedPull], zones: usize, before: Option<&SwarmRollout>) -> SwarmRollout {
    let zones = pulls.iter().zip((0..zones).cycle());
    let places = NodePlaces {
        zones: zones
            .map(|(it, zone)| (it.view.node.clone(), zone.to_string()))
            .collect(),
        ..NodePlaces::default()
    };
    let (key, _) = model::choose(pulls.iter()).unwrap();
    SwarmRollout::new(&key, pulls, &places, before).unwrap()
}

#[test]
fn the_last_rollout_stays_until_several_nodes_pull_another_image() {
    let mut pulls = vec![
        pull(9, "a", 0, 100),
        pull(1, "a", 30, 100),
        pull(2, "a", 35, 100),
        pull(1, "b", 40, 10),
    ];
    let mut warm = pull(1, "a", 36, 100);
    warm.view.record.bytes = SourceBytes::of(ByteSource::Store, 100 * MIB);
    pulls.push(warm);
    let last = shown(&pulls, 0, None);
    let nodes = Vec::from_iter(last.nodes().map(|it| (it.name.as_str(), it.bytes.store)));
    assert_eq!(
        (last.name.as_str(), nodes),
        ("r.test/a:v1", vec![("node-1", 0), ("node-2", 0)])
    );
    pulls.push(pull(2, "b", 40, 10));
    assert_eq!(shown(&pulls, 0, None).name, "r.test/b:v1");
}

#[test]
fn a_rate_is_that_between_the_last_two_reports() {
    let mut before = None;
    for (duration_ms, mib, rate) in [
        (4000, 8, 2),
        (6000, 48, 20),
        (6000, 48, 20),
        (8000, 48, 0),
        (9000, 100, 0),
    ] {
        let mut pull = pull(1, "a", 0, mib);
        pull.view.record.duration_ms = duration_ms;
        let now = shown(&[pull], 0, before.as_ref());
        assert_eq!(now.zones[0].1[0].rates.total(), rate * MIB, "{duration_ms}");
        before = Some(now);
    }
}

#[test]
fn the_registry_has_a_rate_only_while_a_node_reads_it() {
    let rollout = shown(&[1, 2, 3, 4, 5].map(|node| pull(node, "a", 0, 40)), 1, None);
    for (reading, rate) in [
        (UpstreamReading::AmongOthers, "≈ 10.0 MiB/s"),
        (UpstreamReading::Alone(15 * MIB), "≈ 15.0 MiB/s"),
        (UpstreamReading::Idle, ""),
    ] {
        let drawn = drawing::rollout(&rollout, reading).into_string();
        assert!(
            drawn.contains(&format!("<strong>{rate}</strong></p>")),
            "{drawn}"
        );
        assert!(
            drawn.contains("40.0 MiB of 100.0 MiB") && drawn.contains("Peers <strong>37.5 MiB/s"),
            "{drawn}"
        );
    }
}

#[test]
fn a_large_rollout_has_a_bounded_picture_that_names_a_failed_node() {
    for (nodes, zones, squares, rows) in [(500, 3, 500, 3), (5000, 50, 1000, 6)] {
        let mut pulls = Vec::from_iter(
            (0..nodes).map(|node| pull(node, "a", 0, (20 + node * 37 % 101).min(100))),
        );
        pulls[77].view.record.outcome = PullOutcome::Failed;
        let drawn = drawing::rollout(&shown(&pulls, zones, None), UpstreamReading::AmongOthers)
            .into_string();
        let count = |part: &str| drawn.matches(part).count();
        assert_eq!((count("<i "), count("class=\"zone\"")), (squares, rows));
        assert_eq!(
            (count("<i class=\"failed\""), count("<strong>node-77<")),
            (1, 1)
        );
        assert!(drawn.len() < 100_000, "{}", drawn.len());
    }
}

#[test]
fn a_rollout_that_lacks_records_states_no_total() {
    let pulls = [1, 2, 3].map(|node| pull(node, "a", 30, 100));
    for (dropped_minute, is_whole) in [(None, true), (Some(5), true), (Some(29), false)] {
        let rollout = shown(&pulls, 1, None).after_dropping(dropped_minute.map(|it| it * 60_000));
        let drawn = drawing::rollout(&rollout, UpstreamReading::Idle).into_string();
        assert_eq!(drawn.contains("3 of 3 done"), is_whole, "{drawn}");
        for part in ["at least 3 done", "took at least", "check all nodes"] {
            assert_eq!(drawn.contains(part), !is_whole, "{drawn}");
        }
    }
}
