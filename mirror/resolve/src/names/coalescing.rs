//! Decides which look-up a caller may share, so that a pull sees every push that has ended before it began.
//!
//! A look-up that began before the caller arrived may have missed a push. Its answer is used only
//!
//! - if it found content by digest, or a tag that `tag_ttl` lets nodes cache;
//! - or if it is overdue, and the caller's own is slow too. Otherwise no retry of a client would get an answer from a very slow registry.
//!
//! A node has one anonymous check of a name under way. At a slow registry it starts one every 1.5 seconds. With seeds, only the
//! owner sends these.

use std::hash::Hash;
use std::time::Duration;

use darner_mirror_upstream::RequestBudget;
use tokio::time::{Instant, sleep};

use super::answer::{LookupAnswer, PublicContent, RefusalKind};
use crate::flights::Flights;

/// How long a check waits for an earlier one of the same name.
pub(super) const UPSTREAM_PACING: Duration = Duration::from_millis(1500);
/// Look-ups on the way to the request wait only briefly, since the waits add up.
pub(super) const NODE_PACING: Duration = Duration::from_millis(25);

/// The answer for a caller that arrived at `since`. `run` is called if no flight will do. `may_be_old` says that an earlier
/// flight will, unless it finds the content missing or is overdue already.
pub(super) async fn join<K, F>(
    flights: &Flights<K, LookupAnswer>,
    (key, since): (K, Instant),
    (pacing, may_be_old): (Duration, bool),
    budget: &RequestBudget,
    run: impl FnOnce(RequestBudget) -> F,
) -> LookupAnswer
where
    K: Hash + Eq + Clone + Send + 'static,
    F: Future<Output = LookupAnswer> + Send + 'static,
{
    let earlier = flights.running_before(&key, since);
    let start = || flights.join((key, since), pacing, budget, run);
    let Some((_, earlier)) = earlier else {
        return start().await;
    };
    if may_be_old && !earlier.is_overdue() {
        let answer = earlier.clone().reporting_to(budget).await;
        let is_missing = match &answer {
            LookupAnswer::Refused(refusal) => refusal.kind == RefusalKind::NotFound,
            answer => matches!(answer, LookupAnswer::Removed(_)),
        };
        return if is_missing && !earlier.is_overdue() {
            start().await
        } else {
            answer
        };
    }
    let of_earlier = async {
        // The caller's own look-up is quick if an outage has just ended.
        sleep(UPSTREAM_PACING).await;
        match earlier.clone().await {
            _ if !earlier.is_overdue() => None,
            LookupAnswer::Found(found) if !may_be_old => Some(LookupAnswer::Found(PublicContent {
                stale: true,
                ..found
            })),
            LookupAnswer::Unavailable(_) => None,
            answer => Some(answer),
        }
    };
    tokio::select! {
        biased;
        answer = start() => answer,
        Some(answer) = of_earlier => answer,
    }
}
