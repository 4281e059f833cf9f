//! The directories and files of a store.
//!
//! ```text
//! format            the version of this layout; written first, and checked before anything is changed
//! lock              held by the process that uses the store
//! oci-layout, index.json, blobs/<algorithm>/<hex>     an OCI image layout; files without a digest are beside
//!                   its blobs, as blobs/file/<hex of the key>
//! partial/          <algorithm>-<hex> and <algorithm>-<hex>.pieces: downloads;
//!                   new-<n>: small contents being written; old-<n>: files being removed
//! quarantine/       corrupt files, and a damaged index
//! index.redb        the metadata that file names do not contain
//! ```

use std::fs::{DirBuilder, File, Metadata};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use darner_proto::digest::Digest;
use rustix::fs::FlockOperation;
use rustix::io::Errno;

use super::disk;
use super::error::StoreError;

/// The format that this version writes, and the latest that it reads.
const FORMAT: u32 = 1;
const FORMAT_NAME: &str = "darner-store";
const PRIVATE_DIRECTORY: u32 = 0o700;
/// A process that is being replaced releases the store within moments.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// `format` contains one short line.
const MAX_FORMAT_LENGTH: u64 = 64;
const ALGORITHMS: [&str; 3] = ["sha256", "sha512", "file"];
const LOCK: &str = "lock";
const JOURNAL_SUFFIX: &str = ".pieces";

/// For other tools; the store does not read them.
const OCI_FILES: [(&str, &str); 2] = [
    ("oci-layout", r#"{"imageLayoutVersion":"1.0.0"}"#),
    (
        "index.json",
        r#"{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[]}"#,
    ),
];

/// The state of `format` in a directory that this version can use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FormatFile {
    Intact,
    /// The directory is no store yet.
    Unwritten,
    /// The directory has the layout of this format, but the file is missing or names none.
    Damaged,
}

/// The paths of a store that this process has locked.
#[derive(Debug)]
pub(super) struct StoreLayout {
    root: PathBuf,
    next: AtomicU64,
    /// Closing the file releases the lock.
    lock: File,
}

impl StoreLayout {
    /// Opens or creates the directory. A directory of another format is left unchanged.
    pub(super) fn open(root: &Path) -> Result<Self, StoreError> {
        // Before anything else, so that not even the permissions of another version's store are
        // changed.
        check_format(root)?;
        make_directory(root)?;
        let lock = lock(root)?;
        // The previous holder of the lock may have written it.
        match check_format(root)? {
            FormatFile::Intact => {}
            FormatFile::Unwritten => write_format(root)?,
            FormatFile::Damaged => {
                tracing::warn!(path = %root.display(), "the store's format file is damaged; writing it again");
                log_unwritten(write_format(root));
            }
        }
        for name in ["partial", "quarantine", "blobs"] {
            make_directory(&root.join(name))?;
        }
        for algorithm in ALGORITHMS {
            make_directory(&root.join("blobs").join(algorithm))?;
        }
        for (name, text) in OCI_FILES {
            let found = std::fs::read(root.join(name)).unwrap_or_default();
            if serde_json::from_slice::<serde_json::Value>(&found).is_err() {
                log_unwritten(write_small(root, name, text));
            }
        }
        disk::sync_directory(root).map_err(|error| StoreError::io("sync", root, error))?;
        Ok(Self {
            root: root.to_owned(),
            next: AtomicU64::new(0),
            lock,
        })
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Whether the directory is still the one that was opened. It may have been removed or
    /// unmounted since, or another one mounted over it.
    pub(super) fn still_exists(&self) -> bool {
        disk::is_at(&self.lock, &self.root.join(LOCK))
    }

    pub(super) fn index(&self) -> PathBuf {
        self.root.join("index.redb")
    }

    pub(super) fn blobs(&self, digest: &Digest) -> PathBuf {
        self.root.join("blobs").join(digest.algorithm())
    }

    pub(super) fn blob(&self, digest: &Digest) -> PathBuf {
        self.blobs(digest).join(digest.hex())
    }

    pub(super) fn partial(&self, digest: &Digest) -> PathBuf {
        self.root.join("partial").join(file_name(digest))
    }

    pub(super) fn journal(&self, digest: &Digest) -> PathBuf {
        let name = format!("{}{JOURNAL_SUFFIX}", file_name(digest));
        self.root.join("partial").join(name)
    }

    pub(super) fn quarantine(&self) -> PathBuf {
        self.root.join("quarantine")
    }

    pub(super) fn quarantined(&self, digest: &Digest) -> PathBuf {
        self.quarantine().join(file_name(digest))
    }

    pub(super) fn new_file(&self) -> PathBuf {
        self.numbered("new")
    }

    /// Renames a file that is to be removed later, since renaming is fast and removing a large file
    /// is not. `None` if it does not exist.
    pub(super) fn rename_for_removal(&self, path: &Path) -> Option<PathBuf> {
        let aside = self.numbered("old");
        match std::fs::rename(path, &aside) {
            Ok(()) => Some(aside),
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(path = %path.display(), %error, "cannot rename a file that is to be removed");
                }
                None
            }
        }
    }

    fn numbered(&self, kind: &str) -> PathBuf {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.root.join("partial").join(format!("{kind}-{number}"))
    }

    /// Lists the files under `blobs` by their names alone. Inspecting them would take longer than
    /// the rest of the start.
    pub(super) fn scan_blobs(&self) -> Result<Vec<Digest>, StoreError> {
        let mut found = Vec::new();
        for algorithm in ALGORITHMS {
            let directory = self.root.join("blobs").join(algorithm);
            let failed = |error| StoreError::io("list", &directory, error);
            for entry in std::fs::read_dir(&directory).map_err(failed)? {
                let entry = entry.map_err(failed)?;
                if entry.file_type().map_err(failed)?.is_file()
                    && let Some(name) = entry.file_name().to_str()
                {
                    found.extend(Digest::from_hex(algorithm, name).ok());
                }
            }
        }
        Ok(found)
    }

    /// `None` if the file does not exist.
    pub(super) fn size_of_blob(&self, digest: &Digest) -> Result<Option<u64>, StoreError> {
        let path = self.blob(digest);
        match std::fs::symlink_metadata(&path) {
            Ok(metadata) => Ok(Some(metadata.len())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StoreError::io("look at", &path, error)),
        }
    }

    /// Lists the downloads with a journal: digest, size and the Unix milliseconds of their last
    /// change. Removes all other files in `partial`.
    pub(super) fn scan_partials(&self) -> Result<Vec<(Digest, u64, u64)>, StoreError> {
        let directory = self.root.join("partial");
        let (mut data, mut journals) = (Vec::new(), std::collections::HashMap::new());
        for_each_file(&directory, |name, metadata| {
            match name.strip_suffix(JOURNAL_SUFFIX) {
                Some(of) => drop(journals.insert(of.to_owned(), modified_ms(metadata))),
                None => data.push((name.to_owned(), metadata.len())),
            }
        })?;
        let mut found = Vec::new();
        for (name, size) in data {
            let digest = Digest::parse_key(&name.replacen('-', ":", 1)).ok();
            match digest.and_then(|digest| Some((digest, journals.remove(&name)?))) {
                Some((digest, last_use)) => found.push((digest, size, last_use)),
                None => remove(&directory.join(name)),
            }
        }
        for name in journals.into_keys() {
            remove(&directory.join(format!("{name}{JOURNAL_SUFFIX}")));
        }
        Ok(found)
    }

    /// Keeps the latest `count` quarantined files, with at most `bytes` bytes. Returns the removed
    /// bytes.
    pub(super) fn prune_quarantine(&self, count: usize, bytes: u64) -> Result<u64, StoreError> {
        let directory = self.quarantine();
        let mut files = Vec::new();
        for_each_file(&directory, |name, metadata| {
            files.push((modified_ms(metadata), metadata.len(), name.to_owned()));
        })?;
        files.sort_unstable_by(|left, right| right.cmp(left));
        let (mut kept, mut removed) = (0u64, 0);
        for (rank, (_, size, name)) in files.into_iter().enumerate() {
            kept = kept.saturating_add(size);
            if (rank >= count || kept > bytes) && disk::remove(&directory.join(name)).is_ok() {
                removed += size;
            }
        }
        Ok(removed)
    }
}

/// The bytes of the blobs below `root` that can be listed.
pub(super) fn size_of_blobs(root: &Path) -> u64 {
    let mut size = 0;
    for algorithm in ALGORITHMS {
        let directory = root.join("blobs").join(algorithm);
        // There may be no store yet.
        let _ = for_each_file(&directory, |_, metadata| size += metadata.len());
    }
    size
}

/// Failure is only logged, since the file does no harm.
pub(super) fn remove(path: &Path) {
    if let Err(error) = disk::remove(path) {
        tracing::warn!(path = %path.display(), %error, "cannot remove a file");
    }
}

fn file_name(digest: &Digest) -> String {
    format!("{}-{}", digest.algorithm(), digest.hex())
}

fn modified_ms(metadata: &Metadata) -> u64 {
    let seconds = u64::try_from(metadata.mtime()).unwrap_or(0);
    seconds
        .saturating_mul(1000)
        .saturating_add(u64::try_from(metadata.mtime_nsec() / 1_000_000).unwrap_or(0))
}

/// Calls `seen` for every regular file; links and directories are ignored.
fn for_each_file(
    directory: &Path,
    mut seen: impl FnMut(&str, &Metadata),
) -> Result<(), StoreError> {
    let failed = |error| StoreError::io("list", directory, error);
    for entry in std::fs::read_dir(directory).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let metadata = entry.metadata().map_err(failed)?;
        if let Some(name) = entry.file_name().to_str()
            && metadata.is_file()
        {
            seen(name, &metadata);
        }
    }
    Ok(())
}

/// Creates a directory that only this user can enter, or sets the permissions of an existing one.
fn make_directory(path: &Path) -> Result<(), StoreError> {
    let failed = |error| StoreError::io("make the directory", path, error);
    DirBuilder::new()
        .recursive(true)
        .mode(PRIVATE_DIRECTORY)
        .create(path)
        .map_err(failed)?;
    let found = std::fs::metadata(path).map_err(failed)?;
    let me = rustix::process::geteuid().as_raw();
    if found.uid() != me && found.uid() != 0 {
        return Err(StoreError::Foreign(path.to_owned()));
    }
    if found.permissions().mode() & 0o077 != 0 {
        let private = std::fs::Permissions::from_mode(PRIVATE_DIRECTORY);
        std::fs::set_permissions(path, private)
            .map_err(|error| StoreError::io("restrict the permissions of", path, error))?;
    }
    Ok(())
}

/// Fails for a newer format, and for a directory with other contents. Changes nothing.
pub(super) fn check_format(root: &Path) -> Result<FormatFile, StoreError> {
    match read_format(&root.join("format"))? {
        Some(found) if found > FORMAT => Err(StoreError::Newer {
            path: root.to_owned(),
            found,
            known: FORMAT,
        }),
        Some(_) => Ok(FormatFile::Intact),
        None => recognise(root),
    }
}

/// The number in the file; `None` if the file is missing or has none.
fn read_format(path: &Path) -> Result<Option<u32>, StoreError> {
    let mut text = Vec::new();
    match disk::open(path).and_then(|file| file.take(MAX_FORMAT_LENGTH).read_to_end(&mut text)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(StoreError::io("read", path, error));
        }
        _ => {}
    }
    let text = String::from_utf8_lossy(&text);
    let rest = text.strip_prefix(FORMAT_NAME).unwrap_or_default();
    // A later format may say more after its number.
    let mut parts = rest.trim_start().split(|char: char| !char.is_ascii_digit());
    let digits = parts.next().filter(|digits| !digits.is_empty());
    Ok(digits.map(|digits| digits.parse().unwrap_or(u32::MAX)))
}

/// Judges a directory that names no format by its entries.
fn recognise(root: &Path) -> Result<FormatFile, StoreError> {
    let own = ["blobs/sha256", "partial", "quarantine"];
    if own.iter().all(|name| root.join(name).is_dir()) {
        return Ok(FormatFile::Damaged);
    }
    let failed = |error| StoreError::io("list", root, error);
    let entries = match std::fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(FormatFile::Unwritten),
        entries => entries.map_err(failed)?,
    };
    // Only the files of an interrupted first start and of a new file system may be there.
    for entry in entries {
        match entry.map_err(failed)?.file_name().to_str() {
            Some(LOCK | "format.new" | "lost+found") => {}
            Some("format") if root.join(LOCK).exists() => {}
            _ => return Err(StoreError::NotAStore(root.to_owned())),
        }
    }
    Ok(FormatFile::Unwritten)
}

#[expect(clippy::disallowed_methods, reason = "the thread sleeps in real time")]
fn lock(root: &Path) -> Result<File, StoreError> {
    let path = root.join(LOCK);
    let failed = |error: io::Error| StoreError::io("lock", &path, error);
    let file = disk::open_writable(&path).map_err(failed)?;
    let started_at = Instant::now();
    loop {
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(file),
            Err(Errno::WOULDBLOCK | Errno::INTR) if started_at.elapsed() < LOCK_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(20));
            }
            Err(Errno::WOULDBLOCK) => return Err(StoreError::InUse(root.to_owned())),
            Err(error) => return Err(failed(error.into())),
        }
    }
}

fn write_format(root: &Path) -> Result<(), StoreError> {
    write_small(root, "format", &format!("{FORMAT_NAME} {FORMAT}\n"))?;
    disk::sync_directory(root).map_err(|error| StoreError::io("sync", root, error))
}

/// The store works without the file, and so starts on a full disk.
fn log_unwritten(written: Result<(), StoreError>) {
    if let Err(error) = written {
        tracing::warn!(%error, "a file of the store will be written at the next start");
    }
}

/// Writes a small file, completely or not at all.
fn write_small(root: &Path, name: &str, text: &str) -> Result<(), StoreError> {
    let path = root.join(name);
    let failed = |error| StoreError::io("write", &path, error);
    let new = root.join(format!("{name}.new"));
    let mut file = disk::create(&new).map_err(failed)?;
    file.write_all(text.as_bytes()).map_err(failed)?;
    file.sync_all().map_err(failed)?;
    std::fs::rename(&new, &path).map_err(failed)
}
