//! Decides how much of the report for `darner images --outage` goes into one message. Pure.
//!
//! A manager gets the changes, in parts. A manager up to 0.5.0 takes only whole reports, and waits five seconds for each.
//! If the link is too slow for that, it gets as many repositories as arrive in time.

use std::sync::Arc;
use std::time::Duration;

use darner_proto::outage::changes::OutageReportChanges;
use darner_proto::outage::report::{MAX_REPORT_BYTES, OutageReport};

/// It takes little more than a second at 100 kbit/s.
const FIRST_PART_BYTES: usize = 16 << 10;
const MAX_PART_BYTES: usize = 256 << 10;
/// After a faster response, the next message may be twice as large.
const FAST: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct OutageSender {
    /// What the manager has.
    reported: Option<Arc<OutageReport>>,
    /// The node's report of which the manager has all that it can get.
    settled: Option<Arc<OutageReport>>,
    sending: Option<OutageInFlight>,
    part_bytes: usize,
    whole_bytes: usize,
}

#[derive(Debug)]
struct OutageInFlight {
    now: Arc<OutageReport>,
    /// What fits of `now`; `None` if changes are sent.
    whole: Option<Arc<OutageReport>>,
}

impl Default for OutageSender {
    fn default() -> Self {
        Self {
            reported: None,
            settled: None,
            sending: None,
            part_bytes: FIRST_PART_BYTES,
            whole_bytes: MAX_REPORT_BYTES,
        }
    }
}

impl OutageSender {
    pub(super) fn next_changes(&mut self, now: &Arc<OutageReport>) -> Option<OutageReportChanges> {
        self.sending = None;
        if self.is_settled(now) {
            return None;
        }
        let reported = self.reported.clone().unwrap_or_default();
        self.sending = Some(OutageInFlight {
            now: now.clone(),
            whole: None,
        });
        Some(reported.changes_to(now, self.part_bytes))
    }

    /// Unless it `may_be_large`, a report that exceeds a first part waits for a later message.
    pub(super) fn next_whole(
        &mut self,
        now: &Arc<OutageReport>,
        may_be_large: bool,
    ) -> Option<Arc<OutageReport>> {
        self.sending = None;
        if self.is_settled(now) {
            return None;
        }
        let (bytes, mut whole) = (now.bytes(), now.clone());
        if bytes > FIRST_PART_BYTES && !may_be_large {
            return None;
        }
        if bytes > self.whole_bytes {
            Arc::make_mut(&mut whole).fit(self.whole_bytes);
        }
        self.sending = Some(OutageInFlight {
            now: now.clone(),
            whole: Some(whole.clone()),
        });
        Some(whole)
    }

    /// The manager has taken the last message, which had these changes.
    pub(super) fn answered(&mut self, changes: Option<OutageReportChanges>, took: Duration) {
        let Some(OutageInFlight { now, whole }) = self.sending.take() else {
            return;
        };
        match (whole, changes) {
            (Some(whole), _) => {
                let is_cut = !Arc::ptr_eq(&whole, &now);
                if is_cut && took < FAST {
                    (self.whole_bytes, self.settled) = (2 * self.whole_bytes, None);
                } else {
                    self.settled = Some(now);
                }
                self.reported = Some(whole);
            }
            (None, Some(changes)) if changes.has_more => {
                Arc::make_mut(self.reported.get_or_insert_default()).apply(changes);
                self.settled = None;
                if took < FAST {
                    self.part_bytes = MAX_PART_BYTES.min(2 * self.part_bytes);
                }
            }
            (None, _) => {
                (self.reported, self.settled) = (Some(now.clone()), Some(now));
                // The link may be slow by the next change.
                self.part_bytes = FIRST_PART_BYTES;
            }
        }
    }

    /// The last message has got no response.
    pub(super) fn failed(&mut self) {
        self.part_bytes = FIRST_PART_BYTES;
        if let Some(whole) = self.sending.take().and_then(|it| it.whole) {
            self.whole_bytes = FIRST_PART_BYTES.max(whole.bytes() / 4);
        }
    }

    fn is_settled(&mut self, now: &Arc<OutageReport>) -> bool {
        let is_settled = self.settled.as_ref() == Some(now);
        if is_settled && self.reported == self.settled {
            // Frees the equal copy of an earlier scan.
            (self.reported, self.settled) = (Some(now.clone()), Some(now.clone()));
        }
        is_settled
    }
}
