//! Finds out whether a mirror's pod lacks the directories of its node's containerd.
//!
//! k3s, RKE2 and k0s keep containerd in directories of their own. The chart mounts those only if
//! Helm has seen such a node, or if the values name the distribution. So a node may join later, or
//! Argo CD may render the chart, without them.

use std::path::Path;

use darner_service::kubernetes::NodeStatus;

/// As they appear in a kubelet's version, in the chart's values and in the names of its mounts.
const DISTRIBUTIONS: [&str; 3] = ["k0s", "k3s", "rke2"];
/// The name of the mount for a path in `mirror.containerd.root`.
const CUSTOM: &str = "custom";

/// The warning for a node whose runtime is not mounted. `content` is the link to the chosen
/// containerd's content store, beside which the chart mounts each containerd under its name.
pub(super) fn unmounted_runtime(node: &NodeStatus, content: &Path) -> Option<String> {
    let name = DISTRIBUTIONS
        .into_iter()
        .find(|it| node.kubelet.contains(it))?;
    let is_mounted = |name: &str| content.with_file_name(name).exists();
    (content.is_symlink() && !is_mounted(name) && !is_mounted(CUSTOM)).then(|| {
        format!(
            "the node runs {name}, whose containerd is not mounted in the mirror's pod. Upgrade the chart with platforms/{name}.yaml"
        )
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_distribution_needs_its_own_mount_or_a_custom_one() {
        for (kubelet, mounted, advice) in [
            ("v1.34.1", "containerd", None),
            ("v1.34.1+k3s1", "k3s", None),
            ("v1.34.1+k3s1", "custom", None),
            ("v1.34.1+k3s1", "containerd", Some("platforms/k3s.yaml")),
            ("v1.34.1+rke2r1", "k3s", Some("platforms/rke2.yaml")),
            ("v1.34.1+k0s", "containerd", Some("platforms/k0s.yaml")),
        ] {
            let pod = tempfile::tempdir().unwrap();
            let (store, link) = (pod.path().join(mounted), pod.path().join("content"));
            let node = NodeStatus {
                kubelet: kubelet.to_owned(),
                ..NodeStatus::default()
            };
            fs::create_dir_all(store.join("content")).unwrap();
            assert_eq!(unmounted_runtime(&node, &link), None, "outside the chart");
            symlink(store.join("content"), &link).unwrap();
            let warning = unmounted_runtime(&node, &link);
            let last_word = warning.as_deref().and_then(|it| it.rsplit(' ').next());
            assert_eq!(last_word, advice, "{kubelet} with {mounted}");
        }
    }
}
