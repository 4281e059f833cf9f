//! Names the imported images that are lost or could be: in the node's health, and so in
//! `darner status` and in events, and in a metric.

use std::time::Duration;

use darner_proto_reports::imports::holders::HolderStanding;
use darner_proto_reports::imports::{ImportLists, some_names};
use darner_service::health::{HealthPart, ProcessHealth};
use darner_service::metrics::MetricsRegistry;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::Instant;

use crate::placement::{ClusterSurvey, ME};

pub(crate) const HEALTH_PART: &str = "imports";
/// One survey alone may have met a scheduler that has just started, or an import that is being
/// copied.
const REPORT_AFTER: Duration = Duration::from_secs(8);
const MAX_SERIES: usize = 100;

/// The worst comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ImportRisk {
    Lost,
    OneCopy,
    /// A part is only on nodes that are cordoned or short of disk.
    NotHandedOver,
}

/// Images by name, the worst first.
#[derive(Debug, Default)]
pub(crate) struct ImportRisks(Vec<(ImportRisk, String)>);

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RiskLabels {
    image: String,
    risk: &'static str,
}

#[derive(Debug)]
pub(crate) struct RiskReporter {
    health: HealthPart,
    series: Family<RiskLabels, Gauge>,
    /// Since when there are risks, and what was last reported.
    lasting: Mutex<Option<(Instant, Option<String>)>>,
}

impl ImportRisk {
    /// Its label, its words, and the remedy.
    fn texts(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Lost => (
                "lost",
                "lost",
                "Import the lost ones again, or remove them with darner images rm",
            ),
            Self::OneCopy => (
                "one_copy",
                "on one node",
                "If that lasts, free disk space on more nodes, or raise [store] capacity",
            ),
            Self::NotHandedOver => (
                "not_handed_over",
                "not handed over",
                "This node is cordoned or short of disk; keep it until a node with room has them",
            ),
        }
    }
}

impl ImportRisks {
    pub(crate) fn of(lists: &ImportLists, survey: &ClusterSurvey) -> Self {
        let is_leaving = survey.nodes[ME].standing != HolderStanding::Staying;
        let mut risks = Vec::from_iter(lists.images().filter_map(|image| {
            let copies = survey.copies(image);
            let risk = match copies.held {
                0 => ImportRisk::Lost,
                held if held < copies.needed => ImportRisk::OneCopy,
                _ if is_leaving && survey.depends_on_me(image) => ImportRisk::NotHandedOver,
                _ => return None,
            };
            Some((risk, image.to_string()))
        }));
        risks.sort_unstable();
        risks.dedup();
        Self(risks)
    }

    pub(crate) fn problem(&self) -> Option<String> {
        let (_, _, remedy) = self.0.first()?.0.texts();
        let names = some_names(
            self.0
                .iter()
                .map(|(risk, name)| format!("{name} ({})", risk.texts().1)),
        );
        Some(format!(
            "imported images have too few copies: {names}. {remedy}"
        ))
    }
}

impl RiskReporter {
    pub(crate) fn new(health: &ProcessHealth, metrics: &MetricsRegistry) -> Self {
        let series: Family<RiskLabels, Gauge> = metrics.add("import_at_risk", "1 for each of up to 100 imported images whose risk is `lost`, `one_copy` or `not_handed_over`");
        let health = health.part(HEALTH_PART);
        health.ready();
        Self {
            health,
            series,
            lasting: Mutex::default(),
        }
    }

    /// Returns whether the risks have lasted long enough to be reported.
    pub(crate) fn report(&self, risks: &ImportRisks) -> bool {
        let mut lasting = self.lasting.lock();
        let Some(problem) = risks.problem() else {
            if lasting.take().is_some() {
                self.series.clear();
                self.health.ready();
            }
            return false;
        };
        let (since, reported) = lasting.get_or_insert((Instant::now(), None));
        if since.elapsed() < REPORT_AFTER {
            return false;
        }
        self.series.clear();
        for (risk, image) in risks.0.iter().take(MAX_SERIES) {
            self.series
                .get_or_create(&RiskLabels {
                    image: image.clone(),
                    risk: risk.texts().0,
                })
                .set(1);
        }
        if reported.as_ref() != Some(&problem) {
            tracing::warn!("{problem}");
            self.health.degraded(reported.insert(problem).clone());
        }
        true
    }
}
