//! Decides when a download ends because it is no longer wanted. Pure.
//!
//! A download usually goes on when its client leaves, since the next pull will need the content.
//! Two kinds end early, and keep their pieces on disk:
//!
//! - One whose pre-pull was cancelled. The nodes of a job download from each other, so a child node
//!   does not keep it running. A seed waits a moment for its child nodes to stop, since one that is
//!   still downloading would start the seed's download again.
//! - One that a seed runs only for children on which no client has waited, once those have left. A
//!   child may get its cancellation much later than the seed.

use std::time::Duration;

/// In this time the next order for the same content can take a cancelled download over.
const AFTER_CANCEL: Duration = Duration::from_millis(500);
/// In this time the children of a seed have usually got the same cancellation.
const CHILDREN_GO_FIRST: Duration = Duration::from_secs(3);
/// In this time the first child finds a seed that has got a lease.
const WITHOUT_CHILDREN: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum DownloadPurpose {
    #[default]
    Store,
    Children,
    Cancelled,
}

#[derive(Debug, Default)]
pub(crate) struct DownloadInterest {
    purpose: DownloadPurpose,
    /// The clients, orders and other tasks of this node that follow the download.
    pub(crate) followers: usize,
    unwanted_since: Option<Duration>,
}

impl DownloadInterest {
    pub(crate) fn cancel(&mut self) {
        self.purpose = DownloadPurpose::Cancelled;
    }

    pub(crate) fn keep_only_for_children(&mut self) {
        self.purpose = DownloadPurpose::Children;
    }

    /// Called at each tick. `is_awaited` says that a client waits, here or at a child. Only a seed
    /// passes `has_children`.
    pub(crate) fn has_ended(
        &mut self,
        now: Duration,
        is_awaited: bool,
        has_children: bool,
    ) -> bool {
        if is_awaited && self.purpose == DownloadPurpose::Children {
            self.purpose = DownloadPurpose::Store;
        }
        let delay = match self.purpose {
            _ if is_awaited || self.followers > 0 => None,
            DownloadPurpose::Store => None,
            DownloadPurpose::Children => (!has_children).then_some(WITHOUT_CHILDREN),
            DownloadPurpose::Cancelled if has_children => Some(CHILDREN_GO_FIRST),
            DownloadPurpose::Cancelled => Some(AFTER_CANCEL),
        };
        self.unwanted_since = delay.map(|_| self.unwanted_since.unwrap_or(now));
        let due = self.unwanted_since.zip(delay);
        due.is_some_and(|(since, delay)| now >= since + delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first of these seconds at which the download ends. Each has its followers, and whether
    /// it is awaited and has children.
    fn end(purpose: DownloadPurpose, seconds: &[(usize, bool, bool)]) -> Option<u64> {
        let mut interest = DownloadInterest {
            purpose,
            ..DownloadInterest::default()
        };
        let mut ticks = (0..).zip(seconds);
        let last = ticks.find(|&(second, &(followers, is_awaited, has_children))| {
            interest.followers = followers;
            interest.has_ended(Duration::from_secs(second), is_awaited, has_children)
        });
        last.map(|(second, _)| second)
    }

    const ALONE: (usize, bool, bool) = (0, false, false);
    const FOLLOWED: (usize, bool, bool) = (1, false, false);
    const CHILD: (usize, bool, bool) = (0, false, true);
    const WAITING_CHILD: (usize, bool, bool) = (0, true, true);

    #[test]
    fn a_cancelled_download_lasts_only_for_clients_and_other_orders() {
        assert_eq!(end(DownloadPurpose::Store, &[ALONE; 9]), None);
        let seconds = [
            FOLLOWED,
            FOLLOWED,
            WAITING_CHILD,
            WAITING_CHILD,
            ALONE,
            ALONE,
        ];
        assert_eq!(end(DownloadPurpose::Cancelled, &seconds), Some(5));
        assert_eq!(
            end(DownloadPurpose::Cancelled, &[CHILD, CHILD, ALONE]),
            Some(2)
        );
        assert_eq!(end(DownloadPurpose::Cancelled, &[CHILD; 9]), Some(3));
    }

    #[test]
    fn a_seed_stops_after_its_children_unless_a_client_has_waited() {
        let after = |first| [ALONE, first, CHILD, CHILD, ALONE, ALONE, ALONE];
        assert_eq!(end(DownloadPurpose::Children, &after(CHILD)), Some(6));
        assert_eq!(end(DownloadPurpose::Children, &after(WAITING_CHILD)), None);
    }
}
