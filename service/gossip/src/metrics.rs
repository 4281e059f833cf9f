use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

darner_service::metrics! {
    /// Clones share the metrics.
    #[derive(Debug, Clone)]
    pub struct GossipMetrics {
        members: Gauge = ("gossip_members", "Live members, this process included"),
        sent_bytes: Counter = ("gossip_sent_bytes", "Bytes of membership packets sent to start exchanges"),
        received_bytes: Counter = ("gossip_received_bytes", "Bytes of membership packets received in response"),
        packets: Counter = ("gossip_exchanges", "Membership exchanges started by this process"),
        refused: Gauge = (
            "gossip_refused_packets",
            "Membership packets rejected because they were invalid or had a false sender"
        ),
    }
}

impl GossipMetrics {
    pub(super) fn members(&self, members: usize) {
        self.members.set(i64::try_from(members).unwrap_or(i64::MAX));
    }

    pub(super) fn refused(&self, packets: u64) {
        self.refused.set(i64::try_from(packets).unwrap_or(i64::MAX));
    }

    pub(super) fn sent(&self, bytes: usize) {
        self.packets.inc();
        self.sent_bytes.inc_by(bytes as u64);
    }

    pub(super) fn received(&self, bytes: usize) {
        self.received_bytes.inc_by(bytes as u64);
    }
}
