//! Facts about Kubernetes objects, for code that needs no client. The client is in
//! `service/kubernetes`.

use std::collections::BTreeMap;

/// Whether this process runs in a pod, where a remedy is a value of the chart. The kubelet sets
/// this variable in every container.
pub fn is_in_pod() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

/// The name of a service account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubernetesAccount {
    pub namespace: String,
    pub name: String,
}

/// The status of a node, as its kubelet reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// The container runtime and its version, such as `containerd://1.7.2`.
    pub runtime: String,
    /// The kubelet's version, to which some distributions add their name.
    pub kubelet: String,
    /// The operating system, such as `Talos (v1.12.0)`.
    pub system: String,
    pub labels: BTreeMap<String, String>,
    /// The names of each image on the node; the kubelet reports the fifty largest.
    pub images: Vec<Vec<String>>,
}
