//! Decides when a node stops waiting for the cluster and asks upstream itself: the last step of
//! look-ups, downloads and pass-throughs. Pure.
//!
//! | the node has | it |
//! |---|---|
//! | no sign of a reader or parent | reads upstream |
//! | a reader that receives bytes, however slowly, or waits for an operator's limit | waits |
//! | a reader that is alive and gets no bytes | probes the registry, and reads if only the probe is answered |
//!
//! A wait is no failure: on a full link, a second read of the same bytes only fills the link
//! further. Nodes that are in contact take each step in [`Turn`], so that the first one can read
//! for all. A download also complains to its scheduler, which usually replaces a slow reader long
//! before any of this applies.
//!
//! No scheduler can forbid or stop the last step, and no word of another node holds a client
//! forever:
//!
//! - A reader reports what it waits for and when it last got a byte. Nodes pass that on unchanged.
//! - Contact has failed after five seconds without a sign. The node then reads without a lease,
//!   until a parent offers those pieces.
//! - A probe requests one byte. The nodes send it one at a time, when the reader has had no byte
//!   for 15 s.
//!
//! A download outlasts a silent registry for four minutes. Its reader keeps the lease if the
//! download has begun, or if the registry responded to that node in the minute before. A definite
//! error ends the download, and so does a registry or storage that cannot be reached from the
//! start.

use std::time::Duration;

use darner_proto::amounts::WaitCause;
use darner_proto::peer::ReaderReport;
use darner_proto::timeouts;

/// New parents and leases delay the last step by this much at most, so that the client gets a byte
/// before its deadline.
const MAX_NEW_SOURCE_DELAY: Duration = Duration::from_secs(2);
/// The nodes before this one may have no client, so it waits for no more of them.
const MAX_EARLIER_NODES: u32 = 3;

/// How the cluster has lately done for one registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClusterCondition {
    #[default]
    Working,
    /// It has failed at look-ups, but not at content.
    Doubtful,
    /// It has failed, or none of the owners can be reached.
    Failing,
}

/// What a wait has found out about the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterFinding {
    Delivers,
    /// Upstream delivered what the node had waited for in vain.
    Fails,
}

/// A node's position in the content's rendezvous order, among itself and the mirrors that it is in
/// contact with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Turn {
    pub position: u32,
    pub nodes: u32,
}

impl Turn {
    pub const ALONE: Self = Self {
        position: 0,
        nodes: 1,
    };

    /// The time that the earlier nodes get to begin reading.
    pub fn delay(self) -> Duration {
        timeouts::EARLIER_NODE * self.position.min(MAX_EARLIER_NODES)
    }
}

/// What the waiting node is doing.
#[derive(Debug, Clone, Copy)]
pub struct WaitingNode {
    pub turn: Turn,
    /// Whether a scheduler gets its complaints.
    pub can_complain: bool,
    pub has_requests: bool,
    /// A read of this node has failed.
    pub has_read_failed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastStep {
    Wait,
    /// Request one byte from upstream, in place of an earlier probe.
    Probe,
    Read,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ProbeState {
    #[default]
    Idle,
    /// With the number of the turn.
    Sent(u128),
    AnsweredAt(Duration),
}

/// The evidence about the cluster, for one download or pass-through.
#[derive(Debug, Default)]
pub struct ClusterWait {
    pub condition: ClusterCondition,
    finding: Option<ClusterFinding>,
    started_at: Duration,
    /// The last sign of a reader or parent.
    contact_at: Duration,
    /// A new parent or lease gets time, because it may have just taken over from a dead node.
    source_added_at: Duration,
    /// When this node last received bytes.
    received_at: Duration,
    /// When another node last did, by its own account.
    heard_at: Option<Duration>,
    /// When an operator's limit, or this node's disk, was last the reason to wait.
    excused_at: Duration,
    has_piece_from_parent: bool,
    /// A parent has trusted pieces or is receiving some, so the cluster may only be slow.
    has_live_parent: bool,
    fell_back_at: Duration,
    /// The fallback in progress shows that the cluster fails, if it delivers.
    is_fallback_telling: bool,
    /// A fallback has ended on a parent's word, and no piece has followed.
    has_yielded: bool,
    probe: ProbeState,
}

// Evidence.
impl ClusterWait {
    pub fn new(now: Duration) -> Self {
        Self {
            started_at: now,
            contact_at: now,
            source_added_at: now,
            received_at: now,
            fell_back_at: now,
            ..Self::default()
        }
    }

    pub fn contact(&mut self, now: Duration) {
        self.contact_at = self.contact_at.max(now);
    }

    pub fn source_added(&mut self, now: Duration) {
        self.source_added_at = now;
    }

    /// This node has received bytes, or needs none at the moment.
    pub fn received(&mut self, now: Duration) {
        self.received_at = now;
        self.contact(now);
    }

    /// This node waits for its own limit or disk.
    pub fn excused(&mut self, now: Duration) {
        self.excused_at = now;
        self.contact(now);
    }

    pub fn reader_reported(&mut self, now: Duration, report: &ReaderReport) {
        match report.wait {
            Some((WaitCause::Limit, _)) => self.excused(now),
            Some(_) => self.contact(now),
            None => {}
        }
        if let Some(age) = report.last_byte {
            self.heard_at = self.heard_at.max(Some(now.saturating_sub(age)));
            self.has_live_parent = true;
        }
    }

    /// A parent has received more bytes.
    pub fn parent_progressed(&mut self, now: Duration) {
        self.heard_at = self.heard_at.max(Some(now));
        self.contact(now);
    }

    /// A parent has trusted pieces, or is receiving some.
    pub fn parent_is_live(&mut self) {
        self.has_live_parent = true;
    }

    /// A busy parent has the pieces and a slow uplink. That doubles the time until the probes.
    pub fn parent_is_busy(&mut self, now: Duration) {
        let credited = now.min(self.received_at + timeouts::SILENT_READER);
        self.heard_at = self.heard_at.max(Some(credited));
        self.contact(now);
    }

    /// With untrusted hashes, the piece may be from another node's fallback, and says nothing about
    /// the cluster.
    pub fn parent_delivered(&mut self, now: Duration, is_trusted: bool) {
        self.received(now);
        self.has_piece_from_parent = true;
        (self.is_fallback_telling, self.has_yielded) = (false, false);
        if is_trusted {
            self.finding = Some(ClusterFinding::Delivers);
        }
    }

    pub fn upstream_delivered(&mut self, now: Duration) {
        self.received(now);
        if std::mem::take(&mut self.is_fallback_telling) {
            self.finding = Some(ClusterFinding::Fails);
        }
    }

    /// Upstream fails for this node too, so the cluster is not at fault.
    pub fn read_failed(&mut self) {
        self.is_fallback_telling = false;
    }

    pub fn probe_answered(&mut self, now: Duration) {
        if self.is_probing() {
            self.probe = ProbeState::AnsweredAt(now);
        }
    }

    /// The node begins to read upstream without a lease.
    pub fn fell_back(&mut self, now: Duration, node: WaitingNode) {
        self.is_fallback_telling = Self::is_costly(now.saturating_sub(self.received_at))
            && !node.has_read_failed
            && !self.has_piece_from_parent;
        (self.fell_back_at, self.probe) = (now, ProbeState::Idle);
    }
}

// Decisions.
impl ClusterWait {
    /// How long the owners have for a look-up, before the registry is probed.
    pub fn head_start_of_owners(have_failed: bool) -> Duration {
        if have_failed {
            timeouts::FAILING_CLUSTER
        } else {
            timeouts::OWNER_LOOKUP
        }
    }

    /// Whether a wait in vain shows a failure of the cluster.
    pub fn is_costly(waited: Duration) -> bool {
        waited >= timeouts::COSTLY_WAIT
    }

    /// For a node whose client waits, and that does not read upstream. After [`LastStep::Read`] the
    /// caller calls [`ClusterWait::fell_back`].
    pub fn next_step(&mut self, now: Duration, node: WaitingNode) -> LastStep {
        if now >= self.contact_lost_at(node) {
            return LastStep::Read;
        }
        let turn = now.checked_sub(self.probes_begin_at(node));
        let turn = turn.map(|since| since.as_millis() / timeouts::PROBE_TURN.as_millis());
        let is_own = |turn| turn % u128::from(node.turn.nodes) == u128::from(node.turn.position);
        match (turn, self.probe) {
            (Some(_), ProbeState::AnsweredAt(at)) if now >= at + timeouts::AFTER_PROBE => {
                LastStep::Read
            }
            (Some(_), ProbeState::AnsweredAt(_)) => LastStep::Wait,
            (Some(turn), ProbeState::Sent(sent)) if sent == turn => LastStep::Wait,
            (Some(turn), _) if is_own(turn) => {
                self.probe = ProbeState::Sent(turn);
                LastStep::Probe
            }
            _ => {
                self.probe = ProbeState::Idle;
                LastStep::Wait
            }
        }
    }

    /// Whether the answer to the last probe is still of use.
    pub fn is_probing(&self) -> bool {
        matches!(self.probe, ProbeState::Sent(_))
    }

    pub fn contact_lost_at(&self, node: WaitingNode) -> Duration {
        let is_untried = !self.has_piece_from_parent && !node.has_read_failed;
        if self.condition == ClusterCondition::Failing && is_untried {
            return if self.has_live_parent || node.has_requests {
                self.contact_at + timeouts::PIECE_PROGRESS
            } else {
                self.started_at + timeouts::FAILING_CLUSTER
            };
        }
        let new_source = self
            .source_added_at
            .min(self.contact_at + MAX_NEW_SOURCE_DELAY);
        let since = self.contact_at.max(self.fell_back_at).max(new_source);
        since + timeouts::LOST_CONTACT + node.turn.delay()
    }

    /// Whether a lease holder has received bytes since this node fell back.
    pub fn has_reader_resumed(&self, now: Duration, report: &ReaderReport) -> bool {
        let last_byte = report.last_byte;
        last_byte.is_some_and(|age| now > self.fell_back_at + age)
    }

    /// Whether a fallback ends on a parent's word that the cluster delivers again. It does so once
    /// until a piece arrives, so that a lying parent cannot keep a client waiting.
    pub fn yields(&mut self, now: Duration) -> bool {
        if std::mem::replace(&mut self.has_yielded, true) {
            return false;
        }
        (self.is_fallback_telling, self.has_live_parent) = (false, true);
        self.contact(now);
        true
    }

    pub fn complains(&self, now: Duration) -> bool {
        now >= self.started_at + self.complaint_delay()
    }

    /// Whether no node has received a byte for as long as it takes to complain. A reader may be in
    /// contact all the same.
    pub fn has_stalled(&self, now: Duration) -> bool {
        now >= self.silent_since() + timeouts::COMPLAINT
    }

    pub fn without_contact_for(&self, now: Duration) -> Duration {
        now.saturating_sub(self.contact_at)
    }

    pub fn gives_up(&self, now: Duration, is_reading: bool) -> bool {
        now >= self.silent_since() + timeouts::SILENT_REGISTRY
            || now >= self.received_at + timeouts::EXCUSED_WAIT
            || !is_reading && self.without_contact_for(now) >= timeouts::NO_SOURCE
    }

    /// What the wait has found out since the last call.
    pub fn take_finding(&mut self) -> Option<ClusterFinding> {
        self.finding.take()
    }

    fn complaint_delay(&self) -> Duration {
        match self.condition {
            ClusterCondition::Working => timeouts::COMPLAINT,
            ClusterCondition::Doubtful | ClusterCondition::Failing => timeouts::FAILING_CLUSTER,
        }
    }

    fn silent_since(&self) -> Duration {
        let believed_until = self.received_at + timeouts::UNCONFIRMED_PROGRESS;
        let heard_at = self.heard_at.unwrap_or_default().min(believed_until);
        self.received_at.max(heard_at).max(self.excused_at)
    }

    /// No scheduler replaces the reader for a node that cannot complain, so that node does not wait
    /// as long for a first byte.
    fn probes_begin_at(&self, node: WaitingNode) -> Duration {
        let has_begun = self.heard_at.is_some() || self.has_piece_from_parent;
        let silence = if node.can_complain || has_begun {
            timeouts::SILENT_READER
        } else {
            self.complaint_delay()
        };
        self.silent_since().max(self.fell_back_at) + silence
    }
}

#[cfg(test)]
mod tests;
