use darner_mirror_content::ResolutionReason;
use darner_mirror_content::observer::PullTarget;
use darner_mirror_download::waits::Bottleneck;
use darner_proto::amounts::ByteSource;
use darner_proto::name::Reference;
use darner_proto_reports::pulls::{MAX_LAYERS, PullOutcome};

use super::*;

const SECOND: u64 = 1_000_000;
const SIZE: u64 = 100;

#[derive(Default)]
struct GroupingFixture {
    grouping: PullGrouping,
    now: u64,
}

fn digest(number: u32) -> Digest {
    Digest::sha256(&number.to_le_bytes())
}

fn tag(name: &str) -> PullTarget {
    PullTarget::Manifest(name.parse().unwrap())
}

fn by_digest(number: u32) -> PullTarget {
    PullTarget::Manifest(Reference::Digest(digest(number)))
}

fn repository() -> Repository {
    Repository {
        registry: "r.test".parse().unwrap(),
        name: "app".parse().unwrap(),
    }
}

impl GroupingFixture {
    fn begin(&mut self, target: PullTarget) -> RequestSummary {
        self.now += 1;
        let start = RequestStart {
            key: 1,
            kind: PullKind::Pull,
            client: "containerd/2.1.9",
            repository: &repository(),
            target,
            unused_id: PullId::new(self.now),
            unix_ms: 0,
        };
        RequestSummary {
            is_answered: true,
            ..self.grouping.begin(self.now, start)
        }
    }

    fn end(&mut self, request: &RequestSummary) -> u64 {
        self.now += 1;
        self.grouping.end(self.now, request)
    }

    /// Manifest 0 is an index.
    fn manifest(&mut self, target: PullTarget, number: u32, entries: &[u32]) {
        let request = self.begin(target);
        let entries: Vec<_> = entries.iter().copied().map(digest).collect();
        let listing = Arc::new(ManifestListing::new(digest(number), number == 0, &entries));
        self.grouping
            .resolved(request.pull, &repository(), false, Some(listing));
        self.end(&request);
    }

    fn open_range(&mut self, number: u32, start: u64, sent: u64) -> RequestSummary {
        let mut read = LayerRead::new(digest(number), SIZE, &[start..SIZE]);
        (read.sent, read.may_overlap) = (sent, true);
        read.sources = SourceBytes::of(ByteSource::Seed, 1);
        RequestSummary {
            layer: Some(read),
            ..self.begin(PullTarget::Blob(digest(number)))
        }
    }

    fn layer(&mut self, number: u32) {
        let mut request = self.open_range(number, 0, SIZE);
        request.layer.as_mut().unwrap().may_overlap = false;
        self.end(&request);
    }

    fn refuse(&mut self, target: PullTarget, problem: PullProblem) {
        let mut request = self.begin(target);
        request.problem = Some((problem, String::new()));
        self.end(&request);
    }

    fn ended_after<const N: usize>(&mut self, seconds: u64) -> [EndedPull; N] {
        self.now += seconds * SECOND;
        self.grouping.end_quiet_pulls(self.now).try_into().unwrap()
    }
}

#[test]
fn a_challenge_an_index_and_some_layers_are_one_pull() {
    let mut node = GroupingFixture::default();
    node.refuse(tag("v1"), PullProblem::NoCredentials);
    let [] = node.ended_after(5);
    node.manifest(tag("v1"), 0, &[1, 2]);
    node.manifest(by_digest(0), 0, &[1, 2]);
    node.manifest(by_digest(1), 1, &[10]);
    node.manifest(by_digest(2), 2, &[20, 21]);
    node.layer(21);
    let [] = node.ended_after(1);
    let [EndedPull { record, .. }] = node.ended_after(1);
    assert_eq!(
        (record.index, record.digest),
        (Some(digest(0)), Some(digest(2)))
    );
    assert_eq!(
        (record.outcome, record.requests),
        (PullOutcome::Complete, 6)
    );
}

#[test]
fn concurrent_and_repeated_pulls_are_told_apart() {
    let mut node = GroupingFixture::default();
    node.manifest(tag("v1"), 1, &[10, 11]);
    node.manifest(tag("v2"), 2, &[10, 21, 22]);
    for layer in [10, 10, 21, 11, 22] {
        node.layer(layer);
    }
    node.manifest(tag("v1"), 1, &[10, 11]);
    assert_eq!(
        node.ended_after(0).map(|pull| pull.served.bytes.seed),
        [200, 300]
    );
    let [check] = node.ended_after(2);
    assert_eq!(check.record.outcome, PullOutcome::Checked);
}

#[test]
fn overlapping_ranges_count_once_and_a_gap_is_a_cancelled_pull() {
    for (second, bytes, outcome) in [
        (50, 100, PullOutcome::Complete),
        (30, 90, PullOutcome::Cancelled),
    ] {
        let mut node = GroupingFixture::default();
        let ranges =
            [(0, 60), (40, second), (80, 20)].map(|(start, sent)| node.open_range(1, start, sent));
        let added: u64 = ranges.iter().rev().map(|range| node.end(range)).sum();
        let [pull] = node.ended_after(2);
        assert_eq!(
            (added, pull.served.bytes.seed, pull.record.outcome),
            (bytes, bytes, outcome)
        );
    }
}

#[test]
fn a_range_after_a_pause_repeats_what_the_first_response_had() {
    let mut node = GroupingFixture::default();
    for (start, added) in [(0, SIZE), (50, 0), (0, SIZE)] {
        let range = node.open_range(1, start, SIZE - start);
        assert_eq!(node.end(&range), added);
        let [_] = node.ended_after(5);
    }
}

#[test]
fn a_continued_pull_keeps_its_id_and_counts_only_new_bytes() {
    let mut node = GroupingFixture::default();
    node.manifest(tag("v1"), 1, &[10, 11]);
    node.layer(10);
    let [first] = node.ended_after(30);
    node.layer(11);
    let [second] = node.ended_after(60);
    assert_eq!(first.record.id, second.record.id);
    assert!(second.is_update && !second.is_new_outcome);
    assert_eq!(
        (second.served.bytes.seed, second.record.bytes.seed),
        (100, 200)
    );
    assert!(second.record.waits_ms.client >= 30_000);
    assert!(node.grouping.pulls.is_empty());
}

#[test]
fn layers_that_fast_unpacking_abandons_count_once() {
    for (abandoned, pause) in [(40, 0), (40, 5), (SIZE, 0), (SIZE, 5)] {
        let mut node = GroupingFixture::default();
        node.manifest(tag("v1"), 1, &[10, 11]);
        let pull = node.grouping.pulls[0].id();
        node.grouping.begin_unpack(pull);
        node.layer(10);
        let mut last = node.open_range(11, 0, abandoned);
        last.layer.as_mut().unwrap().may_overlap = false;
        let outcome = FastUnpack {
            reason: "the node is busy".to_owned(),
            ..FastUnpack::default()
        };
        node.grouping.end_unpack(node.now, pull, outcome, None);
        node.end(&last);

        node.now += pause * SECOND;
        let earlier = node.grouping.end_quiet_pulls(node.now);
        node.layer(10);
        node.layer(11);
        let [ended] = node.ended_after(2);
        let served: u64 = earlier
            .iter()
            .chain([&ended])
            .map(|it| it.served.bytes.seed)
            .sum();
        assert_eq!((served, ended.record.bytes.seed), (2 * SIZE, 2 * SIZE));
        assert_eq!(
            (ended.record.id, ended.record.outcome),
            (pull, PullOutcome::Complete)
        );

        node.manifest(tag("v1"), 1, &[10, 11]);
        node.layer(10);
        let [next] = node.ended_after(2);
        assert_eq!(next.served.bytes.seed, SIZE);
    }
}

#[test]
fn parallel_requests_share_the_time() {
    let mut node = GroupingFixture::default();
    let [mut short, mut long] = [1, 2].map(|layer| node.open_range(layer, 0, SIZE));
    short.waits.book(Bottleneck::Peer, 4 * SECOND);
    long.waits.book(Bottleneck::DOWNLOAD_LIMIT, 10 * SECOND);
    node.now += 4 * SECOND;
    node.end(&short);
    let [] = node.ended_after(6);
    let record = node.grouping.running(node.now, &[long]).remove(0);
    assert_eq!(
        (record.waits_ms.peer / 1000, record.waits_ms.limit / 1000),
        (2, 8)
    );
    assert_eq!(
        record.detail,
        "the download limit in this node's settings or rules"
    );
}

#[test]
fn a_failure_that_the_last_entry_repeats_keeps_its_cause() {
    for challenges in [&[][..], &[PullProblem::NoCredentials]] {
        let mut node = GroupingFixture::default();
        let mut first = node.begin(tag("v1"));
        first.problem = Some((PullProblem::Unavailable, "no route".to_owned()));
        node.end(&first);
        for problem in challenges.iter().chain(&[PullProblem::Unavailable]) {
            node.refuse(tag("v1"), *problem);
        }
        let [EndedPull { record, .. }] = node.ended_after(600);
        assert_eq!(
            (record.outcome, record.detail.as_str()),
            (PullOutcome::Failed, "no route")
        );
    }
}

#[test]
fn a_pull_goes_on_while_containerd_tries_the_registry_itself() {
    let mut node = GroupingFixture::default();
    let mut first = node.begin(tag("v1"));
    first.problem = Some((PullProblem::Unavailable, "no route".to_owned()));
    first.resolution = ResolutionReason::SentToRegistry.as_str();
    node.end(&first);
    let [] = node.ended_after(30);
    node.manifest(tag("v1"), 1, &[10]);
    node.layer(10);
    let [EndedPull { record, .. }] = node.ended_after(2);
    assert_eq!(record.outcome, PullOutcome::Complete);
}

#[test]
fn the_refused_requests_of_a_pull_are_one_private_record() {
    let mut node = GroupingFixture::default();
    for target in [tag("v1"), by_digest(1), PullTarget::Blob(digest(2))] {
        node.refuse(target, PullProblem::NotMirrored);
    }
    let [EndedPull { record, .. }] = node.ended_after(2);
    assert_eq!(
        (record.outcome, record.private),
        (PullOutcome::Bypassed, true)
    );
}

#[test]
fn limits_on_pulls_and_layers_lose_no_bytes() {
    let mut node = GroupingFixture::default();
    (0..500).for_each(|layer| node.layer(layer));
    for number in 0..MAX_PULLS {
        assert!(node.grouping.evict().is_none());
        node.manifest(tag(&format!("v{number}")), 1, &[]);
    }
    let record = node.grouping.evict().unwrap().record;
    assert_eq!(record.bytes.seed, 500 * SIZE);
    assert_eq!(
        (record.layers.len(), record.layers_left_off),
        (MAX_LAYERS, 468)
    );
}

#[test]
fn bytes_count_while_they_are_sent_and_only_once() {
    let mut node = GroupingFixture::default();
    node.manifest(tag("v1"), 1, &[10, 11]);
    node.layer(10);
    let mut open = [(0, 30), (20, 20)].map(|(start, sent)| node.open_range(11, start, sent));
    let mut count = |open: &[RequestSummary]| {
        let (served, added) = node.grouping.take_served(node.now, open);
        (served[0].bytes.seed, served[0].is_first, added)
    };
    assert_eq!(count(&open), (SIZE + 40, true, vec![30, 10]));
    assert_eq!(count(&open), (0, false, vec![30, 10]));
    open[1].layer.as_mut().unwrap().sent = SIZE - 20;
    for request in &open {
        node.end(request);
    }
    let [EndedPull { served, record, .. }] = node.ended_after(2);
    assert_eq!(
        (served.bytes.seed, served.is_first, record.bytes.seed),
        (60, false, 2 * SIZE)
    );
}
