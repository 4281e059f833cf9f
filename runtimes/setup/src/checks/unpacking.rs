//! Says what this host's containerd could gain when it unpacks layers, and which of its settings
//! changes the files.

use super::Finding;
use crate::host::{HostRoot, ProgramVersion};
use crate::pull_settings::{allows_fast_unpack, unpacks_in_parallel};
use crate::runtimes::containerd::is_only_dockers;

const CHECK: &str = "unpacking";

pub(super) fn run_checks(host: &HostRoot) -> Vec<Finding> {
    let version = host.version("containerd");
    let gain = version.and_then(|version| possible_gain(host, version));
    Vec::from_iter(check_parallel_unpacking(host).into_iter().chain(gain))
}

/// A warning if containerd is set to unpack an image's layers in parallel.
pub fn check_parallel_unpacking(host: &HostRoot) -> Option<Finding> {
    let found = "has max_concurrent_unpacks above 1, with which some of its releases keep deleted files, and others change a directory's mode";
    unpacks_in_parallel(host).then(|| {
        Finding::warning(CHECK, "containerd", found)
            .fix("remove the setting, restart containerd, and then remove the images and pull them again")
    })
}

/// A note if containerd's config file allows fast unpacking. `fix` says how to turn it on.
pub fn suggest_fast_unpack(host: &HostRoot, fix: &str) -> Option<Finding> {
    let found = "would start pods of large images in about half the time with fast unpacking";
    (allows_fast_unpack(host) && !is_only_dockers(host)).then(|| {
        Finding::note(CHECK, "containerd", found)
            .fix(format!("{fix}; see docs/how-to/fast-unpack.md"))
    })
}

fn possible_gain(host: &HostRoot, version: ProgramVersion) -> Option<Finding> {
    let found = "would unpack layers with about an eighth less CPU time if it had igzip";
    (version.is_at_least(2, 0) && host.program("igzip").is_none()).then(|| {
        Finding::note(CHECK, "containerd", found)
            .fix("install igzip, which Debian has in the package isal, and restart containerd")
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    fn write(root: &Path, file: &str, text: &str) {
        let file = root.join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }

    #[test]
    fn igzip_is_named_only_if_this_containerd_lacks_it_and_could_use_it() {
        let root = tempfile::tempdir().unwrap();
        let host = HostRoot::new(root.path().to_owned());
        let named = || {
            let versions = ["v1.7.24", "v2.1.9", "v2.2.0"].map(ProgramVersion::find);
            versions.map(|version| possible_gain(&host, version.unwrap()).is_some())
        };
        assert_eq!(named(), [false, true, true]);
        write(root.path(), "usr/bin/igzip", "");
        assert_eq!(named(), [false; 3]);
    }

    #[test]
    fn parallel_unpacking_gets_a_warning_also_in_an_imported_file() {
        let root = tempfile::tempdir().unwrap();
        let host = HostRoot::new(root.path().to_owned());
        assert!(check_parallel_unpacking(&host).is_none());
        let config = "version = 3\nimports = ['/etc/containerd/conf.d/*.toml']\n# max_concurrent_unpacks = 4";
        write(root.path(), "etc/containerd/config.toml", config);
        for (unpacks, is_warned) in [(1, false), (2, true)] {
            let text = format!(
                "[plugins.'io.containerd.transfer.v1.local']\nmax_concurrent_unpacks = {unpacks}"
            );
            write(root.path(), "etc/containerd/conf.d/tuned.toml", &text);
            assert_eq!(check_parallel_unpacking(&host).is_some(), is_warned);
        }
    }
}
