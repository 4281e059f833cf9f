//! The commands that a mirror's pod runs on its node.
//!
//! Hosts outside Kubernetes are set up by the rest of `darner setup`.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use darner_proto::id::parse_address;
use darner_proto::invalid::Invalid;
use darner_proto::name::RegistryName;

use crate::discard::DiscardLayersArgs;
use crate::error::NodeError;
use crate::host::FileState;
use crate::hosts_file::HostsFile;
use crate::images::RuntimeImagesArgs;
use crate::node_files::{NodeFilesArgs, SidecarMounts};
use crate::options::{MirrorUpstream, SetupOptions};
use crate::step::FileStep;
use crate::trust_store::TrustStoreArgs;

mod init;
#[cfg(test)]
mod tests;

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    HostsFile(HostsFile),
    InitPod(init::InitPodArgs),
    #[command(hide = true)]
    NodeFiles(NodeFilesArgs),
    DataDir(DataDir),
    RuntimeImages(RuntimeImagesArgs),
    DiscardLayers(DiscardLayersArgs),
    TrustStore(TrustStoreArgs),
}

/// Create a directory that belongs to the mirror
///
/// Creates the directory with mode 0700 if it is missing, and changes its owner, but not that of
/// its contents.
#[derive(Debug, Args)]
pub struct DataDir {
    /// The directory
    directory: PathBuf,
    /// Numeric ids of the user and group that the mirror runs as
    #[arg(long, value_name = "UID:GID", value_parser = owner)]
    owner: DataDirOwner,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DataDirOwner {
    user: u32,
    group: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteOutcome {
    Written,
    Unchanged,
}

impl NodeCommand {
    /// Whether the command is to be repeated until SIGTERM.
    pub fn repeats(&self) -> bool {
        matches!(self, Self::HostsFile(file) if file.keep)
    }

    /// A command that repeats must end when this changes, since only a new container gets new
    /// mounts.
    pub fn mounts(&self) -> Option<SidecarMounts> {
        match self {
            Self::HostsFile(file) => file.mounts(),
            _ => None,
        }
    }

    /// How a command that repeats reaches its mirror; `None` until the mirror has its CA.
    pub fn mirror(&self) -> Option<SetupOptions> {
        match self {
            Self::HostsFile(file) => file.options().ok(),
            _ => None,
        }
    }

    /// The registries that a command which repeats takes for failing, until the mirror says
    /// otherwise.
    pub fn earlier_failing(&self) -> Vec<String> {
        match self {
            Self::HostsFile(file) => file.earlier_failing(),
            _ => Vec::new(),
        }
    }

    /// Ends a command that was repeated, and returns its output.
    pub fn end(&self) -> Result<String, NodeError> {
        match self {
            Self::HostsFile(file) if file.remove_at_end => {
                file.revert()?;
                Ok("ended; no hosts.toml names the mirror any more".to_owned())
            }
            _ => Ok("ended; the hosts.toml files stay".to_owned()),
        }
    }

    /// Runs the command once and returns its output. A failure leaves no partly written file.
    ///
    /// `ask_mirror` is called only if a hosts.toml names other hosts, or containerd has a login.
    /// `warn` gets an error that does not fail the command.
    pub async fn run(
        &self,
        failing: &[RegistryName],
        ask_mirror: impl AsyncFnOnce(&SetupOptions) -> Vec<MirrorUpstream>,
        warn: impl FnOnce(&NodeError),
    ) -> Result<String, NodeError> {
        let (path, done, more) = match self {
            Self::HostsFile(file) if file.remove => return file.revert(),
            Self::HostsFile(file) => return file.run(failing, ask_mirror).await,
            Self::DataDir(data_dir) => (data_dir.directory.clone(), data_dir.run()?, None),
            Self::InitPod(init) => return init.run(),
            Self::NodeFiles(files) => return Ok(files.run()),
            Self::DiscardLayers(discard) => return discard.run(),
            Self::TrustStore(store) => return Ok(copy_authorities(store)),
            Self::RuntimeImages(images) => match list_images(images) {
                Ok((done, count)) => (images.list.clone(), done, Some(count)),
                // As an init container, a failure would keep the mirror from starting.
                Err(error) => {
                    warn(&error);
                    let list = images.list.display();
                    return Ok(format!(
                        "{list}: left as it is; the mirror may offer fewer images"
                    ));
                }
            },
        };
        let done = match done {
            WriteOutcome::Written => "written",
            WriteOutcome::Unchanged => "is up to date",
        };
        let more = more.map(|more| format!("\n{more}")).unwrap_or_default();
        Ok(format!("{}: {done}{more}", path.display()))
    }
}

/// Does not fail: as an init container, that would keep the mirror from starting.
fn copy_authorities(store: &TrustStoreArgs) -> String {
    let (certificates, file) = (store.read(), store.file.display());
    let count = certificates.len();
    match write(&store.file, &String::from_iter(certificates)) {
        Ok(_) => format!("{file}: written, with {count} certificates"),
        Err(error) => format!("warning: {file} cannot be written: {error}"),
    }
}

/// Also returns the number of entries, as text.
fn list_images(images: &RuntimeImagesArgs) -> Result<(WriteOutcome, String), NodeError> {
    let list = images.read().map_err(NodeError::Images)?;
    let done = write(&images.list, &list).map_err(|source| NodeError::File {
        path: images.list.clone(),
        source,
    })?;
    crate::service::create_content_folder(&images.metadata)?;
    Ok((done, format!("{} entries", list.lines().count())))
}

/// Replaces the file atomically, since another process may read it at any moment. Follows no link
/// in its directory, which may belong to the mirror while this runs as root.
pub(crate) fn write(path: &Path, text: &str) -> io::Result<WriteOutcome> {
    let directory = path.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(directory)?;
    for step in FileStep::replace(path.to_owned(), FileState::new(text)) {
        step.perform()?;
    }
    Ok(WriteOutcome::Written)
}

impl DataDir {
    fn run(&self) -> Result<WriteOutcome, NodeError> {
        let done = create_with_owner(&self.directory, self.owner);
        done.map_err(|source| NodeError::File {
            path: self.directory.clone(),
            source,
        })
    }
}

fn create_with_owner(directory: &Path, owner: DataDirOwner) -> io::Result<WriteOutcome> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    let now = fs::metadata(directory)?;
    if (now.uid(), now.gid()) == (owner.user, owner.group) {
        return Ok(WriteOutcome::Unchanged);
    }
    std::os::unix::fs::chown(directory, Some(owner.user), Some(owner.group))?;
    Ok(WriteOutcome::Written)
}

/// Accepts `http://host:port`: containerd expects no path, and no TLS is needed on the loopback
/// interface.
pub fn mirror_url(text: &str) -> Result<String, Invalid> {
    let bad = || Invalid::new("mirror", "is not http://host:port");
    let address = text.strip_prefix("http://").ok_or_else(bad)?;
    let address = parse_address(address.trim_end_matches('/').to_owned()).map_err(|_| bad())?;
    Ok(format!("http://{address}"))
}

fn owner(text: &str) -> Result<DataDirOwner, Invalid> {
    let parsed = text.split_once(':').and_then(|(user, group)| {
        Some(DataDirOwner {
            // To the kernel, the highest id means "leave unchanged".
            user: user.parse().ok().filter(|id| *id != u32::MAX)?,
            group: group.parse().ok().filter(|id| *id != u32::MAX)?,
        })
    });
    parsed.ok_or_else(|| Invalid::new("owner", "is not UID:GID, two numbers"))
}
