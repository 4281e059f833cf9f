//! What a mirror's pod does on its node: it maintains containerd's host files and creates its data
//! directory. It has access to nothing else on the node, so it keeps no journal. Files that darner
//! did not write are changed only with `--adopt`, and each file is replaced atomically.
//!
//! Hosts outside Kubernetes are set up by the rest of `darner setup`.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use darner_proto::id::parse_address;
use darner_proto::invalid::Invalid;
use darner_service::telemetry::with_causes;
use tokio::signal::unix::{SignalKind, signal};

use super::discard::DiscardLayersArgs;
use super::edit::hosts::{HostFields, adopt, names, strip, table};
use super::edit::{EditError, line_endings};
use super::error::NodeError;
use super::host::FileState;
use super::images::RuntimeImagesArgs;
use super::plan::OURS;
use super::step::FileStep;
use super::trust_store::TrustStoreArgs;
use crate::run::{say, say_lines, show};

#[cfg(test)]
mod tests;

/// The directory of containerd for all registries without a directory of their own.
const EVERY_REGISTRY: &str = "_default";
const FILE: &str = "hosts.toml";
/// The interval of `--keep`.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    HostsFile(HostsFile),
    DataDir(DataDir),
    RuntimeImages(RuntimeImagesArgs),
    DiscardLayers(DiscardLayersArgs),
    TrustStore(TrustStoreArgs),
}

/// Write containerd's host file for every registry into a directory, and nothing else
///
/// Writes _default/hosts.toml in the directory that containerd's config_path names. containerd
/// reads the file at every pull and needs no restart. It does not apply to registries with a
/// directory of their own: the command lists those that do not use the mirror, unless --adopt adds
/// the mirror to their files.
#[derive(Debug, Args)]
pub(crate) struct HostsFile {
    /// containerd's directory of host files
    #[arg(long, value_name = "DIR", default_value = "/etc/containerd/certs.d")]
    certs_dir: PathBuf,
    /// URL of the mirror
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7420", value_parser = mirror_url)]
    mirror: String,
    /// Exit with status 0 if the file was not written by darner; it is left as it is in any case
    #[arg(long)]
    leave_foreign: bool,
    /// Also add the mirror to hosts.toml files that darner did not write; --remove removes it again
    #[arg(long)]
    adopt: bool,
    /// Keep running, and write files again that were removed
    #[arg(long)]
    keep: bool,
    /// With --keep: remove at the end what this command wrote
    #[arg(long, requires = "keep")]
    remove_at_end: bool,
    /// Remove what this command wrote
    #[arg(long, conflicts_with_all = ["adopt", "keep"])]
    remove: bool,
}

/// Create a directory that belongs to the mirror
///
/// Creates the directory with mode 0700 if it is missing, and changes its owner, but not that of
/// its contents.
#[derive(Debug, Args)]
pub(crate) struct DataDir {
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
enum HostsFileOutcome {
    Written,
    Unchanged,
    LeftAlone,
    Removed,
}

impl NodeCommand {
    /// Runs the command and returns its output. A failure leaves no partly written file.
    pub(crate) async fn run(&self) -> Result<String, NodeError> {
        match self {
            Self::HostsFile(file) if file.keep => self.repeat().await,
            _ => self.run_once(),
        }
    }

    /// Repeats the command until SIGTERM, and prints the output whenever it changes.
    async fn repeat(&self) -> Result<String, NodeError> {
        let mut terminate = signal(SignalKind::terminate()).map_err(NodeError::Signals)?;
        let mut before = String::new();
        loop {
            let (output, failed) = match self.run_once() {
                Ok(output) => (output, false),
                Err(error) => (with_causes(&error), true),
            };
            if output != before {
                if failed {
                    say_lines(format_args!("error: {output}"));
                } else {
                    drop(show(format_args!("{output}\n")));
                }
            }
            before = output;
            tokio::select! {
                _ = terminate.recv() => return self.end(),
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    fn end(&self) -> Result<String, NodeError> {
        match self {
            Self::HostsFile(file) if file.remove_at_end => {
                file.revert()?;
                Ok("ended; no host file names the mirror any more".to_owned())
            }
            _ => Ok("ended; the host files stay".to_owned()),
        }
    }

    fn run_once(&self) -> Result<String, NodeError> {
        let (path, done, more) = match self {
            Self::HostsFile(file) if file.remove => (file.path(), file.revert()?, None),
            Self::HostsFile(file) => (file.path(), file.run()?, file.missed()),
            Self::DataDir(data_dir) => (data_dir.directory.clone(), data_dir.run()?, None),
            Self::DiscardLayers(discard) => return discard.run(),
            Self::TrustStore(store) => return Ok(copy_authorities(store)),
            Self::RuntimeImages(images) => match list_images(images) {
                Ok((done, count)) => (images.list.clone(), done, Some(count)),
                // As an init container, a failure would keep the mirror from starting.
                Err(error) => {
                    say(format_args!("warning: {}", with_causes(&error)));
                    let list = images.list.display();
                    return Ok(format!(
                        "{list}: left as it is; the mirror may offer fewer images"
                    ));
                }
            },
        };
        let done = match done {
            HostsFileOutcome::Written => "written",
            HostsFileOutcome::Unchanged => "is up to date",
            HostsFileOutcome::LeftAlone => "was not written by darner, and was left as it is",
            HostsFileOutcome::Removed => "no longer names the mirror",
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
fn list_images(images: &RuntimeImagesArgs) -> Result<(HostsFileOutcome, String), NodeError> {
    let list = images.read().map_err(NodeError::Images)?;
    let done = write(&images.list, &list).map_err(|source| NodeError::File {
        path: images.list.clone(),
        source,
    })?;
    Ok((done, format!("{} entries", list.lines().count())))
}

impl HostsFile {
    fn path(&self) -> PathBuf {
        self.certs_dir.join(EVERY_REGISTRY).join(FILE)
    }

    fn run(&self) -> Result<HostsFileOutcome, NodeError> {
        let path = self.path();
        let table = table(&self.mirror, &HostFields::default());
        let wanted = format!(
            "{OURS} hosts-file`, which overwrites changes.\n# To undo it, remove this file.\n{table}"
        );
        let failed = |source| NodeError::File {
            path: path.clone(),
            source,
        };
        if self.adopt {
            let with_mirror =
                |text: &str| adopt(&strip(text)?, &self.mirror, &HostFields::default());
            self.edit_others(with_mirror).map_err(failed)?;
        }
        match state(&path, &wanted).map_err(failed)? {
            HostsFileState::AsWanted => Ok(HostsFileOutcome::Unchanged),
            HostsFileState::Foreign if self.names_mirror(&path) => Ok(HostsFileOutcome::Unchanged),
            HostsFileState::AbsentOrOurs => write(&path, &wanted).map_err(failed),
            HostsFileState::Foreign if self.leave_foreign => Ok(HostsFileOutcome::LeftAlone),
            HostsFileState::Foreign => Err(NodeError::Foreign { path, table }),
        }
    }

    /// Removes the file if darner wrote it, and removes the mirror from other host files.
    fn revert(&self) -> Result<HostsFileOutcome, NodeError> {
        let path = self.path();
        let failed = |source| NodeError::File {
            path: path.clone(),
            source,
        };
        self.edit_others(strip).map_err(failed)?;
        if let HostsFileState::AbsentOrOurs = state(&path, "").map_err(failed)? {
            let directory = path.parent().unwrap_or(Path::new(".")).to_owned();
            for step in [
                FileStep::Remove(path.clone()),
                FileStep::RemoveDirectory(directory),
            ] {
                step.perform().map_err(failed)?;
            }
        }
        Ok(HostsFileOutcome::Removed)
    }

    /// Edits the host files that darner did not write. Files that cannot be edited are skipped, and
    /// reported by [`Self::missed`].
    fn edit_others(&self, edit: impl Fn(&str) -> Result<String, EditError>) -> io::Result<()> {
        let directories = fs::read_dir(&self.certs_dir)
            .into_iter()
            .flatten()
            .flatten();
        for path in directories.map(|directory| directory.path().join(FILE)) {
            let Ok(found) = fs::symlink_metadata(&path) else {
                continue;
            };
            // A link may point outside this directory.
            let text = found.is_file().then(|| fs::read_to_string(&path).ok());
            let Some(text) = text.flatten().filter(|text| !text.starts_with(OURS)) else {
                continue;
            };
            let edited = edit(&line_endings::plain(&text))
                .map(|edited| line_endings::saved_as(&text, &edited));
            let Some(edited) = edited.ok().filter(|edited| *edited != text) else {
                continue;
            };
            let file = FileState {
                bytes: edited.into_bytes(),
                mode: found.mode() & 0o7777,
                user: found.uid(),
                group: found.gid(),
            };
            for step in FileStep::replace(path, file) {
                step.perform()?;
            }
        }
        Ok(())
    }

    fn names_mirror(&self, path: &Path) -> bool {
        let text = fs::read_to_string(path).unwrap_or_default();
        names(&text, &self.mirror) == Ok(true)
    }

    /// Lists the registries that do not use the mirror: a directory of their own, even an empty
    /// one, takes precedence over the one for every registry.
    fn missed(&self) -> Option<String> {
        let directories = fs::read_dir(&self.certs_dir).ok()?.flatten();
        let misses =
            |directory: &Path| directory.is_dir() && !self.names_mirror(&directory.join(FILE));
        let mut missed: Vec<_> = directories
            .filter(|own| own.file_name() != EVERY_REGISTRY && misses(&own.path()))
            .map(|own| own.file_name().to_string_lossy().into_owned())
            .collect();
        missed.sort();
        (!missed.is_empty()).then(|| {
            format!(
                "not pulled through the mirror: {}. Each has a directory of its own beside {EVERY_REGISTRY}: \
                 remove that, run this with --adopt, or put this table before the others of the {FILE} in it:\n{}",
                missed.join(", "),
                table(&self.mirror, &HostFields::default()).trim_end()
            )
        })
    }
}

enum HostsFileState {
    AbsentOrOurs,
    AsWanted,
    Foreign,
}

fn state(path: &Path, wanted: &str) -> io::Result<HostsFileState> {
    match fs::symlink_metadata(path) {
        // A link points to a file that darner did not create.
        Ok(found) if !found.is_file() => return Ok(HostsFileState::Foreign),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(HostsFileState::AbsentOrOurs);
        }
        Err(error) => return Err(error),
    }
    let found = fs::read(path)?;
    Ok(if found == wanted.as_bytes() {
        HostsFileState::AsWanted
    } else if found.starts_with(OURS.as_bytes()) {
        HostsFileState::AbsentOrOurs
    } else {
        HostsFileState::Foreign
    })
}

/// Replaces the file atomically, since containerd may read it at any moment. Follows no link in its directory, which may
/// belong to the mirror while this runs as root.
fn write(path: &Path, text: &str) -> io::Result<HostsFileOutcome> {
    let directory = path.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(directory)?;
    for step in FileStep::replace(path.to_owned(), FileState::new(text)) {
        step.perform()?;
    }
    Ok(HostsFileOutcome::Written)
}

impl DataDir {
    fn run(&self) -> Result<HostsFileOutcome, NodeError> {
        let done = create_with_owner(&self.directory, self.owner);
        done.map_err(|source| NodeError::File {
            path: self.directory.clone(),
            source,
        })
    }
}

fn create_with_owner(directory: &Path, owner: DataDirOwner) -> io::Result<HostsFileOutcome> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    let now = fs::metadata(directory)?;
    if (now.uid(), now.gid()) == (owner.user, owner.group) {
        return Ok(HostsFileOutcome::Unchanged);
    }
    std::os::unix::fs::chown(directory, Some(owner.user), Some(owner.group))?;
    Ok(HostsFileOutcome::Written)
}

/// Accepts `http://host:port`: containerd expects no path, and no TLS is needed on the loopback
/// interface.
pub(super) fn mirror_url(text: &str) -> Result<String, Invalid> {
    let bad = || Invalid::new("mirror", "is not http://host:port");
    let address = text.strip_prefix("http://").ok_or_else(bad)?;
    let address = parse_address(address.trim_end_matches('/').to_owned()).map_err(|_| bad())?;
    Ok(format!("http://{address}"))
}

fn owner(text: &str) -> Result<DataDirOwner, Invalid> {
    let parsed = text.split_once(':').and_then(|(user, group)| {
        Some(DataDirOwner {
            user: user.parse().ok()?,
            group: group.parse().ok()?,
        })
    });
    parsed.ok_or_else(|| Invalid::new("owner", "is not UID:GID, two numbers"))
}
