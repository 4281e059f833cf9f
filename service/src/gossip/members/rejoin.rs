//! A new generation of this process, after others considered it down or its clock was ahead.

use std::time::Duration;

use super::effects::{Effects, MemberChange, TimerKind};
use super::heartbeat::{HEARTBEAT, SYNC};
use super::timing::foca;
use super::{SwimMembers, millis};

impl SwimMembers {
    /// Whether a generation is known that lies in the future: the clock was ahead when this process
    /// heard of it, and has been set right. Other members refuse that generation, and none that starts
    /// now would replace it here.
    pub(super) fn knows_future_generation(&self, now: Duration) -> bool {
        let others = self.foca.iter_membership_state().map(|one| one.id());
        let mut all = others.chain([self.foca.identity()]);
        all.any(|one| !self.is_plausible_generation(now, one.member.generation))
    }

    /// Starts a new generation after others considered this process down, mostly because it was cut off
    /// from them. What it believed about them in that time is dropped.
    pub(super) fn rejoin(&mut self, now: Duration, effects: &mut Effects) {
        let me = self.foca.identity();
        let before = Some(me.member.generation);
        let before = before.filter(|before| self.is_plausible_generation(now, *before));
        // Not just the next generation: others may know a later one, if the clock was behind.
        let now_ms = self.epoch.saturating_add(millis(now));
        let me = me.with_generation(now_ms.max(before.unwrap_or(0)));
        let others = self.foca.iter_membership_state().map(|one| one.id());
        let others = others.filter(|one| {
            one.member.details.is_some() && self.is_plausible_generation(now, one.member.generation)
        });
        let others: Vec<_> = others.cloned().collect();
        self.timers.clear();
        effects.timers.clear();
        self.sync_interval = SYNC.0;
        effects
            .timers
            .extend([(HEARTBEAT, TimerKind::Heartbeat), (SYNC.0, TimerKind::Sync)]);
        self.foca = foca(&me, me.member.generation ^ me.rank, &self.live);
        let others = others.into_iter().map(foca::Member::alive);
        let _ = self.foca.apply_many(others, false, &mut *effects);
        let _ = self.foca.gossip(&mut *effects);
        self.ring.clear();
        let lives = self.foca.iter_members().map(|one| one.id());
        let lives = lives.chain([&me]).cloned();
        effects.changed = lives.map(MemberChange::Up).collect();
    }
}
