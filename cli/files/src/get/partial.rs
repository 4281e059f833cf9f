//! A partial download, kept in a hidden file beside the output until it is complete.
//!
//! `.<name>.darner-part` holds the bytes. `.<name>.darner-from` holds the digest of the URL (so
//! that no signed URL is left on disk) and the version of the bytes. A file that arrives in one
//! chunk needs none. Symbolic links are followed and kept.
//!
//! Devices and pipes are written directly. If their download starts again, the bytes that they have
//! are only compared.
//!
//! A replaced file keeps its owner and permissions. A file that cannot be replaced, because it is a
//! mount point or its directory is not writable, is overwritten once the download is complete.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata, Permissions, TryLockError};
use std::io::ErrorKind::{NotFound, PermissionDenied, ReadOnlyFilesystem};
use std::io::{self, Seek as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use darner_cli_client::transfer::{
    ContentVersion, ExpectedContent, Received, TransferSink, blocking,
};
use darner_proto::digest::Digest;
use darner_service::file_lock::FileLock;
use tempfile::TempDir;

use super::{GetError, GetTarget};

/// No file system takes longer names.
const MAX_NAME: usize = 255;
/// As many as the kernel follows.
const MAX_LINKS: usize = 40;
/// Writing this many bytes to a file takes about as long as handing them to another thread.
const MAX_INLINE_WRITE: usize = 32 << 10;
/// The output name for standard output.
const STDOUT: &str = "-";
/// Other names for standard output.
const OTHER_STDOUTS: [&str; 3] = ["/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"];

/// The bytes of a file so far.
#[derive(Debug)]
pub(super) struct PartialGetFile {
    output: PathBuf,
    paths: Option<PartialFilePaths>,
    /// Holds the partial file if it cannot be created beside the output.
    _scratch: Option<TempDir>,
    _lock: Option<FileLock>,
    /// The digest of the requested URL or digest.
    request_digest: Digest,
    file: Arc<File>,
    received: Received,
    /// The length and digest of what a device or pipe got before the download started again, until
    /// `received` has caught up.
    written_before: Option<(u64, Digest)>,
}

/// The paths of the partial file and its metadata. Both are removed on drop unless `keep` is set.
#[derive(Debug)]
struct PartialFilePaths {
    path: PathBuf,
    /// The metadata file.
    from: PathBuf,
    /// Whether the metadata file may exist.
    is_described: bool,
    /// Set if a later run can resume from the files, or if they belong to another run.
    keep: bool,
}

enum GetOutputKind {
    /// A regular file, or none yet.
    File(PathBuf),
    /// Anything else that can be written to.
    Stream(File),
}

impl PartialFilePaths {
    fn of(output: &Path, name: &OsStr) -> Self {
        let hidden = |end: &str| {
            let mut hidden = OsString::from(".");
            if name.len() + end.len() < MAX_NAME {
                hidden.push(name)
            } else {
                hidden.push(Digest::sha256(name.as_encoded_bytes()).hex())
            }
            hidden.push(end);
            output.with_file_name(hidden)
        };
        Self {
            path: hidden(".darner-part"),
            from: hidden(".darner-from"),
            is_described: true,
            keep: true,
        }
    }

    fn remove_description(&mut self) -> io::Result<()> {
        if !std::mem::take(&mut self.is_described) {
            return Ok(());
        }
        match std::fs::remove_file(&self.from) {
            Err(error) if error.kind() == NotFound => Ok(()),
            removed => removed,
        }
    }
}

impl Drop for PartialFilePaths {
    fn drop(&mut self) {
        if !self.keep {
            let _ = std::fs::remove_file(&self.from);
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Whether the bytes go to standard output.
pub(super) fn is_stdout(output: &Path) -> bool {
    let output = output.as_os_str();
    output == STDOUT || OTHER_STDOUTS.iter().any(|name| output == *name)
}

fn output_kind(output: &Path) -> io::Result<GetOutputKind> {
    if is_stdout(output) {
        let stdout = io::stdout().as_fd().try_clone_to_owned()?;
        return Ok(GetOutputKind::Stream(stdout.into()));
    }
    let mut path = output.to_owned();
    for _ in 0..MAX_LINKS {
        let found = match std::fs::symlink_metadata(&path) {
            Err(error) if error.kind() == NotFound => {
                return Ok(GetOutputKind::File(path));
            }
            found => found?.file_type(),
        };
        // Links in /proc, such as /dev/fd/3, refer to open files and must not be resolved.
        let directory = std::fs::canonicalize(directory_of(&path));
        let is_open = directory.is_ok_and(|directory| directory.starts_with("/proc"));
        if found.is_symlink() && !is_open {
            let target = std::fs::read_link(&path)?;
            path = path.parent().unwrap_or(Path::new("/")).join(target);
        } else if found.is_file() || found.is_dir() {
            return Ok(GetOutputKind::File(path));
        } else {
            return Ok(GetOutputKind::Stream(
                File::options().write(true).truncate(true).open(path)?,
            ));
        }
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

fn directory_of(path: &Path) -> &Path {
    let directory = path.parent().filter(|path| !path.as_os_str().is_empty());
    directory.unwrap_or(Path::new("."))
}

/// Gives `file` the owner and permissions of the file at `output`, if there is one, and these
/// `more`.
fn inherit(file: &File, output: &Path, more: u32) {
    let Some(old) = std::fs::metadata(output).ok().filter(Metadata::is_file) else {
        return;
    };
    // Best effort: only root can change owners, and some file systems have no permissions.
    let _ = fchown(file, Some(old.uid()), Some(old.gid()));
    let _ = file.set_permissions(Permissions::from_mode((old.mode() & 0o777) | more));
}

/// Puts the content of the file at `path` into the one at `output`.
fn overwrite(path: &Path, output: &Path, modified: Option<SystemTime>) -> io::Result<()> {
    let mut new = File::open(path)?;
    let mut old = File::options().write(true).truncate(true).open(output)?;
    io::copy(&mut new, &mut old)?;
    if let Some(modified) = modified {
        old.set_modified(modified)?;
    }
    old.sync_all()?;
    std::fs::remove_file(path)
}

impl PartialGetFile {
    /// Resumes an earlier run's download of the same file, or starts a new one.
    pub(super) async fn open(
        output: &Path,
        target: &GetTarget,
        expected: ExpectedContent,
    ) -> Result<Self, GetError> {
        let request_digest = match target {
            GetTarget::Url(url) | GetTarget::Object(url) => Digest::sha256(url.as_str().as_bytes()),
            GetTarget::Digest(digest) => Digest::sha256(digest.to_string().as_bytes()),
        };
        let output = output.to_owned();
        blocking(move || Self::open_now(output, request_digest, expected)).await
    }

    fn open_now(
        output: PathBuf,
        request_digest: Digest,
        expected: ExpectedContent,
    ) -> Result<Self, GetError> {
        let new = |output, paths, file| Self {
            output,
            paths,
            _scratch: None,
            _lock: None,
            request_digest,
            file: Arc::new(file),
            received: Received::new(expected),
            written_before: None,
        };
        if output.as_os_str().as_encoded_bytes().ends_with(b"/") {
            return Err(GetError::NoFile(output));
        }
        let output = match output_kind(&output).map_err(GetError::file(&output, "opened"))? {
            GetOutputKind::File(output) => output,
            GetOutputKind::Stream(file) => return Ok(new(output, None, file)),
        };
        let name = output.file_name().filter(|_| !output.is_dir());
        let Some(mut paths) = name.map(|name| PartialFilePaths::of(&output, name)) else {
            return Err(GetError::NoFile(output));
        };
        let mut options = File::options();
        options.read(true).write(true).create(true);
        let mut opened = options.open(&paths.path);
        let mut scratch = None;
        if let Err(error) = &opened
            && matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem)
            && File::options().write(true).open(&output).is_ok()
        {
            let made = tempfile::tempdir();
            let made = made.map_err(GetError::file(&std::env::temp_dir(), "written to"))?;
            paths = PartialFilePaths::of(&made.path().join("file"), OsStr::new("file"));
            opened = options.open(&paths.path);
            scratch = Some(made);
        }
        let file = opened.map_err(GetError::file(&output, "written to"))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(GetError::InUse(output)),
            // The file system has no locks: continue without one.
            Err(TryLockError::Error(_)) => {}
        }
        // The partial file is readable for the same users as the file itself.
        inherit(&file, &output, 0o600);
        paths.keep = false;
        let mut new = Self {
            _scratch: scratch,
            _lock: file.try_clone().ok().map(FileLock),
            ..new(output, Some(paths), file)
        };
        new.resume(expected)?;
        Ok(new)
    }

    fn resume(&mut self, expected: ExpectedContent) -> Result<(), GetError> {
        let Some(paths) = &mut self.paths else {
            return Ok(());
        };
        let text = std::fs::read_to_string(&paths.from);
        paths.is_described = !text.as_ref().is_err_and(|it| it.kind() == NotFound);
        let text = text.unwrap_or_default();
        let version = text.strip_prefix(&format!("{}\n", self.request_digest));
        let version = ContentVersion::parse(version.unwrap_or_default());
        if version.resume_point(1).is_none() {
            return reset(&self.file, paths);
        }
        let received = Received::read(&*self.file, expected);
        self.received = received.map_err(GetError::file(&paths.path, "read"))?;
        match expected.digest {
            // Any version may follow now, so a later run without the digest must not trust the old
            // validator.
            Some(_) => describe(paths, &self.request_digest, &expected.into())?,
            None => self.received.set_version(version),
        }
        self.update_keep();
        Ok(())
    }

    /// Keeps the partial file if a later run can resume it.
    fn update_keep(&mut self) {
        if let Some(paths) = &mut self.paths {
            paths.keep = paths.is_described && self.received.resume_point().is_some();
        }
    }

    /// Takes the part of `bytes` that a device or pipe already has, and returns the rest.
    fn skip_written(&mut self, bytes: &Bytes) -> Result<Bytes, GetError> {
        let Some((length, digest)) = self.written_before else {
            return Ok(bytes.clone());
        };
        let missing = usize::try_from(length - self.received.len()).unwrap_or(usize::MAX);
        let known = missing.min(bytes.len());
        self.received.add(&bytes[..known]);
        if self.received.len() == length {
            if self.received.digest() != digest {
                return Err(GetError::NotRewindable(self.output.clone()));
            }
            self.written_before = None;
        }
        Ok(bytes.slice(known..))
    }

    /// Gives the complete file its name, and returns its digest. [`sync_directory`] makes the name
    /// durable.
    pub(super) async fn finish(self, modified: Option<SystemTime>) -> Result<Digest, GetError> {
        blocking(move || self.finish_now(modified)).await
    }

    /// Marks the partial file for removal.
    pub(super) fn forget(&mut self) {
        if let Some(paths) = &mut self.paths {
            paths.keep = false;
        }
    }

    /// The partial file, if it is kept for a later run.
    pub(super) fn kept(&self) -> Option<&Path> {
        let paths = self.paths.as_ref()?;
        paths.keep.then_some(&paths.path)
    }

    /// Leaves the existing output unchanged, and returns its digest.
    pub(super) async fn leave(mut self) -> Result<Digest, GetError> {
        self.forget();
        digest_of(&self.output, ExpectedContent::default()).await
    }

    fn finish_now(mut self, modified: Option<SystemTime>) -> Result<Digest, GetError> {
        // The new version is shorter than what was written of the old one.
        if self.written_before.is_some() {
            return Err(GetError::NotRewindable(self.output));
        }
        let found = self.received.digest();
        let Some(paths) = &mut self.paths else {
            return Ok(found);
        };
        let path = &paths.path;
        if let Some(modified) = modified {
            let dated = self.file.set_modified(modified);
            dated.map_err(GetError::file(path, "given its modification time"))?;
        }
        inherit(&self.file, &self.output, 0);
        let synced = self.file.sync_all();
        synced.map_err(GetError::file(path, "synced to disk"))?;
        let named = std::fs::rename(path, &self.output).or_else(|error| {
            if self.output.is_file() {
                overwrite(path, &self.output, modified)
            } else {
                Err(error)
            }
        });
        named.map_err(GetError::file(&self.output, "moved into place"))?;
        let _ = paths.remove_description();
        // Another run may use the name of the partial file by now.
        paths.keep = true;
        Ok(found)
    }

    /// The directory in which the file gets its name; `None` for a device or pipe.
    pub(super) fn directory(&self) -> Option<PathBuf> {
        let directory = self.paths.as_ref().map(|_| directory_of(&self.output));
        directory.map(Path::to_owned)
    }
}

/// Best effort: some file systems cannot sync a directory, and do not need to.
pub(super) async fn sync_directory(directory: PathBuf) {
    let _ = blocking(move || File::open(directory)?.sync_all()).await;
}

impl TransferSink for PartialGetFile {
    type Error = GetError;

    fn received(&self) -> &Received {
        &self.received
    }

    async fn restart(&mut self, version: ContentVersion) -> Result<(), GetError> {
        if !self.can_rewind() && self.received.len() > 0 {
            let written = (self.received.len(), self.received.digest());
            self.written_before.get_or_insert(written);
        }
        self.received.clear(version);
        self.update_keep();
        match &mut self.paths {
            Some(paths) => reset(&self.file, paths),
            None => Ok(()),
        }
    }

    async fn write(&mut self, bytes: &Bytes) -> Result<(), GetError> {
        let bytes = self.skip_written(bytes)?;
        self.received.add(&bytes);
        let version = self.received.version();
        if let Some(paths) = self.paths.as_mut().filter(|paths| !paths.is_described)
            && version.size() != Some(self.received.len())
        {
            describe(paths, &self.request_digest, version)?;
        }
        self.update_keep();
        let file = self.file.clone();
        let written = if self.can_rewind() && bytes.len() <= MAX_INLINE_WRITE {
            (&*file).write_all(&bytes)
        } else {
            blocking(move || (&*file).write_all(&bytes)).await
        };
        written.map_err(GetError::file(&self.output, "written to"))
    }

    fn can_rewind(&self) -> bool {
        self.paths.is_some()
    }
}

/// Empties a partial file, and removes its metadata. So no bytes are ever described as another
/// version.
fn reset(mut file: &File, paths: &mut PartialFilePaths) -> Result<(), GetError> {
    // ext4 writes out a truncated file when it is closed, so an empty one is left alone.
    if !file.metadata().is_ok_and(|found| found.len() == 0) {
        let emptied = file.set_len(0).and_then(|()| file.rewind());
        emptied.map_err(GetError::file(&paths.path, "emptied"))?;
    }
    let removed = paths.remove_description();
    removed.map_err(GetError::file(&paths.from, "removed"))
}

fn describe(
    paths: &mut PartialFilePaths,
    request_digest: &Digest,
    version: &ContentVersion,
) -> Result<(), GetError> {
    paths.is_described = true;
    let written = std::fs::write(&paths.from, format!("{request_digest}\n{version}"));
    written.map_err(GetError::file(&paths.from, "written"))
}

/// Hashes a file with the algorithm of the expected digest, else with SHA-256.
pub(super) async fn digest_of(path: &Path, expected: ExpectedContent) -> Result<Digest, GetError> {
    let owned = path.to_owned();
    let read = blocking(move || Received::read(File::open(owned)?, expected)).await;
    Ok(read.map_err(GetError::file(path, "read"))?.digest())
}
