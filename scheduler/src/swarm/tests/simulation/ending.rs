//! Liveness: once faults stop, every node gets all pieces that are held or readable, and no state
//! is left behind.

use super::*;

/// One round of transfers takes this long, and moves so many pieces to each node.
const ROUND: Duration = TICK;
const PIECES_PER_ROUND: usize = 12;
const ROUNDS_PER_HEARTBEAT: u32 = 10;
/// The deadline for a run. The longest waits are lease expiry (four seconds) and backoff between
/// readers (four seconds, four times).
const RUN_DEADLINE: Duration = Duration::from_secs(60);
/// Long enough for the cached "no source" and finished searches to expire.
const CACHE_EXPIRY: Duration = Duration::from_secs(3);

impl World {
    /// A world without false reports. Nodes still join, leave, return leases and lose them.
    fn honest(seed: u64) -> Self {
        Self {
            honest: true,
            ..Self::new(seed)
        }
    }

    /// Runs without faults until the deadline. Returns the downloads that are still unfinished.
    fn finish(&mut self) -> Vec<(SessionId, TaskId)> {
        let end = self.now + RUN_DEADLINE;
        for session in self.sessions.keys().copied().collect::<Vec<_>>() {
            let keys = Vec::new();
            let listed = NodeMessage::Inventory { keys, listed: true };
            self.apply_unchecked(SchedulerEvent::Message(session, listed));
        }
        while self.now < end && !(self.held.is_empty() && self.leases.is_empty()) {
            self.round();
        }
        self.held.keys().copied().collect()
    }

    fn round(&mut self) {
        self.now += ROUND;
        self.rounds += 1;
        if self.rounds.is_multiple_of(ROUNDS_PER_HEARTBEAT) {
            for session in self.sessions.keys().copied().collect::<Vec<_>>() {
                self.apply_unchecked(SchedulerEvent::Message(session, NodeMessage::Heartbeat));
            }
        }
        self.apply_unchecked(SchedulerEvent::Tick);
        self.join_leased_tasks();
        let mut taking_part: Vec<_> = self.held.keys().copied().collect();
        taking_part.sort_unstable();
        for (session, task) in taking_part {
            let gained = self.transfers(session, task);
            self.report_gained(session, task, gained);
        }
        self.leave_failed();
        self.check();
    }

    /// Nodes join the tasks for which they got a lease.
    fn join_leased_tasks(&mut self) {
        let mut leased: Vec<_> = self.leases.keys().copied().collect();
        leased.sort_unstable();
        for key in leased {
            if !self.held.contains_key(&key) && self.leases.contains_key(&key) {
                let (session, task) = key;
                if self.complete.contains(&key) {
                    self.leases.remove(&key);
                    continue;
                }
                self.held.insert(key, PieceSet::empty(PIECES));
                let join = self.joining(session, task);
                self.apply_unchecked(SchedulerEvent::Message(session, join));
            }
        }
    }

    /// What comes to a node within a round: from upstream under its lease, and from its parents.
    fn transfers(&self, session: SessionId, task: TaskId) -> PieceSet {
        let mut offered = PieceSet::empty(PIECES);
        if let Some(lease) = self.leases.get(&(session, task)) {
            offered.union(&lease.ranges);
        }
        let parents = self.parents.get(&(session, task));
        for parent in parents.into_iter().flatten() {
            let Some(parent) = self.swarm.hosts.session_of(parent) else {
                continue;
            };
            if self.complete.contains(&(parent, task)) {
                offered.union(&PieceSet::full(PIECES));
            } else if let Some(held) = self.held.get(&(parent, task)) {
                offered.union(held);
            }
        }
        if let Some(mine) = self.held.get(&(session, task)) {
            offered.subtract(mine);
        }
        let mut gained = PieceSet::empty(PIECES);
        for index in offered.iter().take(PIECES_PER_ROUND) {
            gained.insert(index);
        }
        gained
    }

    fn report_gained(&mut self, session: SessionId, task: TaskId, gained: PieceSet) {
        let Some(held) = self.held.get_mut(&(session, task)) else {
            return;
        };
        held.union(&gained);
        let whole = held.is_full();
        let progress = Progress {
            task,
            gained: gained.runs(),
            upstream_bytes: 0,
            upstream_ranges: None,
            queued: false,
            wait: None,
            is_complaint: false,
            window: None,
            stuck_at: None,
        };
        self.apply_unchecked(SchedulerEvent::Message(
            session,
            NodeMessage::Progress(progress),
        ));
        if whole {
            let leave = self.leaving(session, task, Outcome::Complete);
            self.apply_unchecked(SchedulerEvent::Message(session, leave));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    #[test]
    fn every_download_ends_and_no_state_is_left(seed in any::<u64>()) {
        let mut world = World::honest(seed);
        for _ in 0..SHORT_RUN_STEPS {
            world.step();
            world.leave_failed();
        }
        let unfinished = world.finish();
        prop_assert!(unfinished.is_empty(), "{unfinished:?} are unfinished at {:?}", world.now);
        world.now += CACHE_EXPIRY;
        world.apply_unchecked(SchedulerEvent::Tick);
        world.apply_unchecked(SchedulerEvent::Tick);
        prop_assert!(world.swarm.tasks.is_empty(), "unused tasks remain");
        prop_assert_eq!(world.swarm.totals().leases, 0);
    }
}

/// Guards the test above: most participants must complete rather than fail.
#[test]
fn most_downloads_complete() {
    let (mut got, mut failed) = (0, 0);
    for seed in 0..200 {
        let mut world = World::honest(seed);
        for _ in 0..SHORT_RUN_STEPS {
            world.step();
            world.leave_failed();
        }
        let before = world.complete.len();
        let unfinished = world.held.len();
        world.finish();
        let complete = world.complete.len() - before;
        got += complete;
        failed += unfinished.saturating_sub(complete);
    }
    assert!(
        got > 200 && got > 4 * failed,
        "{got} got it, {failed} did not"
    );
}
