use darner_proto::oci::ImageName;
use darner_proto_reports::holdings::HeldBlobMask;
use darner_proto_reports::outage::report::{MAX_REPORT_BYTES, RepositoryStanding, StandingKind};
use prost::Message as _;

use super::*;

fn key(n: u32) -> ImageKey {
    ImageKey {
        digest: Digest::sha256(&n.to_be_bytes()),
        private: n.is_multiple_of(2),
    }
}

fn held(n: u32, blobs: &[bool]) -> Arc<HeldImage> {
    Arc::new(HeldImage {
        key: key(n),
        names: Vec::new(),
        blobs: HeldBlobMask::of(blobs.iter().copied()),
    })
}

fn facts(n: u32, platform: &str) -> Arc<ImageFacts> {
    Arc::new(ImageFacts {
        digest: key(n).digest,
        platform: platform.to_owned(),
        blobs: Vec::new(),
    })
}

fn snapshot(images: impl IntoIterator<Item = u32>) -> HoldingsSnapshot {
    let images: Vec<_> = images.into_iter().collect();
    HoldingsSnapshot {
        outage: Arc::default(),
        images: images
            .iter()
            .map(|n| (key(*n), held(*n, &[true])))
            .collect(),
        facts: images
            .iter()
            .map(|n| (key(*n).digest, facts(*n, "")))
            .collect(),
        left_off: 0,
    }
}

/// Reports all of `now` to a manager that returns `reply` each time, and returns the reports.
fn report_all(
    reporter: &mut HoldingsReporter,
    now: &HoldingsSnapshot,
    reply: &HoldingsReply,
) -> Vec<HoldingsReport> {
    let mut reports = Vec::new();
    while let Some(report) = reporter.next(now) {
        assert!(reports.len() < 100, "it goes on and on");
        reports.push(report.clone());
        reporter.answered(report, reply, Duration::ZERO);
    }
    reports
}

#[test]
fn everything_is_reported_in_parts_and_then_only_changes() {
    let mut reporter = HoldingsReporter::default();
    let accepted = HoldingsReply::default();
    let many = u32::try_from(MAX_HELD).unwrap() + 1;
    let reports = report_all(&mut reporter, &snapshot(0..many), &accepted);
    let parts: Vec<_> = reports
        .iter()
        .map(|part| (part.sequence, part.is_full_report, part.held.len()))
        .collect();
    assert_eq!(parts, [(1, true, MAX_HELD), (2, false, 1)]);
    assert!(report_all(&mut reporter, &snapshot(0..many), &accepted).is_empty());

    let mut now = snapshot(1..=many);
    now.images.insert(key(3), held(3, &[true, false]));
    let reports = report_all(&mut reporter, &now, &accepted);
    let [part] = &reports[..] else {
        panic!("{reports:?}")
    };
    let changed: BTreeSet<_> = part.held.iter().map(|held| held.key).collect();
    assert_eq!(changed, [key(3), key(many)].into());
    assert_eq!(part.removed, [key(0)]);
}

#[test]
fn empty_holdings_are_reported_once() {
    let mut reporter = HoldingsReporter::default();
    let nothing = HoldingsSnapshot::default();
    let reports = report_all(&mut reporter, &nothing, &HoldingsReply::default());
    assert_eq!(reports.len(), 1);
    assert!(reports[0].is_full_report && reports[0].held.is_empty());
    let full = HoldingsSnapshot {
        left_off: 4,
        ..nothing
    };
    assert_eq!(
        report_all(&mut reporter, &full, &HoldingsReply::default()).len(),
        1
    );
}

#[test]
fn image_contents_are_reported_on_request_and_on_change() {
    let mut reporter = HoldingsReporter::default();
    let mut now = snapshot([1]);
    let first = reporter.next(&now).unwrap();
    assert!(first.facts.is_empty());
    let asks = HoldingsReply {
        needs_full_report: false,
        unknown: vec![key(1).digest],
        takes_changes: true,
    };
    reporter.answered(first, &asks, Duration::ZERO);
    let reports = report_all(&mut reporter, &now, &HoldingsReply::default());
    assert_eq!(reports[0].facts, [facts(1, "")]);
    now.facts.insert(key(1).digest, facts(1, "linux/amd64"));
    let reports = report_all(&mut reporter, &now, &HoldingsReply::default());
    assert_eq!(reports.len(), 1);
    assert_eq!(reports[0].facts, [facts(1, "linux/amd64")]);
    // Facts about images that are not held are not sent, however often the manager asks.
    let stranger = HoldingsReply {
        needs_full_report: false,
        unknown: vec![key(9).digest],
        takes_changes: true,
    };
    now.left_off = 1;
    assert_eq!(report_all(&mut reporter, &now, &stranger).len(), 1);
}

#[test]
fn a_manager_that_lost_reports_gets_a_full_report() {
    let mut reporter = HoldingsReporter::default();
    let now = snapshot([1, 2]);
    report_all(&mut reporter, &now, &HoldingsReply::default());
    assert!(!reporter.is_lost((1, 1)));
    assert!(reporter.is_lost((0, 1)));
    reporter.forget();
    // One full report is enough, whatever late responses say.
    assert!(!reporter.is_lost((0, 1)));
    let reports = report_all(&mut reporter, &now, &HoldingsReply::default());
    assert_eq!(
        (
            reports[0].is_full_report,
            reports[0].held.len(),
            reports[0].sequence
        ),
        (true, 2, 2)
    );

    let more = snapshot([1, 2, 3]);
    let part = reporter.next(&more).unwrap();
    let again = HoldingsReply {
        needs_full_report: true,
        unknown: Vec::new(),
        takes_changes: true,
    };
    reporter.answered(part, &again, Duration::ZERO);
    let reports = report_all(&mut reporter, &more, &HoldingsReply::default());
    assert_eq!(
        (reports[0].is_full_report, reports[0].held.len()),
        (true, 3)
    );
}

#[test]
fn a_list_that_fills_its_last_part_ends_with_an_empty_one() {
    let all = snapshot(0..u32::try_from(MAX_HELD).unwrap());
    let reports = report_all(
        &mut HoldingsReporter::default(),
        &all,
        &HoldingsReply::default(),
    );
    assert_eq!(
        Vec::from_iter(reports.iter().map(|it| it.held.len())),
        [MAX_HELD, 0]
    );
}

/// A manager behind a link, which gives up a message after five seconds.
#[derive(Default)]
struct LinkedManager {
    bytes_per_second: usize,
    outage: OutageReport,
    runtime: RuntimeImages,
}

impl LinkedManager {
    /// Returns the time that each message has taken.
    fn receive(
        &mut self,
        reporter: &mut HoldingsReporter,
        now: &HoldingsSnapshot,
    ) -> Vec<Duration> {
        let mut times = Vec::new();
        while let Some(report) = reporter.next(now) {
            assert!(times.len() < 200, "the reports do not end");
            let bytes = wire::HoldingsReport::from(&report).encoded_len();
            let took = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
            times.push(took);
            if took > Duration::from_secs(5) {
                reporter.outage.failed();
                continue;
            }
            if let Some(changes) = report.outage_changes.clone() {
                self.outage.apply(changes);
            }
            if let Some(changes) = report.runtime_changes.clone() {
                self.runtime.apply(changes);
            }
            reporter.answered(report, &HoldingsReply::default(), took);
        }
        times
    }
}

/// About 200 bytes for each repository, and as many images in containerd as a node lists.
fn large_node(reporter: &mut HoldingsReporter, repositories: u32) -> HoldingsSnapshot {
    let standing = |number| {
        let name: ImageName = format!("r.test/{number:0170}:v1").parse().unwrap();
        RepositoryStanding::new(name.repository, StandingKind::Public)
    };
    let mut outage = OutageReport {
        repositories: (0..repositories).map(standing).collect(),
        ..OutageReport::default()
    };
    outage.fit(MAX_REPORT_BYTES);
    reporter.runtime.whole = (0..repositories)
        .rev()
        .take(400)
        .map(|n| key(n).digest)
        .collect();
    HoldingsSnapshot {
        outage: Arc::new(outage),
        ..snapshot([1])
    }
}

#[test]
fn no_part_holds_up_a_keep_alive_and_a_pull_costs_only_its_change() {
    for (bytes_per_second, max_parts) in [(12_000, 130), (10_000_000, 14)] {
        let mut reporter = HoldingsReporter::default();
        let mut manager = LinkedManager {
            bytes_per_second,
            ..LinkedManager::default()
        };
        let now = large_node(&mut reporter, 10_000);
        let times = manager.receive(&mut reporter, &now);
        assert!(times.len() <= max_parts, "{}", times.len());
        assert!(times.iter().all(|it| it.as_secs() < 2), "{times:?}");
        assert!(manager.outage == *now.outage);

        manager.bytes_per_second = 1000;
        let now = large_node(&mut reporter, 10_001);
        let times = manager.receive(&mut reporter, &now);
        assert!(times.len() == 1 && times[0].as_secs() < 1, "{times:?}");
        assert!(manager.outage == *now.outage);
        assert_eq!(manager.runtime.changes_to(&reporter.runtime), None);
    }
}
