//! Exports the problems of `darner status`, so that alerts need not judge the cluster again.

use std::sync::Arc;

use darner_api::finding::Level;
use darner_service::metrics::MetricsRegistry;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use crate::images::Visibility;
use crate::operations::Api;

const MAX_SUBJECTS: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ProblemLabels {
    kind: &'static str,
    subject: String,
}

/// Exports the problems for as long as `api` lives. The metrics must not keep its database open.
pub fn export(api: &Arc<Api>, metrics: &MetricsRegistry) {
    let series: Family<ProblemLabels, Gauge> = metrics.add("manager_problem", "1 for each problem that `darner status` calls degraded or down, with its registry, its cluster or up to 100 nodes");
    let api = Arc::downgrade(api);
    metrics.before_each_scrape(move || {
        series.clear();
        let problems = api
            .upgrade()
            .map(|api| super::problems(&api, Visibility::Public, false));
        let problems = problems.into_iter().flatten();
        for problem in problems.filter(|it| it.level > Level::Note) {
            // A problem without a subject gets one series, with an empty label.
            for subject in problem.subject.split(' ').take(MAX_SUBJECTS) {
                let labels = ProblemLabels {
                    kind: problem.check,
                    subject: subject.to_owned(),
                };
                series.get_or_create(&labels).set(1);
            }
        }
    });
}
