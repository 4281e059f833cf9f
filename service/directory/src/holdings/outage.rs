//! Decides how much of the changes to the report for `darner images --outage` goes into one
//! message. Pure.

use std::sync::Arc;
use std::time::Duration;

use darner_proto_reports::outage::changes::OutageReportChanges;
use darner_proto_reports::outage::report::OutageReport;

/// It takes little more than a second at 100 kbit/s.
const FIRST_PART_BYTES: usize = 16 << 10;
const MAX_PART_BYTES: usize = 256 << 10;
/// After a faster response, the next message may be twice as large.
const FAST: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct OutageSender {
    /// What the manager has; `None` before the first message, which even an empty report needs.
    reported: Option<Arc<OutageReport>>,
    /// The report to which the last changes lead.
    sending: Arc<OutageReport>,
    /// The manager awaits a further part, even if nothing is left to change.
    has_more: bool,
    /// 0 for the first message, which has all images of containerd.
    part_bytes: usize,
}

impl OutageSender {
    pub(super) fn next_changes(&mut self, now: &Arc<OutageReport>) -> Option<OutageReportChanges> {
        self.sending = now.clone();
        if self.reported.as_ref() == Some(now) && !self.has_more {
            // Frees the equal copy of an earlier scan.
            self.reported = Some(now.clone());
            return None;
        }
        let reported = self.reported.clone().unwrap_or_default();
        Some(reported.changes_to(now, self.part_bytes))
    }

    /// The manager has taken the last message, which had these changes.
    pub(super) fn answered(&mut self, changes: OutageReportChanges, took: Duration) {
        self.has_more = changes.has_more;
        if changes.has_more {
            Arc::make_mut(self.reported.get_or_insert_default()).apply(changes);
            let factor = if took < FAST { 2 } else { 1 };
            self.part_bytes = (factor * self.part_bytes).clamp(FIRST_PART_BYTES, MAX_PART_BYTES);
        } else {
            self.reported = Some(self.sending.clone());
            // The link may be slow by the next change.
            self.part_bytes = FIRST_PART_BYTES;
        }
    }

    /// The last message has got no response.
    pub(super) fn failed(&mut self) {
        self.part_bytes = self.part_bytes.min(FIRST_PART_BYTES);
    }
}
