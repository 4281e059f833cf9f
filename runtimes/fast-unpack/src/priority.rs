//! Tells whether the kernel treats two processes alike when they compete for CPU time. Blocks.
//!
//! On a host, containerd and this process are usually services of one slice with equal weights.
//! Leaving an image to containerd then never pays. Measurements cannot show that reliably, since
//! the scheduler favours threads that mostly sleep.

use std::fs;
use std::path::{Path, PathBuf};

/// A cgroup's settings, in version 2 and in version 1.
const SETTINGS: [&str; 6] = [
    "cpu.weight",
    "cpu.max",
    "cpu.idle",
    "cpu.shares",
    "cpu.cfs_quota_us",
    "cpu.cfs_period_us",
];
/// The positions of the nice value and the policy in `/proc/PID/stat`, after the name.
const STAT_FIELDS: [usize; 2] = [16, 38];

#[derive(Debug, PartialEq, Eq)]
struct CpuPriority {
    parent_cgroup: Option<PathBuf>,
    settings: [Option<String>; SETTINGS.len()],
    scheduling: [Option<String>; STAT_FIELDS.len()],
    allowed_cpus: Option<String>,
}

/// `root` has `proc` and `sys`. False if that is unknown.
pub(crate) fn has_own_priority(root: &Path, process: i32) -> bool {
    let own = CpuPriority::read(root, "self");
    own.is_some() && own == CpuPriority::read(root, &process.to_string())
}

impl CpuPriority {
    fn read(root: &Path, process: &str) -> Option<Self> {
        let of_process = |name| fs::read_to_string(root.join("proc").join(process).join(name)).ok();
        let (cgroups, stat, status) = (
            of_process("cgroup")?,
            of_process("stat")?,
            of_process("status")?,
        );
        let cgroup_of = |controller: &str| {
            cgroups.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
                let directory = root.join("sys/fs/cgroup").join(controller).join(path);
                controllers
                    .split(',')
                    .any(|it| it == controller)
                    .then_some(directory)
            })
        };
        // The line of version 2 names no controller.
        let cgroup = cgroup_of("cpu")
            .or_else(|| cgroup_of(""))
            .filter(|it| it.exists())?;
        let fields = Vec::from_iter(stat.rsplit_once(") ")?.1.split(' '));
        Some(Self {
            parent_cgroup: cgroup.parent().map(Path::to_owned),
            settings: SETTINGS.map(|name| fs::read_to_string(cgroup.join(name)).ok()),
            scheduling: STAT_FIELDS.map(|index| fields.get(index).map(|it| (*it).to_owned())),
            allowed_cpus: status
                .lines()
                .find(|it| it.starts_with("Cpus_allowed:"))
                .map(str::to_owned),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_siblings_with_the_same_nice_value_have_the_same_priority() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        for (hierarchy, line, file) in [
            ("", "0::", "cpu.weight"),
            ("cpu/", "0::/other\n3:cpu,cpuacct:", "cpu.shares"),
        ] {
            let start = |process: &str, cgroup: &str, weight: &str, nice: i8| {
                write(
                    &format!("proc/{process}/cgroup"),
                    &format!("{line}/{cgroup}\n"),
                );
                write(
                    &format!("proc/{process}/stat"),
                    &format!("1 (a b) S {}{nice} 1", "0 ".repeat(15)),
                );
                write(&format!("proc/{process}/status"), "Cpus_allowed:\t3\n");
                write(&format!("sys/fs/cgroup/{hierarchy}{cgroup}/{file}"), weight);
            };
            start("self", "system/darner", "100", 0);
            for (cgroup, weight, nice, expected) in [
                ("system/darner", "100", 0, true),
                ("system/containerd", "100", 0, true),
                ("system/containerd", "500", 0, false),
                ("system/containerd", "100", -5, false),
                ("runtime/containerd", "100", 0, false),
            ] {
                start("7", cgroup, weight, nice);
                assert_eq!(
                    has_own_priority(root.path(), 7),
                    expected,
                    "{file}: {cgroup} {weight} {nice}"
                );
            }
        }
        assert!(!has_own_priority(root.path(), 8));
    }
}
