//! The files below one path of the command, which is a folder or an archive. No path or link leads
//! out of it.
//!
//! If the top of a path has no images, the layouts below it count: at any depth in an archive, and
//! two levels deep in a folder. No archive within a path is opened.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use rustix::buffer::spare_capacity;
use rustix::io::pread;
use serde::de::DeserializeOwned;

use super::archive::{IndexedArchive, JoinedArchives, SpoolRoom};
use super::{LayoutError, excerpt};

pub(super) const INDEX: &str = "index.json";
pub(super) const DOCKER_LIST: &str = "manifest.json";
/// The files that list the images of a layout.
pub(super) const LISTS: [&str; 2] = [INDEX, DOCKER_LIST];
/// The bytes of such a file.
pub const MAX_LIST: usize = 20 << 20;
pub const MAX_LAYOUTS: usize = 1000;
/// How deep a folder is searched for layouts. It may be a whole disk.
const MAX_SEARCH_DEPTH: usize = 2;
const MAX_PATH: usize = 4096;
const ALGORITHMS: [&str; 2] = ["sha256", "sha512"];

#[derive(Debug)]
pub(super) enum FileTree {
    Folder(PathBuf),
    Archive(IndexedArchive),
}

/// A range of an open file, or a manifest that Darner has made. Reading shortens it.
#[derive(Debug, Clone)]
pub struct LayoutFile {
    bytes: FileBytes,
    start: u64,
    pub size: u64,
}

#[derive(Debug, Clone)]
enum FileBytes {
    Disk(Arc<File>),
    Memory(Arc<[u8]>),
}

impl FileTree {
    /// `-` is standard input. A file has a tree for each of its archives.
    pub(super) fn open(
        path: &Path,
        room: &mut SpoolRoom,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<Self>, LayoutError> {
        let file = if path.as_os_str() == "-" {
            File::from(io::stdin().as_fd().try_clone_to_owned()?)
        } else if path.is_dir() {
            return Ok(vec![Self::Folder(path.canonicalize()?)]);
        } else {
            File::open(path)?
        };
        let read = JoinedArchives::read(file, room)?;
        if read.has_trailing_data {
            warnings.push(format!("{} has data after the end of its archive, which is left out. If you have joined files, name each one instead", path.display()));
        }
        Ok(read.archives.into_iter().map(Self::Archive).collect())
    }

    /// The digests that name files of the OCI layout in `folder`. Layouts may link to one folder of
    /// blobs, so those in `listed` are skipped.
    pub(super) fn blobs_in(
        &self,
        folder: &str,
        listed: &mut BTreeSet<PathBuf>,
    ) -> io::Result<Vec<Digest>> {
        let blobs = match self {
            Self::Archive(archive) => return Ok(archive.blobs_in(folder)),
            Self::Folder(root) => root.join(folder).join("blobs"),
        };
        let mut digests = Vec::new();
        for algorithm in ALGORITHMS {
            let path = blobs.join(algorithm);
            if path.try_exists()? && listed.insert(path.canonicalize()?) {
                for entry in fs::read_dir(path)? {
                    digests.extend(digest_of(algorithm, &entry?.file_name().to_string_lossy()));
                }
            }
        }
        Ok(digests)
    }

    /// The folders with one of [`LISTS`]. The top is the empty path.
    pub(super) fn folders_with_lists(&self) -> BTreeSet<String> {
        match self {
            Self::Archive(archive) => archive.folders.clone(),
            Self::Folder(root) => {
                let mut found = BTreeSet::new();
                search(root, String::new(), MAX_SEARCH_DEPTH, &mut found);
                found
            }
        }
    }

    pub(super) fn has(&self, folder: &str, name: &str) -> bool {
        matches!(self.file(folder, name), Ok(Some(_)))
    }

    /// `None` if there is no such file.
    pub(super) fn file(&self, folder: &str, name: &str) -> Result<Option<LayoutFile>, LayoutError> {
        let relative = joined(folder, name)?;
        let root = match self {
            Self::Folder(root) => root,
            Self::Archive(archive) => {
                return Ok(archive.find(&relative)?.map(|range| LayoutFile {
                    bytes: FileBytes::Disk(archive.file.clone()),
                    start: range.start,
                    size: range.end - range.start,
                }));
            }
        };
        let path = match root.join(&relative).canonicalize() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            path => path?,
        };
        if !path.starts_with(root) {
            return Err(LayoutError::Escapes(excerpt(&relative)));
        }
        // Opening a pipe would never end.
        if !fs::metadata(&path)?.is_file() {
            return Err(LayoutError::NotAFile(excerpt(&relative)));
        }
        let file = File::open(path)?;
        Ok(Some(LayoutFile {
            size: file.metadata()?.len(),
            bytes: FileBytes::Disk(Arc::new(file)),
            start: 0,
        }))
    }
}

pub(super) fn blob_path(digest: &Digest) -> String {
    format!("blobs/{}/{}", digest.algorithm(), digest.hex())
}

/// The layout's folder and the digest, if the path ends in a [`blob_path`].
pub(super) fn blob_at(path: &str) -> Option<(&str, Digest)> {
    let mut parts = path.rsplitn(4, '/');
    let (hex, algorithm) = (parts.next()?, parts.next()?);
    parts.next().filter(|it| *it == "blobs")?;
    Some((parts.next().unwrap_or(""), digest_of(algorithm, hex)?))
}

fn digest_of(algorithm: &str, hex: &str) -> Option<Digest> {
    format!("{algorithm}:{hex}").parse().ok()
}

/// Skips folders that cannot be read, such as a disk's `lost+found`.
fn search(root: &Path, folder: String, depth: usize, found: &mut BTreeSet<String>) {
    let path = root.join(&folder);
    if depth > 0 {
        let entries = fs::read_dir(&path).into_iter().flatten().flatten();
        let folders = entries.filter(|it| it.file_type().is_ok_and(|it| it.is_dir()));
        for below in folders.flat_map(|it| joined(&folder, &it.file_name().to_string_lossy())) {
            search(root, below, depth - 1, found);
        }
    }
    if LISTS.iter().any(|name| path.join(name).exists()) {
        found.insert(folder);
    }
}

/// `path` as seen from `folder`, without `.` and `..`.
pub(super) fn joined(folder: &str, path: &str) -> Result<String, LayoutError> {
    let escapes = || LayoutError::Escapes(excerpt(path));
    if path.starts_with('/') {
        return Err(escapes());
    }
    if path.len() > MAX_PATH {
        return Err(LayoutError::Damaged(format!(
            "a path is longer than {MAX_PATH} bytes"
        )));
    }
    let mut parts = Vec::new();
    for part in folder.split('/').chain(path.split('/')) {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop().ok_or_else(escapes)?,
            part => parts.push(part),
        }
    }
    Ok(parts.join("/"))
}

impl LayoutFile {
    pub(super) fn in_memory(bytes: Vec<u8>) -> Self {
        Self {
            size: bytes.len() as u64,
            bytes: FileBytes::Memory(bytes.into()),
            start: 0,
        }
    }

    /// Up to `limit` bytes from `offset` on.
    pub fn read_at(&self, offset: u64, limit: usize) -> io::Result<Vec<u8>> {
        let offset = offset.min(self.size);
        let length = (self.size - offset).min(limit as u64) as usize;
        // Not zeroed, which would cost half as much as reading.
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let at = self.start + offset + bytes.len() as u64;
            match &self.bytes {
                FileBytes::Disk(file) => {
                    if pread(file, spare_capacity(&mut bytes), at)? == 0 {
                        return Err(ErrorKind::UnexpectedEof.into());
                    }
                }
                FileBytes::Memory(all) => bytes.extend_from_slice(&all[at as usize..][..length]),
            }
        }
        bytes.truncate(length);
        Ok(bytes)
    }

    pub(super) fn json<T: DeserializeOwned>(
        &self,
        name: &str,
        limit: usize,
    ) -> Result<T, LayoutError> {
        let invalid = |why: String| LayoutError::invalid(excerpt(name), Invalid::new("JSON", why));
        if self.size > limit as u64 {
            return Err(invalid(format!("it is larger than {} MiB", limit >> 20)));
        }
        // The error's own text would repeat values of any length.
        serde_json::from_slice(&self.read_at(0, limit)?).map_err(|error| {
            invalid(format!(
                "a field is missing or invalid at line {}, column {}",
                error.line(),
                error.column()
            ))
        })
    }
}

impl Read for LayoutFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.size.min(buffer.len() as u64);
        let buffer = &mut buffer[..length as usize];
        match &self.bytes {
            FileBytes::Disk(file) => file.read_exact_at(buffer, self.start)?,
            FileBytes::Memory(bytes) => (&bytes[self.start as usize..]).read_exact(buffer)?,
        }
        self.start += length;
        self.size -= length;
        Ok(length as usize)
    }
}
