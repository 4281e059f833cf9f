//! One pull: which requests belong to it, and its record.
//!
//! Each moment of a pull is shared equally by its open requests, and goes to what these waited for.
//! Without an open request, the pull waits for the client. So the waits add up to the duration, and
//! a layer that runs alone weighs most.

use std::cmp::Reverse;
use std::sync::Arc;

use darner_mirror_content::ResolutionReason;
use darner_mirror_content::observer::PullTarget;
use darner_mirror_download::waits::Bottleneck;
use darner_proto::amounts::{SourceBytes, WaitCause, WaitTimes};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto_reports::pulls::{
    FastUnpack, MAX_LAYERS, PullId, PullKind, PullOutcome, PullProblem, PullRecord, PulledLayer,
    bounded_text,
};
use darner_service::fast_unpack::UnpackObstacle;

use super::layer::{LayerRead, TrackedLayer};
use super::{EndedPull, ManifestListing, NewlyServed, RequestStart, RequestSummary};
use crate::NamedWaits;
use crate::peer_bytes::PeerBytes;

const SECOND: u64 = 1_000_000;
/// A pull without a request for this long has ended.
const QUIET: u64 = 2 * SECOND;
/// The same after a challenge: the client may be fetching a token.
const QUIET_AFTER_CHALLENGE: u64 = 10 * SECOND;
/// The same after containerd was sent to the registry, from which it comes back for a held tag. Its
/// connection may take 30 seconds to fail.
const QUIET_DURING_OWN_TRY: u64 = 35 * SECOND;
/// How long an ended pull can be continued, and how long repeated checks of a name count as one.
const LINGER: u64 = 60 * SECOND;
/// More than the 127 layers that runtimes allow. Of a model's further files only the sums are kept.
const MAX_TRACKED_LAYERS: usize = 160;
const MAX_MANIFESTS: usize = 32;
const MAX_PROBLEMS: usize = 8;

/// Whether a request belongs to a pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestFit {
    Expected,
    /// If no pull expects it.
    Possible,
    No,
}

#[derive(Debug, Clone)]
pub(super) struct TrackedPull {
    key: u64,
    id: PullId,
    kind: PullKind,
    client: String,
    repository: Repository,
    first_target: PullTarget,
    /// Why the last request for the first target has got its answer.
    resolution: &'static str,
    /// `None` until a request was resolved.
    is_private: Option<bool>,
    manifests: Vec<Arc<ManifestListing>>,
    layers: Vec<TrackedLayer>,
    /// The number and the bytes of layers that are no longer tracked.
    untracked: (u64, SourceBytes),
    /// The targets whose last requests have failed.
    problems: Vec<(PullTarget, PullProblem, String)>,
    /// Whether the client left before the last response.
    is_abandoned: bool,
    started_ms: u64,
    began_at: u64,
    changed_at: u64,
    requests: u64,
    open: u64,
    /// The time that a request would have been given if it had been open from the start.
    share: u64,
    waits: NamedWaits,
    is_unpacking: bool,
    fast_unpack: Option<FastUnpack>,
    /// Why layers are left to containerd, if their number is unknown.
    uncounted_obstacle: Option<UnpackObstacle>,
    pub(super) has_ended: bool,
    /// Outcome and waits at the previous end.
    counted: (PullOutcome, WaitTimes),
    /// The bytes that are in the node's totals.
    counted_bytes: SourceBytes,
}

impl TrackedPull {
    pub(super) fn new(now: u64, start: &RequestStart<'_>) -> Self {
        Self {
            key: start.key,
            id: start.unused_id,
            kind: start.kind,
            client: bounded_text(start.client),
            repository: start.repository.clone(),
            first_target: start.target.clone(),
            resolution: "",
            is_private: None,
            manifests: Vec::new(),
            layers: Vec::new(),
            untracked: Default::default(),
            problems: Vec::new(),
            is_abandoned: false,
            started_ms: start.unix_ms,
            began_at: now,
            changed_at: now,
            requests: 0,
            open: 0,
            share: 0,
            waits: NamedWaits::default(),
            is_unpacking: false,
            fast_unpack: None,
            uncounted_obstacle: None,
            has_ended: false,
            counted: (PullOutcome::Running, WaitTimes::default()),
            counted_bytes: SourceBytes::default(),
        }
    }

    pub(super) fn id(&self) -> PullId {
        self.id
    }

    pub(super) fn is_idle(&self) -> bool {
        self.open == 0 && !self.is_unpacking
    }

    pub(super) fn is_expired(&self, now: u64) -> bool {
        self.has_ended && now >= self.changed_at + LINGER
    }

    pub(super) fn fit(&self, now: u64, start: &RequestStart<'_>) -> RequestFit {
        if self.key != start.key {
            return RequestFit::No;
        }
        let is_young = now < self.began_at + LINGER;
        let is_resolving = is_young && self.layers.is_empty();
        let is_repeated = is_resolving && !self.has_ended && start.target == self.first_target;
        let is_not_mirrored = matches!(
            self.problems.first(),
            Some((_, PullProblem::NotMirrored, _))
        );
        let lists = |digest| self.manifests.iter().any(|manifest| manifest.lists(digest));
        let mut whole = self.layers.iter().filter(|layer| layer.is_whole());
        let (is_expected, is_possible) = match &start.target {
            _ if self.kind == PullKind::Preheat || is_repeated => (true, true),
            PullTarget::Manifest(Reference::Tag(_)) => (false, false),
            PullTarget::Manifest(Reference::Digest(digest)) if self.has_manifest(digest) => (
                is_resolving && (!self.has_ended || self.tag().is_some()),
                false,
            ),
            // containerd goes on asking a mirror that has refused the tag.
            PullTarget::Manifest(Reference::Digest(digest)) => (
                lists(digest),
                is_resolving && self.manifests.is_empty() && (!self.has_ended || is_not_mirrored),
            ),
            PullTarget::Blob(digest)
                if !self.has_given_up_unpacking() && whole.any(|layer| layer.digest == *digest) =>
            {
                (false, !self.has_ended)
            }
            // A client that has the image's manifest does not ask for it.
            PullTarget::Blob(digest) => (
                lists(digest),
                self.manifests.iter().all(|manifest| manifest.is_index),
            ),
            PullTarget::ModelInfo => (false, is_resolving || (is_young && !self.has_ended)),
            PullTarget::ModelFile(path) => (
                false,
                !self.has_ended || !whole.any(|layer| layer.path == *path),
            ),
        };
        match (is_expected, is_possible) {
            (true, _) => RequestFit::Expected,
            (false, true) => RequestFit::Possible,
            (false, false) => RequestFit::No,
        }
    }

    pub(super) fn begin_request(&mut self, now: u64, target: PullTarget) -> RequestSummary {
        self.advance(now);
        self.has_ended = false;
        self.requests += 1;
        self.open += 1;
        RequestSummary {
            pull: self.id,
            pull_began_at: self.began_at,
            began_at: now,
            target,
            share_before: self.share,
            waits: NamedWaits::default(),
            layer: None,
            problem: None,
            resolution: "",
            is_answered: false,
        }
    }

    pub(super) fn resolved(
        &mut self,
        repository: &Repository,
        is_private: bool,
        manifest: Option<Arc<ManifestListing>>,
    ) {
        *self.is_private.get_or_insert(is_private) |= is_private;
        // A model's branch leads to a commit, which is another repository.
        if self.repository != *repository && self.layers.is_empty() {
            self.repository = repository.clone();
            self.manifests.clear();
        }
        let has_room = self.manifests.len() < MAX_MANIFESTS;
        let Some(manifest) = manifest else {
            return;
        };
        match self
            .manifests
            .iter_mut()
            .find(|known| known.digest == manifest.digest)
        {
            // After a `HEAD` only its digest may be known.
            Some(known) => *known = manifest,
            None if has_room => self.manifests.push(manifest),
            None => {}
        }
    }

    /// Returns the bytes that the request adds.
    pub(super) fn end_request(&mut self, now: u64, request: &RequestSummary) -> u64 {
        self.advance(now);
        self.open -= 1;
        let waits = request
            .waits
            .times
            .scaled_to(self.share - request.share_before);
        self.waits.add(waits, request.waits.limit.0);
        self.is_abandoned = !request.is_answered;
        if request.target == self.first_target && !request.resolution.is_empty() {
            self.resolution = request.resolution;
        }
        // The mirror's last entry may challenge the client, and then repeats the first one's
        // failure without its cause.
        let is_repeat = matches!(
            &request.problem,
            Some((PullProblem::NoCredentials | PullProblem::Unavailable, detail)) if detail.is_empty()
        ) && self.problems.iter().any(|(target, problem, _)| {
            *target == request.target
                && matches!(problem, PullProblem::Unavailable | PullProblem::NotMirrored)
        });
        if request.is_answered && !is_repeat {
            self.problems
                .retain(|(target, ..)| *target != request.target);
        }
        // A runtime that has resolved the tag itself may still pull the image here.
        if request.is_answered && request.problem.is_none() && request.layer.is_none() {
            self.problems
                .retain(|it| it.1 != PullProblem::NoCredentials || it.0 != self.first_target);
        }
        if let Some((problem, detail)) = request.problem.clone().filter(|_| !is_repeat) {
            // Only a later request shows that the runtime has reached a registry which the mirror
            // cannot.
            let at = match problem {
                PullProblem::NotMirrored => self.problems.partition_point(|it| it.1 == problem),
                _ => self.problems.len(),
            };
            self.problems
                .insert(at, (request.target.clone(), problem, detail));
            self.problems.truncate(MAX_PROBLEMS);
        }
        let (read, counts_once) = (request.layer.as_ref(), self.has_given_up_unpacking());
        read.map_or(0, |read| {
            self.layer(request, read)
                .add(now, request, read, counts_once)
        })
    }

    pub(super) fn begin_unpack(&mut self) {
        (self.is_unpacking, self.has_ended) = (true, false);
    }

    pub(super) fn end_unpack(
        &mut self,
        now: u64,
        outcome: FastUnpack,
        uncounted: Option<UnpackObstacle>,
    ) {
        self.advance(now);
        (self.is_unpacking, self.fast_unpack) = (false, Some(outcome));
        self.uncounted_obstacle = uncounted;
    }

    pub(super) fn containerd_fetches_layer(&mut self) -> Option<UnpackObstacle> {
        if self.is_unpacking {
            return None;
        }
        if self.fast_unpack.is_none() {
            self.uncounted_obstacle = Some(UnpackObstacle::NoConfig);
            self.fast_unpack = Some(FastUnpack {
                obstacle: UnpackObstacle::NoConfig.as_str().to_owned(),
                reason: "containerd has not requested the image's config, which is embedded in the manifest or was on the node already".to_owned(),
                ..FastUnpack::default()
            });
        }
        self.uncounted_obstacle
    }

    pub(super) fn end_if_quiet(&mut self, now: u64) -> Option<EndedPull> {
        if self.has_ended || !self.is_idle() || now < self.changed_at + self.quiet_time() {
            return None;
        }
        self.has_ended = true;
        let record = self.record();
        let counted = (record.outcome, record.waits_ms);
        let (outcome, waits) = std::mem::replace(&mut self.counted, counted);
        let served = self.count(record.bytes);
        let waited_ms = match self.kind {
            PullKind::Pull => record.waits_ms.since(&waits),
            PullKind::Preheat => WaitTimes::default(),
        };
        Some(EndedPull {
            is_update: outcome != PullOutcome::Running,
            is_new_outcome: outcome != record.outcome,
            served,
            waited_ms,
            record,
        })
    }

    /// `None` if the pull has ended. Writes to `added` what each of its own `open` requests would
    /// add.
    pub(super) fn take_served(
        &mut self,
        now: u64,
        open: &[RequestSummary],
        added: &mut [u64],
    ) -> Option<NewlyServed> {
        let mut pull = (!self.has_ended).then(|| self.clone())?;
        for (request, added) in open.iter().zip(added) {
            if request.pull == self.id {
                *added = pull.end_request(now, request);
            }
        }
        Some(self.count(pull.bytes()))
    }

    /// `sent` is all that the pull has sent so far.
    fn count(&mut self, sent: SourceBytes) -> NewlyServed {
        let before = self.counted_bytes;
        let new = match self.kind {
            PullKind::Pull => sent.total().saturating_sub(before.total()),
            PullKind::Preheat => 0,
        };
        // The proportions of a layer's sources may have changed since.
        let bytes = sent.since(&before).scaled_to(new);
        self.counted_bytes += bytes;
        NewlyServed {
            repository: self.repository.clone(),
            is_private: self.is_private.unwrap_or(true),
            bytes,
            is_first: new > 0 && before.total() == 0,
        }
    }

    /// The record so far; `None` if the pull has ended.
    pub(super) fn running(&self, now: u64, open: &[RequestSummary]) -> Option<PullRecord> {
        let mut pull = (!self.has_ended).then(|| self.clone())?;
        for request in open.iter().filter(|request| request.pull == self.id) {
            pull.end_request(now, request);
        }
        pull.problems.clear();
        Some(PullRecord {
            outcome: PullOutcome::Running,
            ..pull.record()
        })
    }

    fn advance(&mut self, now: u64) {
        let time = now - std::mem::replace(&mut self.changed_at, now);
        match time.checked_div(self.open) {
            Some(share) => self.share += share,
            None => self.waits.book(Bottleneck::Client, time),
        }
    }

    fn layer(&mut self, request: &RequestSummary, read: &LayerRead) -> &mut TrackedLayer {
        if let Some(at) = self
            .layers
            .iter()
            .position(|layer| layer.digest == read.digest)
        {
            return &mut self.layers[at];
        }
        let interest = |at: &usize| (!self.layers[*at].is_whole(), self.layers[*at].duration());
        if self.layers.len() == MAX_TRACKED_LAYERS
            && let Some(shortest) = (0..MAX_TRACKED_LAYERS).min_by_key(interest)
        {
            self.untracked.0 += 1;
            self.untracked.1 += self.layers.swap_remove(shortest).bytes();
        }
        let at = self.layers.len();
        self.layers.push(TrackedLayer::new(request, read));
        &mut self.layers[at]
    }

    fn quiet_time(&self) -> u64 {
        let has_all = |image: &ManifestListing| {
            !self.layers.is_empty() && self.whole_layers_of(image) == image.entries.len()
        };
        let is_at_registry = self.resolution == ResolutionReason::SentToRegistry.as_str()
            && self.client.starts_with("containerd/")
            && self.manifests.is_empty();
        match self.problems.first() {
            Some(_) if is_at_registry => QUIET_DURING_OWN_TRY,
            Some((_, PullProblem::NoCredentials, _)) => QUIET_AFTER_CHALLENGE,
            None if self.image().is_some_and(has_all) => 0,
            _ => QUIET,
        }
    }

    /// containerd then requests layers that were already sent. A direct pull reads them once, so
    /// the repeat is no saving.
    fn has_given_up_unpacking(&self) -> bool {
        let has_reason = |unpack: &FastUnpack| !unpack.reason.is_empty();
        self.fast_unpack.as_ref().is_some_and(has_reason)
            && self.uncounted_obstacle != Some(UnpackObstacle::NoConfig)
    }

    fn tag(&self) -> Option<&Tag> {
        match &self.first_target {
            PullTarget::Manifest(Reference::Tag(tag)) => Some(tag),
            _ => None,
        }
    }

    fn has_manifest(&self, digest: &Digest) -> bool {
        self.manifests
            .iter()
            .any(|manifest| manifest.digest == *digest)
    }

    fn whole_layers_of(&self, image: &ManifestListing) -> usize {
        let whole = self.layers.iter().filter(|layer| layer.is_whole());
        whole.filter(|layer| image.lists(&layer.digest)).count()
    }

    /// The manifest of which most was pulled: clients also read those of other platforms, and
    /// attestations.
    fn image(&self) -> Option<&ManifestListing> {
        let images = self
            .manifests
            .iter()
            .map(Arc::as_ref)
            .filter(|manifest| !manifest.is_index);
        images.min_by_key(|image| {
            let layers = self
                .layers
                .iter()
                .filter(|layer| image.lists(&layer.digest));
            Reverse(layers.map(|layer| layer.size).fold(0, u64::saturating_add))
        })
    }

    fn outcome(&self) -> PullOutcome {
        match self.problems.first() {
            Some((_, problem, _)) => problem.outcome(),
            None if self.is_abandoned || self.layers.iter().any(|layer| layer.is_cut) => {
                PullOutcome::Cancelled
            }
            None if self.layers.is_empty() => PullOutcome::Checked,
            None => PullOutcome::Complete,
        }
    }

    fn timeline(&self) -> Vec<PulledLayer> {
        let mut longest: Vec<_> = self.layers.iter().collect();
        longest.sort_by_key(|layer| Reverse(layer.duration()));
        longest.truncate(MAX_LAYERS);
        let mut layers: Vec<_> = longest
            .iter()
            .map(|layer| layer.record(self.began_at))
            .collect();
        layers.sort_by_key(|layer| layer.start_ms);
        layers
    }

    fn bytes(&self) -> SourceBytes {
        let mut bytes = self.untracked.1;
        self.layers.iter().for_each(|layer| bytes += layer.bytes());
        bytes
    }

    fn record(&self) -> PullRecord {
        let (untracked, bytes) = (self.untracked.0, self.bytes());
        let duration_ms = (self.changed_at - self.began_at).div_ceil(1000);
        let waits_ms = self.waits.times.scaled_to(duration_ms);
        let index = self
            .manifests
            .first()
            .filter(|first| first.is_index)
            .map(|index| index.digest);
        let requested = match self.first_target {
            PullTarget::Manifest(Reference::Digest(digest)) => Some(digest),
            _ => None,
        };
        let (problem, detail) = match self.problems.first() {
            Some((_, problem, detail)) => (Some(*problem), detail.as_str()),
            None if waits_ms.largest() == Some(WaitCause::Limit) => (None, self.waits.limit.0),
            None => (None, ""),
        };
        PullRecord {
            id: self.id,
            kind: self.kind,
            repository: self.repository.clone(),
            tag: self.tag().cloned(),
            digest: self
                .image()
                .map(|image| image.digest)
                .or(index)
                .or(requested),
            index,
            private: self.is_private.unwrap_or(true),
            client: self.client.clone(),
            started_ms: self.started_ms,
            duration_ms,
            outcome: self.outcome(),
            problem,
            detail: detail.to_owned(),
            resolution: self.resolution.to_owned(),
            requests: self.requests,
            bytes,
            waits_ms,
            peers: PeerBytes::largest(self.layers.iter().map(|layer| &layer.peers)),
            layers: self.timeline(),
            layers_left_off: untracked + self.layers.len().saturating_sub(MAX_LAYERS) as u64,
            fast_unpack: self.fast_unpack.clone(),
        }
    }
}
