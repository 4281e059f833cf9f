//! Reads a layer from the file that containerd is writing, so that a window can offer the pieces that have left its memory.
//!
//! containerd opens `ingest/NAME/data` before it requests a layer, and `ingest/NAME/ref` ends with the layer's digest. It then
//! moves the file to `blobs`. Nothing in the file is trusted: the caller checks each piece. The file is opened for each read,
//! so that its blocks are free as soon as containerd removes it. Everything here blocks.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use darner_proto::digest::Digest;
use rustix::fs::OFlags;

/// containerd keeps the files of interrupted pulls for a day.
const MAX_INGESTS: usize = 4096;
const MAX_REFERENCE: u64 = 4096;

#[derive(Debug, Clone)]
pub(crate) struct RuntimeIngest {
    data: PathBuf,
    committed: PathBuf,
}

impl RuntimeIngest {
    /// The newest readable file for `digest` in the runtime's content folder.
    pub(super) fn find(folder: &Path, digest: &Digest) -> Option<Self> {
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
        Some(Self {
            data: newest.join("data"),
            committed: folder.join("blobs").join(name.replace(':', "/")),
        })
    }

    /// Appends as much of `bytes` as the runtime has written.
    pub(super) fn read(&self, bytes: Range<u64>, buffer: &mut Vec<u8>) -> io::Result<()> {
        let mut file = open(&self.data).or_else(|_| open(&self.committed))?;
        file.seek(SeekFrom::Start(bytes.start))?;
        file.take(bytes.end - bytes.start)
            .read_to_end(buffer)
            .map(drop)
    }
}

fn open(path: &Path) -> io::Result<File> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    OpenOptions::new().read(true).custom_flags(flags).open(path)
}
