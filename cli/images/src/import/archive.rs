//! Finds the entries of a tar archive. No entry becomes a file: the archive is read in place.
//!
//! A compressed archive or a pipe is copied to one nameless file, the spool. Its headers are
//! checked as they pass, so a fault or an entry that is too large shows before the rest is read.
//!
//! A file may hold several archives, joined by `cat`. Each is indexed separately, since their paths
//! are the same.
//!
//! The spool is in `TMPDIR`, else in the mirror's data directory if its token is readable, else in
//! `/tmp`. Spools may take half of the free space there. An archive is refused if an image needs
//! one of its sparse entries.

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fs::File;
use std::io::{self, BufReader, Cursor, Read, Seek, SeekFrom, Write as _};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use bytesize::ByteSize;
use darner_proto::digest::Digest;
use darner_proto_reports::imports::MAX_CONTENTS;
use tar::{Archive, Entry, EntryType, Header};

use super::compression::{Compression, MAGIC_BYTES};
use super::files::{LISTS, MAX_LAYOUTS, blob_at, joined};
use super::{LayoutError, excerpt};

/// An archive may have files that no image lists.
pub const MAX_ENTRIES: usize = 2 * MAX_CONTENTS;
/// The headers of one entry, with long names and attributes. The library keeps them in memory.
const MAX_HEADER_BYTES: u64 = 1 << 20;
/// What is read after the last entry, to reach the next archive or the checksum of the compression.
const MAX_PADDING: u64 = 16 << 20;
const MAX_LINKS_IN_A_ROW: usize = 8;
const CHUNK: usize = 256 << 10;
const BLOCK: u64 = 512;

/// The archives in one file.
#[derive(Debug, Default)]
pub(super) struct JoinedArchives {
    pub(super) archives: Vec<IndexedArchive>,
    /// Whether data that is no tar archive follows the last one.
    pub(super) has_trailing_data: bool,
    /// These two count over all archives, for the limits.
    entries: usize,
    layouts: usize,
}

#[derive(Debug)]
pub(super) struct IndexedArchive {
    pub(super) file: Arc<File>,
    /// The folders with one of [`LISTS`].
    pub(super) folders: BTreeSet<String>,
    entries: HashMap<PathKey, ArchiveEntry>,
    /// By the folder of their layout.
    blobs: HashMap<PathKey, Vec<Digest>>,
}

/// Where archives are unpacked, and how much all of them may take.
#[derive(Debug)]
pub struct SpoolRoom {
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
    Sparse,
    Special,
}

/// Writes what is read or skipped to the spool.
struct SpoolingReader<'a> {
    input: Box<dyn Read>,
    spool: &'a File,
    room: &'a mut SpoolRoom,
}

/// Fails a read beyond `budget`, or before the block of zeros that ends a whole archive. Seeking is
/// free.
struct HeaderReader<'a, R> {
    /// The archive's first block, if that was already taken from `input`.
    first_block: VecDeque<u8>,
    input: R,
    /// Where the archive begins in `input`.
    start: u64,
    budget: &'a Cell<u64>,
}

impl JoinedArchives {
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

    fn index(mut input: impl Read + Seek, file: &Arc<File>) -> Result<Self, LayoutError> {
        let mut all = Self::default();
        all.index_one(Vec::new(), &mut input, file)?;
        while let Some(block) = after_padding(&mut input).map_err(LayoutError::of_stream)? {
            if !is_header(&block) {
                all.has_trailing_data = true;
                break;
            }
            if all.archives.len() == MAX_LAYOUTS {
                return Err(LayoutError::TooMany(MAX_LAYOUTS, "archives"));
            }
            all.index_one(block, &mut input, file)?;
        }
        Ok(all)
    }

    fn index_one(
        &mut self,
        first_block: Vec<u8>,
        mut input: impl Read + Seek,
        file: &Arc<File>,
    ) -> Result<(), LayoutError> {
        let (mut entries, mut folders) = (HashMap::new(), BTreeSet::new());
        let mut blobs: HashMap<_, Vec<_>> = HashMap::new();
        let budget = &Cell::new(MAX_HEADER_BYTES);
        let start = input.stream_position()? - first_block.len() as u64;
        let mut archive = Archive::new(HeaderReader {
            first_block: first_block.into(),
            input,
            start,
            budget,
        });
        for entry in archive
            .entries_with_seek()
            .map_err(LayoutError::of_stream)?
        {
            budget.set(MAX_HEADER_BYTES);
            let mut entry = entry.map_err(LayoutError::of_stream)?;
            self.entries += 1;
            if self.entries > MAX_ENTRIES {
                return Err(LayoutError::TooMany(MAX_ENTRIES, "files"));
            }
            let kind = entry.header().entry_type();
            // GNU tar gives this header an absolute name.
            if kind == EntryType::XGlobalHeader {
                continue;
            }
            let (path, is_sparse) = path_and_sparseness(&mut entry)?;
            let (folder, name) = path.rsplit_once('/').unwrap_or(("", &path));
            let link_from = |folder| {
                let target = entry.link_name_bytes().unwrap_or_default();
                ArchiveEntry::Link(
                    joined(folder, &String::from_utf8_lossy(&target))
                        .ok()
                        .map(|it| PathKey::of(&it)),
                )
            };
            let start = start.saturating_add(entry.raw_file_position());
            let found = match kind {
                EntryType::Directory => continue,
                _ if is_sparse => ArchiveEntry::Sparse,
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
            if let Some((layout, digest)) = blob_at(&path) {
                blobs.entry(PathKey::of(layout)).or_default().push(digest);
            }
            if LISTS.contains(&name)
                && folders.insert(folder.to_owned())
                && self.layouts + folders.len() > MAX_LAYOUTS
            {
                return Err(LayoutError::TooMany(MAX_LAYOUTS, "layouts"));
            }
        }
        self.layouts += folders.len();
        self.archives.push(IndexedArchive {
            file: file.clone(),
            folders,
            entries,
            blobs,
        });
        Ok(())
    }
}

/// The first block that is not all zeros.
fn after_padding(input: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut padding = input.take(MAX_PADDING);
    let mut block = Vec::new();
    while padding.by_ref().take(BLOCK).read_to_end(&mut block)? > 0 {
        if block.iter().any(|byte| *byte != 0) {
            return Ok(Some(block));
        }
        block.clear();
    }
    Ok(None)
}

fn is_header(block: &[u8]) -> bool {
    let mut header = Header::new_old();
    header.as_mut_bytes()[..block.len()].copy_from_slice(block);
    header.as_ustar().is_some() || header.as_gnu().is_some()
}

/// In PAX form, a sparse entry looks like a regular file with a made-up path. Its attributes have
/// the real one.
fn path_and_sparseness(entry: &mut Entry<'_, impl Read>) -> Result<(String, bool), LayoutError> {
    let mut path = entry.path_bytes().into_owned();
    let mut is_sparse = entry.header().entry_type().is_gnu_sparse();
    let attributes = entry.pax_extensions().map_err(LayoutError::of_stream)?;
    for attribute in attributes.into_iter().flatten().flatten() {
        is_sparse |= attribute.key_bytes().starts_with(b"GNU.sparse.");
        if attribute.key_bytes() == b"GNU.sparse.name" {
            path = attribute.value_bytes().to_vec();
        }
    }
    Ok((joined("", &String::from_utf8_lossy(&path))?, is_sparse))
}

impl IndexedArchive {
    pub(super) fn blobs_in(&self, layout: &str) -> Vec<Digest> {
        self.blobs
            .get(&PathKey::of(layout))
            .cloned()
            .unwrap_or_default()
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
                Some(ArchiveEntry::Sparse) => return Err(LayoutError::Sparse(excerpt(path))),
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
    pub fn in_directory(directory: PathBuf) -> Self {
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
        let read = (&mut self.first_block)
            .chain(&mut self.input)
            .read(buffer)?;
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
        Ok(self.input.seek(to)? - self.start - self.first_block.len() as u64)
    }
}
