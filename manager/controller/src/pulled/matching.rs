//! Finds the record of the pull that a kubelet has reported, and divides the pod's wait. Pure.
//!
//! An event counts only if the node's mirror has a record of the same image within the event's
//! time, or if that mirror was not ready. The kubelet and the mirror share the node's clock. An
//! event can arrive before the record, so it is tried again.

use std::collections::{HashMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use darner_api::pulls::unpacking::UnpackKind;
use darner_api::pulls::views::PullView;
use darner_api::pulls::waits::{PodWait, WaitRemedy, WaitSample};
use darner_manager::pulls::wait_writer::NewWait;
use darner_proto::digest::Digest;
use darner_proto::name::Reference;
use darner_proto_reports::pulls::{PullId, PullKind, PullOutcome, PullProblem, PullRecord};

use super::event::KubeletPull;
use crate::mirror_pods::MirrorStart;
use crate::pull::POD_PREFIX;

const MAX_QUEUED: usize = 8192;
/// So that one tenant's events leave room for those of other namespaces.
const MAX_QUEUED_OF_NAMESPACE: usize = MAX_QUEUED / 2;
/// A new watch repeats the events of the last hour.
const MAX_AGE_MS: u64 = 10 * 60_000;
/// How far a node's clock may be ahead. An event from the future would be there before the real
/// one.
const MAX_CLOCK_LEAD_MS: u64 = 10_000;
/// By then a ready mirror has reported the pull.
const REPORT_TIME: Duration = Duration::from_secs(15);
/// An event is dropped after this time.
const MAX_QUEUE_TIME: Duration = Duration::from_secs(120);
/// The precision of an event's time.
const SECOND_MS: u64 = 1000;
/// Both sides round their times, and the kubelet dates the event a moment after the pull.
const SLACK_MS: u64 = 250;
/// A new node's other pods may be created a moment before its mirror's.
const POD_CREATION_MS: u64 = 5000;

/// Times are since the start of the process.
#[derive(Debug, Default)]
pub(super) struct PendingEvents {
    queue: VecDeque<PendingEvent>,
    by_namespace: HashMap<String, usize>,
}

#[derive(Debug)]
pub(super) struct PendingEvent {
    pub(super) pull: KubeletPull,
    received: Duration,
    due: Duration,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum EventVerdict {
    Store(Box<NewWait>),
    Retry,
    Ignore,
}

impl PendingEvents {
    pub(super) fn add(&mut self, pull: KubeletPull, now: Duration, unix_ms: u64) {
        let is_recent = (unix_ms.saturating_sub(MAX_AGE_MS)..=unix_ms + MAX_CLOCK_LEAD_MS)
            .contains(&pull.ended_ms);
        // No workload waits for a pre-pull.
        if is_recent && !pull.pod.starts_with(POD_PREFIX) {
            self.push(PendingEvent {
                pull,
                received: now,
                due: now,
            });
        }
    }

    /// The pause doubles with each attempt.
    pub(super) fn retry(&mut self, event: PendingEvent, now: Duration) {
        let age = now - event.received;
        if age < MAX_QUEUE_TIME {
            let due = (now + age).min(event.received + MAX_QUEUE_TIME);
            self.push(PendingEvent { due, ..event });
        }
    }

    fn push(&mut self, event: PendingEvent) {
        let namespace = &event.pull.namespace;
        let count = self.by_namespace.get(namespace).copied().unwrap_or(0);
        if self.queue.len() < MAX_QUEUED && count < MAX_QUEUED_OF_NAMESPACE {
            self.by_namespace.insert(namespace.clone(), count + 1);
            self.queue.push_back(event);
        }
    }

    pub(super) fn take_due(&mut self, now: Duration, limit: usize) -> Vec<PendingEvent> {
        let mut taken = Vec::new();
        self.by_namespace.clear();
        for event in std::mem::take(&mut self.queue) {
            if event.due <= now && taken.len() < limit {
                taken.push(event);
            } else {
                self.push(event);
            }
        }
        taken
    }
}

impl PendingEvent {
    /// When the record of this pull can have started.
    pub(super) fn window(&self) -> RangeInclusive<u64> {
        self.pull.started_ms().saturating_sub(SLACK_MS)..=self.pull.ended_ms + SECOND_MS
    }

    /// `ended` has the node's ended pulls in [`Self::window`], the latest first.
    pub(super) fn judge(
        &self,
        ended: &[PullView],
        mirror: Option<MirrorStart>,
        now: Duration,
    ) -> EventVerdict {
        let pull = &self.pull;
        let is_candidate = |it: &&PullView| {
            it.node == pull.node.as_str()
                && self.window().contains(&it.record.started_ms)
                && has_image(&it.record, pull)
        };
        let candidates = Vec::from_iter(ended.iter().filter(is_candidate).map(|it| &it.record));
        let fits = |record: &&&PullRecord| {
            let download_ms = last_byte_ms(record);
            record.outcome != PullOutcome::Checked
                && record.problem != Some(PullProblem::NotReady)
                && download_ms <= pull.pull_ms + SLACK_MS
                && record.started_ms + download_ms <= pull.ended_ms + SECOND_MS + SLACK_MS
        };
        // containerd may also have sent a request that failed.
        let best = candidates
            .iter()
            .filter(fits)
            .min_by_key(|it| it.outcome != PullOutcome::Complete);
        if let Some(record) = best {
            return EventVerdict::Store(Box::new(new_wait(pull, (*record).clone())));
        }
        let age = now - self.received;
        let has_reported = age >= REPORT_TIME && mirror.is_some_and(|it| it.ready_ms.is_some());
        if !candidates.is_empty() && age >= REPORT_TIME {
            EventVerdict::Ignore
        } else if let Some(mirror) = mirror
            && is_early(pull, mirror)
            && (has_reported || age >= MAX_QUEUE_TIME)
        {
            EventVerdict::Store(Box::new(new_wait(pull, early_record(pull, mirror))))
        } else {
            EventVerdict::Retry
        }
    }
}

fn has_image(record: &PullRecord, pull: &KubeletPull) -> bool {
    let has_reference = match &pull.image.reference {
        Reference::Tag(tag) => record.tag.as_ref() == Some(tag),
        Reference::Digest(digest) => [record.index, record.digest].contains(&Some(*digest)),
    };
    has_reference && record.kind == PullKind::Pull && record.repository == pull.image.repository
}

/// With fast unpacking, a record lasts until the layers are unpacked.
fn last_byte_ms(record: &PullRecord) -> u64 {
    let ends = record
        .layers
        .iter()
        .map(|layer| layer.start_ms + layer.duration_ms);
    let last = ends.max().filter(|_| record.layers_left_off == 0);
    last.unwrap_or(u64::MAX).min(record.duration_ms)
}

fn is_early(pull: &KubeletPull, mirror: MirrorStart) -> bool {
    let started_ms = pull.started_ms();
    started_ms + POD_CREATION_MS >= mirror.created_ms
        && mirror.ready_ms.is_none_or(|ms| started_ms < ms + SECOND_MS)
}

/// A node downloads an image once for all its pods. So further pods, a repeated event and a second
/// manager get the same id, and add no second record.
fn early_record(pull: &KubeletPull, mirror: MirrorStart) -> PullRecord {
    let KubeletPull { node, image, .. } = pull;
    let hash = Digest::sha256(format!("{node} {image} {}", mirror.created_ms).as_bytes());
    let (tag, digest) = match &image.reference {
        Reference::Tag(tag) => (Some(tag.clone()), None),
        Reference::Digest(digest) => (None, Some(*digest)),
    };
    PullRecord {
        id: PullId::new(u64::from_str_radix(&hash.hex()[..12], 16).unwrap_or_default()),
        kind: PullKind::Pull,
        repository: image.repository.clone(),
        tag,
        digest,
        index: None,
        private: true,
        client: "kubelet".to_owned(),
        started_ms: pull.started_ms(),
        duration_ms: 0,
        outcome: PullOutcome::Bypassed,
        problem: Some(PullProblem::NotReady),
        detail: String::new(),
        resolution: String::new(),
        requests: 0,
        bytes: Default::default(),
        waits_ms: Default::default(),
        layers: Vec::new(),
        peers: Vec::new(),
        layers_left_off: 0,
        fast_unpack: None,
    }
}

fn new_wait(pull: &KubeletPull, record: PullRecord) -> NewWait {
    let is_served = record.outcome == PullOutcome::Complete;
    let download_ms = is_served.then(|| last_byte_ms(&record).min(pull.pull_ms));
    // The runtime's other time lies on both sides of the download. What cannot have come after it
    // was a queue too.
    let after_download_ms = download_ms.map(|ms| {
        let at_most = (pull.ended_ms + SECOND_MS).saturating_sub(record.started_ms + ms);
        (pull.pull_ms - ms).min(at_most)
    });
    let working_ms = download_ms
        .zip(after_download_ms)
        .map_or(pull.pull_ms, |(download, after)| download + after);
    let lacked = if record.problem == Some(PullProblem::NotReady) {
        WaitRemedy::StartupTaint
    } else if is_served && record.fast_unpack.is_none() && record.client.starts_with("containerd") {
        WaitRemedy::FastUnpack
    } else {
        WaitRemedy::PrePull
    };
    let sample = WaitSample {
        node: pull.node.to_string(),
        repository: record.repository.to_string(),
        digest: record.digest.map(|it| it.to_string()).unwrap_or_default(),
        private: record.private,
        ready_at_ms: pull.ended_ms,
        lacked,
        unpacking: UnpackKind::of(&record),
        bytes: record.bytes.total(),
        wait: PodWait {
            namespace: pull.namespace.clone(),
            pod: pull.pod.clone(),
            ready_ms: pull.ready_ms,
            queued_ms: pull.ready_ms - working_ms,
            download_ms,
            after_download_ms,
        },
    };
    NewWait {
        node: pull.node.clone(),
        record,
        sample,
    }
}
