//! Recognises the Kubernetes platforms on which a mirror's pod cannot configure the runtime with
//! the chart's defaults.

use darner_service::kubernetes::NodeStatus;

const PAGE: &str = "docs/how-to/kubernetes-platforms.md";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Platform {
    Bottlerocket,
    EksAutoMode,
    Gke,
    K0s,
    MicroK8s,
    OpenShift,
    Talos,
}

impl Platform {
    pub(crate) fn of(node: &NodeStatus) -> Option<Self> {
        let label = |name: &str| node.labels.get(name).map(String::as_str);
        let signs = [
            // Its nodes run Bottlerocket.
            (
                Self::EksAutoMode,
                label("eks.amazonaws.com/compute-type") == Some("auto"),
            ),
            (Self::Bottlerocket, node.system.starts_with("Bottlerocket")),
            (Self::Gke, label("cloud.google.com/gke-nodepool").is_some()),
            (Self::K0s, node.kubelet.contains("+k0s")),
            (Self::MicroK8s, label("microk8s.io/cluster").is_some()),
            (Self::OpenShift, label("node.openshift.io/os_id").is_some()),
            (Self::Talos, node.system.starts_with("Talos")),
        ];
        signs
            .into_iter()
            .find_map(|(platform, fits)| fits.then_some(platform))
    }

    /// What makes its runtime use the mirror.
    pub(crate) fn step(self) -> String {
        let (name, step) = match self {
            Self::EksAutoMode => {
                return "Nodes of EKS Auto Mode take no mirrors, so use a managed node group"
                    .to_owned();
            }
            Self::Bottlerocket => ("Bottlerocket", "add the mirror to the user data"),
            Self::Gke => ("GKE", "add each registry to the node pool's registryHosts"),
            Self::K0s => ("k0s", "set `config_path` in /etc/k0s/containerd.d"),
            Self::MicroK8s => ("MicroK8s", "install with platforms/microk8s.yaml"),
            Self::OpenShift => ("OpenShift", "add the mirror with a MachineConfig"),
            Self::Talos => ("Talos", "add the mirror to the machine configuration"),
        };
        format!("On {name}, {step}: {PAGE}#{}", name.to_lowercase())
    }
}

/// What to do on a platform that is not recognised, where `darner setup` may not help.
pub(crate) fn step_for_others() -> String {
    format!("See {PAGE}#other-platforms")
}

/// What to do about a node whose runtime bypasses the mirror for an unknown reason.
pub fn advice_for_node(node: &NodeStatus) -> String {
    Platform::of(node).map_or_else(
        || format!("Restart the runtime if its settings have changed. Otherwise see the log of the pod's container `containerd`, and {PAGE}"),
        Platform::step,
    )
}
