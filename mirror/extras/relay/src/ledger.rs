//! Counts what a relay has sent and refused to each site, for the metrics and the manager. All of
//! it is in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use darner_mirror_records::PullRecorder;
use darner_proto::id::HostId;
use darner_proto::name::Repository;
use darner_proto_reports::sites::{MAX_SITES, SiteFigures};
use darner_service::clock::now_ms;
use darner_service::metrics::MetricsRegistry;
use darner_service_directory::Directory;
use darner_service_directory::sites::SitesSource;
use darner_service_identity::relay::RelayKeys;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

type SiteTable = BTreeMap<HostId, SiteFigures>;

/// Clones share the counters.
#[derive(Debug, Clone)]
pub struct SiteLedger {
    keys: RelayKeys,
    pulls: PullRecorder,
    /// The sites that have called.
    heard: Arc<Mutex<SiteTable>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SiteLabels {
    site: String,
}

darner_service::metrics! {
    #[derive(Debug)]
    struct SiteMetrics {
        last_contact: Family<SiteLabels, Gauge> = (
            "site_last_contact_timestamp_seconds",
            "Unix time of a site's last contact with this relay; 0 if it has a key and has not called"
        ),
        sent_bytes: Family<SiteLabels, Counter> = (
            "site_sent_bytes",
            "Bytes of patches and whole layers that this relay sent to a site"
        ),
        layer_bytes: Family<SiteLabels, Counter> = (
            "site_layer_bytes",
            "Bytes of layers that a site got from this relay; less the sent bytes, what patches saved"
        ),
        refusals: Family<SiteLabels, Counter> = ("site_refusals", "Requests of a site that this relay refused"),
    }
}

impl SiteLedger {
    pub fn new(
        keys: RelayKeys,
        pulls: PullRecorder,
        directory: &Directory,
        metrics: &MetricsRegistry,
    ) -> Self {
        let ledger = Self {
            keys,
            pulls,
            heard: Arc::default(),
        };
        directory.pulls().take_sites_from(ledger.clone());
        let (series, scraped) = (SiteMetrics::registered(metrics), ledger.clone());
        metrics.before_each_scrape(move || series.set(&scraped.sites()));
        ledger
    }

    pub(crate) fn contact(&self, site: &HostId) {
        self.count(site, SiteFigures::default());
    }

    /// Counts `on_link` bytes that gave the site `of_layer` bytes of a layer.
    pub fn sent(
        &self,
        site: &HostId,
        (repository, is_private): (&Repository, bool),
        on_link: u64,
        of_layer: u64,
    ) {
        self.pulls.served_to_site(repository, is_private, of_layer);
        let sent = SiteFigures {
            sent_bytes: on_link,
            layer_bytes: of_layer,
            ..SiteFigures::default()
        };
        self.count(site, sent);
    }

    /// `why` includes the remedy. It must name no repository, since viewers read it.
    pub(crate) fn refused(&self, site: &HostId, why: String) {
        let refusal = SiteFigures {
            refusals: 1,
            last_refusal_ms: now_ms(),
            last_refusal: why,
            ..SiteFigures::default()
        };
        self.count(site, refusal);
    }

    fn count(&self, site: &HostId, mut more: SiteFigures) {
        more.last_contact_ms = now_ms();
        add(&mut self.heard.lock(), site, &more);
    }
}

impl SitesSource for SiteLedger {
    /// Includes the sites that have a key and have not called.
    fn sites(&self) -> SiteTable {
        let mut sites = self.heard.lock().clone();
        for site in self.keys.names() {
            add(&mut sites, &site, &SiteFigures::default());
        }
        sites
    }
}

fn add(sites: &mut SiteTable, site: &HostId, more: &SiteFigures) {
    if sites.len() < MAX_SITES || sites.contains_key(site) {
        sites.entry(site.clone()).or_default().merge(more);
    }
}

impl SiteMetrics {
    fn set(&self, sites: &SiteTable) {
        self.last_contact.clear();
        self.sent_bytes.clear();
        self.layer_bytes.clear();
        self.refusals.clear();
        for (site, figures) in sites {
            let labels = SiteLabels {
                site: site.to_string(),
            };
            let seconds = (figures.last_contact_ms / 1000) as i64;
            self.last_contact.get_or_create(&labels).set(seconds);
            // Several seeds may have the keys while only one gets the requests.
            if seconds > 0 {
                self.sent_bytes
                    .get_or_create(&labels)
                    .inc_by(figures.sent_bytes);
                self.layer_bytes
                    .get_or_create(&labels)
                    .inc_by(figures.layer_bytes);
                self.refusals
                    .get_or_create(&labels)
                    .inc_by(figures.refusals);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shop(number: usize) -> HostId {
        format!("shop-{number}").parse().unwrap()
    }

    fn patch() -> SiteFigures {
        SiteFigures {
            last_contact_ms: 7000,
            sent_bytes: 2,
            layer_bytes: 100,
            ..SiteFigures::default()
        }
    }

    #[test]
    fn a_full_table_still_counts_for_its_sites() {
        let mut sites = SiteTable::new();
        for number in (0..=MAX_SITES).chain([0]) {
            add(&mut sites, &shop(number), &patch());
        }
        assert_eq!(sites.len(), MAX_SITES);
        assert_eq!(sites[&shop(0)].layer_bytes, 200);
    }

    #[test]
    fn each_scrape_has_the_present_figures() {
        let metrics = MetricsRegistry::default();
        let series = SiteMetrics::registered(&metrics);
        for silent in [2, 3] {
            series.set(&SiteTable::from([
                (shop(1), patch()),
                (shop(silent), SiteFigures::default()),
            ]));
        }
        let text = metrics.encode().unwrap();
        for line in [
            "darner_site_sent_bytes_total{site=\"shop-1\"} 2\n",
            "darner_site_layer_bytes_total{site=\"shop-1\"} 100\n",
            "darner_site_last_contact_timestamp_seconds{site=\"shop-1\"} 7\n",
            "darner_site_last_contact_timestamp_seconds{site=\"shop-3\"} 0\n",
        ] {
            assert!(text.contains(line), "{line} is not in {text}");
        }
        assert!(!text.contains("shop-2"), "{text}");
    }

    #[test]
    fn layers_for_sites_count_as_served() {
        let pulls = PullRecorder::new(&MetricsRegistry::default());
        let repository = Repository {
            registry: "r.test".parse().unwrap(),
            name: "till".parse().unwrap(),
        };
        pulls.served_to_site(&repository, true, 100);
        let total = pulls.list().traffic.remove(0);
        assert_eq!(
            (total.repository, total.private, total.served.total()),
            (Some(repository), true, 100)
        );
    }
}
