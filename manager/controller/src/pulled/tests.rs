use darner_api::pulls::query::{PeriodQuery, PullFilter};
use darner_api::pulls::unpacking::UnpackKind;
use darner_api::pulls::views::PullView;
use darner_api::pulls::waits::{PodWait, WaitRemedy};
use darner_manager::database::testing::TestDatabase;
use darner_manager::images::Visibility;
use darner_manager::membership::MemberKey;
use darner_manager::pulls::PullHistory;
use darner_manager::pulls::wait_writer::NewWait;
use darner_manager::pulls::writer::PullReportWriter;
use darner_manager::testing::pulls::record;
use darner_proto_reports::pulls::{FastUnpack, PullOutcome, PullProblem, PullRecord, PullsReport};
use serde_json::{Value, from_value, json};

use super::*;
use crate::mirror_pods::MirrorStart;

const END_MS: u64 = 1_800_000_000_000;
const MESSAGES: [&str; 3] = [
    r#"Successfully pulled image "redis:v1" in 1m44.643s (1h2m0s including waiting). Image size: 1169083618 bytes."#,
    r#"(combined from similar events): Successfully pulled image "redis" in 0s (917ms including waiting). Image size: 1 bytes."#,
    r#"Successfully pulled image "r.test:5000/a:1" in 812.5µs (2.123456789s including waiting)"#,
];

fn event(message: &str) -> Value {
    json!({
        "metadata": { "namespace": "team" },
        "involvedObject": { "kind": "Pod", "namespace": "other", "name": "app-1" },
        "source": { "component": "kubelet", "host": "node1" },
        "message": message,
        "lastTimestamp": "2027-01-15T08:00:00Z",
    })
}

fn parse(event: Value) -> Option<KubeletPull> {
    KubeletPull::parse(&from_value(event).unwrap())
}

/// A pull of 22 s after 3 s in the queue.
fn pull(ended_ms: u64) -> KubeletPull {
    let parsed = parse(event(MESSAGES[0])).unwrap();
    KubeletPull {
        ended_ms,
        pull_ms: 22_000,
        ready_ms: 25_000,
        ..parsed
    }
}

/// A download of 4 s.
fn served(id: u64, started_ms: u64) -> PullRecord {
    PullRecord {
        started_ms,
        ..record(id, "docker.io/library/redis")
    }
}

fn judge(
    pull: KubeletPull,
    records: &[PullRecord],
    mirror: Option<MirrorStart>,
    seconds: u64,
) -> EventVerdict {
    let (mut pending, unix_ms) = (PendingEvents::default(), pull.ended_ms);
    pending.add(pull, Duration::ZERO, unix_ms);
    let ended = Vec::from_iter(
        records
            .iter()
            .map(|it| PullView::new("node1".into(), it.clone())),
    );
    pending.take_due(Duration::ZERO, 1)[0].judge(&ended, mirror, Duration::from_secs(seconds))
}

fn stored(verdict: EventVerdict) -> NewWait {
    match verdict {
        EventVerdict::Store(wait) => *wait,
        other => panic!("{other:?}"),
    }
}

fn parts(wait: &PodWait) -> (u64, u64, Option<u64>, Option<u64>) {
    (
        wait.ready_ms,
        wait.queued_ms,
        wait.download_ms,
        wait.after_download_ms,
    )
}

fn starting(ended_ms: u64) -> Option<MirrorStart> {
    Some(MirrorStart {
        created_ms: ended_ms - 23_000,
        ready_ms: Some(ended_ms - 15_000),
    })
}

#[test]
fn the_messages_of_all_kubelets_are_parsed() {
    let parsed = MESSAGES.map(|message| parse(event(message)).unwrap());
    let times = parsed.each_ref().map(|it| (it.pull_ms, it.ready_ms));
    assert_eq!(times, [(104_643, 3_720_000), (0, 917), (0, 2123)]);
    assert_eq!(
        parsed[1].image.to_string(),
        "docker.io/library/redis:latest"
    );
    assert_eq!(
        (&*parsed[0].namespace, parsed[0].ended_ms),
        ("team", END_MS)
    );
}

#[test]
fn what_no_kubelet_writes_gives_no_time() {
    let with_times = |times: &str| {
        json!(format!(
            r#"Successfully pulled image "a" in {times} including waiting)"#
        ))
    };
    for (pointer, value) in [
        (
            "/message",
            json!(r#"Container image "redis:v1" already present on machine"#),
        ),
        (
            "/message",
            json!(r#"Successfully pulled image "redis:v1" in 2s"#),
        ),
        ("/message", with_times("2s (1s")),
        ("/message", with_times("-1s (1s")),
        ("/message", with_times("1s (7h")),
        ("/message", with_times("1 (2")),
        ("/involvedObject/name", json!("<script>")),
        ("/source/component", json!("tenant")),
        ("/source/host", json!("")),
        ("/lastTimestamp", Value::Null),
        ("/lastTimestamp", json!("1970-01-01T00:00:01Z")),
    ] {
        let mut forged = event(MESSAGES[0]);
        *forged.pointer_mut(pointer).unwrap() = value;
        assert_eq!(parse(forged.clone()), None, "{forged}");
    }
}

#[test]
fn broken_messages_give_no_impossible_time() {
    darner_mutate::each_text("pulled-events", &MESSAGES, |message| {
        if let Some(pull) = parse(event(message)) {
            assert!(pull.pull_ms <= pull.ready_ms && pull.started_ms() <= END_MS);
        }
    });
}

#[test]
fn a_wait_is_divided_at_the_first_request_and_the_last_byte() {
    let divided = |record| stored(judge(pull(END_MS), &[record], None, 0)).sample;
    let prompt = divided(served(1, END_MS - 21_500));
    assert_eq!(
        parts(&prompt.wait),
        (25_000, 3000, Some(4000), Some(18_000))
    );
    assert_eq!(prompt.lacked, WaitRemedy::FastUnpack);
    let late = divided(served(1, END_MS - 10_000));
    assert_eq!(parts(&late.wait), (25_000, 14_000, Some(4000), Some(7000)));
    let unpacked = divided(PullRecord {
        duration_ms: 21_000,
        fast_unpack: Some(FastUnpack {
            layers: 8,
            duration_ms: 21_000,
            ..FastUnpack::default()
        }),
        ..served(1, END_MS - 21_500)
    });
    let kinds = [prompt.unpacking, unpacked.unpacking];
    assert_eq!(
        kinds,
        [UnpackKind::ByContainerd, UnpackKind::Fast].map(Some)
    );
    assert_eq!(
        (unpacked.wait, unpacked.lacked),
        (prompt.wait, WaitRemedy::PrePull)
    );
}

#[test]
fn an_event_counts_only_with_a_record_of_its_image_and_time() {
    let fitting = || served(1, END_MS - 21_500);
    for other in [
        served(1, END_MS - 23_000),
        served(1, END_MS - 1000),
        PullRecord {
            tag: "v2".parse().ok(),
            ..fitting()
        },
        PullRecord {
            started_ms: END_MS - 21_500,
            ..record(1, "docker.io/library/other")
        },
    ] {
        assert_eq!(judge(pull(END_MS), &[other], None, 0), EventVerdict::Retry);
    }
    let elsewhere = KubeletPull {
        node: "node2".parse().unwrap(),
        ..pull(END_MS)
    };
    assert_eq!(judge(elsewhere, &[fitting()], None, 0), EventVerdict::Retry);
    let check = PullRecord {
        outcome: PullOutcome::Checked,
        ..fitting()
    };
    assert_eq!(
        judge(pull(END_MS), &[check], starting(END_MS), 20),
        EventVerdict::Ignore
    );
}

#[test]
fn a_pull_is_early_only_while_the_mirror_starts_and_has_no_record() {
    let verdict = |mirror, seconds| judge(pull(END_MS), &[], mirror, seconds);
    assert_eq!(verdict(starting(END_MS), 5), EventVerdict::Retry);
    let early = stored(verdict(starting(END_MS), 20));
    assert_eq!(early.record.problem, Some(PullProblem::NotReady));
    assert_eq!(parts(&early.sample.wait), (25_000, 3000, None, None));
    for other in [None, starting(END_MS - 60_000), starting(END_MS + 60_000)] {
        assert_eq!(verdict(other, 120), EventVerdict::Retry);
    }
    let pending = Some(MirrorStart {
        created_ms: 0,
        ready_ms: None,
    });
    assert_eq!(verdict(pending, 60), EventVerdict::Retry);
    assert_eq!(stored(verdict(pending, 120)).sample, early.sample);
}

#[test]
fn the_pods_of_one_image_share_an_early_pull() {
    let id = |pod: &str, ended_ms, mirror| {
        let pull = KubeletPull {
            pod: pod.to_owned(),
            ..pull(ended_ms)
        };
        stored(judge(pull, &[], mirror, 20)).record.id
    };
    let first = id("app-1", END_MS, starting(END_MS));
    assert_eq!(id("app-2", END_MS + 1000, starting(END_MS)), first);
    let next_start = END_MS + 60_000;
    assert_ne!(id("app-1", next_start, starting(next_start)), first);
}

#[test]
fn the_queue_is_bounded_in_time_and_for_each_namespace() {
    let mut pending = PendingEvents::default();
    for ended_ms in [END_MS - 3_600_000, END_MS + 60_000] {
        pending.add(pull(ended_ms), Duration::ZERO, END_MS);
    }
    assert!(pending.take_due(Duration::ZERO, 9).is_empty());
    let (flood, other) = (
        pull(END_MS),
        KubeletPull {
            namespace: "other".into(),
            ..pull(END_MS)
        },
    );
    for pull in std::iter::repeat_n(flood, 10_000).chain([other.clone()]) {
        pending.add(pull, Duration::ZERO, END_MS);
    }
    let mut all = pending.take_due(Duration::ZERO, usize::MAX);
    let last = all.pop().unwrap();
    assert_eq!((all.len(), &last.pull), (4096, &other));
    pending.retry(last, Duration::from_secs(1));
    let attempts = (2..300).map(Duration::from_secs).filter(|now| {
        let due = pending.take_due(*now, 1).pop();
        due.map(|it| pending.retry(it, *now)).is_some()
    });
    assert_eq!(
        Vec::from_iter(attempts.map(|it| it.as_secs())),
        [2, 4, 8, 16, 32, 64, 120]
    );
}

#[tokio::test]
async fn waits_count_once_and_viewers_get_no_names() {
    for test_db in TestDatabase::each() {
        let (database, end) = (test_db.open().await, now_ms() / 1000 * 1000);
        let key = MemberKey {
            role: darner_proto::id::Role::Mirror,
            id: "node1".parse().unwrap(),
        };
        let ended = vec![served(1, end - 21_500), served(2, end - 90_000)];
        let report = PullsReport {
            sequence: 1,
            ended,
            ..PullsReport::default()
        };
        let mut reports =
            PullReportWriter::new(database.clone(), Default::default(), Default::default());
        reports.store(&[(key.clone(), report)], end).await.unwrap();
        let mut writer = PodWaitWriter::new(database.clone(), Default::default());
        let found = writer
            .ended_pulls(&[&key.id].into(), end - 22_000..=end)
            .await
            .unwrap();
        let real = stored(judge(pull(end), &[found[0].record.clone()], None, 0));
        let mut forged = real.clone();
        forged.sample.wait.ready_ms *= 100;
        let early = (0..150).map(|number| {
            let (image, pod) = (
                format!("quay.io/a:{number}").parse().unwrap(),
                format!("app-{number}"),
            );
            stored(judge(
                KubeletPull {
                    image,
                    pod,
                    ready_ms: 23_000,
                    ..pull(end)
                },
                &[],
                starting(end),
                20,
            ))
        });
        let waits = Vec::from_iter([real.clone(), forged].into_iter().chain(early));
        for _ in 0..2 {
            writer.store(waits.clone(), end).await.unwrap();
        }

        let (history, period) = (
            PullHistory::new(database, Default::default()),
            PeriodQuery::default().period(end).unwrap(),
        );
        let bypasses = history.bypasses(period, 9).await.unwrap();
        assert_eq!(
            (bypasses.pulls, bypasses.items[0].problem),
            (100, PullProblem::NotReady)
        );
        let shown = history
            .get(Visibility::All, real.record.id)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(shown.pod_wait, Some(real.sample.wait));
        assert_eq!(shown.record, real.record);
        let public = history
            .list(Visibility::Public, &PullFilter::default(), 999)
            .await
            .unwrap();
        let names = Vec::from_iter(
            public
                .iter()
                .map(|it| it.pod_wait.as_ref().map(PodWait::pod_name)),
        );
        assert_eq!(names, [Some(String::new()), None]);
        let all = history.waits(Visibility::All, period, 9).await.unwrap();
        let remedies = Vec::from_iter(all.items.iter().map(|it| it.remedy));
        assert_eq!(remedies, [WaitRemedy::FastUnpack, WaitRemedy::StartupTaint]);
        let total = all.total;
        assert_eq!(
            (total.pulls, total.p95_ms, total.longest_ms),
            (101, Some(23_000), Some(25_000))
        );
        assert_eq!(all.steps.last().unwrap().figures, total);
        let public = history.waits(Visibility::Public, period, 9).await.unwrap();
        assert_eq!((public.total, public.items.len()), (total, 1));
    }
}
