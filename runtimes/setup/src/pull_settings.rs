//! The settings that fast unpacking must honour, and that containerd does not report through its
//! API.
//!
//! containerd does not name its config file either, and a node may have the file of another
//! containerd in the usual place. So a file counts as *confirmed* only if the user has named it, or
//! if its root and socket are those of the running containerd. Any other file can only make the
//! settings more cautious.
//!
//! containerd can be set to sync unpacked files, with `image_pull_with_sync_fs` or the diff
//! service's `sync_fs`. So fast unpacking syncs the file system once for each image, unless a
//! confirmed file has neither setting.

use std::path::Path;

use toml::{Table, Value};

use crate::certs_dir::node_config;
use crate::host::{HostRoot, ProgramVersion};
use crate::runtimes::containerd::CONFIG;
use crate::runtimes::containerd::settings::{
    ContainerdSettings, DEFAULT_DOWNLOAD_SLOTS, DOWNLOAD_SLOTS, EROFS_KEYS,
};
use crate::runtimes::docker;

const DEFAULT_ROOT: &str = "/var/lib/containerd";
const DEFAULT_SOCKET: &str = "/run/containerd/containerd.sock";
/// Lies beside the socket of a containerd that dockerd has started.
const MANAGED_CONFIG: &str = "containerd.toml";
/// Without a config file, one slot for fast unpacking and a free one are assumed.
const UNKNOWN_DOWNLOAD_SLOTS: usize = 2;

/// Changes only the order of a layer's blocks. containerd's manual recommends it.
const HARMLESS_MKFS_OPTION: &str = "--sort=none";

/// What containerd's API reports.
#[derive(Debug, Clone, Copy)]
pub struct RunningContainerd<'a> {
    pub version: &'a str,
    pub socket: &'a Path,
    /// The directory of the snapshotter, whose name is its extension.
    pub snapshotter_root: &'a Path,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContainerdPullSettings {
    /// The downloads that may run at once, for all pulls together; `usize::MAX` if there is no such
    /// limit.
    pub download_slots: usize,
    /// Whether unpacked files may have to survive a power cut.
    pub syncs: bool,
}

impl ContainerdPullSettings {
    /// For pulls through the CRI. Without `named`, reads the file of k3s, RKE2 or containerd.
    pub fn of_cri(host: &HostRoot, named: Option<&Path>, running: RunningContainerd<'_>) -> Self {
        // A file without the CRI is that of another containerd, such as Docker's.
        let files = read(host, named.unwrap_or_else(|| node_config(host)))
            .filter(|it| !it.is_cri_disabled());
        let confirmed = files
            .as_ref()
            .filter(|it| named.is_some() || running.has(it));
        let lowest = files.as_ref().map_or(UNKNOWN_DOWNLOAD_SLOTS, lowest_slots);
        // containerd before 2.1 limits each pull by itself. One slot still shows that the operator
        // wants no parallel downloads.
        let is_old = ProgramVersion::find(running.version).is_some_and(|it| !it.is_at_least(2, 1));
        Self {
            download_slots: match confirmed {
                _ if lowest == 1 => 1,
                _ if is_old => usize::MAX,
                Some(files) => files.download_slots(),
                None => lowest,
            },
            syncs: confirmed.is_none_or(asks_for_sync),
        }
    }

    /// Checks what only the files say about the CRI's snapshots.
    ///
    /// # Errors
    /// A handler has another snapshotter, or containerd's EROFS files may not be plain ones.
    pub fn check_snapshots(
        host: &HostRoot,
        named: Option<&Path>,
        running: RunningContainerd<'_>,
    ) -> Result<(), String> {
        let snapshotter = running.snapshotter_root.extension().unwrap_or_default();
        let files = read(host, named.unwrap_or_else(|| node_config(host)))
            .filter(|it| !it.is_cri_disabled());
        let platforms = files.iter().flat_map(|it| values(it, "runtime_platforms"));
        for (handler, platform) in platforms.filter_map(Value::as_table).flatten() {
            let other = platform.get("snapshotter").and_then(Value::as_str);
            if let Some(other) = other.filter(|it| !it.is_empty() && snapshotter != *it) {
                return Err(format!(
                    "the runtime handler {handler} uses the snapshotter {other}"
                ));
            }
        }
        if snapshotter != "erofs" {
            return Ok(());
        }
        let files = files
            .filter(|it| named.is_some() || running.has(it))
            .ok_or("containerd uses the erofs snapshotter, and its config file cannot be read")?;
        unusual_erofs_setting(&files).map_or(Ok(()), |key| {
            Err(format!("containerd uses the erofs snapshotter with {key}"))
        })
    }

    /// For pulls by Docker.
    ///
    /// # Errors
    /// Docker's settings rule out fast unpacking.
    pub fn of_docker(
        host: &HostRoot,
        named: Option<&Path>,
        running: RunningContainerd<'_>,
    ) -> Result<Self, String> {
        let confirmed = match named {
            Some(config) => read(host, config),
            None => [
                &running.socket.with_file_name(MANAGED_CONFIG),
                Path::new(CONFIG),
            ]
            .into_iter()
            .filter_map(|config| read(host, config))
            .find(|files| running.has(files)),
        };
        Ok(Self {
            download_slots: docker::download_slots(host)?.unwrap_or(DEFAULT_DOWNLOAD_SLOTS),
            syncs: confirmed.as_ref().is_none_or(asks_for_sync),
        })
    }
}

impl RunningContainerd<'_> {
    fn has(self, files: &ContainerdSettings) -> bool {
        let is_same = |configured: &str, actual: &Path| {
            let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
            resolved(configured.as_ref()) == resolved(actual)
        };
        let root = self.snapshotter_root.parent();
        root.is_some_and(|it| is_same(files.root().unwrap_or(DEFAULT_ROOT), it))
            && is_same(files.socket().unwrap_or(DEFAULT_SOCKET), self.socket)
    }
}

/// Whether the files have the CRI, and neither SELinux, another snapshotter nor a single slot. This
/// is only for advice: the running containerd decides.
pub(crate) fn allows_fast_unpack(host: &HostRoot) -> bool {
    read(host, node_config(host)).is_some_and(|files| {
        let all_are = |snapshotter| {
            let names = values(&files, "snapshotter")
                .into_iter()
                .filter_map(Value::as_str);
            names
                .filter(|it| !it.is_empty())
                .all(|it| it == snapshotter)
        };
        let has_known_snapshotter =
            all_are("overlayfs") || all_are("erofs") && unusual_erofs_setting(&files).is_none();
        !files.is_cri_disabled()
            && !is_set(&files, "enable_selinux")
            && has_known_snapshotter
            && lowest_slots(&files) > 1
    })
}

/// Whether any of the files that can be read sets `max_concurrent_unpacks` above 1.
pub(crate) fn unpacks_in_parallel(host: &HostRoot) -> bool {
    let files = ContainerdSettings::read_from(node_config(host), host, None, |path| {
        Ok(host.read_text(path)?)
    });
    files.is_ok_and(|files| {
        let counts = values(&files, "max_concurrent_unpacks");
        counts.iter().any(|it| it.as_integer() > Some(1))
    })
}

/// `None` if a file is invalid or missing. A pod sees only some of the node's directories, so an
/// import may be missing there.
fn read(host: &HostRoot, config: &Path) -> Option<ContainerdSettings> {
    let is_complete = std::cell::Cell::new(true);
    let files = ContainerdSettings::read_from(config, host, None, |path| {
        let text = host.read_text(path)?;
        is_complete.set(is_complete.get() && text.is_some());
        Ok(text)
    });
    files.ok().filter(|_| is_complete.get())
}

/// The first of [`EROFS_KEYS`] that has an effect on a layer's file.
fn unusual_erofs_setting(files: &ContainerdSettings) -> Option<&'static str> {
    let has_effect = |value: &&Value| match value {
        Value::Boolean(is_on) => *is_on,
        Value::String(text) => !["", "0", "auto", "off"].contains(&text.as_str()),
        Value::Array(items) => items
            .iter()
            .any(|it| it.as_str() != Some(HARMLESS_MKFS_OPTION)),
        _ => true,
    };
    EROFS_KEYS
        .into_iter()
        .find(|key| values(files, key).iter().any(has_effect))
}

/// The CRI has the first key, and the diff service the second.
fn asks_for_sync(files: &ContainerdSettings) -> bool {
    is_set(files, "image_pull_with_sync_fs") || is_set(files, "sync_fs")
}

fn lowest_slots(files: &ContainerdSettings) -> usize {
    let slots = values(files, DOWNLOAD_SLOTS).into_iter();
    let limits = slots.filter_map(|it| usize::try_from(it.as_integer()?).ok().filter(|it| *it > 0));
    limits.fold(DEFAULT_DOWNLOAD_SLOTS, usize::min)
}

fn is_set(files: &ContainerdSettings, key: &str) -> bool {
    values(files, key).contains(&&Value::Boolean(true))
}

/// Which table applies depends on the release and on other settings, so this searches all of them.
fn values<'a>(files: &'a ContainerdSettings, key: &str) -> Vec<&'a Value> {
    let (mut tables, mut found) = (Vec::<&Table>::from_iter(files.tables()), Vec::new());
    while let Some(table) = tables.pop() {
        found.extend(table.get(key));
        tables.extend(table.values().filter_map(Value::as_table));
    }
    found
}

#[cfg(test)]
mod tests;
