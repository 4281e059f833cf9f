//! The bytes of an uncompressed EROFS file system, as Linux's `Documentation/filesystems/erofs.rst`
//! describes them.
//!
//! ```text
//! block 0      the superblock, at byte 1024
//! then         the content of each file, in whole blocks
//! then         the whole blocks of directories, and of long links
//! then         the inodes, each followed by its extended attributes and by the rest of its directory or link
//! ```
//!
//! An inode's number, its *nid*, is its offset from the first inode block in units of 32 bytes. All
//! numbers are little-endian.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::BufMut as _;
use darner_proto::digest::Digest;

use super::{Inode, InodeBody, ROOT};

const BLOCK_BITS: u8 = 12;
const BLOCK: usize = 1 << BLOCK_BITS;
const SUPERBLOCK_AT: u64 = 1024;
const MAGIC: u32 = 0xE0F5_E1E2;
/// The feature that says that an inode's time is that of its last modification.
const HAS_MTIME: u32 = 2;
/// The extended form, which has a time and wide IDs.
const INODE: usize = 64;
const NID_UNIT: usize = 32;
const ATTRIBUTES_HEADER: usize = 12;
const DIRECTORY_ENTRY: usize = 12;
/// An inode's first field: the extended form, with all content in whole blocks or with the last
/// part beside the inode.
const PLAIN: u16 = 1;
const INLINE: u16 = 1 | 2 << 1;
/// The indexes that stand for the first part of an attribute's name. Those of ACLs stand for all of
/// it.
const PREFIXES: [(u8, &[u8]); 3] = [(1, b"user."), (4, b"trusted."), (6, b"security.")];
const WHOLE_NAMES: [(u8, &[u8]); 2] = [
    (2, b"system.posix_acl_access"),
    (3, b"system.posix_acl_default"),
];
/// Collects small files for one system call.
const BUFFER: usize = 128 << 10;

pub(super) struct ImageWriter<'a> {
    file: &'a File,
    out: BufWriter<&'a File>,
    length: u64,
}

/// What an inode needs to know of the whole tree.
#[derive(Debug, Clone, Copy, Default)]
struct InodePlace {
    /// 0 if no name leads to the inode.
    links: u32,
    parent: usize,
    /// From the first inode block.
    offset: usize,
    /// How many bytes of its directory or link follow the inode.
    inline: usize,
    /// Where the other bytes begin.
    block: u32,
}

impl Write for ImageWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out
            .write(bytes)
            .inspect(|length| self.length += *length as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl<'a> ImageWriter<'a> {
    pub(super) fn new(file: &'a File) -> Result<Self> {
        let mut writer = Self {
            file,
            out: BufWriter::with_capacity(BUFFER, file),
            length: 0,
        };
        writer.write_all(&[0; BLOCK])?;
        Ok(writer)
    }

    /// Returns the first block of what `write` has written, and its length.
    pub(super) fn append(
        &mut self,
        write: impl FnOnce(&mut dyn Write) -> Result<()>,
    ) -> Result<(u32, u64)> {
        let (block, start) = (self.next_block()?, self.length);
        write(self)?;
        let size = self.length - start;
        self.pad_to(self.length.next_multiple_of(BLOCK as u64))?;
        Ok((if size == 0 { 0 } else { block }, size))
    }

    pub(super) fn finish(mut self, inodes: &[Inode], diff_id: &Digest) -> Result<()> {
        let mut places = place(inodes)?;
        let linked = Vec::from_iter((0..inodes.len()).filter(|it| places[*it].links > 0));
        for &number in &linked {
            let content = content(inodes, &places, number);
            let in_blocks = &content[..content.len() - places[number].inline];
            places[number].block = self.append(|out| Ok(out.write_all(in_blocks)?))?.0;
        }
        let (first_inode_block, start) = (self.next_block()?, self.length);
        for &number in &linked {
            let (place, content) = (places[number], content(inodes, &places, number));
            self.pad_to(start + place.offset as u64)?;
            self.write_all(&encode_inode(
                &inodes[number],
                number,
                place,
                content.len(),
            )?)?;
            self.write_all(&content[content.len() - place.inline..])?;
        }
        self.pad_to(self.length.next_multiple_of(BLOCK as u64))?;
        self.flush()?;

        let mut superblock = Vec::new();
        superblock.put_u32_le(MAGIC);
        // No checksum.
        superblock.put_u32_le(0);
        superblock.put_u32_le(HAS_MTIME);
        superblock.put_slice(&[BLOCK_BITS, 0]);
        superblock.put_u16_le(u16::try_from(places[ROOT].offset / NID_UNIT)?);
        superblock.put_u64_le(linked.len() as u64);
        // The time of compact inodes, of which there are none.
        superblock.put_bytes(0, 12);
        superblock.put_u32_le(self.next_block()?);
        superblock.put_u32_le(first_inode_block);
        // No attributes are shared.
        superblock.put_u32_le(0);
        superblock.put_u128(u128::from_str_radix(&diff_id.hex()[..32], 16)?);
        Ok(self.file.write_all_at(&superblock, SUPERBLOCK_AT)?)
    }

    fn next_block(&self) -> Result<u32> {
        u32::try_from(self.length >> BLOCK_BITS).context("the layer is too large")
    }

    /// Skips at most a block.
    fn pad_to(&mut self, length: u64) -> io::Result<()> {
        self.write_all(&[0; BLOCK][..(length - self.length) as usize])
    }
}

/// Linux's encoding in 32 bits.
pub(super) fn device((major, minor): (u32, u32)) -> Result<u32> {
    ensure!(
        major < 1 << 12 && minor < 1 << 20,
        "the device has an unusual number"
    );
    Ok(minor & 0xff | major << 8 | (minor & !0xff) << 12)
}

fn place(inodes: &[Inode]) -> Result<Vec<InodePlace>> {
    let mut places = vec![InodePlace::default(); inodes.len()];
    // The root is its own parent.
    places[ROOT].links = 1;
    for (number, inode) in inodes.iter().enumerate() {
        let Some(children) = inode.children() else {
            continue;
        };
        places[number].links += 1;
        for &child in children.values() {
            places[child].links += 1;
            places[child].parent = number;
            places[number].links += u32::from(inodes[child].children().is_some());
        }
    }
    // The C library skips a directory entry whose inode has the number 0.
    let mut offset = INODE;
    for (number, inode) in inodes.iter().enumerate() {
        if places[number].links == 0 {
            continue;
        }
        let head = INODE + encode_attributes(inode)?.len();
        let rest = content(inodes, &places, number).len() % BLOCK;
        let inline = if head + rest <= BLOCK { rest } else { 0 };
        // Inline bytes must lie in their inode's block.
        if inline > 0 && offset % BLOCK + head + inline > BLOCK {
            offset = offset.next_multiple_of(BLOCK);
        }
        (places[number].offset, places[number].inline) = (offset, inline);
        offset = (offset + head + inline).next_multiple_of(INODE);
    }
    Ok(places)
}

/// The bytes of a directory or a link. Their length does not depend on `places`.
fn content(inodes: &[Inode], places: &[InodePlace], number: usize) -> Vec<u8> {
    let children = match &inodes[number].body {
        InodeBody::Directory { children } => children,
        InodeBody::Symlink(target) => return target.clone(),
        _ => return Vec::new(),
    };
    let mut entries = Vec::from_iter(children.iter().map(|(name, child)| (&name[..], *child)));
    entries.extend([(&b"."[..], number), (b"..", places[number].parent)]);
    // The kernel finds a name by bisection.
    entries.sort();
    let (mut bytes, mut rest) = (Vec::new(), &entries[..]);
    while !rest.is_empty() {
        bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
        let sizes = rest.iter().scan(0, |sum, (name, _)| {
            *sum += DIRECTORY_ENTRY + name.len();
            Some(*sum)
        });
        let block;
        (block, rest) = rest.split_at(sizes.take_while(|sum| *sum <= BLOCK).count());
        // Each block has its entries first, and then their names.
        let mut name_at = block.len() * DIRECTORY_ENTRY;
        for (name, child) in block {
            bytes.put_u64_le((places[*child].offset / NID_UNIT) as u64);
            bytes.put_u16_le(name_at as u16);
            bytes.put_slice(&[types(&inodes[*child].body).1, 0]);
            name_at += name.len();
        }
        block.iter().for_each(|(name, _)| bytes.put_slice(name));
    }
    bytes
}

/// The type in a mode, and in a directory entry.
fn types(body: &InodeBody) -> (u32, u8) {
    match body {
        InodeBody::File { .. } => (0o100_000, 1),
        InodeBody::Directory { .. } => (0o040_000, 2),
        InodeBody::CharacterDevice(_) => (0o020_000, 3),
        InodeBody::BlockDevice(_) => (0o060_000, 4),
        InodeBody::Fifo => (0o010_000, 5),
        InodeBody::Symlink(_) => (0o120_000, 7),
    }
}

fn encode_inode(
    inode: &Inode,
    number: usize,
    place: InodePlace,
    content: usize,
) -> Result<Vec<u8>> {
    let (size, block_or_device) = match inode.body {
        InodeBody::File { block, size } => (size, block),
        InodeBody::CharacterDevice(device) | InodeBody::BlockDevice(device) => (0, device),
        InodeBody::Directory { .. } | InodeBody::Symlink(_) | InodeBody::Fifo => {
            (content as u64, place.block)
        }
    };
    let attributes = encode_attributes(inode)?;
    // In units of four bytes, in which the header counts as one.
    let units = attributes
        .len()
        .checked_sub(ATTRIBUTES_HEADER)
        .map_or(0, |it| it / 4 + 1);
    let mut bytes = Vec::with_capacity(INODE + attributes.len());
    bytes.put_u16_le(if place.inline > 0 { INLINE } else { PLAIN });
    bytes.put_u16_le(u16::try_from(units).context("the extended attributes are too large")?);
    bytes.put_u16_le(u16::try_from(types(&inode.body).0 | inode.mode)?);
    bytes.put_u16_le(0);
    bytes.put_u64_le(size);
    bytes.put_u32_le(block_or_device);
    bytes.put_u32_le(u32::try_from(number + 1)?);
    bytes.put_u32_le(inode.user);
    bytes.put_u32_le(inode.group);
    bytes.put_u64_le(inode.modified.as_secs());
    bytes.put_u32_le(inode.modified.subsec_nanos());
    bytes.put_u32_le(place.links);
    bytes.resize(INODE, 0);
    bytes.extend(attributes);
    Ok(bytes)
}

fn encode_attributes(inode: &Inode) -> Result<Vec<u8>> {
    let mut bytes = vec![0; ATTRIBUTES_HEADER * usize::from(!inode.attributes.is_empty())];
    for (key, value) in &inode.attributes {
        let whole = WHOLE_NAMES
            .iter()
            .find(|(_, name)| key == name)
            .map(|(index, _)| (*index, &b""[..]));
        let prefixed = PREFIXES
            .iter()
            .find_map(|(index, prefix)| Some((*index, key.strip_prefix(*prefix)?)));
        let Some((index, name)) = whole.or(prefixed.filter(|(_, name)| !name.is_empty())) else {
            bail!(
                "an extended attribute has the unusual name {}",
                key.escape_ascii()
            );
        };
        const TOO_LARGE: &str = "an extended attribute is too large";
        bytes.put_slice(&[u8::try_from(name.len()).context(TOO_LARGE)?, index]);
        bytes.put_u16_le(u16::try_from(value.len()).context(TOO_LARGE)?);
        bytes.put_slice(name);
        bytes.put_slice(value);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    Ok(bytes)
}
