//! Keeps most holders on standby while two of them deliver.
//!
//! Each parent costs both nodes a TLS handshake, all of the content's hashes, and requests for
//! single pieces until it is timed. In most pulls all parents hold the whole content, and two fill
//! the receiver's link. Each node prefers other holders, and the same ones for all layers. At the
//! first sign that they lag, the download follows all its parents.

use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::id::{HostId, Role};
use darner_proto::rendezvous;
use darner_proto::scheduler::Parent;
use darner_proto::timeouts;

use super::link::ParentLink;
use super::{DownloadCore, PeerExchange};

const FIRST_HOLDERS: usize = 2;
/// The time to connect, which does not count against the holders' rate.
const START_TIME: Duration = Duration::from_millis(100);
/// In bytes per second.
const MIN_RATE: f64 = 25e6;
/// A longer download gains more from further parents than they cost.
const MAX_WAIT: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct StandbyParents {
    /// The scheduler's list, while some of it is on standby.
    all: Vec<Parent>,
    /// No parent is put on standby any more.
    is_over: bool,
    /// The only parent, as long as it delivers at any rate.
    preferred: Option<HostId>,
    /// How long the download has waited for its parents: in all, and since the last piece.
    waited: Duration,
    silence: Duration,
    ticked_at: Duration,
    pieces: u32,
    is_throttled: bool,
}

impl StandbyParents {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn piece_arrived(&mut self) {
        self.pieces += 1;
        self.silence = Duration::ZERO;
    }
}

impl PeerExchange {
    pub(in super::super) fn prefer(&mut self, parent: HostId) {
        self.standby.preferred = Some(parent);
    }

    pub(in super::super) fn parent_throttled(&mut self) {
        self.standby.is_throttled = true;
    }

    /// The parents to follow now, in the scheduler's order.
    pub(super) fn without_standby(
        &mut self,
        core: &DownloadCore,
        mut parents: Vec<Parent>,
    ) -> Vec<Parent> {
        let first = self.first_parents(core, &parents);
        if self.standby.is_empty() {
            self.standby.ticked_at = core.now;
        }
        let Some(first) = first else {
            self.standby.is_over |= !parents.is_empty();
            self.standby.all.clear();
            return parents;
        };
        self.standby.all = parents.clone();
        parents.retain(|parent| first.contains(&parent.host.id));
        parents
    }

    /// `None` if all are to be followed.
    fn first_parents(&self, core: &DownloadCore, parents: &[Parent]) -> Option<Vec<HostId>> {
        if self.standby.is_over || parents.iter().any(|parent| !parent.complete) {
            return None;
        }
        if let Some(preferred) = &self.standby.preferred {
            return Some(vec![preferred.clone()]);
        }
        let me = Digest::sha256(core.me.as_str().as_bytes());
        let mut hosts: Vec<_> = parents.iter().map(|parent| &parent.host).collect();
        hosts.sort_by_cached_key(|host| {
            let is_new = !self.links.contains_key(&host.id);
            (
                is_new,
                self.zone.is_far(host),
                host.role == Role::Seed,
                rendezvous::rank(&me, &host.id),
            )
        });
        (hosts.len() > FIRST_HOLDERS).then(|| {
            hosts[..FIRST_HOLDERS]
                .iter()
                .map(|host| host.id.clone())
                .collect()
        })
    }

    /// Follows the parents on standby if the others lag.
    pub(in super::super) fn watch_first_parents(&mut self, core: &mut DownloadCore) {
        if self.standby.is_empty() {
            return;
        }
        let standby = &mut self.standby;
        let passed = core
            .now
            .saturating_sub(std::mem::replace(&mut standby.ticked_at, core.now));
        if !core.is_window_full() && !core.demand.is_paused() {
            standby.waited += passed;
            standby.silence += passed;
        }
        if self.do_first_parents_lag(core) {
            self.standby.is_over = true;
            let all = std::mem::take(&mut self.standby.all);
            self.set_parents(core, all);
        }
    }

    fn do_first_parents_lag(&self, core: &DownloadCore) -> bool {
        let standby = &self.standby;
        let has_failed = |link: &ParentLink| !link.is_connected() || !link.is_reliable();
        if self.links.values().any(has_failed) {
            return true;
        }
        if standby.preferred.is_some() {
            let timeout = if self.links.is_empty() {
                MAX_WAIT
            } else {
                timeouts::OWNER_PROGRESS
            };
            return core.demand.need().is_awaited() || standby.silence >= timeout;
        }
        let is_useless = |link: &ParentLink| {
            link.busy_until > core.now || link.lacks_hashes() || !link.untrusted.is_empty()
        };
        let bytes = u64::from(standby.pieces) * core.geometry.piece_length();
        standby.is_throttled
            || standby.waited >= MAX_WAIT
            || (bytes as f64) < MIN_RATE * standby.waited.saturating_sub(START_TIME).as_secs_f64()
            || self.links.values().any(is_useless)
    }
}
