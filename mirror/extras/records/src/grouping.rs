//! Joins requests into pulls. Pure; times are in microseconds.
//!
//! The protocols have no pull: a client asks for a tag, for manifests, and for those layers that it
//! lacks, and never says that it is done. So a request joins the pull of the same client and
//! repository that leads to its target. A pull ends when it has all layers, or has been quiet for a
//! moment. For a minute, a request for something that it lacks continues it.

mod layer;
mod pull;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use darner_mirror_content::observer::PullTarget;
use darner_proto::amounts::{SourceBytes, WaitTimes};
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto_reports::holdings::MAX_BLOBS;
use darner_proto_reports::pulls::{
    FastUnpack, MAX_RECORDS, PullId, PullKind, PullProblem, PullRecord,
};
use darner_service::fast_unpack::UnpackObstacle;

use crate::NamedWaits;
pub(crate) use layer::LayerRead;
use pull::{RequestFit, TrackedPull};

/// Pulls that can be continued. Beyond this number, only those with an open request are kept.
const MAX_PULLS: usize = 128;

/// What a manifest lists.
#[derive(Debug)]
pub(crate) struct ManifestListing {
    digest: Digest,
    is_index: bool,
    /// Sorted [`short_digest`]s.
    entries: Vec<u64>,
}

#[derive(Debug)]
pub(crate) struct RequestStart<'a> {
    /// Stands for the client and the repository.
    pub(crate) key: u64,
    pub(crate) kind: PullKind,
    pub(crate) client: &'a str,
    pub(crate) repository: &'a Repository,
    pub(crate) target: PullTarget,
    pub(crate) unused_id: PullId,
    pub(crate) unix_ms: u64,
}

/// Returned by [`PullGrouping::begin`], filled in while the request runs, and passed to
/// [`PullGrouping::end`].
#[derive(Debug, Clone)]
pub(crate) struct RequestSummary {
    pub(crate) pull: PullId,
    pub(crate) pull_began_at: u64,
    pub(crate) began_at: u64,
    target: PullTarget,
    /// The pull's time per request when this one began.
    share_before: u64,
    pub(crate) waits: NamedWaits,
    pub(crate) layer: Option<LayerRead>,
    pub(crate) problem: Option<(PullProblem, String)>,
    /// Empty until the name is resolved.
    pub(crate) resolution: &'static str,
    pub(crate) is_answered: bool,
}

#[derive(Debug)]
pub(crate) struct EndedPull {
    pub(crate) record: PullRecord,
    /// Whether it has ended before, and was continued.
    pub(crate) is_update: bool,
    pub(crate) is_new_outcome: bool,
    pub(crate) served: NewlyServed,
    /// How long a client has waited since the previous end; zero for a preheat.
    pub(crate) waited_ms: WaitTimes,
}

/// What a pull's client has received since it was last counted; zero for a preheat.
#[derive(Debug)]
pub(crate) struct NewlyServed {
    pub(crate) repository: Repository,
    pub(crate) is_private: bool,
    pub(crate) bytes: SourceBytes,
    /// Whether these are the pull's first bytes.
    pub(crate) is_first: bool,
}

#[derive(Debug, Default)]
pub(crate) struct PullGrouping {
    /// The newest first.
    pulls: VecDeque<TrackedPull>,
}

impl PullGrouping {
    /// Whether no pull is running or can be continued.
    pub(crate) fn is_empty(&self) -> bool {
        self.pulls.is_empty()
    }

    pub(crate) fn has_running(&self) -> bool {
        self.pulls.iter().any(|pull| !pull.has_ended)
    }

    pub(crate) fn begin(&mut self, now: u64, start: RequestStart<'_>) -> RequestSummary {
        let find = |fit| {
            self.pulls
                .iter()
                .position(|pull| pull.fit(now, &start) == fit)
        };
        let found = find(RequestFit::Expected).or_else(|| find(RequestFit::Possible));
        if found.is_none() {
            self.pulls.push_front(TrackedPull::new(now, &start));
        }
        self.pulls[found.unwrap_or(0)].begin_request(now, start.target)
    }

    /// Notes what a request has found. That precedes its end, which the client's next request may
    /// overtake.
    pub(crate) fn resolved(
        &mut self,
        pull: PullId,
        repository: &Repository,
        is_private: bool,
        manifest: Option<Arc<ManifestListing>>,
    ) {
        if let Some(pull) = self.find(pull) {
            pull.resolved(repository, is_private, manifest);
        }
    }

    /// Returns the bytes that the request adds to its pull.
    pub(crate) fn end(&mut self, now: u64, request: &RequestSummary) -> u64 {
        self.find(request.pull)
            .map_or(0, |pull| pull.end_request(now, request))
    }

    pub(crate) fn begin_unpack(&mut self, pull: PullId) {
        if let Some(pull) = self.find(pull) {
            pull.begin_unpack();
        }
    }

    /// `uncounted` is set if the number of layers that are left to containerd is unknown.
    pub(crate) fn end_unpack(
        &mut self,
        now: u64,
        pull: PullId,
        outcome: FastUnpack,
        uncounted: Option<UnpackObstacle>,
    ) {
        if let Some(pull) = self.find(pull) {
            pull.end_unpack(now, outcome, uncounted);
        }
    }

    /// Returns why the layer is left to containerd, unless it was counted already.
    pub(crate) fn containerd_fetches_layer(&mut self, pull: PullId) -> Option<UnpackObstacle> {
        self.find(pull)?.containerd_fetches_layer()
    }

    /// Forgets the oldest idle pull if there are too many, and returns it unless it had ended.
    pub(crate) fn evict(&mut self) -> Option<EndedPull> {
        if self.pulls.len() <= MAX_PULLS {
            return None;
        }
        let oldest = self.pulls.iter().rposition(TrackedPull::is_idle)?;
        self.pulls
            .remove(oldest)?
            .end_if_quiet(u64::MAX)
            .filter(EndedPull::is_recorded)
    }

    pub(crate) fn end_quiet_pulls(&mut self, now: u64) -> Vec<EndedPull> {
        let pulls = self.pulls.iter_mut().rev();
        let ended = pulls
            .filter_map(|pull| pull.end_if_quiet(now))
            .filter(EndedPull::is_recorded)
            .collect();
        self.pulls.retain(|pull| !pull.is_expired(now));
        ended
    }

    /// The oldest pulls that have not ended, with their `open` requests so far.
    pub(crate) fn running(&self, now: u64, open: &[RequestSummary]) -> Vec<PullRecord> {
        let running = self
            .pulls
            .iter()
            .rev()
            .filter_map(|pull| pull.running(now, open));
        running.take(MAX_RECORDS).collect()
    }

    /// Counts what the running pulls have sent since the last call. Also returns what each `open`
    /// request would add to its pull if it ended now.
    pub(crate) fn take_served(
        &mut self,
        now: u64,
        open: &[RequestSummary],
    ) -> (Vec<NewlyServed>, Vec<u64>) {
        let mut added = vec![0; open.len()];
        let pulls = self.pulls.iter_mut();
        let served = pulls.filter_map(|pull| pull.take_served(now, open, &mut added));
        (served.collect(), added)
    }

    fn find(&mut self, id: PullId) -> Option<&mut TrackedPull> {
        self.pulls.iter_mut().find(|pull| pull.id() == id)
    }
}

impl EndedPull {
    /// Clients look for signatures under tags such as `sha256-….sig`, which most images lack. Such
    /// a miss is no pull.
    fn is_recorded(&self) -> bool {
        let PullRecord {
            tag, digest, index, ..
        } = &self.record;
        digest.is_some()
            || index.is_some()
            || tag
                .as_ref()
                .is_none_or(|it| !it.as_str().starts_with("sha256-"))
    }
}

impl ManifestListing {
    pub(crate) fn new<'a>(
        digest: Digest,
        is_index: bool,
        entries: impl IntoIterator<Item = &'a Digest>,
    ) -> Self {
        let mut entries: Vec<_> = entries
            .into_iter()
            .take(MAX_BLOBS)
            .map(short_digest)
            .collect();
        entries.sort_unstable();
        Self {
            digest,
            is_index,
            entries,
        }
    }

    fn lists(&self, digest: &Digest) -> bool {
        self.entries.binary_search(&short_digest(digest)).is_ok()
    }
}

/// Enough to tell the layers of a pull apart. It folds all bytes, as keys of files begin alike.
fn short_digest(digest: &Digest) -> u64 {
    let (words, _) = digest.hash().as_chunks();
    words
        .iter()
        .fold(0, |short, word| short ^ u64::from_le_bytes(*word))
}
