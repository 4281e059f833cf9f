//! Says what this host's containerd could gain when it unpacks layers.

use super::Finding;
use crate::host::{HostRoot, ProgramVersion};
use crate::runtimes::containerd::pull_settings::allows_fast_unpack;

const CHECK: &str = "unpacking";

pub(super) fn run_checks(host: &HostRoot) -> Vec<Finding> {
    let version = host.version("containerd");
    version.map_or_else(Vec::new, |version| possible_gains(host, version))
}

/// A note if containerd's config file allows fast unpacking. `fix` says how to turn it on.
pub fn suggest_fast_unpack(host: &HostRoot, fix: &str) -> Option<Finding> {
    let found = "would start pods of large images in about half the time with fast unpacking";
    allows_fast_unpack(host).then(|| {
        Finding::note(CHECK, "containerd", found)
            .fix(format!("{fix}; see docs/how-to/fast-unpack.md"))
    })
}

fn possible_gains(host: &HostRoot, version: ProgramVersion) -> Vec<Finding> {
    let mut findings = Vec::new();
    if version.is_at_least(2, 0) && host.program("igzip").is_none() {
        let found = "would unpack layers with about an eighth less CPU time if it had igzip";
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_what_this_containerd_lacks_and_could_use_is_named() {
        let root = tempfile::tempdir().unwrap();
        let host = HostRoot::new(root.path().to_owned());
        let counts = || {
            let versions = ["v1.7.24", "v2.1.9", "v2.2.0"].map(ProgramVersion::find);
            versions.map(|version| possible_gains(&host, version.unwrap()).len())
        };
        assert_eq!(counts(), [0, 1, 2]);
        for (file, expected) in [
            ("usr/bin/igzip", [0, 0, 1]),
            ("etc/containerd/config.toml", [0; 3]),
        ] {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "max_concurrent_unpacks = 4").unwrap();
            assert_eq!(counts(), expected);
        }
    }
}
