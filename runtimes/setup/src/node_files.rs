//! `darner setup node-files`: the step of the init container that sees the node's `/etc`, so that the long-running containers need not.
//!
//! A DaemonSet has the same volumes on all nodes. But the directory of `hosts.toml` files differs between nodes, and a pod does
//! not start if a volume cannot be created in a read-only `/etc`. So the sidecar's volumes are paths in a directory of links,
//! which this command fills for its node. The container runtime follows them when it creates the sidecar, as the CRI specifies.
//! No long-running container may mount that directory itself.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use darner_service::telemetry::with_causes;

use crate::certs_dir::CertsDirArgs;
use crate::node_copy;
use crate::owned_tree::{OwnedTree, TreeEntry};
use crate::runtimes::containerd::DOCKER_CERTS_DIR;

#[cfg(test)]
mod tests;

/// The last part of the paths of both volumes.
const CERTS: &str = "certs.d";

/// Prepare the node's files for containers that do not mount its /etc
///
/// A failure is only a warning, since it would keep the mirror's pod from starting.
#[derive(Debug, Args)]
pub struct NodeFilesArgs {
    #[command(flatten)]
    pub(crate) directory: CertsDirArgs,
    /// Copy containerd's settings and CA certificates here, without credentials; may be repeated
    #[arg(long, value_name = "DIR", required = true)]
    pub(crate) copy_to: Vec<PathBuf>,
    /// Create the found directory, and link DIR/containerd/certs.d to it. Do the same for /etc/docker/certs.d and
    /// DIR/docker/certs.d, if containerd reads that too
    #[arg(long, value_name = "DIR", requires = "find_certs_dir")]
    pub(crate) links: Option<PathBuf>,
}

/// Whether the sidecar's two linked mounts still are the node's directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SidecarMounts {
    pub(crate) has_own: bool,
    has_docker: bool,
}

impl SidecarMounts {
    pub(crate) fn check(directory: &CertsDirArgs, mount: &Path) -> Self {
        let inode = |path: &Path| {
            let found = path.metadata().ok().filter(|it| it.nlink() > 0)?;
            Some((found.dev(), found.ino()))
        };
        Self {
            has_own: inode(mount).is_some_and(|it| Some(it) == inode(&directory.own_root().path)),
            has_docker: inode(&directory.node().resolve(DOCKER_CERTS_DIR.as_ref())).is_some(),
        }
    }
}

impl NodeFilesArgs {
    /// Returns the command's output.
    pub(crate) fn run(&self) -> String {
        let failure = self.links.as_ref().and_then(|links| self.link(links).err());
        let own = self.directory.name_on_node();
        let mut lines = vec![match &failure {
            Some(why) => format!("warning: {} cannot be mounted: {why}", own.display()),
            None => format!("hosts.toml files belong in {}", own.display()),
        }];
        let copy = node_copy::read(&self.directory, failure);
        lines.extend(self.copy_to.iter().map(|path| match copy.write(path) {
            Ok(()) => format!("{}: written", path.display()),
            Err(error) => format!("warning: {}", with_causes(&error)),
        }));
        lines.join("\n")
    }

    /// The error says why the sidecar gets no directory to write to.
    fn link(&self, links: &Path) -> Result<(), String> {
        let name = self.directory.name_on_node();
        let own = self.create(&name, name.parent().unwrap_or(&name));
        let mut later = self.directory.later_roots().into_iter();
        let docker = later.find(|it| it.path == Path::new(DOCKER_CERTS_DIR));
        let docker = docker.and_then(|it| self.create(&it.path, "/etc".as_ref()).ok());
        let mut tree = OwnedTree::default();
        for (volume, target) in [("/containerd", own.clone().ok()), ("/docker", docker)] {
            let path = Path::new(volume).join(CERTS);
            match target {
                // Through a link to the parent, the runtime can create a removed directory again.
                Some(mut target) if target.ends_with(CERTS) => {
                    target.pop();
                    tree.insert(volume.into(), TreeEntry::Link(target));
                }
                Some(target) => tree.insert(path, TreeEntry::Link(target)),
                None => tree.insert(path, TreeEntry::Directory),
            }
        }
        tree.write(links).map_err(|error| with_causes(&error))?;
        own.map(drop)
    }

    /// Creates a directory of the node that must be below `within`, and returns its path without links.
    fn create(&self, directory: &Path, within: &Path) -> Result<PathBuf, String> {
        let node = self.directory.node();
        let real = |path| node.trace(path).map(|(real, _)| real);
        let (target, _) = real(directory)
            .zip(real(within))
            .filter(|(target, within)| target.starts_with(within) && target != within)
            .ok_or("the directory is a link, which needs mirror.containerd.certsDir")?;
        std::fs::create_dir_all(node.resolve(&target)).map_err(|error| error.kind().to_string())?;
        Ok(target)
    }
}
