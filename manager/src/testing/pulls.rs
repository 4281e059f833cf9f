use darner_proto::amounts::{ByteSource, SourceBytes, WaitCause, WaitTimes};
use darner_proto::digest::Digest;
use darner_proto::id::Role;
use darner_proto_reports::pulls::{
    DiskItem, DiskItemKind, DiskUsage, HOUR_MS, PullId, PullKind, PullOutcome, PullRecord,
    PulledLayer, PullsReport, TrafficTotal,
};
use darner_service::clock::now_ms;
use serde_json::{from_value, json};

use crate::membership::MemberKey;
use crate::pulls::writer::MemberReport;

pub const MIB: u64 = 1 << 20;

/// A pull of eight layers of 1 MiB from a seed, which waited for the registry.
pub fn record(id: u64, repository: &str) -> PullRecord {
    let digest = Digest::sha256(repository.as_bytes());
    let layer = |at: u64| PulledLayer {
        digest: Digest::sha256(&at.to_le_bytes()),
        path: String::new(),
        size_bytes: MIB,
        start_ms: at * 500,
        duration_ms: 500,
        bytes: SourceBytes::of(ByteSource::Seed, MIB),
        waits_ms: WaitTimes::of(WaitCause::Registry, 500),
    };
    PullRecord {
        id: PullId::new(id),
        kind: PullKind::Pull,
        repository: from_value(json!(repository)).unwrap(),
        tag: "v1".parse().ok(),
        digest: Some(digest),
        index: None,
        private: false,
        client: "containerd/v2.1.4".to_owned(),
        started_ms: now_ms() - 5000,
        duration_ms: 4000,
        outcome: PullOutcome::Complete,
        problem: None,
        detail: String::new(),
        requests: 10,
        bytes: SourceBytes::of(ByteSource::Seed, 8 * MIB),
        waits_ms: WaitTimes::of(WaitCause::Registry, 4000),
        layers: (0..8).map(layer).collect(),
        peers: Vec::new(),
        layers_left_off: 0,
        fast_unpack: None,
        resolution: String::new(),
    }
}

/// A mirror's report of ended pulls, with their traffic, and their images on its disk.
pub fn report(node: &str, sequence: u64, ended: Vec<PullRecord>) -> MemberReport {
    let traffic = ended.iter().map(|record| TrafficTotal {
        hour: record.started_ms / HOUR_MS,
        repository: Some(record.repository.clone()),
        private: record.private,
        pulls: 1,
        served: record.bytes,
        fetched: record.bytes,
        preheated: SourceBytes::default(),
    });
    let items = ended.iter().map(|record| DiskItem {
        kind: DiskItemKind::Image,
        name: record.name(),
        digest: record.digest,
        private: record.private,
        size_bytes: 8 * MIB,
        unique_bytes: 8 * MIB,
        last_used_ms: record.started_ms,
    });
    let disk = DiskUsage {
        image_bytes: ended.len() as u64 * 8 * MIB,
        items: items.collect(),
        ..DiskUsage::default()
    };
    let report = PullsReport {
        run: u64::MAX,
        sequence,
        traffic: traffic.collect(),
        disk: (!ended.is_empty()).then_some(disk),
        ended,
        ..PullsReport::default()
    };
    (
        MemberKey {
            role: Role::Mirror,
            id: node.parse().unwrap(),
        },
        report,
    )
}
