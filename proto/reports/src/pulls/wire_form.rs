//! Converts reports to and from `pulls.proto`.
//!
//! An entry that cannot be parsed, such as one with an outcome of a later version, is left out.
//! Refusing its report would lose the totals.

use bytes::Bytes;
use darner_proto::amounts::MAX_NUMBER;
use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::wire;

use super::{
    DiskItem, DiskItemKind, DiskUsage, FastUnpack, HOUR_MS, MAX_DISK_ITEMS, MAX_LAYERS, MAX_PEERS,
    MAX_RECORDS, MAX_TOTALS, ProblemTotal, PullId, PullKind, PullOutcome, PullPeer, PullProblem,
    PullRecord, PulledLayer, PullsReport, TrafficTotal, bounded_text,
};

macro_rules! wire_enum {
    ($name:ident: $($variant:ident),* $(; never sent: $local:ident)?) => {
        impl $name {
            fn to_wire(self) -> i32 {
                match self { $(Self::$variant => wire::$name::$variant.into(),)* $(Self::$local => wire::$name::Unspecified.into(),)? }
            }

            fn from_wire(number: i32) -> Result<Self, Invalid> {
                let known = [$(Self::$variant),*].into_iter().find(|it| it.to_wire() == number);
                known.ok_or_else(|| Invalid::new(stringify!($name), "is unknown"))
            }
        }
    };
}

wire_enum!(PullKind: Pull, Preheat);
wire_enum!(PullOutcome: Running, Complete, Checked, Cancelled, Failed, Refused, Bypassed; never sent: Unknown);
wire_enum!(PullProblem: NotMirrored, NoCredentials, Busy, PassedOn, Blocked, Denied, NotFound, Unavailable, NotReady);
wire_enum!(DiskItemKind: Image, Model, File, Layers);

fn valid<W, T: TryFrom<W>>(received: Vec<W>, limit: usize) -> Vec<T> {
    let received = received.into_iter().take(limit);
    received.filter_map(|it| it.try_into().ok()).collect()
}

fn encoded<'a, T, W: From<&'a T>>(entries: &'a [T]) -> Vec<W> {
    entries.iter().map(W::from).collect()
}

fn digest_or_empty(digest: Option<Digest>) -> Bytes {
    digest.map(|it| it.to_wire().into()).unwrap_or_default()
}

fn text_or_empty(text: Option<&impl ToString>) -> String {
    text.map(ToString::to_string).unwrap_or_default()
}

impl From<&PullsReport> for wire::PullsReport {
    /// The sender fills in its id, its role and its sites.
    fn from(report: &PullsReport) -> Self {
        Self {
            id: String::new(),
            role: 0,
            run: report.run,
            sequence: report.sequence,
            ended: encoded(&report.ended),
            running: encoded(&report.running),
            dropped: report.dropped,
            traffic: encoded(&report.traffic),
            problems: encoded(&report.problems),
            disk: report.disk.as_ref().map(Into::into),
            sites: Vec::new(),
        }
    }
}

impl From<wire::PullsReport> for PullsReport {
    fn from(report: wire::PullsReport) -> Self {
        let sent = report.ended.len();
        let ended: Vec<PullRecord> = valid(report.ended, MAX_RECORDS);
        Self {
            run: report.run,
            sequence: report.sequence.min(MAX_NUMBER),
            dropped: report.dropped.min(MAX_NUMBER) + (sent - ended.len()) as u64,
            ended,
            running: valid(report.running, MAX_RECORDS),
            traffic: valid(report.traffic, MAX_TOTALS),
            problems: valid(report.problems, MAX_TOTALS),
            disk: report.disk.map(Into::into),
        }
    }
}

impl From<&PullRecord> for wire::PullRecord {
    fn from(record: &PullRecord) -> Self {
        Self {
            id: record.id.get(),
            kind: record.kind.to_wire(),
            repository: Some((&record.repository).into()),
            tag: text_or_empty(record.tag.as_ref()),
            digest: digest_or_empty(record.digest),
            index: digest_or_empty(record.index),
            private: record.private,
            client: record.client.clone(),
            started_ms: record.started_ms,
            duration_ms: record.duration_ms,
            outcome: record.outcome.to_wire(),
            problem: record.problem.map_or(0, PullProblem::to_wire),
            detail: record.detail.clone(),
            resolution: record.resolution.clone(),
            requests: record.requests,
            bytes: record.bytes.into(),
            waits: record.waits_ms.into(),
            peers: Vec::from_iter(record.peers.iter().map(|it| wire::PullPeer {
                node: it.node.clone(),
                bytes: it.bytes,
            })),
            layers: encoded(&record.layers),
            layers_left_off: record.layers_left_off,
            fast_unpack: record.fast_unpack.clone().map(|it| wire::FastUnpack {
                layers: it.layers,
                duration_ms: it.duration_ms,
                reason: it.reason,
                obstacle: it.obstacle,
                waited_ms: it.waited_ms,
            }),
        }
    }
}

impl TryFrom<wire::PullRecord> for PullRecord {
    type Error = Invalid;

    fn try_from(record: wire::PullRecord) -> Result<Self, Invalid> {
        let repository = record.repository;
        let repository = repository.ok_or_else(|| Invalid::new("pull", "has no repository"))?;
        Ok(Self {
            id: PullId::new(record.id),
            kind: PullKind::from_wire(record.kind)?,
            repository: repository.try_into()?,
            tag: record.tag.parse().ok(),
            digest: Digest::from_wire(&record.digest).ok(),
            index: Digest::from_wire(&record.index).ok(),
            private: record.private,
            client: bounded_text(&record.client),
            started_ms: record.started_ms.min(MAX_NUMBER),
            duration_ms: record.duration_ms.min(MAX_NUMBER),
            outcome: PullOutcome::from_wire(record.outcome)?,
            problem: PullProblem::from_wire(record.problem).ok(),
            detail: bounded_text(&record.detail),
            resolution: bounded_text(&record.resolution),
            requests: record.requests.min(MAX_NUMBER),
            bytes: record.bytes.into(),
            waits_ms: record.waits.into(),
            peers: Vec::from_iter(record.peers.iter().take(MAX_PEERS).map(|it| PullPeer {
                node: bounded_text(&it.node),
                bytes: it.bytes.min(MAX_NUMBER),
            })),
            layers: valid(record.layers, MAX_LAYERS),
            layers_left_off: record.layers_left_off.min(MAX_NUMBER),
            fast_unpack: record.fast_unpack.map(|it| FastUnpack {
                layers: it.layers.min(MAX_NUMBER),
                duration_ms: it.duration_ms.min(MAX_NUMBER),
                reason: bounded_text(&it.reason),
                obstacle: bounded_text(&it.obstacle),
                waited_ms: it.waited_ms.min(MAX_NUMBER),
            }),
        })
    }
}

impl From<&PulledLayer> for wire::PulledLayer {
    fn from(layer: &PulledLayer) -> Self {
        Self {
            digest: layer.digest.to_wire().into(),
            path: layer.path.clone(),
            size: layer.size_bytes,
            start_ms: layer.start_ms,
            duration_ms: layer.duration_ms,
            bytes: layer.bytes.into(),
            waits: layer.waits_ms.into(),
        }
    }
}

impl TryFrom<wire::PulledLayer> for PulledLayer {
    type Error = Invalid;

    fn try_from(layer: wire::PulledLayer) -> Result<Self, Invalid> {
        Ok(Self {
            digest: Digest::from_wire(&layer.digest)?,
            path: bounded_text(&layer.path),
            size_bytes: layer.size.min(MAX_NUMBER),
            start_ms: layer.start_ms.min(MAX_NUMBER),
            duration_ms: layer.duration_ms.min(MAX_NUMBER),
            bytes: layer.bytes.into(),
            waits_ms: layer.waits.into(),
        })
    }
}

impl From<&TrafficTotal> for wire::TrafficTotal {
    fn from(total: &TrafficTotal) -> Self {
        Self {
            hour: total.hour,
            repository: total.repository.as_ref().map(Into::into),
            private: total.private,
            pulls: total.pulls,
            served: total.served.into(),
            fetched: total.fetched.into(),
            preheated: total.preheated.into(),
        }
    }
}

impl From<wire::TrafficTotal> for TrafficTotal {
    fn from(total: wire::TrafficTotal) -> Self {
        Self {
            hour: total.hour.min(MAX_NUMBER / HOUR_MS),
            repository: total.repository.and_then(|it| it.try_into().ok()),
            private: total.private,
            pulls: total.pulls.min(MAX_NUMBER),
            served: total.served.into(),
            fetched: total.fetched.into(),
            preheated: total.preheated.into(),
        }
    }
}

impl From<&ProblemTotal> for wire::ProblemTotal {
    fn from(total: &ProblemTotal) -> Self {
        Self {
            hour: total.hour,
            registry: text_or_empty(total.registry.as_ref()),
            problem: total.problem.to_wire(),
            pulls: total.pulls,
        }
    }
}

impl TryFrom<wire::ProblemTotal> for ProblemTotal {
    type Error = Invalid;

    fn try_from(total: wire::ProblemTotal) -> Result<Self, Invalid> {
        Ok(Self {
            hour: total.hour.min(MAX_NUMBER / HOUR_MS),
            registry: total.registry.parse().ok(),
            problem: PullProblem::from_wire(total.problem)?,
            pulls: total.pulls.min(MAX_NUMBER),
        })
    }
}

impl From<&DiskUsage> for wire::DiskUsage {
    fn from(disk: &DiskUsage) -> Self {
        Self {
            image_bytes: disk.image_bytes,
            model_bytes: disk.model_bytes,
            file_bytes: disk.file_bytes,
            layer_bytes: disk.layer_bytes,
            items: encoded(&disk.items),
            left_off: disk.left_off,
        }
    }
}

impl From<wire::DiskUsage> for DiskUsage {
    fn from(disk: wire::DiskUsage) -> Self {
        let sent = disk.items.len();
        let items: Vec<DiskItem> = valid(disk.items, MAX_DISK_ITEMS);
        Self {
            image_bytes: disk.image_bytes.min(MAX_NUMBER),
            model_bytes: disk.model_bytes.min(MAX_NUMBER),
            file_bytes: disk.file_bytes.min(MAX_NUMBER),
            layer_bytes: disk.layer_bytes.min(MAX_NUMBER),
            left_off: disk.left_off.min(MAX_NUMBER) + (sent - items.len()) as u64,
            items,
        }
    }
}

impl From<&DiskItem> for wire::DiskItem {
    fn from(item: &DiskItem) -> Self {
        Self {
            kind: item.kind.to_wire(),
            name: item.name.clone(),
            digest: digest_or_empty(item.digest),
            private: item.private,
            size: item.size_bytes,
            unique: item.unique_bytes,
            last_used_ms: item.last_used_ms,
        }
    }
}

impl TryFrom<wire::DiskItem> for DiskItem {
    type Error = Invalid;

    fn try_from(item: wire::DiskItem) -> Result<Self, Invalid> {
        Ok(Self {
            kind: DiskItemKind::from_wire(item.kind)?,
            name: bounded_text(&item.name),
            digest: Digest::from_wire(&item.digest).ok(),
            private: item.private,
            size_bytes: item.size.min(MAX_NUMBER),
            unique_bytes: item.unique.min(MAX_NUMBER),
            last_used_ms: item.last_used_ms.min(MAX_NUMBER),
        })
    }
}
