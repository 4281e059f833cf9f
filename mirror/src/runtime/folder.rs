//! The container runtime's content folder: lists its blobs, and says what is wrong with it.

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use darner_proto::digest::Digest;

const BLOBS: &str = "blobs/sha256";
/// containerd's name for the folder, which is empty until the first pull.
const CONTAINERD_NAME: &str = "io.containerd.content.v1.content";
/// Where the packages' systemd unit mounts the folder, if the host has containerd.
const UNIT_MOUNT: &str = "/run/containerd-content";
/// The unit hides what is in this directory, but not whether it exists.
const UNIT_CONTAINERD_ROOT: &str = "/var/lib/containerd";

/// Why the mirror keeps a second copy of each layer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RuntimeFolderError {
    #[error(
        "{0} is missing or has no {BLOBS}, so the mirror keeps a second copy of each layer; set [store] runtime_content (in the Helm chart, mirror.containerd.root) to containerd's folder, or remove the setting (in the chart, make it empty) for another runtime"
    )]
    NoBlobs(PathBuf),
    #[error(
        "containerd's folder did not exist when the service started, so the mirror cannot share containerd's layers; restart the service"
    )]
    NotMounted,
    /// Not a fault: the service has the same settings for every runtime.
    #[error("the host has no containerd")]
    NoContainerd,
    #[error(
        "the folder that is mounted at {0} was removed or replaced, so the mirror keeps a second copy of each layer; restart the mirror's pod or service to mount containerd's new folder"
    )]
    Replaced(PathBuf),
    #[error(
        "cannot read {0}: {1}; the mirror keeps a second copy of each layer until its user can read [store] runtime_content"
    )]
    Unreadable(PathBuf, io::Error),
    #[error(
        "the container runtime has more than {0} blobs to share, the most that the mirror's limit of open files allows, so it shares the others only from a second copy; raise that limit (LimitNOFILE, ulimit -n)"
    )]
    TooMany(usize),
}

#[derive(Debug)]
pub(crate) struct RuntimeFolder {
    path: PathBuf,
    /// The directory that was mounted at `path` at the start, if any.
    mounted: Option<String>,
}

impl RuntimeFolder {
    /// Blocks, as all methods do.
    pub(crate) fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            mounted: mounted_at(path),
        }
    }

    pub(super) fn blobs(&self) -> PathBuf {
        self.path.join(BLOBS)
    }

    /// What is wrong with the folder or with a sample of its files.
    pub(crate) fn check(&self) -> Result<(), RuntimeFolderError> {
        // The mount exists only within the service.
        if self.path == Path::new(UNIT_MOUNT) && self.mounted.is_none() {
            return Ok(());
        }
        let Some(digest) = self.list()?.into_keys().next() else {
            return Ok(());
        };
        let path = self.blobs().join(digest.hex());
        match super::open(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(RuntimeFolderError::Unreadable(path, error))
            }
            _ => Ok(()),
        }
    }

    /// The blobs with their inodes.
    pub(super) fn list(&self) -> Result<HashMap<Digest, u64>, RuntimeFolderError> {
        if self.is_replaced() {
            return Err(RuntimeFolderError::Replaced(self.path.clone()));
        }
        match list_blobs(&self.blobs()) {
            Ok(listed) => Ok(listed),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(RuntimeFolderError::Unreadable(self.blobs(), error))
            }
            Err(_) if self.may_be_empty() => Ok(HashMap::new()),
            Err(_) if self.path != Path::new(UNIT_MOUNT) => {
                Err(RuntimeFolderError::NoBlobs(self.path.clone()))
            }
            Err(_) if Path::new(UNIT_CONTAINERD_ROOT).exists() => {
                Err(RuntimeFolderError::NotMounted)
            }
            Err(_) => Err(RuntimeFolderError::NoContainerd),
        }
    }

    /// A mount goes on showing a directory that was removed or renamed.
    fn is_replaced(&self) -> bool {
        let is_removed = self.path.metadata().is_ok_and(|about| about.nlink() == 0);
        let is_renamed = |before: &String| mounted_at(&self.path).is_some_and(|now| now != *before);
        is_removed || self.mounted.as_ref().is_some_and(is_renamed)
    }

    fn may_be_empty(&self) -> bool {
        self.path == Path::new(UNIT_MOUNT) && self.mounted.is_some()
            || self.path.join("ingest").is_dir()
            || self.path.ends_with(CONTAINERD_NAME) && self.path.is_dir()
    }
}

pub(super) fn list_blobs(folder: &Path) -> io::Result<HashMap<Digest, u64>> {
    let mut listed = HashMap::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        let digest = name
            .to_str()
            .and_then(|name| Digest::from_hex("sha256", name).ok());
        match entry.file_type() {
            Ok(kind) if kind.is_file() => listed.extend(digest.map(|digest| (digest, entry.ino()))),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(listed)
}

/// The current name, within its file system, of the directory that is mounted at `path`: see
/// proc_pid_mountinfo(5).
fn mounted_at(path: &Path) -> Option<String> {
    let mounts = std::fs::read("/proc/self/mountinfo").ok()?;
    let mounts = String::from_utf8_lossy(&mounts);
    mounts.lines().rev().find_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let (root, mount_point) = (fields.next()?, fields.next()?);
        (Path::new(mount_point) == path).then(|| root.to_owned())
    })
}
