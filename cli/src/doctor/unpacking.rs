//! Says what this host's containerd could gain when it unpacks layers.

use super::finding::Finding;
use crate::setup::HostRoot;

const CHECK: &str = "unpacking";

pub(super) fn run_checks(host: &HostRoot) -> Vec<Finding> {
    let Some(version) = host.version("containerd") else {
        return Vec::new();
    };
    let mut findings = Vec::new();
    if version.is_at_least(2, 0) && host.program("igzip").is_none() {
        let found = "would unpack layers with about an eighth less processor time if it had igzip";
        findings
            .push(Finding::note(CHECK, "containerd", found).fix(
                "install igzip, which Debian has in the package isal, and restart containerd",
            ));
    }
    let settings = host.text("/etc/containerd/config.toml").unwrap_or_default();
    if version.is_at_least(2, 2) && !settings.contains("max_concurrent_unpacks") {
        let found =
            "unpacks one layer at a time, unless an imported file sets max_concurrent_unpacks";
        findings.push(
            Finding::note(CHECK, "containerd", found)
                .fix("see \"Let containerd unpack faster\" in docs/how-to/start-faster.md"),
        );
    }
    findings
}
