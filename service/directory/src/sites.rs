//! Divides a relay's sites among its reports to the manager.

use std::collections::BTreeMap;
use std::fmt;

use darner_proto::id::HostId;
use darner_proto::wire;
use darner_proto_reports::sites::{MAX_REPORTED_SITES, REPEAT_INTERVAL, SiteFigures};
use tokio::time::Instant;

/// The relay's side of the reports.
pub trait SitesSource: fmt::Debug + Send + Sync {
    fn sites(&self) -> BTreeMap<HostId, SiteFigures>;
}

/// Sends the sites that have changed, and all of them after each [`REPEAT_INTERVAL`]. Pure.
#[derive(Debug, Default)]
pub(super) struct SiteReports {
    known: BTreeMap<HostId, SiteFigures>,
    unsent: Vec<wire::SiteFigures>,
    repeat_at: Option<Instant>,
}

impl SiteReports {
    /// The sites for one report.
    pub(super) fn take(
        &mut self,
        source: &dyn SitesSource,
        now: Instant,
    ) -> Vec<wire::SiteFigures> {
        if self.unsent.is_empty() {
            if self.repeat_at.is_none_or(|at| at <= now) {
                self.known.clear();
                self.repeat_at = Some(now + REPEAT_INTERVAL);
            }
            let sites = source.sites();
            for (site, figures) in &sites {
                if self.known.get(site) != Some(figures) {
                    self.unsent.push(figures.to_wire(site));
                }
            }
            self.known = sites;
        }
        let rest = self.unsent.len().saturating_sub(MAX_REPORTED_SITES);
        self.unsent.split_off(rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl SitesSource for BTreeMap<HostId, SiteFigures> {
        fn sites(&self) -> BTreeMap<HostId, SiteFigures> {
            self.clone()
        }
    }

    #[test]
    fn sites_are_sent_in_parts_then_on_a_change_and_after_the_interval() {
        let mut sites = BTreeMap::<HostId, SiteFigures>::new();
        for number in 0..2000 {
            sites.insert(
                format!("shop-{number}").parse().unwrap(),
                SiteFigures::default(),
            );
        }
        let (mut reports, now) = (SiteReports::default(), Instant::now());
        for expected in [500, 500, 500, 500, 0] {
            assert_eq!(reports.take(&sites, now).len(), expected);
        }
        sites.values_mut().next().unwrap().sent_bytes = 1;
        assert_eq!(reports.take(&sites, now).len(), 1);
        assert_eq!(reports.take(&sites, now + REPEAT_INTERVAL).len(), 500);
    }
}
