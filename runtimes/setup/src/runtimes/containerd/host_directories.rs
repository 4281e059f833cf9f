//! Finds and reads the directories in which containerd looks for a registry's hosts and
//! certificates.
//!
//! containerd goes through the directories of `config_path` in order. In each it looks for
//! `HOST_PORT_`, `HOST:PORT` and `_default`. The first that exists applies alone, even if it is
//! empty.

use std::path::PathBuf;

use crate::host::HostRoot;
use crate::host_list::{DEFAULT_DIRECTORY, HOSTS_FILE, HostList};

/// One directory of `config_path`.
#[derive(Debug, Clone)]
pub(crate) struct HostsRoot {
    pub(crate) host: HostRoot,
    pub(crate) path: PathBuf,
}

/// The directory of one registry, or `_default`.
#[derive(Debug, Clone)]
pub(crate) struct RegistryDirectory {
    pub(crate) registry: String,
    pub(crate) host: HostRoot,
    pub(crate) path: PathBuf,
}

impl HostsRoot {
    pub(crate) fn new(host: &HostRoot, path: impl Into<PathBuf>) -> Self {
        Self {
            host: host.clone(),
            path: path.into(),
        }
    }

    pub(crate) fn directories(&self) -> Vec<RegistryDirectory> {
        let names = self.host.list(&self.path);
        let found = names.iter().filter_map(|name| {
            let directory = self.directory_of(&with_port(name));
            (directory.path.ends_with(name) && self.host.resolve(&directory.path).is_dir())
                .then_some(directory)
        });
        found.collect()
    }

    /// The directory of a registry, which need not exist.
    pub(crate) fn directory_of(&self, registry: &str) -> RegistryDirectory {
        let preferred = registry
            .rsplit_once(':')
            .map(|(host, port)| self.path.join(format!("{host}_{port}_")));
        let preferred = preferred.filter(|path| self.host.exists(path));
        RegistryDirectory {
            registry: registry.to_owned(),
            host: self.host.clone(),
            path: preferred.unwrap_or_else(|| self.path.join(registry)),
        }
    }
}

impl RegistryDirectory {
    pub(crate) fn is_default(&self) -> bool {
        self.registry == DEFAULT_DIRECTORY
    }

    pub(crate) fn file(&self) -> PathBuf {
        self.path.join(HOSTS_FILE)
    }

    /// What applies while there is no usable hosts.toml.
    pub(crate) fn certificates(&self) -> HostList {
        let mut names = self.host.list(&self.path);
        names.retain(|name| !self.host.resolve(&self.path.join(name)).is_dir());
        HostList::of_certificates(&names)
    }
}

/// The directories that apply to some registry, given those of each root in order.
pub(crate) fn in_effect(
    roots: impl IntoIterator<Item = Vec<RegistryDirectory>>,
) -> Vec<RegistryDirectory> {
    let mut all: Vec<RegistryDirectory> = Vec::new();
    for mut directories in roots {
        directories.retain(|later| {
            all.iter()
                .all(|it| !it.is_default() && it.registry != later.registry)
        });
        all.extend(directories);
    }
    all
}

/// Converts `HOST_PORT_` to `HOST:PORT`.
pub(crate) fn with_port(directory: &str) -> String {
    match directory
        .strip_suffix('_')
        .and_then(|name| name.rsplit_once('_'))
    {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
            format!("{host}:{port}")
        }
        _ => directory.to_owned(),
    }
}
