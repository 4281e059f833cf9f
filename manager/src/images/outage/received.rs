//! Keeps one node's report for the forecast, which arrives whole or as changes. Pure.

use std::sync::Arc;

use darner_proto_reports::holdings::MAX_RUNTIME_IMAGES;
use darner_proto_reports::outage::changes::OutageReportChanges;
use darner_proto_reports::outage::report::{MAX_REPORT_BYTES, OutageReport};

use super::KeptReport;
use crate::images::shared_entries::SharedEntries;

/// A node keeps to [`MAX_REPORT_BYTES`]. The rest is for the time between two parts.
const MAX_BYTES: usize = 2 * MAX_REPORT_BYTES;

#[derive(Debug, Default)]
pub(crate) struct ReceivedOutageReport {
    report: Option<Arc<KeptReport>>,
    /// The first report has further parts.
    is_arriving: bool,
    /// The bytes that changes have added since the report was last measured.
    added_bytes: usize,
}

impl ReceivedOutageReport {
    pub(crate) fn whole(&self) -> Option<Arc<KeptReport>> {
        self.report.clone().filter(|_| !self.is_arriving)
    }

    pub(crate) fn is_arriving(&self) -> bool {
        self.is_arriving
    }

    /// Returns false if the changes have made the report larger than a node's can be.
    pub(crate) fn update(
        &mut self,
        whole: Option<Arc<OutageReport>>,
        changes: Option<OutageReportChanges>,
        shared: &mut SharedEntries,
    ) -> bool {
        if let Some(whole) = whole {
            let kept = KeptReport::new(Arc::unwrap_or_clone(whole), shared);
            (self.report, self.is_arriving) = (Some(Arc::new(kept)), false);
        }
        let Some(changes) = changes else { return true };
        self.is_arriving = changes.has_more && (self.is_arriving || self.report.is_none());
        self.added_bytes += changes.added.bytes();
        let report = Arc::make_mut(self.report.get_or_insert_default());
        report.apply(changes, shared);
        if report.head.unnamed.len() > MAX_RUNTIME_IMAGES {
            return false;
        }
        if self.added_bytes <= MAX_REPORT_BYTES {
            return true;
        }
        self.added_bytes = 0;
        report.unpack().bytes() <= MAX_BYTES
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::oci::ImageName;
    use darner_proto_reports::outage::report::{RepositoryStanding, StandingKind};

    use super::*;

    fn part(first: usize, count: usize, has_more: bool) -> Option<OutageReportChanges> {
        let standing = |number| {
            let name: ImageName = format!("r.test/{number:0200}:v1").parse().unwrap();
            RepositoryStanding::new(name.repository, StandingKind::Public)
        };
        Some(OutageReportChanges {
            added: OutageReport {
                repositories: (first..first + count).map(standing).collect(),
                ..OutageReport::default()
            },
            has_more,
            ..OutageReportChanges::default()
        })
    }

    #[test]
    fn only_the_first_report_is_hidden_until_its_last_part() {
        let mut received = ReceivedOutageReport::default();
        for (number, (has_more, expected)) in [
            (true, None),
            (true, None),
            (false, Some(3)),
            (true, Some(4)),
        ]
        .into_iter()
        .enumerate()
        {
            assert!(received.update(
                None,
                part(number, 1, has_more),
                &mut SharedEntries::default()
            ));
            assert_eq!(received.whole().map(|it| it.repositories.len()), expected);
        }
    }

    #[test]
    fn changes_may_repeat_for_ever_but_not_grow_a_report_without_bound() {
        let mut received = ReceivedOutageReport::default();
        assert!((0..6).all(|_| received.update(
            None,
            part(0, 5000, false),
            &mut SharedEntries::default()
        )));
        assert!(!(1..7).all(|round| received.update(
            None,
            part(round * 5000, 5000, false),
            &mut SharedEntries::default()
        )));
    }
}
