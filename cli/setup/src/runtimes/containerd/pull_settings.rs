//! The settings that fast unpacking must honour, and that containerd 2 does not report through its API.
//!
//! Which table applies depends on the release and on other settings. So the most cautious value in any table counts.

use std::path::Path;

use toml::{Table, Value};

use super::settings::ContainerdSettings;
use crate::certs_dir::node_config;
use crate::host::HostRoot;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContainerdPullSettings {
    /// `max_concurrent_downloads` is at least this.
    pub download_slots: usize,
    /// `image_pull_with_sync_fs`
    pub syncs: bool,
    /// Whether the files have the CRI, and neither SELinux nor another snapshotter. This is only for advice: the running
    /// containerd reports these itself.
    pub(crate) looks_suitable: bool,
}

impl ContainerdPullSettings {
    const DEFAULT: Self = Self {
        download_slots: 3,
        syncs: false,
        looks_suitable: true,
    };
    const UNKNOWN: Self = Self {
        download_slots: 2,
        syncs: true,
        looks_suitable: false,
    };

    /// Without `config`, reads the file of k3s, RKE2 or containerd.
    pub fn read(host: &HostRoot, config: Option<&Path>) -> Self {
        let config = config.unwrap_or_else(|| node_config(host));
        match ContainerdSettings::read_from(config, host, None, |path| Ok(host.read_text(path)?)) {
            // A file without the CRI is that of another containerd, such as Docker's.
            Ok(files) if host.exists(config) && !files.is_cri_disabled() => {
                files.tables().fold(Self::DEFAULT, Self::with)
            }
            _ => Self::UNKNOWN,
        }
    }

    fn with(mut self, table: &Table) -> Self {
        for (key, value) in table {
            match (key.as_str(), value) {
                ("max_concurrent_downloads", &Value::Integer(slots @ 1..)) => {
                    self.download_slots = self.download_slots.min(slots as usize)
                }
                ("image_pull_with_sync_fs", Value::Boolean(true)) => self.syncs = true,
                ("enable_selinux", Value::Boolean(true)) => self.looks_suitable = false,
                ("snapshotter", Value::String(name)) => {
                    self.looks_suitable &= ["", "overlayfs"].contains(&name.as_str())
                }
                (_, Value::Table(inner)) => self = self.with(inner),
                _ => {}
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_cautious_value_of_all_files_counts() {
        let root = tempfile::tempdir().unwrap();
        let read_with = |name: &str, text: &str| {
            std::fs::write(root.path().join(name), text).unwrap();
            let found = ContainerdPullSettings::read(
                &HostRoot::new(root.path().into()),
                Some("/config.toml".as_ref()),
            );
            (found.download_slots, found.syncs)
        };
        let images = "[plugins.'io.containerd.cri.v1.images']";
        assert_eq!(
            read_with(
                "more.toml",
                &format!("{images}\nmax_concurrent_downloads = 1\nimage_pull_with_sync_fs = true")
            ),
            (2, true)
        );
        assert_eq!(
            read_with(
                "config.toml",
                &format!("{images}\nmax_concurrent_downloads = 10")
            ),
            (3, false)
        );
        assert_eq!(
            read_with("config.toml", "imports = ['/m*.toml']"),
            (1, true)
        );
        assert_eq!(
            read_with("config.toml", "disabled_plugins = ['cri']"),
            (2, true)
        );
    }
}
