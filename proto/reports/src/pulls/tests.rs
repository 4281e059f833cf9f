use darner_proto::amounts::ByteSource;
use darner_proto::wire;
use prost::Message as _;
use serde_json::{Value, from_value, json};

use super::*;

fn record() -> Value {
    let digest = |byte: u8| Digest::sha256(&[byte]).to_string();
    let bytes = json!({"store": 1, "same_zone": 2, "other_zone": 3, "seed": 4, "seed_other_zone": 5, "registry": 6, "patch": 22});
    let waits = json!({"registry": 7, "limit": 8, "peer": 9, "disk": 10, "client": 11, "cpu": 23});
    json!({
        "id": "00c0ffee0001", "kind": "pull", "repository": "r.test:5000/team/app", "tag": "v1",
        "digest": digest(1), "index": digest(2), "private": true, "client": "containerd/v2",
        "started_ms": 12, "duration_ms": 45, "outcome": "failed", "problem": "unavailable", "detail": "timed out",
        "requests": 13, "bytes": bytes, "waits_ms": waits, "layers_left_off": 14, "peers": [{"node": "node-2", "bytes": 21}],
        "resolution": "stale_registry_down",
        "fast_unpack": {"layers": 24, "duration_ms": 25, "reason": "too little room", "obstacle": "room", "waited_ms": 26},
        "layers": [{
            "digest": digest(3), "path": "a.bin", "size_bytes": 21, "start_ms": 15, "duration_ms": 16,
            "bytes": bytes, "waits_ms": waits,
        }],
    })
}

fn report() -> PullsReport {
    let record: PullRecord = from_value(record()).unwrap();
    let disk = json!({
        "image_bytes": 1, "model_bytes": 2, "file_bytes": 3, "layer_bytes": 4, "left_off": 5,
        "items": [{"kind": "file", "name": "a", "private": true, "size_bytes": 6, "unique_bytes": 7, "last_used_ms": 8}],
    });
    PullsReport {
        run: 1,
        sequence: 2,
        dropped: 3,
        traffic: vec![TrafficTotal {
            hour: 4,
            repository: Some(record.repository.clone()),
            private: true,
            pulls: 5,
            served: record.bytes,
            fetched: SourceBytes::of(ByteSource::Seed, 6),
            preheated: SourceBytes::of(ByteSource::Seed, 2),
        }],
        problems: vec![ProblemTotal {
            hour: 7,
            registry: None,
            problem: PullProblem::Busy,
            pulls: 8,
        }],
        disk: Some(from_value(disk).unwrap()),
        running: vec![record.clone(); 2],
        ended: vec![record],
    }
}

#[test]
fn reports_survive_the_wire_and_json() {
    let decoded = PullsReport::from(wire::PullsReport::from(&report()));
    assert_eq!(decoded, report());
    assert_eq!(json!(decoded.ended[0]), record());
}

#[test]
fn a_record_of_a_later_version_costs_no_totals() {
    let mut sent = wire::PullsReport::from(&report());
    sent.ended[0].outcome = 99;
    let decoded = PullsReport::from(sent);
    assert_eq!((decoded.ended.len(), decoded.dropped), (0, 4));
    assert_eq!(decoded.traffic, report().traffic);
}

#[test]
fn mutated_reports_give_records_that_can_be_read_back() {
    let good = wire::PullsReport::from(&report()).encode_to_vec();
    darner_mutate::each("pull-reports", &[&good], |bytes| {
        let report = PullsReport::from(wire::PullsReport::decode(bytes).unwrap_or_default());
        for record in report.ended {
            assert!(!record.detail.contains(char::is_control));
            assert_eq!(from_value::<PullRecord>(json!(record)).unwrap(), record);
        }
    });
}

#[test]
fn scaling_keeps_proportions_and_gives_the_exact_total() {
    let mut waits = WaitTimes::of(WaitCause::Peer, 2);
    waits.disk = 1;
    let scaled = waits.scaled_to(100);
    assert_eq!((scaled.peer, scaled.disk), (67, 33));
    assert_eq!(waits.scaled_to(u64::MAX).total(), u64::MAX);
}
