//! Decides which look-up a caller may share, so that a pull sees every push that has ended before
//! it began.
//!
//! A look-up that began before the caller arrived may have missed a push. Its answer is used only
//! for content by digest, or for a tag that `tag_ttl` lets nodes cache, and only if it has not
//! found the name missing.
//!
//! A node has one anonymous check of a name under way. At a slow registry it starts one every 1.5
//! seconds. With seeds, only the owner sends these.

use std::hash::Hash;
use std::time::Duration;

use darner_proto::timeouts;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::answer::LookupAnswer;
use crate::flights::Flights;

/// How long a check waits for an earlier one of the same name.
pub(super) const UPSTREAM_PACING: Duration = Duration::from_millis(1500);
/// Look-ups on the way to the request wait only briefly, since the waits add up.
pub(super) const NODE_PACING: Duration = Duration::from_millis(25);

/// The answer for a caller that arrived at `since`. `lookup` runs if no flight will do, and
/// `may_be_old` says that an earlier one may.
pub(super) async fn join<K: Hash + Eq + Clone + Send + 'static>(
    flights: &Flights<K, LookupAnswer>,
    (key, since): (K, Instant),
    (pacing, may_be_old): (Duration, bool),
    lookup: BoxFuture<'static, LookupAnswer>,
) -> LookupAnswer {
    // An older one may wait on a connection that an outage has left behind.
    let earlier = flights
        .running_before(&key, since)
        .filter(|(began, _)| may_be_old && began.elapsed() < timeouts::SLOW_REGISTRY);
    if let Some((_, earlier)) = earlier {
        let answer = earlier.await;
        if !answer.is_missing() {
            return answer;
        }
    }
    flights.join(key, Some(since), pacing, lookup).await
}
