//! Divides a download's time by what it waits for. Pure; times are in microseconds.
//!
//! A node whose parents have nothing new waits for whatever the node that reads upstream waits for.
//! That node's report travels in availability frames. It may arrive only with the first piece, so
//! time is booked when a wait ends.

use darner_mirror_piece_planner::download::DownloadActivity;
use darner_proto::amounts::{WaitCause, WaitTimes};
use darner_proto::timeouts;

use super::micros;

/// A reader reports its longest wait of about this much time.
const RECENT: u64 = 1_000_000;

/// What is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bottleneck {
    Registry,
    /// With its name for operators.
    Limit(&'static str),
    /// A relay makes and sends a patch.
    Patch,
    Peer,
    Disk,
    Client,
}

impl Bottleneck {
    pub const DOWNLOAD_LIMIT: Self =
        Self::Limit("the download limit in this node's settings or rules");
    pub(crate) const UPSTREAM_LIMIT: Self =
        Self::Limit("the upstream limit in this node's settings or rules");
    pub(crate) const JOB_LIMIT: Self = Self::Limit("the preheat's bandwidth limit");
    pub(crate) const CONNECTION_LIMIT: Self =
        Self::Limit("max_connections in this node's settings or rules");
    pub const REQUEST_LIMIT: Self = Self::Limit("[registry] max_requests");
    pub(crate) const NODE_RATE_LIMIT: Self = Self::Limit("the registry's rate limit for this node");
    pub(crate) const CLIENT_RATE_LIMIT: Self =
        Self::Limit("the registry's rate limit for the client's account");

    const READER_RATE_LIMIT: Self =
        Self::Limit("the registry's rate limit for the node that reads it");
    const UPLOAD_LIMIT: Self = Self::Limit("the upload limit in a parent's settings or rules");
    const READER_LIMIT: Self = Self::Limit(
        "a limit in the settings or rules of the node that reads the registry, or its relay",
    );
    const PRIORITY: Self = Self::Limit("the priority of clients over background work");

    /// With the name of the limit, if it is one.
    fn cause(self) -> (WaitCause, &'static str) {
        match self {
            Self::Registry => (WaitCause::Registry, ""),
            Self::Limit(name) => (WaitCause::Limit, name),
            // Another reader would wait for the same patch, so schedulers must not try one.
            Self::Patch => (WaitCause::Limit, "the speed of the relay's patch"),
            Self::Peer => (WaitCause::Peer, ""),
            Self::Disk => (WaitCause::Disk, ""),
            Self::Client => (WaitCause::Client, ""),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NamedWaits {
    pub times: WaitTimes,
    /// The limit that has most of the time for limits, if one has, and its lead over the others.
    pub limit: (&'static str, u64),
}

impl NamedWaits {
    pub fn book(&mut self, bottleneck: Bottleneck, time: u64) {
        let (cause, limit) = bottleneck.cause();
        self.add(WaitTimes::of(cause, time), limit);
    }

    pub fn add(&mut self, times: WaitTimes, limit: &'static str) {
        self.times += times;
        // Boyer and Moore's majority vote.
        self.limit = match self.limit {
            (leader, lead) if leader == limit => (leader, lead + times.limit),
            (leader, lead) if lead >= times.limit => (leader, lead - times.limit),
            (_, lead) => (limit, times.limit - lead),
        };
    }
}

#[derive(Debug, Default)]
pub(super) struct DownloadClock {
    activity: DownloadActivity,
    /// What single transfers wait for on this node. That outranks the activity.
    blockers: Vec<Bottleneck>,
    pub(super) is_parent_throttled: bool,
    /// Whether the last limit that a reader met was the registry's.
    pub(super) is_rate_limited: bool,
    /// The newest report of a node that reads upstream, which may be this one, and its time.
    reader: Option<(WaitCause, u64)>,
    booked: NamedWaits,
    recent: WaitTimes,
    booked_until: u64,
}

impl DownloadClock {
    #[cfg(test)]
    fn new(now: u64) -> Self {
        Self {
            booked_until: now,
            ..Self::default()
        }
    }

    pub(super) fn activity(&self) -> DownloadActivity {
        self.activity
    }

    pub(super) fn set_activity(&mut self, now: u64, activity: DownloadActivity) {
        self.book(now);
        // What it waited for as a child says nothing about its reads.
        if activity.is_reader() && !self.activity.is_reader() {
            self.recent = WaitTimes::default();
        }
        self.activity = activity;
    }

    pub(super) fn block(&mut self, now: u64, blocker: Bottleneck) {
        self.book(now);
        self.blockers.push(blocker);
        if blocker.cause().0 == WaitCause::Limit {
            self.is_rate_limited =
                [Bottleneck::NODE_RATE_LIMIT, Bottleneck::CLIENT_RATE_LIMIT].contains(&blocker);
        }
    }

    pub(super) fn unblock(&mut self, now: u64, blocker: Bottleneck) {
        self.book(now);
        if let Some(at) = self.blockers.iter().position(|other| *other == blocker) {
            self.blockers.remove(at);
        }
    }

    /// Takes a parent's report of what a reader waited for `age` ago.
    pub(super) fn reader_waited(&mut self, now: u64, cause: WaitCause, age: u64) {
        let at = now.saturating_sub(age);
        // A report from before the present wait does not explain it: the parent may have hung
        // since.
        if at < self.booked_until {
            self.book(now);
        }
        if self.reader.is_none_or(|(_, newest)| newest < at) {
            self.reader = Some((cause, at));
            self.book(now);
        }
    }

    /// The report for children, and its age.
    pub(super) fn report(&mut self, now: u64) -> Option<(WaitCause, u64)> {
        if self.activity.is_reader() {
            self.book(now);
        }
        self.fresh_report(now)
    }

    /// What this node's own transfers wait for. A reader's waits alternate quickly, so the longest
    /// of late counts.
    pub(super) fn own_wait(&mut self, now: u64) -> Option<WaitCause> {
        if self.activity.is_reader() {
            return self.report(now).map(|(cause, _)| cause);
        }
        self.blockers.first().map(|blocker| blocker.cause().0)
    }

    pub(super) fn waits(&self, now: u64) -> NamedWaits {
        let mut waits = self.booked;
        waits.book(self.bottleneck(now), now.saturating_sub(self.booked_until));
        waits
    }

    fn fresh_report(&self, now: u64) -> Option<(WaitCause, u64)> {
        let report = self
            .reader
            .map(|(cause, at)| (cause, now.saturating_sub(at)));
        report.filter(|(_, age)| *age < micros(timeouts::READER_REPORT_LIFETIME))
    }

    fn bottleneck(&self, now: u64) -> Bottleneck {
        let of_activity = match self.activity {
            DownloadActivity::Starved => match self.fresh_report(now) {
                Some((WaitCause::Registry, _)) => Bottleneck::Registry,
                Some((WaitCause::Limit, _)) if self.is_rate_limited => {
                    Bottleneck::READER_RATE_LIMIT
                }
                Some((WaitCause::Limit, _)) => Bottleneck::READER_LIMIT,
                _ => Bottleneck::Peer,
            },
            DownloadActivity::Fetching if self.is_parent_throttled => Bottleneck::UPLOAD_LIMIT,
            DownloadActivity::Fetching | DownloadActivity::AwaitingChildren => Bottleneck::Peer,
            DownloadActivity::ReadingUpstream => Bottleneck::Registry,
            DownloadActivity::Paused | DownloadActivity::ReadPaused => Bottleneck::PRIORITY,
            DownloadActivity::Restoring | DownloadActivity::Verifying => Bottleneck::Disk,
        };
        self.blockers.first().copied().unwrap_or(of_activity)
    }

    fn book(&mut self, now: u64) {
        let waits = self.waits(now);
        self.recent += waits.times.since(&self.booked.times);
        (self.booked, self.booked_until) = (waits, now.max(self.booked_until));
        if self.recent.total() > 2 * RECENT {
            self.recent = self.recent.scaled_to(RECENT);
        }
        if self.activity.is_reader() {
            self.reader = self.recent.largest().map(|cause| (cause, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_starved_child_waits_for_what_the_reader_waits_for() {
        let (mut reader, mut child) = (DownloadClock::new(0), DownloadClock::new(0));
        reader.set_activity(0, DownloadActivity::ReadingUpstream);
        let mut send_frame = |reader: &mut DownloadClock, now| {
            let (cause, age) = reader.report(now).unwrap();
            child.reader_waited(now, cause, age);
        };
        send_frame(&mut reader, 100);
        reader.block(100, Bottleneck::UPSTREAM_LIMIT);
        reader.unblock(390, Bottleneck::UPSTREAM_LIMIT);
        send_frame(&mut reader, 400);
        child.set_activity(400, DownloadActivity::Fetching);
        child.block(450, Bottleneck::Disk);
        let times = child.waits(470).times;
        assert_eq!(
            [times.registry, times.limit, times.peer, times.disk],
            [100, 300, 50, 20]
        );
    }

    #[test]
    fn a_reader_that_falls_silent_is_a_slow_peer() {
        let mut child = DownloadClock::new(0);
        child.reader_waited(10, WaitCause::Registry, 0);
        assert_eq!(child.report(5_000_010), None);
        assert_eq!(child.waits(5_000_010).times.peer, 5_000_000);
    }

    #[test]
    fn a_report_from_before_a_wait_does_not_explain_it() {
        let mut child = DownloadClock::new(100);
        child.reader_waited(3100, WaitCause::Registry, 3050);
        assert_eq!(child.waits(3100).times.peer, 3000);
    }

    #[test]
    fn the_limit_with_most_of_the_time_is_named() {
        let mut waits = NamedWaits::default();
        for (name, time) in [("a", 2), ("b", 9), ("c", 3)] {
            waits.book(Bottleneck::Limit(name), time);
            waits.book(Bottleneck::Disk, 100);
        }
        assert_eq!(waits.limit.0, "b");
    }
}
