//! Lets a mirror report what the runtimes of its node would get in an outage.

use std::net::SocketAddr;

use darner_mirror::server::RuntimeSettings;
use darner_mirror_registry_api::RuntimeRequests;
use darner_proto::id::Role;
use darner_proto_reports::outage::runtimes::RuntimeCovers;
use darner_service_settings::Settings;
use darner_setup::{HostRoot, RuntimeSigns, runtime_covers};

use crate::up::reachable;

#[derive(Debug)]
pub(crate) struct NodeRuntimes {
    host: HostRoot,
    /// The mirror's `host:port`.
    mirror: String,
    is_in_pod: bool,
    requests: RuntimeRequests,
}

impl NodeRuntimes {
    pub(crate) fn new(
        settings: &Settings,
        registry: SocketAddr,
        requests: RuntimeRequests,
    ) -> Self {
        let root = settings.runtimes.host_root.clone();
        Self {
            host: HostRoot::new(root.unwrap_or_else(|| "/".into())),
            mirror: reachable(registry).to_string(),
            is_in_pod: settings.mirror.role == Role::Mirror && settings.kubernetes.node.is_some(),
            requests,
        }
    }
}

impl RuntimeSettings for NodeRuntimes {
    fn covers(&self) -> RuntimeCovers {
        let signs = RuntimeSigns {
            is_in_pod: self.is_in_pod,
            has_used_first_entry: self.requests.has_used_first_entry(),
            has_sidecar: self.requests.has_sidecar(),
        };
        runtime_covers(&self.host, &self.mirror, signs)
    }
}
