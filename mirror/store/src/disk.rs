//! The file operations that the store needs, with the right flags and modes. All but
//! [`read_cached`] block.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use darner_proto::digest::Digest;
use rustix::fs::{FallocateFlags, Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags};

/// The unit for reading and hashing: large enough for few system calls, small enough for the
/// processor's cache.
pub(super) const CHUNK: u64 = 1 << 20;
/// The unit for parallel readers with a buffer each, such as downloads that read back what they
/// have written.
const PARALLEL_CHUNK: u64 = 256 << 10;

const PRIVATE: u32 = 0o600;

fn flags() -> i32 {
    // The flag is a small positive number on all platforms.
    i32::try_from(OFlags::NOFOLLOW.bits()).unwrap_or(0)
}

/// Opens a file for reading. Symbolic links are refused.
pub(super) fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .custom_flags(flags())
        .open(path)
}

/// Opens a file for reads that bypass the page cache. Some file systems do not support that.
pub(super) fn open_direct(path: &Path) -> io::Result<File> {
    let direct = i32::try_from(OFlags::DIRECT.bits()).unwrap_or(0);
    OpenOptions::new()
        .read(true)
        .custom_flags(flags() | direct)
        .open(path)
}

/// Uses the page cache from now on.
pub(super) fn disable_direct_io(file: &File) -> io::Result<()> {
    let flags = rustix::fs::fcntl_getfl(file)?;
    Ok(rustix::fs::fcntl_setfl(file, flags - OFlags::DIRECT)?)
}

/// Whether `path` still refers to `file`.
pub(super) fn is_at(file: &File, path: &Path) -> bool {
    let there = std::fs::symlink_metadata(path);
    match (file.metadata(), there) {
        (Ok(open), Ok(there)) => (open.dev(), open.ino()) == (there.dev(), there.ino()),
        _ => false,
    }
}

/// Whether both are the same file.
pub(super) fn is_same(one: &File, other: &File) -> bool {
    let id = |file: &File| file.metadata().ok().map(|about| (about.dev(), about.ino()));
    id(one).is_some_and(|one| id(other) == Some(one))
}

/// Opens a file for reading and writing, and creates it if it is missing.
pub(super) fn open_writable(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(PRIVATE)
        .custom_flags(flags())
        .open(path)
}

/// Creates an empty file; an existing one is replaced.
pub(super) fn create(path: &Path) -> io::Result<File> {
    let create = || {
        OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(PRIVATE)
            .custom_flags(flags())
            .open(path)
    };
    match create() {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            remove(path)?;
            create()
        }
        created => created,
    }
}

/// Allocates `size` bytes for an empty file immediately.
pub(super) fn allocate(file: &File, size: u64) -> io::Result<()> {
    if size == 0 {
        return Ok(());
    }
    loop {
        match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, size) {
            Err(Errno::INTR) => {}
            // Not supported by the file system: space is allocated on writing.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => return file.set_len(size),
            result => return Ok(result?),
        }
    }
}

/// Reads all bytes of `range`.
pub(super) fn read(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let length = usize::try_from(range.end.saturating_sub(range.start))
        .map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, range.start)?;
    Ok(bytes)
}

/// Fills `buffer` from the page cache. Returns `false` if the cache lacks a byte, or the file
/// system cannot tell.
pub(super) fn read_cached(file: &File, buffer: &mut [u8], at: u64) -> bool {
    let length = buffer.len();
    let buffers = &mut [IoSliceMut::new(buffer)];
    rustix::io::preadv2(file, buffers, at, ReadWriteFlags::NOWAIT) == Ok(length)
}

/// Passes the bytes of `range` to `take` in parts, through `buffer`. Returns `false` if `stop`
/// ended it early.
pub(super) fn feed(
    file: &File,
    range: Range<u64>,
    buffer: &mut Vec<u8>,
    mut take: impl FnMut(&[u8]),
    stop: impl Fn() -> bool,
) -> io::Result<bool> {
    let mut at = range.start;
    while at < range.end {
        if stop() {
            return Ok(false);
        }
        // At most the unit's size, which fits.
        let now = usize::try_from((range.end - at).min(PARALLEL_CHUNK)).unwrap_or(usize::MAX);
        buffer.resize(now, 0);
        file.read_exact_at(buffer, at)?;
        take(buffer);
        at += now as u64;
    }
    Ok(true)
}

/// Makes the file durable and read-only.
pub(super) fn seal(file: &File) -> io::Result<()> {
    rustix::fs::fchmod(file, Mode::RUSR)?;
    file.sync_data()
}

/// Makes changes of a directory durable.
pub(super) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Succeeds if the file does not exist.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Free bytes for ordinary users, and the total size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DiskSpace {
    pub(super) free: u64,
    pub(super) total: u64,
}

/// The space of the file system that contains `path`.
pub(super) fn space(path: &Path) -> io::Result<DiskSpace> {
    let found = rustix::fs::statvfs(path)?;
    Ok(DiskSpace {
        free: found.f_bavail.saturating_mul(found.f_frsize),
        total: found.f_blocks.saturating_mul(found.f_frsize),
    })
}

/// `path`, or the directory that it would be created in.
pub(super) fn nearest_existing(path: &Path) -> &Path {
    let existing = path.ancestors().find(|path| path.exists());
    existing.unwrap_or(Path::new("."))
}

/// Whether two paths take their space from the same file system, or would once they exist.
pub fn is_same_file_system(one: &Path, other: &Path) -> bool {
    const BTRFS: u32 = 0x9123_683e;
    let identify = |path| {
        let path = nearest_existing(path);
        let about = rustix::fs::statfs(path).ok()?;
        // Each subvolume of btrfs has a device number of its own, but all report the same size.
        match about.f_type as u32 {
            BTRFS => Some((BTRFS, about.f_blocks)),
            kind => Some((kind, path.metadata().ok()?.dev())),
        }
    };
    identify(one).is_some_and(|one| identify(other) == Some(one))
}

/// The process has too many open files, or the machine is out of memory.
pub(super) fn is_shortage(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
}

/// Whether the file has exactly `size` bytes and this digest; `None` if `stop` ended the check
/// early.
pub(super) fn has_digest(
    file: &File,
    size: u64,
    digest: &Digest,
    stop: impl Fn() -> bool,
) -> io::Result<Option<bool>> {
    if file.metadata()?.len() != size {
        return Ok(Some(false));
    }
    let mut hasher = digest.hasher();
    let take = |bytes: &[u8]| hasher.update(bytes);
    let whole = feed(file, 0..size, &mut Vec::new(), take, stop)?;
    Ok(whole.then(|| hasher.finish() == *digest))
}
