use super::*;

fn at(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn node(position: u32, nodes: u32) -> WaitingNode {
    WaitingNode {
        turn: Turn { position, nodes },
        can_complain: true,
        has_requests: false,
        has_read_failed: false,
    }
}

fn report(cause: WaitCause, last_byte: Option<u64>) -> ReaderReport {
    ReaderReport {
        wait: Some((cause, Duration::ZERO)),
        last_byte: last_byte.map(at),
        found_unavailable: false,
        is_rate_limited: false,
    }
}

/// The steps other than waiting in the first `seconds`, up to the first read. `evidence` is called
/// before each.
fn steps(
    node: WaitingNode,
    seconds: u64,
    evidence: impl Fn(&mut ClusterWait, Duration),
) -> Vec<(u64, LastStep)> {
    let (mut wait, mut steps) = (ClusterWait::new(at(0)), Vec::new());
    for ms in (0..seconds * 1000).step_by(100) {
        evidence(&mut wait, at(ms));
        let step = wait.next_step(at(ms), node);
        steps.extend((step != LastStep::Wait).then_some((ms, step)));
        if step == LastStep::Read {
            break;
        }
    }
    steps
}

fn silent_reader(wait: &mut ClusterWait, now: Duration) {
    wait.reader_reported(now, &report(WaitCause::Registry, None));
}

#[test]
fn nodes_without_contact_read_in_turn() {
    for (position, ms) in [(0, 5000), (1, 6500), (12, 9500)] {
        assert_eq!(
            steps(node(position, 13), 20, |_, _| ()),
            [(ms, LastStep::Read)]
        );
    }
}

#[test]
fn nodes_probe_one_at_a_time_while_the_reader_is_silent() {
    let probes = |position| -> Vec<_> {
        let steps = steps(node(position, 3), 45, silent_reader).into_iter();
        steps.map(|(ms, step)| (ms / 1000, step)).collect()
    };
    for (position, seconds) in [(0, [15, 30]), (1, [20, 35]), (2, [25, 40])] {
        assert_eq!(probes(position), seconds.map(|at| (at, LastStep::Probe)));
    }
}

#[test]
fn an_answered_probe_leads_to_a_read_only_if_the_reader_stays_silent() {
    let answered = |wait: &mut ClusterWait, now| {
        silent_reader(wait, now);
        wait.probe_answered(now);
    };
    let expected = [(15_000, LastStep::Probe), (17_100, LastStep::Read)];
    assert_eq!(steps(node(0, 1), 30, answered), expected);
    let resumed = |wait: &mut ClusterWait, now| {
        answered(wait, now);
        if now > at(16_000) {
            wait.reader_reported(now, &report(WaitCause::Registry, Some(0)));
        }
    };
    assert_eq!(steps(node(0, 1), 30, resumed), expected[..1]);
}

#[test]
fn a_node_that_cannot_complain_probes_sooner() {
    let node = WaitingNode {
        can_complain: false,
        ..node(0, 1)
    };
    assert_eq!(steps(node, 5, silent_reader), [(3000, LastStep::Probe)]);
}

#[test]
fn no_node_reads_past_a_limit() {
    let limited =
        |wait: &mut ClusterWait, now| wait.reader_reported(now, &report(WaitCause::Limit, None));
    assert_eq!(steps(node(0, 1), 3600, limited), []);
}

#[test]
fn claims_of_progress_are_believed_for_three_minutes() {
    let claims = |wait: &mut ClusterWait, now| {
        wait.reader_reported(now, &report(WaitCause::Registry, Some(0)))
    };
    assert_eq!(steps(node(0, 1), 196, claims), [(195_000, LastStep::Probe)]);
}

#[test]
fn a_download_outlasts_a_silent_registry_for_four_minutes() {
    let gives_up_at = |cause: Option<WaitCause>| {
        let mut wait = ClusterWait::new(at(0));
        (0..).find(|second| {
            let now = at(second * 1000);
            cause.inspect(|cause| wait.reader_reported(now, &report(*cause, None)));
            wait.gives_up(now, false)
        })
    };
    assert_eq!(gives_up_at(None), Some(30));
    assert_eq!(gives_up_at(Some(WaitCause::Registry)), Some(240));
    assert_eq!(gives_up_at(Some(WaitCause::Limit)), Some(900));
}

#[test]
fn a_parents_word_ends_one_fallback_until_a_piece_follows() {
    let mut wait = ClusterWait::new(at(0));
    assert!(wait.yields(at(1)) && !wait.yields(at(2)));
    wait.parent_delivered(at(3), true);
    assert!(wait.yields(at(4)));
}
