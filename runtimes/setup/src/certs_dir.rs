//! Finds containerd's directories of `hosts.toml` files from a mirror's pod.

use std::path::{Path, PathBuf};

use clap::Args;

use crate::host::HostRoot;
use crate::runtimes::containerd::host_directories::HostsRoot;
use crate::runtimes::containerd::{CONFIG, config_path};

/// Where k3s and RKE2 keep the settings of their own containerd.
pub(crate) const MOVED_CONFIGS: [&str; 2] = [
    "/var/lib/rancher/k3s/agent/etc/containerd/config.toml",
    "/var/lib/rancher/rke2/agent/etc/containerd/config.toml",
];

/// The config file of the containerd that the node's kubelet uses.
pub(crate) fn node_config(node: &HostRoot) -> &'static Path {
    let moved = MOVED_CONFIGS.into_iter().find(|path| node.exists(path));
    Path::new(moved.unwrap_or(CONFIG))
}

#[derive(Debug, Clone, Args)]
pub(crate) struct CertsDirArgs {
    /// containerd's directory of hosts.toml files
    #[arg(long, value_name = "DIR", default_value = "/etc/containerd/certs.d")]
    pub(crate) certs_dir: PathBuf,
    /// The node's own name for that directory, if it is mounted elsewhere
    #[arg(long, value_name = "DIR")]
    pub(crate) node_certs_dir: Option<PathBuf>,
    /// Find that directory below --root, beside the settings of k3s, RKE2 or containerd
    #[arg(long, conflicts_with_all = ["certs_dir", "node_certs_dir"])]
    pub(crate) find_certs_dir: bool,
    /// Where the node's /etc is mounted, without the /etc: for containerd's settings and the files
    /// that they name
    #[arg(long, value_name = "DIR", default_value = "/")]
    pub(crate) root: PathBuf,
}

impl CertsDirArgs {
    pub(crate) fn node(&self) -> HostRoot {
        HostRoot::new(self.root.clone())
    }

    /// The node's name for the directory of `--find-certs-dir`. A pod can write only beside
    /// containerd's settings.
    pub(crate) fn found_directory(&self) -> Option<PathBuf> {
        self.find_certs_dir.then(|| {
            let node = self.node();
            let config = node_config(&node);
            let mut named = config_path(&node, config).into_iter().map(|root| root.path);
            named
                .find(|path| path.parent() == config.parent())
                .unwrap_or_else(|| config.with_file_name("certs.d"))
        })
    }

    pub(crate) fn own_root(&self) -> HostsRoot {
        let path = match self.found_directory() {
            Some(found) => self.node().resolve(&found),
            None => self.certs_dir.clone(),
        };
        let path = std::path::absolute(&path).unwrap_or(path);
        HostsRoot::new(&HostRoot::new("/".into()), path)
    }

    /// The same directory for reading, with links resolved as on the node if it is below the node's
    /// root.
    pub(crate) fn readable_root(&self) -> HostsRoot {
        self.found_directory().map_or_else(
            || self.own_root(),
            |found| HostsRoot::new(&self.node(), found),
        )
    }

    pub(crate) fn name_on_node(&self) -> PathBuf {
        let named = self.found_directory().or(self.node_certs_dir.clone());
        named.unwrap_or_else(|| self.own_root().path)
    }

    /// containerd's config file. Distributions that move it keep it beside the directory.
    pub(crate) fn config(&self) -> PathBuf {
        let beside = self.name_on_node().with_file_name("config.toml");
        if self.node().exists(&beside) {
            beside
        } else {
            CONFIG.into()
        }
    }

    /// The directories of `config_path` after the one that is written.
    pub(crate) fn later_roots(&self) -> Vec<HostsRoot> {
        let (node, own) = (self.node(), self.name_on_node());
        let roots = config_path(&node, &self.config()).into_iter();
        // One may be a link to the other.
        let is_own = |root: &HostsRoot| {
            node.resolve_for_write(&root.path).ok() == node.resolve_for_write(&own).ok()
        };
        roots
            .skip_while(|root| !is_own(root))
            .filter(|root| !is_own(root))
            .collect()
    }
}
