//! Writes a layer as one EROFS file, with the files that containerd's erofs differ would give it.
//! Blocks.
//!
//! The content of each file goes out as it arrives, in whole blocks. The inodes and directories
//! stay in memory, and follow at the end. No name is looked up on the node's disk.
//!
//! containerd's differ runs `mkfs.erofs --tar=f --aufs`, whose rules differ from those for
//! overlayfs: a hard link has no metadata of its own, and no name leads through a symbolic link. A
//! directory without an entry gets a mode that depends on the release of `mkfs.erofs`, so such a
//! layer is left to containerd.
//!
//! containerd's config file may have no dm-verity, tar index, `default_size` or layer cache, and no
//! `mkfs_options` but `--sort=none`.

mod format;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufRead;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use darner_proto::digest::Digest;
use darner_service::clock::system_time;

use crate::archive::{Attributes, TarEntry, TarKind, TarReader};
use crate::tree::{OPAQUE, WHITEOUT, relative};
use format::ImageWriter;

/// The file's name in a snapshot.
pub(crate) const FILE: &str = "layer.erofs";
const ROOT: usize = 0;
const MAX_PART: usize = 255;
const MAX_TARGET: usize = 4095;
/// Enough for about 300,000 entries.
const MAX_MEMORY: usize = 64 << 20;

#[derive(Debug)]
struct Inode {
    body: InodeBody,
    /// Without the file's type.
    mode: u32,
    user: u32,
    group: u32,
    modified: Duration,
    attributes: Attributes,
}

#[derive(Debug)]
enum InodeBody {
    File {
        block: u32,
        size: u64,
    },
    Directory {
        children: BTreeMap<Box<[u8]>, usize>,
    },
    Symlink(Vec<u8>),
    /// With the device's number as Linux encodes it.
    CharacterDevice(u32),
    BlockDevice(u32),
    Fifo,
}

struct LayerImage<'a> {
    writer: ImageWriter<'a>,
    /// The root is the first. An inode whose last name was replaced stays here, and is not written.
    inodes: Vec<Inode>,
    memory: usize,
}

/// `file` is empty. `diff_id` gives the file system its UUID.
pub(crate) fn convert(archive: impl BufRead, file: &File, diff_id: &Digest) -> Result<()> {
    let root = Inode {
        mode: 0o777,
        modified: system_time().duration_since(UNIX_EPOCH).unwrap_or_default(),
        ..Inode::directory()
    };
    let mut image = LayerImage {
        writer: ImageWriter::new(file)?,
        inodes: vec![root],
        memory: 0,
    };
    let mut reader = TarReader::new(archive);
    while let Some(entry) = reader.next_entry()? {
        image
            .add(&entry, &mut reader)
            .with_context(|| entry.end_of_name())?;
    }
    ensure!(!reader.is_cut_short, "the archive ends within a block");
    image.writer.finish(&image.inodes, diff_id)
}

impl Inode {
    fn directory() -> Self {
        Self {
            body: InodeBody::Directory {
                children: BTreeMap::new(),
            },
            mode: 0,
            user: 0,
            group: 0,
            modified: Duration::ZERO,
            attributes: Attributes::new(),
        }
    }

    fn children(&self) -> Option<&BTreeMap<Box<[u8]>, usize>> {
        match &self.body {
            InodeBody::Directory { children } => Some(children),
            _ => None,
        }
    }
}

impl LayerImage<'_> {
    fn add(&mut self, entry: &TarEntry, reader: &mut TarReader<impl BufRead>) -> Result<()> {
        ensure!(
            !entry.is_ambiguous,
            "the entry has a header that mkfs.erofs reads differently"
        );
        if entry.kind == TarKind::GlobalHeader {
            return Ok(());
        }
        let (name, is_directory) = (relative(&entry.name)?, entry.kind == TarKind::Directory);
        ensure!(
            is_directory || ends_plainly(&entry.name),
            "the entry has the name of a directory"
        );
        let Some((parent, last)) = name.parent().zip(name.file_name()) else {
            ensure!(is_directory, "the root is no directory");
            return self.set_metadata(ROOT, entry);
        };
        let (parent, last) = (self.directory(parent)?, last.as_bytes());
        if let Some(hidden) = last.strip_prefix(WHITEOUT) {
            return self.white_out(parent, hidden, entry, reader);
        }
        let body = match entry.kind {
            TarKind::Directory => {
                let earlier = self
                    .child(parent, last)
                    .filter(|it| self.inodes[*it].children().is_some());
                let inode = match earlier {
                    Some(inode) => inode,
                    None => self.create(parent, last, Inode::directory().body)?,
                };
                return self.set_metadata(inode, entry);
            }
            TarKind::HardLink => {
                let target = self
                    .link_target(entry)
                    .context("the hard link has an unusual target")?;
                return self.link(parent, last, target);
            }
            TarKind::File => {
                let (block, size) = self.writer.append(|out| reader.copy_content(out))?;
                InodeBody::File { block, size }
            }
            TarKind::Symlink => {
                let length = entry.link_target.len();
                ensure!(
                    (1..=MAX_TARGET).contains(&length),
                    "the link has an unusual target"
                );
                self.reserve(length)?;
                InodeBody::Symlink(entry.link_target.clone())
            }
            TarKind::CharacterDevice => InodeBody::CharacterDevice(format::device(entry.device)?),
            TarKind::BlockDevice => InodeBody::BlockDevice(format::device(entry.device)?),
            TarKind::Fifo => InodeBody::Fifo,
            TarKind::GlobalHeader => return Ok(()),
        };
        let inode = self.create(parent, last, body)?;
        self.set_metadata(inode, entry)
    }

    /// Whiteouts take overlayfs's form, also in the base layer.
    fn white_out(
        &mut self,
        parent: usize,
        hidden: &[u8],
        entry: &TarEntry,
        reader: &mut TarReader<impl BufRead>,
    ) -> Result<()> {
        let mut nothing = &mut [][..];
        ensure!(
            entry.kind == TarKind::File && reader.copy_content(&mut nothing).is_ok(),
            "the whiteout is no empty file"
        );
        match hidden {
            b"" | b"." | b".." => bail!("the whiteout has no name"),
            OPAQUE => {
                ensure!(parent != ROOT, "the root is opaque");
                self.set_attribute(parent, b"trusted.overlay.opaque", b"y")
            }
            _ => {
                let inode = self.create(parent, hidden, InodeBody::CharacterDevice(0))?;
                self.set_metadata(inode, entry)?;
                self.inodes[inode].mode = 0;
                // Otherwise overlayfs would list the whiteout if no other layer has the directory.
                self.set_attribute(parent, b"trusted.overlay.origin", b"")
            }
        }
    }

    fn link_target(&self, entry: &TarEntry) -> Option<usize> {
        let name = relative(&entry.link_target)
            .ok()
            .filter(|_| ends_plainly(&entry.link_target))?;
        let inode = name
            .iter()
            .try_fold(ROOT, |parent, part| self.child(parent, part.as_bytes()))?;
        let is_whiteout = name.file_name()?.as_bytes().starts_with(WHITEOUT);
        (!is_whiteout && self.inodes[inode].children().is_none()).then_some(inode)
    }

    fn child(&self, parent: usize, name: &[u8]) -> Option<usize> {
        self.inodes[parent].children()?.get(name).copied()
    }

    fn directory(&self, name: &Path) -> Result<usize> {
        name.iter().try_fold(ROOT, |parent, part| {
            match self.child(parent, part.as_bytes()) {
                Some(inode) if self.inodes[inode].children().is_some() => Ok(inode),
                Some(_) => bail!("the name leads through a file or a link"),
                None => bail!("its directory has no entry of its own before it"),
            }
        })
    }

    fn create(&mut self, parent: usize, name: &[u8], body: InodeBody) -> Result<usize> {
        self.reserve(size_of::<Inode>())?;
        self.inodes.push(Inode {
            body,
            ..Inode::directory()
        });
        let inode = self.inodes.len() - 1;
        self.link(parent, name, inode).map(|()| inode)
    }

    /// A later entry replaces an earlier one with the same name.
    fn link(&mut self, parent: usize, name: &[u8], inode: usize) -> Result<()> {
        ensure!(
            name.len() <= MAX_PART,
            "a part of the name is longer than {MAX_PART} bytes"
        );
        let earlier = self.child(parent, name);
        ensure!(
            earlier.is_none_or(|it| self.inodes[it].children().is_none()),
            "cannot replace an earlier directory"
        );
        self.reserve(name.len() + 3 * size_of::<(Box<[u8]>, usize)>())?;
        if let InodeBody::Directory { children } = &mut self.inodes[parent].body {
            children.insert(name.into(), inode);
        }
        Ok(())
    }

    fn set_metadata(&mut self, number: usize, entry: &TarEntry) -> Result<()> {
        let inode = &mut self.inodes[number];
        (inode.mode, inode.user, inode.group, inode.modified) =
            (entry.mode, entry.user, entry.group, entry.modified);
        for (key, value) in &entry.extended_attributes {
            // They control overlayfs. containerd's two differs treat them differently.
            ensure!(
                !key.starts_with(b"trusted."),
                "the entry has a trusted extended attribute"
            );
            self.set_attribute(number, key, value)?;
        }
        Ok(())
    }

    fn set_attribute(&mut self, inode: usize, key: &[u8], value: &[u8]) -> Result<()> {
        match self.inodes[inode]
            .attributes
            .insert(key.to_vec(), value.to_vec())
        {
            // A map's first node has room for eleven pairs.
            None => self.reserve(key.len() + value.len() + 11 * size_of::<(Vec<u8>, Vec<u8>)>()),
            Some(earlier) if earlier == value => Ok(()),
            Some(_) => bail!("the directory has two values for an extended attribute"),
        }
    }

    fn reserve(&mut self, bytes: usize) -> Result<()> {
        self.memory += bytes;
        ensure!(self.memory <= MAX_MEMORY, "the layer has too many entries");
        Ok(())
    }
}

fn ends_plainly(name: &[u8]) -> bool {
    !name.ends_with(b"/") && !name.ends_with(b"/.")
}
