//! Gives a mirror the certificate authorities that its node's containerd trusts.

use std::sync::Arc;

use darner_mirror_upstream::RuntimeAuthorities;
use darner_proto::name::RegistryName;
use darner_service_settings::Settings;
use darner_setup::{ContainerdAuthorities, HostRoot};
use reqwest::Url;

#[derive(Debug)]
struct NodeAuthorities(ContainerdAuthorities);

pub(crate) fn of_node(settings: &Settings) -> Arc<dyn RuntimeAuthorities> {
    let root = settings.runtimes.host_root.clone();
    let node = HostRoot::new(root.unwrap_or_else(|| "/".into()));
    Arc::new(NodeAuthorities(ContainerdAuthorities::new(node)))
}

impl RuntimeAuthorities for NodeAuthorities {
    fn of(&self, registry: &RegistryName, endpoint: &Url) -> Option<String> {
        self.0.of(registry, endpoint)
    }
}
