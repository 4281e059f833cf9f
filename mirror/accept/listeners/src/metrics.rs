use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

darner_service::metrics! {
    /// Clones share the counters.
    #[derive(Debug, Clone)]
    pub struct ListenMetrics {
        open: Family<ListenerLabel, Gauge> = ("connections", "Open connections"),
        refused: Family<RefusalLabels, Counter> = ("connections_refused", "Connections refused, by reason"),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionRefusal {
    Accept,
    TooMany,
    /// It uses TLS on a plain port, or the handshake failed.
    Tls,
    /// It does not use TLS.
    Plain,
}

impl ConnectionRefusal {
    fn as_str(self) -> &'static str {
        match self {
            Self::Accept => "accept",
            Self::TooMany => "too_many",
            Self::Tls => "tls",
            Self::Plain => "plain",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ListenerLabel {
    listener: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusalLabels {
    listener: &'static str,
    kind: &'static str,
}

impl ListenMetrics {
    pub(super) fn refused(&self, listener: &'static str, refused: ConnectionRefusal) {
        let kind = refused.as_str();
        self.refused
            .get_or_create(&RefusalLabels { listener, kind })
            .inc();
    }

    /// Counts an open connection until the result is dropped.
    pub(super) fn connection(&self, listener: &'static str) -> OpenConnectionGuard {
        let open = self.open.get_or_create(&ListenerLabel { listener }).clone();
        open.inc();
        OpenConnectionGuard(open)
    }
}

#[derive(Debug)]
pub(super) struct OpenConnectionGuard(Gauge);

impl Drop for OpenConnectionGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests {
    use darner_service::metrics::MetricsRegistry;

    use super::*;

    #[test]
    fn counts_open_and_refused_connections() {
        let metrics = MetricsRegistry::default();
        let counted = ListenMetrics::registered(&metrics);
        let text = || {
            let mut text = String::new();
            metrics
                .register(|registry| prometheus_client::encoding::text::encode(&mut text, registry))
                .unwrap();
            text
        };
        counted.refused("pieces", ConnectionRefusal::Tls);
        let open = counted.connection("registry");
        assert!(text().contains(r#"darner_connections{listener="registry"} 1"#));
        drop(open);
        for line in [
            r#"darner_connections{listener="registry"} 0"#,
            r#"darner_connections_refused_total{listener="pieces",kind="tls"} 1"#,
        ] {
            assert!(text().contains(line), "{line} is not in\n{}", text());
        }
    }
}
