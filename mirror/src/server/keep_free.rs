//! Decides whether a store shares its disk with a node's workloads, and so how much of it stays
//! free.

use std::path::Path;

use darner_mirror_store::{BESIDE_WORKLOADS, is_same_file_system};
use darner_proto::id::Role;
use darner_service_settings::Settings;

/// On the kubelet's file system: its directory on a node, and a file that it mounts into each
/// container.
const KUBELET_PATHS: [&str; 2] = ["/var/lib/kubelet", "/dev/termination-log"];

/// The percent of the disk of `store` to keep free; `None` if the disk is not known to have
/// workloads.
pub(super) fn percent(settings: &Settings, store: &Path) -> Option<u32> {
    let is_in_pod = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some();
    // A seed may have a volume of its own.
    let is_node_pod = is_in_pod && settings.mirror.role == Role::Mirror;
    let kubelet = KUBELET_PATHS.iter().map(Path::new);
    let kubelet = kubelet.filter(|path| path.exists());
    let mut others = kubelet.chain(settings.store.runtime_content.as_deref());
    let has_workloads = is_node_pod || others.any(|other| is_same_file_system(store, other));
    let default = has_workloads.then_some(BESIDE_WORKLOADS);
    settings.store.keep_free.or(default)
}
