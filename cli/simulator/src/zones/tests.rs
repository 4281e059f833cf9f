//! The bytes that cross zones, and what it costs in time to avoid them.

use crate::SimReport;
use crate::tests::{number, run};

fn pull(flags: &str) -> SimReport {
    let report = run(&format!(
        "--link 125MB/s --latency 0.25ms,1ms --in-order {flags}"
    ));
    assert!(report.is_complete(), "{flags}");
    report
}

fn crossed_copies(report: &SimReport) -> f64 {
    let exchanged = number(report, "/bytes_from/seed") + number(report, "/bytes_from/peer");
    number(report, "/cross_zone_share") * exchanged / number(report, "/image_bytes")
}

fn seconds(report: &SimReport) -> f64 {
    number(report, "/completion_s/max")
}

#[test]
fn hardly_a_byte_crosses_if_each_zone_has_a_holder() {
    for nodes in [
        "--peers 9 --join 30s",
        "--peers 12",
        "--peers 6 --join 30s --fault full=100%",
    ] {
        let report = pull(&format!("{nodes} --zones 3 --holders 3 --size 100MB"));
        let share = number(&report, "/cross_zone_share");
        assert!(share <= 0.05, "{nodes}: {share}");
    }
}

#[test]
fn a_burst_enters_each_zone_about_once_and_is_hardly_slower() {
    for (nodes, slowest) in [
        ("--peers 12 --seeds 2", 1.1),
        ("--peers 12 --seeds 0", 1.1),
        ("--peers 12 --holders 1", 1.1),
        // The worst of 10 to 14 nodes; the others take up to 1.06.
        ("--peers 12 --seeds 2 --private", 1.15),
    ] {
        let [one, three] =
            [1, 3].map(|zones| pull(&format!("{nodes} --size 200MB --layers 2 --zones {zones}")));
        let (copies, time) = (crossed_copies(&three), seconds(&three) / seconds(&one));
        assert!(
            copies <= 4.0 && time <= slowest,
            "{nodes}: {copies}, {time}"
        );
    }
}

#[test]
#[ignore = "./test all: slow"]
fn a_twentieth_of_a_large_burst_crosses_zones() {
    let report = pull("--peers 150 --seeds 2 --size 200MB --layers 2 --zones 3");
    let share = number(&report, "/cross_zone_share");
    assert!(share <= 0.05, "{share}");
}

#[test]
fn a_node_leaves_its_zone_only_if_that_is_clearly_slower() {
    for room in ["", "--fault full=100%"] {
        let nodes = "--peers 4 --holders 3 --seeds 0 --zones 3 --size 200MB";
        let with = |rate| pull(&format!("{nodes} {room} --fault slow-zone={rate}"));
        let copies = crossed_copies(&with(0.5));
        assert!(copies <= 0.05, "{room}: {copies}");
        // The near holder would need 80 s, and a far one 1.6 s.
        let took = seconds(&with(0.02));
        assert!(took <= 4.0, "{room}: {took}");
    }
}

#[test]
fn the_other_zones_finish_when_one_dies() {
    let report = pull("--peers 12 --seeds 2 --zones 3 --size 100MB --fault zone@300ms");
    assert_eq!(number(&report, "/gone"), 4.0);
    assert!(crossed_copies(&report) <= 4.0);
}
