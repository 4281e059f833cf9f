//! Puts a blob into the directory of containerd's content store, so that its bytes need not pass
//! through gRPC. Blocks.
//!
//! containerd keeps an unfinished blob in `ingest/NAME/data`, and a finished one in `blobs/sha256`.
//! It trusts the name of a finished blob. So a file gets there only through these types, in this
//! order:
//!
//! 1. An [`IngestFile`] grows in order, and never has a hole. containerd can resume it whenever
//!    this process stops.
//! 2. A [`CheckedFile`] has matched its digest, and is on the disk.
//! 3. A [`TakenFile`] has left the place where containerd would resume or truncate it.

#[cfg(test)]
mod tests;

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use darner_proto::digest::{Digest, Hasher};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, RenameFlags, StatxAttributes, StatxFlags};

const BLOBS: &str = "blobs/sha256";
const DATA: &str = "data";
/// containerd ignores this file, and removes it with the ingest.
const TAKEN: &str = "checked";
const HASHED_AT_ONCE: usize = 256 << 10;

#[derive(Debug)]
pub(crate) struct ContentDirectory {
    root: PathBuf,
}

#[derive(Debug)]
struct BlobPaths {
    ingest: PathBuf,
    blobs: PathBuf,
    digest: Digest,
}

#[derive(Debug)]
pub(crate) struct IngestFile {
    paths: BlobPaths,
    file: Arc<File>,
    length: u64,
    /// Has the first `hashed` bytes.
    hasher: Hasher,
    hashed: u64,
}

#[derive(Debug)]
pub(crate) struct CheckedFile {
    paths: BlobPaths,
    file: Arc<File>,
}

/// Dropping it returns the file to its ingest, unless it has ever been a blob.
#[derive(Debug)]
pub(crate) struct TakenFile {
    checked: CheckedFile,
    is_linked: bool,
}

impl ContentDirectory {
    /// `known` is a blob that containerd has stored itself.
    pub(crate) fn open(root: PathBuf, known: Digest) -> Result<Self> {
        let blob = root.join(BLOBS).join(known.hex());
        let about = rustix::fs::statx(CWD, &blob, AtFlags::empty(), StatxFlags::empty())
            .with_context(|| format!("cannot see {}", blob.display()))?;
        // That needs a file which no process has open for writing, and containerd has the ingest
        // open.
        ensure!(
            !about.stx_attributes.contains(StatxAttributes::VERITY),
            "containerd protects its blobs with fs-verity"
        );
        Ok(Self { root })
    }

    /// The caller holds the ingest open, and containerd has reported its `length`.
    pub(crate) fn ingest(
        &self,
        namespace: &str,
        reference: &str,
        digest: Digest,
        length: u64,
    ) -> Result<IngestFile> {
        // The number counts within one reference, and starts anew with each ingest.
        let name = format!("{namespace}/1/{reference}");
        let directory = Digest::sha256(name.as_bytes()).hex();
        let ingest = self.root.join("ingest").join(directory);
        let open = || {
            ensure!(
                fs::read(ingest.join("ref"))? == name.as_bytes(),
                "it has another reference"
            );
            let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let file = File::from(rustix::fs::open(ingest.join(DATA), flags, Mode::empty())?);
            ensure!(file.metadata()?.len() == length, "it has another length");
            Ok(file)
        };
        let file = open().with_context(|| format!("cannot write to {}", ingest.display()))?;
        Ok(IngestFile {
            paths: BlobPaths {
                ingest,
                blobs: self.root.join(BLOBS),
                digest,
            },
            file: Arc::new(file),
            length,
            hasher: digest.hasher(),
            hashed: 0,
        })
    }
}

impl IngestFile {
    /// For reading and syncing.
    pub(crate) fn file(&self) -> Arc<File> {
        self.file.clone()
    }

    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hash_earlier_bytes()?;
        self.file.write_all_at(bytes, self.length)?;
        self.hasher.update(bytes);
        self.length += bytes.len() as u64;
        self.hashed = self.length;
        Ok(())
    }

    /// Also syncs the file.
    pub(crate) fn check(mut self) -> Result<CheckedFile> {
        self.hash_earlier_bytes()?;
        let Self { paths, file, .. } = self;
        ensure!(
            self.hasher.finish() == paths.digest && file.metadata()?.len() == self.length,
            "the layer does not match its digest"
        );
        file.sync_data().context("cannot sync the layer")?;
        Ok(CheckedFile { paths, file })
    }

    /// Those of an interrupted download.
    fn hash_earlier_bytes(&mut self) -> io::Result<()> {
        let mut buffer = Vec::new();
        while self.hashed < self.length {
            let rest = self.length - self.hashed;
            buffer.resize(rest.min(HASHED_AT_ONCE as u64) as usize, 0);
            self.file.read_exact_at(&mut buffer, self.hashed)?;
            self.hasher.update(&buffer);
            self.hashed += buffer.len() as u64;
        }
        Ok(())
    }
}

impl CheckedFile {
    pub(crate) fn take_out(self) -> io::Result<TakenFile> {
        fs::rename(self.paths.ingest.join(DATA), self.paths.ingest.join(TAKEN))?;
        Ok(TakenFile {
            checked: self,
            is_linked: false,
        })
    }
}

impl TakenFile {
    /// Gives the file its name as a blob, which survives a power cut. A blob that is there already
    /// stays.
    pub(crate) fn link(&mut self) -> io::Result<()> {
        let CheckedFile { paths, file } = &self.checked;
        let blob = paths.blobs.join(paths.digest.hex());
        match fs::hard_link(paths.ingest.join(TAKEN), blob) {
            Ok(()) => self.is_linked = true,
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        if self.is_linked {
            let mode = file.metadata()?.permissions().mode();
            file.set_permissions(Permissions::from_mode(mode & 0o444))?;
        }
        File::open(&paths.blobs)?.sync_all()
    }

    /// Removes the directory of an ingest that containerd's database no longer has.
    pub(crate) fn remove_ingest(self) -> io::Result<()> {
        fs::remove_dir_all(self.ingest())
    }

    fn ingest(&self) -> &Path {
        &self.checked.paths.ingest
    }
}

impl Drop for TakenFile {
    fn drop(&mut self) {
        let (taken, data) = (self.ingest().join(TAKEN), self.ingest().join(DATA));
        if self.is_linked
            || rustix::fs::renameat_with(CWD, &taken, CWD, data, RenameFlags::NOREPLACE).is_err()
        {
            // It goes with the ingest otherwise.
            let _ = fs::remove_file(taken);
        }
    }
}
