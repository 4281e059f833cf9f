//! Reports this node's counters to the manager.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use darner_proto::figures::{BytesBySource, Figures, MAX_UPSTREAMS, UpstreamFigures};
use darner_service::directory::orders::Orders;
use darner_service::metrics::MetricsRegistry;
use darner_service::metrics::samples::{samples, sum};

/// Adds the current values of `metrics` to each keep-alive of `orders`.
pub(crate) fn tell(orders: &Orders, metrics: &MetricsRegistry) {
    let metrics = metrics.clone();
    // Two processes of one node never start in the same millisecond.
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let run = now.map_or(0, |now| u64::try_from(now.as_millis()).unwrap_or(0));
    orders.count(move || Some(read(&metrics.encode().ok()?, run)));
}

/// Reads the values from the metrics in Prometheus format.
fn read(text: &str, run: u64) -> Figures {
    let mut served = BytesBySource::default();
    for sample in samples(text, "darner_served_bytes_total") {
        let part = match sample.label("source") {
            Some("store") => &mut served.store,
            Some("peer") => &mut served.peer,
            Some("seed") => &mut served.seed,
            _ => &mut served.upstream,
        };
        *part += sample.value;
    }
    Figures {
        served,
        requests: sum(text, "darner_served_requests_total"),
        errors: sum(text, "darner_request_errors_total"),
        uploaded_bytes: sum(text, "darner_uploaded_bytes_total"),
        running: sum(text, "darner_tasks_running"),
        held_bytes: sum(text, "darner_store_bytes"),
        shared_bytes: sum(text, "darner_store_shared_bytes"),
        capacity_bytes: sum(text, "darner_store_capacity_bytes"),
        upstreams: upstreams(text),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        run,
    }
}

fn upstreams(text: &str) -> Vec<UpstreamFigures> {
    let mut found: BTreeMap<&str, UpstreamFigures> = BTreeMap::new();
    let mut each = |name: &str, add: fn(&mut UpstreamFigures, u64)| {
        for sample in samples(text, name) {
            let Some(registry) = sample.label("registry") else {
                continue;
            };
            if let Ok(parsed) = registry.parse() {
                let upstream = found.entry(registry).or_insert_with(|| UpstreamFigures {
                    registry: parsed,
                    requests: 0,
                    bytes: 0,
                    errors: 0,
                    limit: None,
                    remaining: None,
                    quiet_until: 0,
                });
                add(upstream, sample.value);
            }
        }
    };
    each("darner_upstream_requests_total", |to, value| {
        to.requests += value
    });
    each("darner_upstream_bytes_total", |to, value| to.bytes += value);
    each("darner_upstream_errors_total", |to, value| {
        to.errors += value
    });
    each("darner_upstream_rate_limit", |to, value| {
        to.limit = Some(value)
    });
    each("darner_upstream_rate_limit_remaining", |to, value| {
        to.remaining = Some(value);
    });
    each(
        "darner_upstream_quiet_until_timestamp_seconds",
        |to, value| {
            to.quiet_until = value;
        },
    );
    found.into_values().take(MAX_UPSTREAMS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_match_the_nodes_metrics() {
        let text = "\
darner_served_bytes_total{source=\"store\"} 10
darner_served_bytes_total{source=\"seed\"} 5
darner_served_requests_total{kind=\"blob\",status=\"2xx\",source=\"store\"} 2
darner_served_requests_total{kind=\"ping\",status=\"2xx\",source=\"none\"} 1
darner_tasks_running 3
darner_store_bytes 15
darner_store_shared_bytes 20
darner_store_capacity_bytes 100
darner_upstream_requests_total{registry=\"docker.io\",method=\"GET\",kind=\"blob\",status=\"2xx\"} 4
darner_upstream_requests_total{registry=\"docker.io\",method=\"HEAD\",kind=\"manifest\",status=\"2xx\"} 2
darner_upstream_rate_limit{registry=\"docker.io\"} 100
darner_upstream_rate_limit_remaining{registry=\"docker.io\"} 97
darner_upstream_bytes_total{registry=\"ghcr.io\",kind=\"blob\"} 9
";
        let figures = read(text, 7);
        assert_eq!((figures.served.store, figures.served.seed), (10, 5));
        assert_eq!((figures.requests, figures.running), (3, 3));
        assert_eq!((figures.held_bytes, figures.capacity_bytes), (15, 100));
        assert_eq!(figures.shared_bytes, 20);
        let [docker, ghcr] = &figures.upstreams[..] else {
            panic!("{figures:?}");
        };
        assert_eq!((docker.requests, docker.remaining), (6, Some(97)));
        assert_eq!((docker.limit, ghcr.limit), (Some(100), None));
        assert_eq!((ghcr.registry.as_str(), ghcr.bytes), ("ghcr.io", 9));
    }
}
