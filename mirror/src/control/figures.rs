//! Reports this node's counters to the manager.

use darner_proto_reports::figures::Figures;
use darner_service::clock::now_ms;
use darner_service::metrics::MetricsRegistry;
use darner_service_directory::orders::Orders;
use darner_service_settings::UpstreamSettings;

/// Adds the current values of `metrics` to each keep-alive of `orders`.
pub(crate) fn report(orders: &Orders, metrics: &MetricsRegistry) {
    let metrics = metrics.clone();
    // Two processes of one node never start in the same millisecond.
    let run = now_ms();
    orders.count(move || {
        Some(Figures {
            version: darner_service::version::full(),
            run,
            ..metrics.figures()
        })
    });
}

/// Logs the repositories that `upstreams` open to all clients, and adds them to the figures.
pub(crate) fn report_open_repositories(upstreams: &[UpstreamSettings], metrics: &MetricsRegistry) {
    let names = upstreams.iter().flat_map(|upstream| {
        let patterns = upstream.open_repositories.iter();
        patterns.map(|pattern| format!("{}/{pattern}", upstream.name))
    });
    let names: Vec<_> = names.collect();
    if !names.is_empty() {
        let repositories = names.join(", ");
        tracing::info!(
            repositories,
            "every client of this node may read these repositories"
        );
    }
    metrics.add_figures(&names, |names, figures| {
        figures.open_repositories.clone_from(names);
    });
}
