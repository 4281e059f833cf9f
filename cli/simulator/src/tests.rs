//! Whole runs of small clusters: their invariants, and how close they come to the limit.

use clap::Parser as _;

use super::*;

#[derive(Debug, clap::Parser)]
struct Line {
    #[command(flatten)]
    args: SimScenario,
}

pub(crate) fn run(flags: &str) -> SimReport {
    let line = std::iter::once("simulate").chain(flags.split_whitespace());
    simulate(&Line::parse_from(line).args).unwrap()
}

/// The report without the figures that depend on wall-clock time or the machine.
fn figures(report: &SimReport) -> serde_json::Value {
    let mut figures = serde_json::to_value(report).unwrap();
    let table = figures.as_object_mut().unwrap();
    for key in [
        "wall_s",
        "events_per_s",
        "scheduler_events_per_s",
        "peak_memory_bytes",
    ] {
        assert!(table.remove(key).is_some(), "{key}");
    }
    figures
}

pub(crate) fn number(report: &SimReport, pointer: &str) -> f64 {
    let figures = serde_json::to_value(report).unwrap();
    figures
        .pointer(pointer)
        .and_then(|one| one.as_f64())
        .unwrap()
}

#[test]
fn the_seed_determines_the_result() {
    let flags = "--peers 24 --size 48MB --layers 2 --zones 3 --latency 0.5ms,2ms --in-order \
                 --fault die=10%@0s..1s --fault liars=5% --fault scheduler@100ms";
    let (one, two) = (run(flags), run(flags));
    assert_eq!(figures(&one), figures(&two));
    assert_eq!(one.completions(), two.completions());
    let other = run(&format!("{flags} --seed 2"));
    assert_ne!(
        figures(&one)["completion_s"],
        figures(&other)["completion_s"]
    );
}

#[test]
fn a_cold_pull_reads_upstream_once_and_does_not_beat_the_limit() {
    let report = run("--peers 40 --size 100MB --layers 2 --seeds 3");
    assert!(report.is_complete());
    assert_eq!(number(&report, "/upstream_ratio"), 1.0);
    assert_eq!(number(&report, "/wrong_accepted"), 0.0);
    assert_eq!(number(&report, "/completed"), 40.0);
    let over = |name: &str| number(&report, &format!("/over_bound/{name}"));
    assert!(over("p50") >= 1.0 && over("p50") <= over("p99") && over("p99") <= over("max"));
    assert!(over("p99") <= P99_SMALL, "{}", over("p99"));
}

/// The bound for the test above.
const P99_SMALL: f64 = 1.7;

/// In this run a frame reaches a node in the very nanosecond in which it may ask a busy parent
/// again.
#[test]
fn a_frame_that_arrives_with_the_timer_is_not_deferred() {
    assert!(run("--peers 100 --size 100MB").is_complete());
}

/// When the seed's uplink is the bottleneck, each piece that it sends twice delays all nodes.
#[test]
fn behind_slow_links_a_seed_sends_hardly_anything_twice() {
    let links = "--peers 8 --seeds 1 --link 25MB/s --upstream 25MB/s --in-order";
    for image in [
        "--size 300MB --layers 3",
        "--size 300MB --layers 5 --layers-at-once 3",
    ] {
        let report = run(&format!("{links} {image}"));
        assert_eq!(number(&report, "/upstream_ratio"), 1.0);
        let twice = number(&report, "/bytes_from/seed") / 300e6;
        assert!(twice <= 1.05, "{image}: {twice}");
        let max = number(&report, "/over_bound/max");
        assert!(max <= 1.2, "{image}: {max}");
    }
}

/// Each layer is a single piece, so no node has a part of it to exchange for another part.
#[test]
fn many_small_layers_spread_over_all_links() {
    let links = "--seeds 1 --size 15MB --layers 60 --link 12.5MB/s --upstream 12.5MB/s";
    let report = run(&format!("--peers 8 {links}"));
    assert_eq!(number(&report, "/upstream_ratio"), 1.0);
    let max = number(&report, "/over_bound/max");
    assert!(max <= 1.5, "{max}");
}

/// A piece takes seconds, on the registry's link or on all links. Nodes that mistook this for a
/// stall would read upstream themselves and slow it further: six times the image, as measured.
#[test]
fn a_slow_link_is_not_treated_as_a_stall() {
    for links in ["--upstream 500KB/s", "--link 1MB/s --upstream 1MB/s"] {
        let report = run(&format!(
            "--peers 8 --seeds 1 --size 50MB --layers 5 --in-order {links}"
        ));
        assert!(report.is_complete(), "{links}");
        assert!(number(&report, "/upstream_ratio") <= 1.01, "{links}");
        let max = number(&report, "/over_bound/max");
        assert!(max <= 1.5, "{links}: {max}");
    }
}

/// Some hosts send at half the rate. A child must send more requests to its fast parents: with an
/// even split it takes 1.27 times the limit.
#[test]
fn slow_parents_delay_no_child() {
    let report = run("--peers 100 --size 300MB --layers 2 --fault slow=5%*0.5");
    assert!(report.is_complete());
    let p99 = number(&report, "/over_bound/p99");
    assert!(p99 <= 1.23, "{p99}");
}

/// Of five layers three are pulled at a time, so some come later than if all were.
#[test]
fn layers_that_are_pulled_in_turn_come_later() {
    let shape = "--peers 4 --size 50MB --layers 5 --link 25MB/s --upstream-latency 500ms";
    let (all, turns) = (run(shape), run(&format!("{shape} --layers-at-once 1")));
    assert!(all.is_complete() && turns.is_complete());
    let took = |report| number(report, "/completion_s/p50");
    assert!(took(&turns) > took(&all) + 1.5);
}

/// The next range is requested early enough to hide upstream's latency.
#[test]
fn upstream_latency_is_paid_only_once() {
    let report =
        run("--peers 1 --seeds 0 --size 100MB --upstream 110MB/s --upstream-latency 300ms");
    let took = number(&report, "/completion_s/max");
    // Its one answer, and the bytes.
    let least = 0.3 + 100.0 / 110.0;
    assert!(took < 1.25 * least, "{took}");
}

/// The latency exceeds the timeout for a reader that reports nothing.
#[test]
fn an_upstream_that_begins_late_is_read_once() {
    let report = run("--peers 20 --size 100MB --upstream-latency 4500ms");
    assert!(report.is_complete());
    assert_eq!(number(&report, "/upstream_ratio"), 1.0);
}

/// The latency exceeds the time after which a download counts as stalled, and not all nodes are the
/// seed's neighbours.
#[test]
fn waiting_clients_do_not_read_a_slow_upstream_themselves() {
    let report = run("--peers 300 --seeds 1 --size 1MB --in-order --upstream-latency 12s");
    assert!(report.is_complete());
    assert_eq!(number(&report, "/upstream_requests"), 1.0);
}

#[test]
fn without_a_seed_a_mirror_reads_and_only_one() {
    let report = run("--peers 20 --size 64MB --seeds 0");
    assert!(report.is_complete());
    assert_eq!(number(&report, "/upstream_ratio"), 1.0);
    assert_eq!(number(&report, "/bytes_from/seed"), 0.0);
}

/// A mirror reads every private image for which the seeds have no credentials.
#[test]
fn a_swarm_is_as_fast_behind_a_mirror_as_behind_a_seed() {
    let last_node = |seeds: u32| {
        let report = run(&format!(
            "--peers 8 --seeds {seeds} --size 100MB --layers 4 --layers-at-once 3 --in-order \
             --link 12.5MB/s --upstream 12.5MB/s"
        ));
        number(&report, "/completion_s/max")
    };
    let ratio = last_node(0) / last_node(1);
    assert!(ratio < 1.05, "{ratio}");
}

#[test]
fn a_private_image_is_read_once_and_passes_no_seed() {
    for room in ["", "--fault full=50%"] {
        let report = run(&format!(
            "--peers 8 --size 32MB --in-order --private --join 500ms {room}"
        ));
        assert!(report.is_complete(), "{room}");
        assert_eq!(number(&report, "/upstream_ratio"), 1.0, "{room}");
        assert_eq!(number(&report, "/bytes_from/seed"), 0.0, "{room}");
    }
}

#[test]
fn an_upstream_without_ranges_is_read_once_too() {
    let report = run("--peers 20 --size 64MB --no-ranges");
    assert!(report.is_complete());
    assert_eq!(number(&report, "/upstream_ratio"), 1.0);
    assert_eq!(number(&report, "/upstream_requests"), 1.0);
}

/// Between them they have everything by then: the rest needs no upstream.
#[test]
fn all_nodes_complete_if_upstream_fails_after_the_last_read() {
    let report = run("--peers 30 --size 100MB --up-link 50MB/s --fault upstream@1800ms");
    assert!(
        number(&report, "/completion_s/p50") > 1.8,
        "it was over before"
    );
    assert!(report.is_complete());
    assert_eq!(number(&report, "/upstream_ratio"), 1.0);
}

/// Checks that faults take effect: with pieces missing everywhere no node completes, and the report
/// says so.
#[test]
fn no_node_completes_if_upstream_fails_early_and_the_run_ends() {
    let report = run("--peers 8 --size 200MB --upstream 100MB/s --fault upstream@500ms");
    assert_eq!(number(&report, "/completed"), 0.0);
    assert_eq!(number(&report, "/unfinished"), 8.0);
}

#[test]
fn wrong_pieces_are_refused_and_the_honest_complete() {
    let report = run("--peers 40 --size 64MB --fault liars=20%");
    assert!(report.is_complete());
    assert_eq!(number(&report, "/completed"), 32.0);
    assert!(number(&report, "/wrong_pieces") > 0.0);
    assert_eq!(number(&report, "/wrong_accepted"), 0.0);
}

/// Upstream is faster than the seed's uplink, so that new pieces queue there.
#[test]
fn pieces_that_a_child_never_passes_on_are_soon_offered_to_all() {
    let report = run("--peers 30 --size 300MB --seeds 1 --fault liars=20%");
    let last = number(&report, "/over_bound/max");
    assert!(last < 1.6, "{last}");
}

#[test]
fn surviving_nodes_complete() {
    let report = run("--peers 40 --size 100MB --fault die=20%@0s..500ms");
    assert!(report.is_complete());
    assert_eq!(number(&report, "/gone"), 8.0);
    assert_eq!(number(&report, "/completed"), 32.0);
}

#[test]
fn a_scheduler_that_restarts_costs_no_read() {
    let report = run("--peers 30 --size 150MB --up-link 60MB/s --fault scheduler@1s");
    assert!(
        number(&report, "/completion_s/p50") > 1.0,
        "it was over before"
    );
    assert!(report.is_complete());
    assert_eq!(number(&report, "/upstream_ratio"), 1.0);
}

/// Contents are divided among them; those of the one that restarts move to the others and back.
#[test]
fn several_schedulers_and_the_restart_of_one_cost_no_read() {
    let shape = "--peers 30 --size 150MB --layers 4 --schedulers 3 --up-link 60MB/s";
    for faults in ["", "--fault scheduler@1s"] {
        let report = run(&format!("{shape} {faults}"));
        assert!(
            number(&report, "/completion_s/p50") > 1.0,
            "it was over before"
        );
        assert!(report.is_complete());
        assert_eq!(number(&report, "/upstream_ratio"), 1.0, "{faults}");
    }
}

const FULL_LINK: &str =
    "--peers 6 --seeds 1 --size 20MB --layers 2 --in-order --upstream 500kB/s --upstream-queue 1s";

/// Also checks that each fault takes effect: the pull lasts that much longer.
#[test]
fn a_stall_costs_its_own_time_at_most_and_no_second_copy() {
    let healthy = number(&run(FULL_LINK), "/completion_s/max");
    // While one node stands still, another may use the link.
    for (fault, seconds) in [
        ("pause@5s..65s", 55.0..65.0),
        ("disk@5s..15s", -1.0..15.0),
        ("freeze@5s..8s", -1.0..8.0),
    ] {
        let report = run(&format!("{FULL_LINK} --fault {fault}"));
        assert!(report.is_complete(), "{fault}");
        let copies = number(&report, "/upstream_ratio");
        assert!(copies <= 1.1, "{fault}: {copies}");
        let delay = number(&report, "/completion_s/max") - healthy;
        assert!(seconds.contains(&delay), "{fault}: {delay}");
    }
}

#[test]
fn a_mirror_takes_over_from_a_seed_with_a_slow_way_to_upstream() {
    for ranges in ["", "--no-ranges"] {
        let report = run(&format!(
            "--peers 6 --seeds 1 --size 100MB --in-order --upstream 20MB/s --fault route=200kB/s {ranges}"
        ));
        let late = number(&report, "/completion_s/max") - 5.0;
        assert!(report.is_complete() && late <= 10.0, "{ranges}: {late}");
        let copies = number(&report, "/upstream_ratio");
        assert!(copies <= 1.1, "{ranges}: {copies}");
    }
}

#[test]
fn no_mirror_reads_past_the_limit_of_the_seeds() {
    let report = run("--peers 6 --seeds 1 --size 10MB --in-order --seed-limit 100kB/s");
    assert!(report.is_complete());
    assert_eq!(number(&report, "/upstream_ratio"), 1.0);
    assert!(number(&report, "/completion_s/p50") >= 100.0);
}

#[test]
fn a_reader_that_restarts_keeps_its_pieces() {
    let report =
        run("--peers 1 --seeds 0 --size 100MB --in-order --upstream 10MB/s --fault restart@8s");
    assert!(number(&report, "/completion_s/max") >= 11.0);
    let copies = number(&report, "/upstream_ratio");
    assert!(report.is_complete() && copies <= 1.05, "{copies}");
}

#[test]
fn late_hosts_are_served_by_holders() {
    let report = run("--peers 30 --size 64MB --join 5s");
    assert!(report.is_complete());
    assert_eq!(number(&report, "/upstream_ratio"), 1.0);
}

#[test]
fn flags_out_of_bounds_are_refused() {
    for flags in [
        "--peers 0",
        "--peers 20000",
        "--size 1025GiB",
        "--link 5",
        "--latency 2ms,1ms",
        "--fault flood=1%",
        "--join soon",
        "--schedulers 0",
    ] {
        let line = std::iter::once("simulate").chain(flags.split_whitespace());
        assert!(Line::try_parse_from(line).is_err(), "{flags}");
    }
    let line = Line::parse_from(["simulate", "--peers", "2", "--zones", "3"]);
    assert!(simulate(&line.args).is_err());
}

#[test]
fn the_picture_shows_the_curve_and_the_limit() {
    let report = run("--peers 10 --size 16MB");
    let svg = plot::draw(&report, "a < b & c");
    assert!(svg.starts_with("<svg") && svg.trim_end().ends_with("</svg>"));
    assert!(svg.contains("a &lt; b &amp; c") && svg.contains("<polyline"));
    assert_eq!(svg.matches("stroke-dasharray").count(), 1);
}
