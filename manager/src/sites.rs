//! The sites that relays report to this manager. They are only in memory: relays repeat them, and
//! the others expire.

use std::collections::BTreeMap;
use std::sync::Arc;

use darner_api::sites::{SiteInfo, SiteSums};
use darner_proto::id::HostId;
use darner_proto::wire;
use darner_proto_reports::pulls::HOUR_MS;
use darner_proto_reports::sites::{MAX_REPORTED_SITES, MAX_SITES, REPEAT_INTERVAL, SiteFigures};
use parking_lot::Mutex;

use crate::sort;

/// A site may call several relays.
const MAX_ENTRIES: usize = 4 * MAX_SITES;
const EXPIRY_MS: u64 = 3 * 1000 * REPEAT_INTERVAL.as_secs();
/// A running site calls once an hour.
const HEARD_MS: u64 = 2 * HOUR_MS;
/// A refusal at night must still show in the morning.
const RECENT_REFUSAL_MS: u64 = 24 * HOUR_MS;

/// A site, and the relay that it has called. All relays that only have its key share the entry with
/// `None`.
type SiteAtRelay = (HostId, Option<HostId>);

/// Clones share the sites.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReportedSites(Arc<Mutex<BTreeMap<SiteAtRelay, ReportedSite>>>);

#[derive(Debug)]
struct ReportedSite {
    figures: SiteFigures,
    expires_ms: u64,
}

impl ReportedSites {
    pub(crate) fn report(&self, relay: &HostId, sites: &[wire::SiteFigures], now_ms: u64) {
        if sites.is_empty() {
            return;
        }
        let mut entries = self.0.lock();
        entries.retain(|_, it| it.expires_ms > now_ms);
        let expires_ms = now_ms + EXPIRY_MS;
        let sites = sites.iter().take(MAX_REPORTED_SITES);
        for (site, figures) in sites.filter_map(|it| SiteFigures::from_wire(it).ok()) {
            let key = (site, (figures.last_contact_ms > 0).then(|| relay.clone()));
            if entries.len() < MAX_ENTRIES || entries.contains_key(&key) {
                entries.insert(
                    key,
                    ReportedSite {
                        figures,
                        expires_ms,
                    },
                );
            }
        }
    }

    /// The sites by name, each summed over its relays.
    pub(crate) fn list(&self, now_ms: u64) -> Vec<SiteInfo> {
        let mut sites = BTreeMap::<HostId, SiteFigures>::new();
        for ((site, _), entry) in self.0.lock().iter() {
            if entry.expires_ms > now_ms {
                sites.entry(site.clone()).or_default().merge(&entry.figures);
            }
        }
        let infos = sites.into_iter().map(|(site, it)| SiteInfo {
            name: site.to_string(),
            last_contact_ms: (it.last_contact_ms > 0).then_some(it.last_contact_ms),
            sent_bytes: it.sent_bytes,
            saved_bytes: it.layer_bytes.saturating_sub(it.sent_bytes),
            refusals: it.refusals,
            last_refusal_ms: (it.refusals > 0).then_some(it.last_refusal_ms),
            last_refusal: (it.refusals > 0).then_some(it.last_refusal),
        });
        infos.collect()
    }

    pub(crate) fn sums(&self, now_ms: u64) -> SiteSums {
        let mut sums = SiteSums::default();
        for site in self.list(now_ms) {
            sums.count += 1;
            sums.heard += usize::from(is_within(site.last_contact_ms, HEARD_MS, now_ms));
            sums.sent_bytes = sums.sent_bytes.saturating_add(site.sent_bytes);
            sums.saved_bytes = sums.saved_bytes.saturating_add(site.saved_bytes);
        }
        sums
    }

    /// The sites with a refusal in the last 24 hours, the latest first.
    pub(crate) fn recently_refused(&self, now_ms: u64) -> Vec<SiteInfo> {
        let mut sites = self.list(now_ms);
        sites.retain(|it| is_within(it.last_refusal_ms, RECENT_REFUSAL_MS, now_ms));
        sort::by_key(&mut sites, |it| std::cmp::Reverse(it.last_refusal_ms));
        sites
    }
}

fn is_within(at_ms: Option<u64>, span_ms: u64, now_ms: u64) -> bool {
    at_ms.is_some_and(|at_ms| now_ms.saturating_sub(at_ms) < span_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(sites: &ReportedSites, relay: &str, count: u64, now_ms: u64) {
        let site = wire::SiteFigures {
            site: "shop".to_owned(),
            last_contact_ms: count,
            sent_bytes: count,
            layer_bytes: 10 * count,
            refusals: count,
            last_refusal_ms: count,
            last_refusal: relay.to_owned(),
        };
        sites.report(&relay.parse().unwrap(), &[site], now_ms);
    }

    #[test]
    fn a_site_counts_once_for_each_relay_until_it_expires() {
        let sites = ReportedSites::default();
        for (relay, count) in [("a", 2), ("a", 2), ("b", 1), ("idle", 0)] {
            report(&sites, relay, count, 0);
        }
        let expected = SiteSums {
            count: 1,
            heard: 1,
            sent_bytes: 3,
            saved_bytes: 27,
        };
        assert_eq!(sites.sums(5), expected);
        assert_eq!(
            sites.recently_refused(5)[0].last_refusal.as_deref(),
            Some("a")
        );
        assert!(sites.list(EXPIRY_MS).is_empty());
    }

    #[test]
    fn old_contacts_and_refusals_are_not_recent() {
        let (sites, now_ms) = (ReportedSites::default(), 25 * HOUR_MS);
        report(&sites, "a", 1, now_ms);
        let sums = sites.sums(now_ms);
        assert_eq!((sums.count, sums.heard), (1, 0));
        assert!(sites.recently_refused(now_ms).is_empty());
    }
}
