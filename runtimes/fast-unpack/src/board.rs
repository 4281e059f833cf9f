//! Decides which images are unpacked at once, and whether a layer is unpacked by its job, another
//! job or containerd. Pure.
//!
//! From containerd 2.1 all pulls share a few download slots, and each delayed config holds one. So
//! there is one *place* fewer than there are slots. An image that finds no place may hold the last
//! slot for a short time, in two cases:
//!
//! - It is much larger than a running image. It then starts at once, and the smaller one has that
//!   time to finish.
//! - It shares layers with a running image. It then waits for them, since containerd would unpack
//!   them a second time.
//!
//! A job *claims* the layers that it unpacks. It loses a claim when containerd begins the same
//! layer for another pull.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Duration;

use darner_proto::digest::Digest;
use tokio::time::Instant;

/// Bounds threads and memory where containerd's slots do not.
pub const MAX_PLACES: usize = 8;
/// An image displaces one that is smaller by this factor.
const DISPLACEMENT_FACTOR: u64 = 2;
/// How long the last slot may be held for a job that has received less than half of its bytes, and
/// for one that has more.
const SHORT_GRACE: Duration = Duration::from_secs(2);
const LONG_GRACE: Duration = Duration::from_secs(20);
const MAX_LEFT_IMAGES: usize = 32;

pub(crate) type JobId = u64;

#[derive(Debug, Clone, Copy)]
pub(crate) struct MissingLayer {
    pub(crate) chain_id: Digest,
    /// Compressed.
    pub(crate) size: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    Start,
    /// The job is to apply again soon.
    Wait,
    NoPlace,
    /// containerd is unpacking all of these layers for another pull.
    NothingToDo,
}

/// The jobs of one namespace of containerd.
#[derive(Debug, Default)]
pub(crate) struct JobBoard {
    jobs: BTreeMap<JobId, BoardEntry>,
    /// The missing layers of the latest images that were left to containerd. Its API shows only the
    /// layer that it is at.
    left: VecDeque<Vec<Digest>>,
}

#[derive(Debug)]
struct BoardEntry {
    state: JobState,
    missing: Vec<Digest>,
    claims: HashSet<Digest>,
    /// Of the layers that were missing at the start.
    size: u64,
    is_half_done: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JobState {
    Waiting { since: Instant },
    Running,
    Displaced { since: Instant },
}

impl JobBoard {
    /// `layers` begins with the lowest. `extractions` are the layers that containerd is at.
    pub(crate) fn apply(
        &mut self,
        now: Instant,
        id: JobId,
        layers: &[MissingLayer],
        extractions: &HashSet<Digest>,
        download_slots: usize,
    ) -> Admission {
        let since = match self.jobs.remove(&id).map(|it| it.state) {
            Some(JobState::Waiting { since }) => since,
            _ => now,
        };
        let missing = Vec::from_iter(layers.iter().map(|it| it.chain_id));
        self.left.retain(|earlier| earlier.last() != missing.last());
        let of_containerd = self.layers_of_containerd(extractions);
        let wanted = Vec::from_iter(
            layers
                .iter()
                .filter(|it| !of_containerd.contains(&it.chain_id)),
        );
        let own = Vec::from_iter(
            wanted
                .iter()
                .copied()
                .filter(|it| !self.is_claimed(it.chain_id)),
        );
        let owners = self
            .jobs
            .values()
            .filter(|job| wanted.iter().any(|it| job.claims.contains(&it.chain_id)));
        let grace = owners.map(BoardEntry::grace).min();
        let admission = if wanted.is_empty() {
            Admission::NothingToDo
        } else if self.take_place(now, total_size(own.iter().copied()), download_slots) {
            Admission::Start
        } else if grace.is_some_and(|grace| now < since + grace) {
            Admission::Wait
        } else {
            Admission::NoPlace
        };
        let (state, claims) = match admission {
            Admission::Start => (
                JobState::Running,
                own.iter().map(|it| it.chain_id).collect(),
            ),
            _ => (JobState::Waiting { since }, HashSet::new()),
        };
        let entry = BoardEntry {
            state,
            missing,
            claims,
            size: total_size(layers),
            is_half_done: false,
        };
        self.jobs.insert(id, entry);
        admission
    }

    /// Revokes the claims on these layers, and on those that the same pulls will unpack next.
    pub(crate) fn containerd_unpacks(&mut self, extractions: &HashSet<Digest>) {
        let layers = self.layers_of_containerd(extractions);
        for job in self.jobs.values_mut() {
            job.claims.retain(|it| !layers.contains(it));
        }
    }

    pub(crate) fn snapshot_exists(&mut self, id: JobId, chain_id: Digest) {
        if let Some(job) = self.jobs.get_mut(&id) {
            job.missing.retain(|it| *it != chain_id);
            job.claims.remove(&chain_id);
        }
    }

    pub(crate) fn half_done(&mut self, id: JobId) {
        self.jobs
            .entry(id)
            .and_modify(|job| job.is_half_done = true);
    }

    /// Leaves the job's missing layers to containerd.
    pub(crate) fn end(&mut self, id: JobId) {
        let Some(ended) = self.jobs.remove(&id) else {
            return;
        };
        let displaced = self
            .jobs
            .values_mut()
            .filter(|job| matches!(job.state, JobState::Displaced { .. }));
        if let Some(job) = displaced
            .max_by_key(|job| job.size)
            .filter(|_| ended.state == JobState::Running)
        {
            job.state = JobState::Running;
        }
        if !ended.missing.is_empty() {
            self.left.push_front(ended.missing);
            self.left.truncate(MAX_LEFT_IMAGES);
        }
    }

    pub(crate) fn must_yield(&self, now: Instant, id: JobId) -> bool {
        self.jobs.get(&id).is_some_and(
            |job| matches!(job.state, JobState::Displaced { since } if now >= since + job.grace()),
        )
    }

    pub(crate) fn has_claim(&self, id: JobId, chain_id: Digest) -> bool {
        self.jobs
            .get(&id)
            .is_some_and(|job| job.claims.contains(&chain_id))
    }

    pub(crate) fn is_claimed(&self, chain_id: Digest) -> bool {
        self.jobs.values().any(|job| job.claims.contains(&chain_id))
    }

    /// Whether another pull needs a layer that this job has staged.
    pub(crate) fn is_awaited(&self, id: JobId, chain_id: Digest) -> bool {
        !self.has_claim(id, chain_id)
            || self
                .jobs
                .iter()
                .any(|(other, job)| *other != id && job.missing.contains(&chain_id))
    }

    fn take_place(&mut self, now: Instant, size: u64, download_slots: usize) -> bool {
        let running = Vec::from_iter(
            self.jobs
                .values_mut()
                .filter(|job| job.state == JobState::Running),
        );
        if running.len() < download_slots.saturating_sub(1).min(MAX_PLACES) {
            return true;
        }
        let smallest = running.into_iter().min_by_key(|job| job.size);
        let Some(displaced) = smallest.filter(|job| job.size <= size / DISPLACEMENT_FACTOR) else {
            return false;
        };
        displaced.state = JobState::Displaced { since: now };
        true
    }

    fn layers_of_containerd(&self, extractions: &HashSet<Digest>) -> HashSet<Digest> {
        let next = self
            .left
            .iter()
            .flat_map(|image| image.iter().skip_while(|it| !extractions.contains(it)));
        extractions.iter().chain(next).copied().collect()
    }
}

impl BoardEntry {
    fn grace(&self) -> Duration {
        if self.is_half_done {
            LONG_GRACE
        } else {
            SHORT_GRACE
        }
    }
}

fn total_size<'a>(layers: impl IntoIterator<Item = &'a MissingLayer>) -> u64 {
    layers
        .into_iter()
        .map(|it| it.size)
        .fold(0, u64::saturating_add)
}
