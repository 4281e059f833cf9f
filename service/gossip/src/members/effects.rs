//! What `foca` and [`super::SwimMembers`] want done after an event: packets, timers and changes of
//! the membership.

use std::time::Duration;

use bytes::Bytes;
use foca::{Notification, Timer};

use crate::node::GossipNode;

/// A timer. Timers for the same time keep the order in which they were set.
pub(super) struct ScheduledTimer {
    pub(super) at: Duration,
    pub(super) number: u64,
    pub(super) timer_kind: TimerKind,
}

pub(super) enum TimerKind {
    /// A timer of `foca`.
    Protocol(Timer<GossipNode>),
    /// A suspect of this incarnation had its time to refute. `foca` has a timer for this only where
    /// the suspicion arose.
    RefutationOver(GossipNode, u16),
    /// The extra time of such a suspect is over.
    ExtraTimeOver(GossipNode, u16),
    Heartbeat,
    /// Request the member list of another member.
    Sync,
}

#[derive(Default)]
pub(super) struct Effects {
    pub(super) sends: Vec<(GossipNode, Bytes)>,
    /// Packets that must not be redirected along the ring.
    pub(super) direct: Vec<(GossipNode, Bytes)>,
    pub(super) timers: Vec<(Duration, TimerKind)>,
    pub(super) changed: Vec<MemberChange>,
    pub(super) rejoined: bool,
}

pub(super) enum MemberChange {
    Up(GossipNode),
    Down(GossipNode),
    /// It has a new generation, and the same state as before.
    Renewed(GossipNode),
}

impl foca::Runtime<GossipNode> for &mut Effects {
    fn notify(&mut self, notification: Notification<'_, GossipNode>) {
        match notification {
            Notification::MemberUp(node) => self.changed.push(MemberChange::Up(node.clone())),
            Notification::MemberDown(node) => self.changed.push(MemberChange::Down(node.clone())),
            Notification::Rename(_, node) => self.changed.push(MemberChange::Renewed(node.clone())),
            Notification::Rejoin(_) => self.rejoined = true,
            Notification::Active | Notification::Idle | Notification::Defunct => {}
        }
    }

    fn send_to(&mut self, to: GossipNode, data: &[u8]) {
        self.sends.push((to, Bytes::copy_from_slice(data)));
    }

    fn submit_after(&mut self, timer: Timer<GossipNode>, after: Duration) {
        self.timers.push((after, TimerKind::Protocol(timer)));
    }
}

impl PartialEq for ScheduledTimer {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for ScheduledTimer {}

impl PartialOrd for ScheduledTimer {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledTimer {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}
