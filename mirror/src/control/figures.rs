//! Reports this node's counters to the manager.

use darner_proto::figures::Figures;
use darner_service::clock::now_ms;
use darner_service::directory::orders::Orders;
use darner_service::metrics::MetricsRegistry;

/// Adds the current values of `metrics` to each keep-alive of `orders`.
pub(crate) fn report(orders: &Orders, metrics: &MetricsRegistry) {
    let metrics = metrics.clone();
    // Two processes of one node never start in the same millisecond.
    let run = now_ms();
    orders.count(move || {
        Some(Figures {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            run,
            ..metrics.figures()
        })
    });
}
