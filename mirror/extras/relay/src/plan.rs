//! Decides where one download of a site reads. Pure.
//!
//! A site pays for bytes, so it takes a patch however fast its link is. It goes on to the whole
//! blob, or to the registry, only on evidence, and never back. A cut link is no evidence against
//! the relay, since the registry does not answer then either.
//!
//! After a damaged patch or a lost base, the rest of the blob comes whole from the relay. So it
//! does if the relay is busy for 45 seconds, or up to three minutes for gigabytes. The registry is
//! read at once after a refusal, and after 30 seconds of failures.

use std::time::Duration;

use darner_mirror_download::source::ReadRoute;
use darner_mirror_limits::relay::{FAILING_FOR, MAX_PATCH_WAIT, MIN_PATCH_WAIT};
use tokio::time::Instant;

/// The relay may have to fetch and index all layers first. The wait for it grows by a second for
/// each of these many bytes.
const PREPARED_PER_SECOND: u64 = 16 << 20;
/// A segment begins anew after each cut, whereas a whole blob resumes at the exact byte.
const MAX_CUTS_IN_SEGMENT: u32 = 3;
/// A slower answer of the registry may have waited for the link to return.
const PROMPT_ANSWER: Duration = Duration::from_secs(10);

/// All evidence is of the time since the relay last delivered bytes of the blob.
#[derive(Debug, Default)]
pub(crate) struct RelayPlan {
    source: ReadRoute,
    waited_for_patch: Duration,
    cuts_in_segment: u32,
    registry_answers_since: Option<Instant>,
    has_given_up: bool,
}

impl RelayPlan {
    pub(crate) fn source(&self) -> ReadRoute {
        self.source
    }

    pub(crate) fn fall_back_to(&mut self, source: ReadRoute) {
        self.source = self.source.max(source);
    }

    pub(crate) fn delivered(&mut self) {
        *self = Self {
            source: self.source,
            ..Self::default()
        };
    }

    /// The relay has no segment yet. `bytes` are those of the blob and its base.
    pub(crate) fn patch_is_late(&mut self, waited: Duration, bytes: u64) {
        self.waited_for_patch += waited;
        self.registry_answers_since = None;
        let limit = MIN_PATCH_WAIT + Duration::from_secs(bytes / PREPARED_PER_SECOND);
        if self.waited_for_patch >= limit.min(MAX_PATCH_WAIT) {
            self.fall_back_to(ReadRoute::Whole);
        }
    }

    pub(crate) fn segment_was_cut(&mut self) {
        self.cuts_in_segment += 1;
        self.registry_answers_since = None;
        if self.cuts_in_segment >= MAX_CUTS_IN_SEGMENT {
            self.fall_back_to(ReadRoute::Whole);
        }
    }

    /// A request has failed, and the registry was tried right after it. Returns whether to give the
    /// relay up.
    pub(crate) fn failed(
        &mut self,
        failed_at: Instant,
        registry_answered_at: Option<Instant>,
    ) -> bool {
        self.registry_answers_since = registry_answered_at.map(|at| {
            let earlier = self
                .registry_answers_since
                .filter(|_| at < failed_at + PROMPT_ANSWER);
            earlier.unwrap_or(at)
        });
        self.registry_answers_since
            .is_some_and(|since| failed_at >= since + FAILING_FOR)
    }

    /// The node bypasses the relay. One that answers pings and still fails this blob is not tried a
    /// third time.
    pub(crate) fn gave_up(&mut self) {
        if std::mem::replace(&mut self.has_given_up, true) {
            self.fall_back_to(ReadRoute::Registry);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_late_patch_is_given_up_before_a_runtime_gives_up() {
        for (bytes, expected) in [(1 << 20, 45), (1 << 30, 109), (u64::MAX, 180)] {
            let mut plan = RelayPlan::default();
            plan.patch_is_late(40 * SECOND, bytes);
            plan.delivered();
            let waited = (1..1000).find(|_| {
                plan.patch_is_late(SECOND, bytes);
                plan.source() == ReadRoute::Whole
            });
            assert_eq!(waited, Some(expected));
        }
    }

    #[test]
    fn a_download_that_makes_no_progress_moves_on() {
        let mut plan = RelayPlan::default();
        for _ in 0..5 {
            plan.delivered();
            plan.segment_was_cut();
            plan.segment_was_cut();
            plan.gave_up();
        }
        assert_eq!(plan.source(), ReadRoute::Patch);
        plan.segment_was_cut();
        assert_eq!(plan.source(), ReadRoute::Whole);
        plan.gave_up();
        plan.fall_back_to(ReadRoute::Whole);
        assert_eq!(plan.source(), ReadRoute::Registry);
    }

    proptest! {
        /// While the link is cut, a request to the registry fails or hangs until the link is back.
        #[test]
        fn only_a_relay_that_fails_on_a_working_link_is_given_up(
            cut_at in 0..20_u32,
            cut_for in 30..240_u32,
            attempt_takes in 1..15_u32,
            hangs: bool,
        ) {
            let (mut plan, start, mut now) = (RelayPlan::default(), Instant::now(), 0);
            let back_at = cut_at + cut_for;
            loop {
                now += attempt_takes;
                let is_cut = (cut_at..back_at).contains(&now);
                let answered = if is_cut { hangs.then_some(back_at) } else { Some(now) };
                if plan.failed(start + now * SECOND, answered.map(|at| start + at * SECOND)) {
                    break;
                }
                now = answered.unwrap_or(now);
                prop_assert!(now < back_at + 30 + attempt_takes);
            }
            prop_assert!(now >= back_at + 30);
        }
    }
}
