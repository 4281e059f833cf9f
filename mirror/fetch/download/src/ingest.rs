//! Reads a layer from the file that containerd is writing, so that a window can offer the pieces
//! that have left its memory.
//!
//! containerd opens `ingest/NAME/data` before it requests a layer, and `ingest/NAME/ref` ends with
//! the layer's digest. It then moves the file to `blobs`. Fast unpacking writes the same file.
//! Nothing in it is trusted: the caller checks each piece.
//!
//! With `discard_unpacked_layers`, containerd removes the file while other nodes may still read it.
//! So the file stays open as long as its window, unless the disk comes near the kubelet's
//! threshold. Finding, reading and closing it block.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use darner_proto::digest::Digest;
use rustix::fs::OFlags;

/// containerd keeps the files of interrupted pulls for a day.
const MAX_INGESTS: usize = 4096;
const MAX_REFERENCE: u64 = 4096;

#[derive(Debug, Clone)]
pub(crate) struct RuntimeIngest(Arc<File>);

impl RuntimeIngest {
    /// The newest readable file for `digest` in the runtime's content folder.
    pub(crate) fn find(folder: &Path, digest: &Digest) -> Option<Self> {
        let name = digest.to_string();
        let written_at = |ingest: &Path| -> Option<SystemTime> {
            let reference =
                io::read_to_string(open(&ingest.join("ref")).ok()?.take(MAX_REFERENCE)).ok()?;
            reference
                .contains(&name)
                .then(|| open(&ingest.join("data"))?.metadata()?.modified())?
                .ok()
        };
        let ingests = std::fs::read_dir(folder.join("ingest"))
            .ok()?
            .flatten()
            .take(MAX_INGESTS);
        let (_, newest) = ingests
            .filter_map(|entry| Some((written_at(&entry.path())?, entry.path())))
            .max()?;
        Some(Self(Arc::new(open(&newest.join("data")).ok()?)))
    }

    /// Whether only this node keeps the file's blocks in use.
    pub(crate) fn is_removed(&self) -> bool {
        self.0.metadata().is_ok_and(|about| about.nlink() == 0)
    }

    /// How many bytes the runtime has written.
    pub(crate) fn written(&self) -> u64 {
        self.0.metadata().map_or(0, |about| about.len())
    }

    pub(crate) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }
}

fn open(path: &Path) -> io::Result<File> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    OpenOptions::new().read(true).custom_flags(flags).open(path)
}
