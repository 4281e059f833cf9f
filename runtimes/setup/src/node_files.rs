//! `darner setup node-files`: the step of the init container that sees the node's `/etc`, so that
//! the long-running containers need not.
//!
//! A DaemonSet has the same volumes on all nodes. But the directory of `hosts.toml` files differs
//! between nodes, and a pod does not start if a volume cannot be created in a read-only `/etc`. So
//! the sidecar's volumes are paths in a directory of links, which this command fills for its node.
//! The container runtime follows them when it creates the sidecar, as the CRI specifies. No
//! long-running container may mount that directory itself.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use darner_service::telemetry::with_causes;
use rustix::fs::{Access, access};

use crate::certs_dir::CertsDirArgs;
use crate::node_copy;
use crate::owned_tree::{OwnedTree, TreeEntry};
use crate::runtimes::containerd::DOCKER_CERTS_DIR;

#[cfg(test)]
mod tests;

/// The last part of the path of the volume that the sidecar writes.
const CERTS: &str = "certs.d";
const ETC: &str = "/etc";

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
    /// Create the found directory, and link DIR/containerd/certs.d to it. Link
    /// DIR/etc/docker/certs.d to /etc/docker/certs.d, if containerd reads that too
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
        let own = self.create(&name);
        let mut tree = OwnedTree::default();
        let volume = Path::new("/containerd");
        match own.clone() {
            // Through a link to the parent, the runtime can create a removed directory again.
            Ok(mut target) if target.ends_with(CERTS) => {
                target.pop();
                tree.insert(volume.into(), TreeEntry::Link(target));
            }
            Ok(target) => tree.insert(volume.join(CERTS), TreeEntry::Link(target)),
            Err(_) => tree.insert(volume.join(CERTS), TreeEntry::Directory),
        }
        let (path, entry) = self.docker_volume(own.as_deref().ok());
        tree.insert(path.into(), entry);
        tree.write(links).map_err(|error| with_causes(&error))?;
        own.map(drop)
    }

    /// The entry behind the sidecar's read-only mount of Docker's directory. `own` is the directory
    /// that the sidecar writes.
    ///
    /// Docker's directory is often missing until an operator adds a CA, and this container cannot
    /// write to `/etc`. So the link leads to `/etc`, where the runtime creates the directory for
    /// the mount. On a read-only node that would fail the sidecar.
    fn docker_volume(&self, own: Option<&Path>) -> (&'static str, TreeEntry) {
        let (node, docker) = (self.directory.node(), Path::new(DOCKER_CERTS_DIR));
        let later = self.directory.later_roots();
        let is_read = later.iter().any(|it| it.path == docker);
        let is_writable = own.is_some_and(|it| access(node.resolve(it), Access::WRITE_OK).is_ok());
        match self.real_path(docker, ETC.as_ref()).filter(|_| is_read) {
            Some(real) if real == docker && is_writable => (ETC, TreeEntry::Link(ETC.into())),
            Some(real) if node.exists(&real) => (DOCKER_CERTS_DIR, TreeEntry::Link(real)),
            _ => (DOCKER_CERTS_DIR, TreeEntry::Directory),
        }
    }

    /// Creates a directory of the node that must stay below its parent, and returns its path
    /// without links.
    fn create(&self, directory: &Path) -> Result<PathBuf, String> {
        let target = self
            .real_path(directory, directory.parent().unwrap_or(directory))
            .ok_or("the directory is a link, which needs mirror.containerd.certsDir")?;
        std::fs::create_dir_all(self.directory.node().resolve(&target))
            .map_err(|error| error.kind().to_string())?;
        Ok(target)
    }

    /// A directory's path on the node without links; `None` unless that is below `within`.
    fn real_path(&self, directory: &Path, within: &Path) -> Option<PathBuf> {
        let node = self.directory.node();
        let (real, within) = (node.trace(directory)?.0, node.trace(within)?.0);
        (real.starts_with(&within) && real != within).then_some(real)
    }
}
