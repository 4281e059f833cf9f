//! The files of an OCI image layout, in a folder or a tar archive. Nothing is unpacked: an archive is indexed, and read in place.

use std::cell::Cell;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::imports::MAX_CONTENTS;
use flate2::read::MultiGzDecoder;
use tar::{Archive, EntryType};

use super::LayoutError;

const INDEX: &str = "index.json";
/// What Docker's old format has in place of the index.
const DOCKER_MANIFEST: &str = "manifest.json";
/// An archive may have blobs that no image lists.
const MAX_BLOBS: usize = 2 * MAX_CONTENTS;
/// The headers of one entry, with long names and attributes. The library keeps them in memory.
const MAX_HEADER_BYTES: u64 = 1 << 20;
const GZIP: &[u8] = b"\x1f\x8b";
const OTHER_COMPRESSIONS: [(&[u8], &str); 3] = [
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"\xfd7zXZ", "xz"),
    (b"BZh", "bzip2"),
];

#[derive(Debug)]
pub(crate) enum Layout {
    Folder(PathBuf),
    Archive(HashMap<LayoutName, LayoutFile>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum LayoutName {
    Index,
    DockerManifest,
    Blob(Digest),
}

/// A range of an open file.
#[derive(Debug, Clone)]
pub(crate) struct LayoutFile {
    file: Arc<File>,
    start: u64,
    pub(crate) size: u64,
}

/// Fails a read beyond `budget`. Seeking is free.
struct HeaderReader<'a> {
    file: &'a File,
    budget: &'a Cell<u64>,
}

impl Layout {
    /// `-` is standard input. That and a compressed archive are first copied to a file in `spool`. Blocks, as all methods do.
    pub(crate) fn open(path: &Path, spool: &Path) -> Result<Self, LayoutError> {
        if path.is_dir() {
            return Ok(Self::Folder(path.canonicalize()?));
        }
        let mut file = if path.as_os_str() == "-" {
            File::from(io::stdin().as_fd().try_clone_to_owned()?)
        } else {
            File::open(path)?
        };
        let mut start = Vec::new();
        (&mut file).take(8).read_to_end(&mut start)?;
        if let Some((_, program)) = OTHER_COMPRESSIONS
            .iter()
            .find(|(mark, _)| start.starts_with(mark))
        {
            return Err(LayoutError::Compressed(program));
        }
        if start.starts_with(GZIP) {
            file = spooled(MultiGzDecoder::new(start.chain(file)), spool)?;
        } else if !file.metadata()?.is_file() {
            file = spooled(start.chain(file), spool)?;
        }
        Self::of_archive(file)
    }

    pub(super) fn of_archive(mut file: File) -> Result<Self, LayoutError> {
        file.rewind()?;
        let (length, file) = (file.metadata()?.len(), Arc::new(file));
        let (budget, mut files) = (Cell::new(MAX_HEADER_BYTES), HashMap::new());
        let mut archive = Archive::new(HeaderReader {
            file: &file,
            budget: &budget,
        });
        let damaged =
            |error: io::Error| LayoutError::Damaged(error.to_string().chars().take(60).collect());
        for entry in archive.entries_with_seek().map_err(damaged)? {
            budget.set(MAX_HEADER_BYTES);
            let entry = entry.map_err(damaged)?;
            let (start, size) = (entry.raw_file_position(), entry.size());
            if start.saturating_add(size) > length {
                return Err(LayoutError::Cut);
            }
            let path = entry.path().map_err(damaged)?;
            let Some(name) = LayoutName::of(&path)? else {
                continue;
            };
            if !matches!(
                entry.header().entry_type(),
                EntryType::Regular | EntryType::Continuous
            ) {
                return Err(LayoutError::NotAFile(name.path()));
            }
            let file = file.clone();
            files.insert(name, LayoutFile { file, start, size });
            if files.len() > MAX_BLOBS {
                return Err(LayoutError::TooManyBlobs(MAX_BLOBS));
            }
        }
        // A whole archive ends with a block of zeros.
        let mut end = [1; 512];
        let has_end = length >= 512 && file.read_exact_at(&mut end, length - 512).is_ok();
        if !has_end || end != [0; 512] {
            return Err(LayoutError::Cut);
        }
        Ok(Self::Archive(files))
    }

    /// `None` if the layout has no such file.
    pub(crate) fn file(&self, name: LayoutName) -> Result<Option<LayoutFile>, LayoutError> {
        let root = match self {
            Self::Archive(files) => return Ok(files.get(&name).cloned()),
            Self::Folder(root) => root,
        };
        let path = match root.join(name.path()).canonicalize() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            path => path?,
        };
        if !path.starts_with(root) {
            return Err(LayoutError::Escapes(name.path()));
        }
        // Opening a pipe would never end.
        if !fs::metadata(&path)?.is_file() {
            return Err(LayoutError::NotAFile(name.path()));
        }
        let file = File::open(path)?;
        Ok(Some(LayoutFile {
            size: file.metadata()?.len(),
            file: Arc::new(file),
            start: 0,
        }))
    }
}

fn spooled(mut input: impl Read, directory: &Path) -> Result<File, LayoutError> {
    let no_spool = |cause| LayoutError::NoSpool {
        directory: directory.display().to_string(),
        cause,
    };
    let mut copy = tempfile::tempfile_in(directory).map_err(no_spool)?;
    io::copy(&mut input, &mut copy).map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof => LayoutError::Cut,
        ErrorKind::InvalidInput | ErrorKind::InvalidData => LayoutError::Damaged(error.to_string()),
        _ => no_spool(error),
    })?;
    Ok(copy)
}

impl LayoutName {
    /// `None` for the other entries of an archive.
    fn of(path: &Path) -> Result<Option<Self>, LayoutError> {
        let mut parts = Vec::new();
        for component in path.components() {
            match component {
                Component::CurDir => {}
                Component::Normal(part) => parts.push(part.to_str().unwrap_or_default()),
                _ => {
                    return Err(LayoutError::Escapes(
                        path.to_string_lossy().chars().take(200).collect(),
                    ));
                }
            }
        }
        Ok(match parts[..] {
            [INDEX] => Some(Self::Index),
            [DOCKER_MANIFEST] => Some(Self::DockerManifest),
            ["blobs", algorithm, hex] => Digest::from_hex(algorithm, hex).ok().map(Self::Blob),
            _ => None,
        })
    }

    fn path(self) -> String {
        match self {
            Self::Index => INDEX.to_owned(),
            Self::DockerManifest => DOCKER_MANIFEST.to_owned(),
            Self::Blob(digest) => format!("blobs/{}/{}", digest.algorithm(), digest.hex()),
        }
    }
}

impl LayoutFile {
    /// Up to `limit` bytes from `offset` on.
    pub(crate) fn read(&self, offset: u64, limit: usize) -> io::Result<Vec<u8>> {
        let left = usize::try_from(self.size.saturating_sub(offset));
        let mut bytes = vec![0; left.map_or(limit, |left| left.min(limit))];
        self.file.read_exact_at(&mut bytes, self.start + offset)?;
        Ok(bytes)
    }
}

impl Read for HeaderReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer)?;
        let left = self.budget.get().checked_sub(read as u64);
        self.budget
            .set(left.ok_or_else(|| io::Error::other("a header is longer than 1 MiB"))?);
        Ok(read)
    }
}

impl Seek for HeaderReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}
