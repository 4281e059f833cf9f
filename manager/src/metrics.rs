//! The manager's Prometheus metrics.

use darner_proto::id::Role;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

darner_service::metrics! {
    /// The manager's metrics. Clones share them.
    #[derive(Debug, Clone)]
    pub struct ManagerMetrics {
        hosts: Family<MemberRoleLabel, Gauge> = ("manager_hosts", "Members of the cluster, by role"),
        /// Open subscriptions to the configuration.
        pub(crate) watchers: Gauge = ("manager_watchers", "Processes subscribed to the configuration"),
        version: Gauge = ("manager_configuration_version", "Version of the newest published configuration"),
        /// Accepted registrations.
        pub(crate) registrations: Counter = ("manager_registrations", "Registrations of hosts, repeated ones included"),
        pub database_errors: Counter = ("manager_database_errors", "Failed attempts to open or write the database"),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MemberRoleLabel {
    role: String,
}

impl ManagerMetrics {
    pub fn hosts(&self, role: Role, count: usize) {
        let role = role.to_string();
        let gauge = self.hosts.get_or_create_owned(&MemberRoleLabel { role });
        gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    pub fn version(&self, version: u64) {
        self.version.set(i64::try_from(version).unwrap_or(i64::MAX));
    }
}
