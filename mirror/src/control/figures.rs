//! Reports this node's counters to the manager.

use std::time::{SystemTime, UNIX_EPOCH};

use darner_proto::figures::Figures;
use darner_service::directory::orders::Orders;
use darner_service::metrics::MetricsRegistry;

/// Adds the current values of `metrics` to each keep-alive of `orders`.
pub(crate) fn report(orders: &Orders, metrics: &MetricsRegistry) {
    let metrics = metrics.clone();
    // Two processes of one node never start in the same millisecond.
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let run = now.map_or(0, |now| u64::try_from(now.as_millis()).unwrap_or(0));
    orders.count(move || {
        Some(Figures {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            run,
            ..metrics.figures()
        })
    });
}
