//! Decides which look-up a caller may share, so that a pull sees every push that has ended before it began.
//!
//! A look-up that began before the caller arrived may have missed a push. Its answer is used only
//!
//! - if it found content by digest, or a tag that `tag_ttl` lets nodes cache;
//! - or if the registry is so slow that a stale answer is due. Otherwise no retry of a client would get an answer.
//!
//! A node has one anonymous check of a name under way, and two at a slow registry. With seeds, only the owner sends
//! these.

use darner_proto::timeouts;
use std::hash::Hash;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::Instant;

use super::answer::{LookupAnswer, PublicContent, RefusalKind};
use crate::content::flights::{FlightPacing, Flights};

/// One request per name is under way, and two at a slow registry. A registry that answers within three seconds thus
/// answers every caller within [`timeouts::SLOW_REGISTRY`].
pub(super) const UPSTREAM_PACING: FlightPacing = FlightPacing {
    max_wait: Duration::from_millis(1500),
    max_running: 2,
};
/// Look-ups on the way to the request wait only briefly, since the waits add up.
pub(super) const NODE_PACING: FlightPacing = FlightPacing {
    max_wait: Duration::from_millis(25),
    max_running: 256,
};

/// Which answers of a flight that began before a caller arrived are good for that caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EarlierAnswers {
    None,
    /// Those of a registry that is so slow that a stale answer is due.
    Overdue,
    /// Also all but "not found".
    UnlessMissing,
}

/// The answer for a caller that arrived at `since`. `run` is called if no flight will do.
pub(super) async fn join<K, F>(
    flights: &Flights<K, LookupAnswer>,
    (key, since): (K, Instant),
    (pacing, accepted): (FlightPacing, EarlierAnswers),
    run: impl FnOnce() -> F,
) -> LookupAnswer
where
    K: Hash + Eq + Clone + Send + 'static,
    F: Future<Output = LookupAnswer> + Send + 'static,
{
    let earlier = flights.running_before(&key, since);
    let start = || flights.join(key, since, pacing, run());
    let Some((began, earlier)) = earlier.filter(|_| accepted != EarlierAnswers::None) else {
        return start().await;
    };
    let is_overdue = || began.elapsed() >= timeouts::SLOW_REGISTRY;
    if accepted == EarlierAnswers::UnlessMissing {
        let answer = earlier.await;
        let is_missing = match &answer {
            LookupAnswer::Refused(refusal) => refusal.kind == RefusalKind::NotFound,
            answer => matches!(answer, LookupAnswer::Removed(_)),
        };
        return if is_missing && !is_overdue() {
            start().await
        } else {
            answer
        };
    }
    let overdue = earlier.map(|answer| match answer {
        LookupAnswer::Found(found) if is_overdue() => Some(LookupAnswer::Found(PublicContent {
            stale: true,
            ..found
        })),
        LookupAnswer::Unavailable(_) => None,
        answer => is_overdue().then_some(answer),
    });
    tokio::select! {
        biased;
        answer = start() => answer,
        Some(answer) = overdue => answer,
    }
}
