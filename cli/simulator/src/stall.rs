//! Hosts that stand still for a time: their disk, or their whole process.

use std::time::Duration;

use darner_mirror_piece_planner::download::MAX_CLOCK_STEP;
use darner_proto::amounts::WaitCause;
use darner_proto::id::Role;

use crate::queue::{Time, nanos};
use crate::world::{SimEvent, World};

impl World {
    pub(crate) fn stall_disk(&mut self, host: u32, lasts: Duration) {
        let until = self.queue.now + nanos(lasts);
        let node = &mut self.nodes[host as usize];
        node.disk_stalled_until = node.disk_stalled_until.max(until);
        self.network.hold_downlink(host, until);
    }

    /// Tells the host's downloads what their transfers wait for, as the mirror's meters do.
    pub(crate) fn update_own_waits(&mut self, host: u32) {
        let node = &mut self.nodes[host as usize];
        let is_limited = node.host.role == Role::Seed && self.plan.seed_limit.is_some();
        let wait = if self.queue.now < node.disk_stalled_until {
            Some(WaitCause::Disk)
        } else {
            is_limited.then_some(WaitCause::Limit)
        };
        for download in node.downloads.values_mut() {
            download.task.set_own_wait(wait);
        }
    }

    pub(crate) fn freeze(&mut self, host: u32, lasts: Duration) {
        let until = self.queue.now + nanos(lasts);
        let contents = self.nodes[host as usize].downloads.keys();
        for content in contents.copied().collect::<Vec<_>>() {
            self.catch_up(host, content);
        }
        let node = &mut self.nodes[host as usize];
        node.frozen_until = until;
        for download in node.downloads.values_mut() {
            download.began += nanos(lasts.saturating_sub(MAX_CLOCK_STEP));
            download.frozen_until = until;
        }
        self.last_thaw = self.last_thaw.max(until);
        self.network.hold_uplink(host, until);
        self.network.hold_downlink(host, until);
    }

    /// Saves the look at a host, which is a cache miss, for nearly all events.
    pub(crate) fn is_any_frozen(&self) -> bool {
        self.queue.now < self.last_thaw
    }

    pub(crate) fn is_frozen(&self, host: u32) -> bool {
        self.queue.now < self.nodes[host as usize].frozen_until
    }

    pub(crate) fn is_running(&self, host: u32) -> bool {
        !self.is_gone(host) && !self.is_frozen(host)
    }

    /// When the process that handles `event` goes on, if it is frozen.
    pub(crate) fn thaw_for(&self, event: &SimEvent) -> Option<Time> {
        if !self.is_any_frozen() {
            return None;
        }
        let host = match event {
            SimEvent::Begin(host)
            | SimEvent::Tick(host)
            | SimEvent::Wake(host, _)
            | SimEvent::ClientRead(host, _)
            | SimEvent::OpenSession(host, _)
            | SimEvent::Input(host, _)
            | SimEvent::Subscribe { parent: host, .. }
            | SimEvent::Frame(host, _)
            | SimEvent::FrameArrived(host, ..)
            | SimEvent::Ended(host, ..)
            | SimEvent::UploadTimer(host)
            | SimEvent::ProbeAnswered(host, ..)
            | SimEvent::Restored(host, ..) => *host,
            SimEvent::RequestArrived(id) => self.exchanges.get(*id)?.parent?,
            SimEvent::Answered(id)
            | SimEvent::Refused(id, _)
            | SimEvent::Written(id, _)
            | SimEvent::ReadAnswered(id) => self.exchanges.get(*id)?.child,
            SimEvent::Link(_)
            | SimEvent::SchedulerTick(_)
            | SimEvent::SchedulerCatchUp(_)
            | SimEvent::ToScheduler(..)
            | SimEvent::FromScheduler(..)
            | SimEvent::Fault(_) => return None,
        };
        self.is_frozen(host)
            .then(|| self.nodes[host as usize].frozen_until)
    }
}
