//! Finds the entries of a tar archive. No entry becomes a file: the archive is read in place.
//!
//! A compressed archive or a pipe is copied to one nameless file, the spool. Its headers are checked as they pass, so a fault
//! or an entry that is too large shows before the rest is read.

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, BufReader, Cursor, Read, Seek, SeekFrom, Write as _};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use bytesize::ByteSize;
use darner_proto::digest::Digest;
use darner_proto::imports::MAX_CONTENTS;
use tar::{Archive, EntryType};

use super::compression::{Compression, MAGIC_BYTES};
use super::files::{LISTS, MAX_LAYOUTS, joined};
use super::{LayoutError, excerpt};

/// An archive may have files that no image lists.
pub(crate) const MAX_ENTRIES: usize = 2 * MAX_CONTENTS;
/// The headers of one entry, with long names and attributes. The library keeps them in memory.
const MAX_HEADER_BYTES: u64 = 1 << 20;
/// What is read after the last entry, to reach the checksum of the compression.
const MAX_PADDING: u64 = 16 << 20;
const MAX_LINKS_IN_A_ROW: usize = 8;
const CHUNK: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct IndexedArchive {
    pub(super) file: Arc<File>,
    /// The folders with one of [`LISTS`].
    pub(super) folders: BTreeSet<String>,
    entries: HashMap<PathKey, ArchiveEntry>,
}

/// Where archives are unpacked, and how much all of them may take.
#[derive(Debug)]
pub(crate) struct SpoolRoom {
    pub(super) directory: PathBuf,
    pub(super) limit: u64,
    used: u64,
}

/// A hash, so that long paths take no memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct PathKey([u8; 16]);

#[derive(Debug)]
enum ArchiveEntry {
    File(Range<u64>),
    /// `None` if it leads out of the archive.
    Link(Option<PathKey>),
    Special,
}

/// Writes what is read or skipped to the spool.
struct SpoolingReader<'a> {
    input: Box<dyn Read>,
    spool: &'a File,
    room: &'a mut SpoolRoom,
}

/// Fails a read beyond `budget`, or before the block of zeros that ends a whole archive. Seeking is free.
struct HeaderReader<'a, R> {
    input: R,
    budget: &'a Cell<u64>,
}

impl IndexedArchive {
    pub(super) fn read(mut input: File, room: &mut SpoolRoom) -> Result<Self, LayoutError> {
        let mut start = Vec::new();
        (&mut input)
            .take(MAGIC_BYTES as u64)
            .read_to_end(&mut start)?;
        let compression = Compression::of(&start)?;
        if compression == Compression::None && input.metadata()?.is_file() {
            input.rewind()?;
            let file = Arc::new(input);
            return Self::index(&*file, &file);
        }
        let spool =
            Arc::new(tempfile::tempfile_in(&room.directory).map_err(|cause| room.failure(cause))?);
        let input = compression.decoder(Cursor::new(start).chain(input))?;
        let mut reader = SpoolingReader {
            input,
            spool: &spool,
            room,
        };
        let archive = Self::index(&mut reader, &spool)?;
        io::copy(&mut reader.input.take(MAX_PADDING), &mut io::sink())
            .map_err(LayoutError::of_stream)?;
        Ok(archive)
    }

    fn index(input: impl Read + Seek, file: &Arc<File>) -> Result<Self, LayoutError> {
        let (mut entries, mut folders) = (HashMap::new(), BTreeSet::new());
        let budget = &Cell::new(MAX_HEADER_BYTES);
        let mut archive = Archive::new(HeaderReader { input, budget });
        for (count, entry) in archive
            .entries_with_seek()
            .map_err(LayoutError::of_stream)?
            .enumerate()
        {
            budget.set(MAX_HEADER_BYTES);
            let entry = entry.map_err(LayoutError::of_stream)?;
            if count == MAX_ENTRIES {
                return Err(LayoutError::TooMany(MAX_ENTRIES, "files"));
            }
            let kind = entry.header().entry_type();
            // GNU tar gives this header an absolute name.
            if kind == EntryType::XGlobalHeader {
                continue;
            }
            let path = joined("", &String::from_utf8_lossy(&entry.path_bytes()))?;
            let (folder, name) = path.rsplit_once('/').unwrap_or(("", &path));
            let link_from = |folder| {
                let target = entry.link_name_bytes().unwrap_or_default();
                ArchiveEntry::Link(
                    joined(folder, &String::from_utf8_lossy(&target))
                        .ok()
                        .map(|it| PathKey::of(&it)),
                )
            };
            let start = entry.raw_file_position();
            let found = match kind {
                EntryType::Directory => continue,
                EntryType::Regular | EntryType::Continuous => {
                    ArchiveEntry::File(start..start.saturating_add(entry.size()))
                }
                EntryType::Symlink => link_from(folder),
                EntryType::Link => link_from(""),
                _ => ArchiveEntry::Special,
            };
            // GNU tar writes a file that it was given twice as a link to itself.
            let key = PathKey::of(&path);
            if !matches!(found, ArchiveEntry::Link(target) if target == Some(key)) {
                entries.insert(key, found);
            }
            if LISTS.contains(&name)
                && folders.insert(folder.to_owned())
                && folders.len() > MAX_LAYOUTS
            {
                return Err(LayoutError::TooMany(MAX_LAYOUTS, "layouts"));
            }
        }
        Ok(Self {
            file: file.clone(),
            folders,
            entries,
        })
    }

    /// Where the file has the entry's bytes; `None` if there is no such entry.
    pub(super) fn find(&self, path: &str) -> Result<Option<Range<u64>>, LayoutError> {
        let mut key = PathKey::of(path);
        for _ in 0..=MAX_LINKS_IN_A_ROW {
            match self.entries.get(&key) {
                None => return Ok(None),
                Some(ArchiveEntry::File(range)) => return Ok(Some(range.clone())),
                Some(ArchiveEntry::Link(target)) => {
                    key = target.ok_or_else(|| LayoutError::Escapes(excerpt(path)))?
                }
                Some(ArchiveEntry::Special) => break,
            }
        }
        Err(LayoutError::NotAFile(excerpt(path)))
    }
}

impl PathKey {
    fn of(path: &str) -> Self {
        let mut key = [0; 16];
        key.copy_from_slice(&Digest::sha256(path.as_bytes()).hash()[..16]);
        Self(key)
    }
}

impl SpoolRoom {
    /// Half of the free space, since the mirror's store may need as much again on the same disk.
    pub(crate) fn in_directory(directory: PathBuf) -> Self {
        // A directory that cannot be used fails only the archives that need it.
        let free = rustix::fs::statvfs(&directory)
            .map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        Self {
            directory,
            limit: free / 2,
            used: 0,
        }
    }

    fn check(&self, more: u64) -> io::Result<()> {
        if self.used.saturating_add(more) <= self.limit {
            return Ok(());
        }
        Err(io::Error::other(LayoutError::TooLarge {
            directory: self.directory.display().to_string(),
            limit: ByteSize(self.limit),
        }))
    }

    fn failure(&self, cause: io::Error) -> LayoutError {
        LayoutError::NoSpool {
            directory: self.directory.display().to_string(),
            cause,
        }
    }
}

impl Read for SpoolingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        self.room.check(read as u64)?;
        self.room.used += read as u64;
        self.spool
            .write_all(&buffer[..read])
            .map_err(|cause| io::Error::other(self.room.failure(cause)))?;
        Ok(read)
    }
}

impl Seek for SpoolingReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Current(ahead @ 0..) = to else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        let ahead = ahead.unsigned_abs();
        self.room.check(ahead)?;
        let mut skipped =
            BufReader::with_capacity(ahead.min(CHUNK as u64) as usize, self.by_ref().take(ahead));
        if io::copy(&mut skipped, &mut io::sink())? < ahead {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.spool.stream_position()
    }
}

impl<R: Read> Read for HeaderReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        if read == 0 && !buffer.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let left = self.budget.get().checked_sub(read as u64);
        self.budget
            .set(left.ok_or_else(|| io::Error::other("a header is longer than 1 MiB"))?);
        Ok(read)
    }
}

impl<R: Seek> Seek for HeaderReader<'_, R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.input.seek(to)
    }
}
