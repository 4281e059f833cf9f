//! `darner setup init-pod`: all steps before a mirror starts, in one init container, since the
//! kubelet needs a second or more for each container.
//!
//! The data directory belongs to the mirror, which could leave links in it. So root only changes
//! its owner, and the steps that write into it run as the mirror's user, without capabilities.

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use darner_service::telemetry::with_causes;
use rustix::process::{Gid, Uid, getegid, geteuid, getgroups};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use super::{DataDir, DataDirOwner, copy_authorities, list_images, owner};
use crate::certs_dir::CertsDirArgs;
use crate::discard::DiscardLayersArgs;
use crate::error::NodeError;
use crate::host::HostRoot;
use crate::images::RuntimeImagesArgs;
use crate::node_files::NodeFilesArgs;
use crate::trust_store::{TrustStoreArgs, link_mounted_bundle, link_volume};

/// Prepare a node for its mirror's pod
///
/// Runs data-dir, and the other steps for which flags are given. Needs the capabilities CHOWN,
/// SETGID and SETUID.
#[derive(Debug, Args)]
pub struct InitPodArgs {
    /// The mirror's data directory
    data_dir: PathBuf,
    /// Numeric ids of the user and group that the mirror runs as
    #[arg(long, value_name = "UID:GID", value_parser = owner)]
    owner: DataDirOwner,
    /// Run discard-layers with this value
    #[arg(long, value_name = "BOOL")]
    discard_layers: Option<bool>,
    #[command(flatten)]
    directory: CertsDirArgs,
    /// Run node-files with this flag; may be repeated
    #[arg(long, value_name = "DIR")]
    copy_to: Vec<PathBuf>,
    /// The same flag of node-files
    #[arg(long, value_name = "DIR", requires_all = ["find_certs_dir", "copy_to"])]
    links: Option<PathBuf>,
    /// Run runtime-images with this flag
    #[arg(long, value_name = "DIR")]
    choose_in: Option<PathBuf>,
    /// Run trust-store
    #[arg(long)]
    trust_store: bool,
    /// Link DIR/bundle to the directory of the node's CA bundle, which the mirror mounts at
    /// /run/darner-trust-store
    #[arg(long, value_name = "DIR", requires = "trust_store")]
    trust_store_links: Option<PathBuf>,
}

impl InitPodArgs {
    /// Returns the command's output.
    pub(super) fn run(&self) -> Result<String, NodeError> {
        let (directory, owner) = (self.data_dir.clone(), self.owner);
        DataDir { directory, owner }.run()?;
        let mut lines = vec![format!(
            "{} belongs to {}",
            self.data_dir.display(),
            owner.user
        )];
        if let Some(discard) = self.discard_layers {
            let root = self.directory.root.clone();
            lines.push(DiscardLayersArgs { discard, root }.run()?);
        }
        if !self.copy_to.is_empty() {
            let files = NodeFilesArgs {
                directory: self.directory.clone(),
                copy_to: self.copy_to.clone(),
                links: self.links.clone(),
            };
            lines.push(files.run());
        }
        let node = HostRoot::new(self.directory.root.clone());
        let links = self.trust_store_links.as_deref();
        let bundle = links.map(|links| link_volume(&node, links));
        // The mirror works without these files, so a failure must not keep it from starting.
        match as_owner(owner, || self.fill_data_dir(bundle)) {
            Ok(output) => lines.extend(output),
            Err(error) => lines.push(format!(
                "warning: the node's images and CA certificates are not copied, because the user cannot be changed \
                 ({error}); the container needs the capabilities SETUID and SETGID"
            )),
        }
        Ok(lines.join("\n"))
    }

    fn fill_data_dir(&self, bundle: Option<Result<&Path, String>>) -> Vec<String> {
        let images = self.choose_in.as_deref().map(|it| self.list_images_in(it));
        let authorities = self.trust_store.then(|| {
            copy_authorities(&TrustStoreArgs {
                root: self.directory.root.clone(),
                file: self.data_dir.join("node-authorities/all.pem"),
            })
        });
        let bundle = bundle.map(|it| match it.and_then(|it| self.follow_bundle(it)) {
            Ok(line) => line,
            Err(why) => format!("warning: new CA certificates need a restart of this pod: {why}"),
        });
        [images, authorities, bundle]
            .into_iter()
            .flatten()
            .collect()
    }

    fn follow_bundle(&self, bundle: &Path) -> Result<String, String> {
        let link = self.data_dir.join("node-authorities/bundle.pem");
        let name = link.display();
        match link_mounted_bundle(bundle, &link) {
            Ok(()) => Ok(format!("{name}: follows the node's {}", bundle.display())),
            Err(error) => Err(format!("{name} cannot be written: {error}")),
        }
    }

    fn list_images_in(&self, containerds: &Path) -> String {
        let images = RuntimeImagesArgs {
            metadata: PathBuf::new(),
            choose_in: Some(containerds.to_owned()),
            list: self.data_dir.join("runtime-images"),
        };
        match list_images(&images) {
            Ok((_, count)) => format!("{}: written, with {count}", images.list.display()),
            Err(error) => format!(
                "warning: {}; the mirror may offer fewer images",
                with_causes(&error)
            ),
        }
    }
}

/// Runs `work` on a thread that has given up root for good. On Linux, users and capabilities belong
/// to threads.
fn as_owner<T: Send>(owner: DataDirOwner, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let (user, group) = (Uid::from_raw(owner.user), Gid::from_raw(owner.group));
    let run = || {
        if (geteuid(), getegid()) != (user, group) {
            // The pod's supplemental groups are the mirror's too. The runtime has added root's.
            let mut groups = getgroups()?;
            groups.retain(|it| !it.is_root());
            set_thread_groups(&groups)?;
            set_thread_res_gid(group, group, group)?;
            set_thread_res_uid(user, user, user)?;
        }
        Ok(work())
    };
    let joined = std::thread::scope(|scope| scope.spawn(run).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
