//! What other nodes say of a registry's wish to be left alone. It spares the registry a request that it
//! would refuse; whether it is true only the registry can say. So it is heeded for a moment, and for a
//! while after that nobody's word counts but the registry's own: nobody can keep this node from it.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Others are believed for so long at most.
const HEEDED_FOR: Duration = Duration::from_secs(5);
/// And then not for so long: the longest wait that a registry is granted.
const DEAF_FOR: Duration = Duration::from_secs(60);
/// Less than this is no news, but what is left of old news that has gone round.
const LEAST: Duration = Duration::from_secs(2);

/// Until when others are believed.
#[derive(Debug, Default)]
pub(super) struct Hearsay(Mutex<Option<Instant>>);

impl Hearsay {
    /// Another node says that the registry wants to be left alone for so long.
    pub(super) fn hear(&self, wait: Duration) {
        let now = Instant::now();
        let mut until = self.0.lock();
        let is_deaf = until.is_some_and(|until| now < until + DEAF_FOR);
        if wait >= LEAST && !is_deaf {
            *until = Some(now + wait.min(HEEDED_FOR));
        }
    }

    /// For how long the registry is left alone because of it.
    pub(super) fn left(&self) -> Duration {
        let until = *self.0.lock();
        until.map_or(Duration::ZERO, |until| {
            until.saturating_duration_since(Instant::now())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn nobody_keeps_a_node_from_a_registry_by_saying_so_again_and_again() {
        let hearsay = Hearsay::default();
        let mut quiet = 0;
        for _ in 0..650 {
            hearsay.hear(Duration::from_secs(60));
            quiet += u32::from(hearsay.left() > Duration::ZERO);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(quiet, 50);
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_left_of_old_news_is_none() {
        let hearsay = Hearsay::default();
        hearsay.hear(Duration::from_millis(1900));
        assert_eq!(hearsay.left(), Duration::ZERO);
        hearsay.hear(Duration::from_secs(3));
        assert_eq!(hearsay.left(), Duration::from_secs(3));
        hearsay.hear(Duration::from_secs(60));
        assert_eq!(hearsay.left(), Duration::from_secs(3));
    }
}
