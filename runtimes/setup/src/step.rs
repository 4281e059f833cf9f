//! The operations by which files are changed. Each can be repeated, and an interruption between or
//! within them leaves every file with its old or its new contents.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::host::FileState;

/// Extension of a new file until it replaces the old one.
const PARTIAL: &str = "darner-new";

/// The paths are those of this process, below any other root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FileStep {
    /// Does nothing if the directory exists.
    MakeDirectory(PathBuf),
    /// Writes a file beside its final path, and flushes it to disk.
    Write(PathBuf, FileState),
    /// Renames the written file to its final path.
    Put(PathBuf),
    /// Does nothing if the file does not exist.
    Remove(PathBuf),
    /// Does nothing if the directory is missing or not empty.
    RemoveDirectory(PathBuf),
}

impl FileStep {
    /// The steps that replace a file atomically.
    pub(crate) fn replace(path: PathBuf, file: FileState) -> [Self; 2] {
        [Self::Write(path.clone(), file), Self::Put(path)]
    }

    /// Removes a partly written file that an interrupted process left behind.
    pub(crate) fn clear(path: &Path) -> Self {
        Self::Remove(partial(path))
    }

    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::MakeDirectory(path)
            | Self::Write(path, _)
            | Self::Put(path)
            | Self::Remove(path)
            | Self::RemoveDirectory(path) => path,
        }
    }

    pub(crate) fn perform(&self) -> io::Result<()> {
        match self {
            Self::MakeDirectory(path) => {
                match fs::DirBuilder::new().mode(0o755).create(path) {
                    // Independent of the process's umask.
                    Ok(()) => fs::set_permissions(path, fs::Permissions::from_mode(0o755))?,
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                    Err(error) => return Err(error),
                }
                sync_parent(path)
            }
            Self::Write(path, file) => write(&partial(path), file),
            Self::Put(path) => {
                fs::rename(partial(path), path)?;
                sync_parent(path)
            }
            Self::Remove(path) => {
                let gone = [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory];
                unless(fs::remove_file(path), &gone)?;
                sync_parent(path)
            }
            Self::RemoveDirectory(path) => {
                let fine = [
                    io::ErrorKind::NotFound,
                    io::ErrorKind::NotADirectory,
                    io::ErrorKind::DirectoryNotEmpty,
                ];
                unless(fs::remove_dir(path), &fine)?;
                sync_parent(path)
            }
        }
    }
}

/// Runtimes that read whole directories skip files with this extension.
pub(crate) fn partial(path: &Path) -> PathBuf {
    let mut partial = path.to_owned();
    partial.add_extension(PARTIAL);
    partial
}

fn write(partial: &Path, new: &FileState) -> io::Result<()> {
    // Never writes through a link, or into a file that another process has open.
    unless(fs::remove_file(partial), &[io::ErrorKind::NotFound])?;
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(partial)?;
    file.write_all(&new.bytes)?;
    let mine = (
        rustix::process::geteuid().as_raw(),
        rustix::process::getegid().as_raw(),
    );
    if mine != (new.user, new.group) {
        std::os::unix::fs::fchown(&file, Some(new.user), Some(new.group))?;
    }
    file.set_permissions(fs::Permissions::from_mode(new.mode))?;
    file.sync_all()
}

fn unless(done: io::Result<()>, fine: &[io::ErrorKind]) -> io::Result<()> {
    match done {
        Err(error) if fine.contains(&error.kind()) => Ok(()),
        done => done,
    }
}

/// Makes a change of the directory survive a power failure.
fn sync_parent(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent() else {
        return Ok(());
    };
    match File::open(parent) {
        Ok(directory) => directory.sync_all(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
