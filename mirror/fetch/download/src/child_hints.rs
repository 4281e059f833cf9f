//! Deduplicates the hints that a download gets from children. Each availability stream gives one
//! when it opens, sends a frame or closes; passed on unfiltered, they are up to a third of a
//! download's events.

use std::time::Duration;

use darner_mirror_piece_planner::download::DownloadEvent;
use tokio::time::Instant;

/// Streams repeat their demand every second, and a download remembers it for two.
const RENEW_WANTED_AFTER: Duration = Duration::from_millis(250);

/// The hints that a download has received.
#[derive(Debug, Default)]
pub(crate) struct ChildHints {
    wanted_at: Option<Instant>,
    has_children: bool,
}

impl ChildHints {
    /// Whether `hint` must be passed on. If so, it counts as received.
    pub(crate) fn admit(&mut self, now: Instant, hint: &DownloadEvent) -> bool {
        match *hint {
            DownloadEvent::Wanted => {
                if (self.wanted_at).is_some_and(|at| now < at + RENEW_WANTED_AFTER) {
                    return false;
                }
                self.wanted_at = Some(now);
                true
            }
            DownloadEvent::Followed { has_children } => {
                std::mem::replace(&mut self.has_children, has_children) != has_children
            }
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demand_is_renewed_however_often_children_repeat_it() {
        let (mut hints, start) = (ChildHints::default(), Instant::now());
        let admitted = (0..700)
            .filter(|ms| hints.admit(start + Duration::from_millis(*ms), &DownloadEvent::Wanted));
        assert_eq!(admitted.collect::<Vec<_>>(), [0, 250, 500]);
    }

    #[test]
    fn only_the_first_and_the_last_child_are_news() {
        let (mut hints, now) = (ChildHints::default(), Instant::now());
        let admitted = [true, true, true, false, true]
            .map(|has_children| hints.admit(now, &DownloadEvent::Followed { has_children }));
        assert_eq!(admitted, [true, false, false, true, true]);
    }
}
