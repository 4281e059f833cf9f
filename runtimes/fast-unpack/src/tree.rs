//! Writes a layer's entries into an empty directory, with the result that containerd's overlayfs
//! snapshotter gets. Blocks.
//!
//! Nothing is written outside that directory: no name has `..`, links in a name's parent are
//! resolved within the tree, the resulting parent is a directory that this module has created, no
//! directory is ever removed, and no call follows a link in a name's last part. An archive that
//! needs more is refused.

mod implicit;
mod links;
mod small_files;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::BufRead;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::fs::{
    self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;

use crate::archive::{TarEntry, TarKind, TarReader};
use small_files::{SmallFile, SmallFileWriters};

pub(crate) const WHITEOUT: &[u8] = b".wh.";
pub(crate) const OPAQUE: &[u8] = b".wh..opq";
/// containerd never sets these extended attributes, with which overlayfs is controlled.
const TRUSTED: &[u8] = b"trusted.";
/// With the snapshot's own path, a name must fit into 4,096 bytes.
const MAX_NAME: usize = 3072;
/// Enough for about 300,000 directories.
const MAX_DIRECTORY_MEMORY: usize = 64 << 20;
const NO_FOLLOW: AtFlags = AtFlags::SYMLINK_NOFOLLOW;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LayerPosition {
    /// The first layer, whose whiteouts leave no trace.
    Base,
    Upper,
}

#[derive(Debug)]
pub(crate) struct LayerTree {
    path: PathBuf,
    root: File,
    position: LayerPosition,
    /// All directories below the root. Paths would compare part by part, which is slow.
    directories: BTreeMap<OsString, LayerDirectory>,
    directory_memory: usize,
    has_implicit_directories: bool,
    has_followed_links: bool,
}

#[derive(Debug)]
struct LayerDirectory {
    /// Whether the archive used it before it had an entry.
    is_implicit: bool,
    /// Those of its last entry; `None` if it has none.
    times: Option<Timestamps>,
}

impl LayerTree {
    /// Creates the directory `path`, and fills it.
    pub(crate) fn extract(
        archive: impl BufRead,
        path: PathBuf,
        position: LayerPosition,
    ) -> Result<Self> {
        std::fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let mut tree = Self {
            root: File::open(&path)?,
            path,
            position,
            directories: BTreeMap::new(),
            directory_memory: 0,
            has_implicit_directories: false,
            has_followed_links: false,
        };
        let (mut reader, root) = (TarReader::new(archive), tree.root.try_clone()?);
        std::thread::scope(|scope| {
            let mut writers = SmallFileWriters::new(scope, &root);
            while let Some(entry) = reader.next_entry()? {
                tree.add(&entry, &mut reader, &mut writers)
                    .with_context(|| entry.end_of_name())?;
            }
            tree.await_files(&mut writers)
        })?;

        // Last, since each new entry changes its directory's time.
        for (name, directory) in &tree.directories {
            if let Some(times) = &directory.times {
                fs::utimensat(&tree.root, Path::new(name), times, NO_FOLLOW)?;
            }
        }
        Ok(tree)
    }

    /// Replaces the empty directory of a new snapshot, after [`Self::inherit`].
    pub(crate) fn install(&self, target: &Path) -> Result<()> {
        let (own, wanted) = (fs::fstat(&self.root)?, fs::stat(target)?);
        ensure!(
            own.st_uid == wanted.st_uid,
            "containerd runs as another user, or in a user namespace"
        );
        fs::fchown(&self.root, None, Some(Gid::from_raw(wanted.st_gid)))?;
        fs::fchmod(&self.root, Mode::from_raw_mode(wanted.st_mode))?;
        fs::rename(&self.path, target).context("cannot move the files into their snapshot")
    }

    fn await_files(&self, writers: &mut SmallFileWriters<'_, '_>) -> Result<()> {
        for file in writers.wait()? {
            file.fill(self.replace(&file.name, || {
                create_file(&self.root, &file.name, &file.entry)
            })?)?;
        }
        Ok(())
    }

    fn add(
        &mut self,
        entry: &TarEntry,
        reader: &mut TarReader<impl BufRead>,
        writers: &mut SmallFileWriters<'_, '_>,
    ) -> Result<()> {
        let name = relative(&entry.name)?;
        // containerd ignores an entry for the root.
        let Some((parent, last)) = name.parent().zip(name.file_name()) else {
            return Ok(());
        };
        let is_independent = matches!(
            entry.kind,
            TarKind::File | TarKind::Directory | TarKind::Symlink
        ) && self.has_directory(parent)
            && !self.has_directory(&name)
            && !last.as_bytes().starts_with(WHITEOUT);
        if !is_independent || writers.holds_up(&name) {
            self.await_files(writers)?;
        }
        let parent = self.resolve(parent)?;
        let name = parent.join(last);

        self.create_parents(&parent)?;
        if let Some(hidden) = last.as_bytes().strip_prefix(WHITEOUT) {
            return self.white_out(&parent, hidden, entry);
        }
        ensure!(
            entry.kind == TarKind::Directory || !self.has_directory(&name),
            "cannot replace an earlier directory"
        );
        let (root, mode) = (&self.root, Mode::from_raw_mode(entry.mode & 0o777));
        let device = fs::makedev(entry.device.0, entry.device.1);
        let special = |kind| self.replace(&name, || fs::mknodat(root, &name, kind, mode, device));
        match entry.kind {
            TarKind::File
                if entry.size <= small_files::MAX_SIZE && entry.extended_attributes.is_empty() =>
            {
                let (entry, mut content) = (entry.clone(), Vec::new());
                reader.copy_content(&mut content)?;
                return writers.add(SmallFile {
                    name,
                    entry,
                    content,
                });
            }
            TarKind::File => reader
                .copy_content(&mut self.replace(&name, || create_file(root, &name, entry))?)?,
            TarKind::Directory => {
                if !self.has_directory(&name) {
                    self.replace(&name, || fs::mkdirat(root, &name, mode))?;
                    self.remember(&name, false)?;
                }
                self.directories
                    .entry(name.clone().into())
                    .and_modify(|it| it.times = Some(times(entry)));
            }
            TarKind::HardLink => {
                let target = relative(&entry.link_target)?;
                const UNUSUAL: &str = "the hard link has an unusual target";
                let is_plain =
                    !entry.link_target.ends_with(b"/") && !entry.link_target.ends_with(b"/.");
                let (parent, last) = target.parent().zip(target.file_name()).context(UNUSUAL)?;
                let parent = self.resolve(parent)?;
                ensure!(is_plain && self.has_directory(&parent), UNUSUAL);
                let (root, target) = (&self.root, parent.join(last));
                self.replace(&name, || {
                    fs::linkat(root, &target, root, &name, AtFlags::empty())
                })?;
            }
            TarKind::Symlink => {
                self.replace(&name, || fs::symlinkat(&entry.link_target[..], root, &name))?
            }
            TarKind::CharacterDevice => special(FileType::CharacterDevice)?,
            TarKind::BlockDevice => special(FileType::BlockDevice)?,
            TarKind::Fifo => special(FileType::Fifo)?,
            // containerd creates its parents like those of any entry, and removes what has its
            // name.
            TarKind::GlobalHeader => {
                let is_new = matches!(fs::statat(root, &name, NO_FOLLOW), Err(Errno::NOENT));
                ensure!(is_new, "the global header has the name of an earlier entry");
                return Ok(());
            }
        }
        self.set_metadata(&name, entry)
    }

    fn resolve(&mut self, parent: &Path) -> Result<PathBuf> {
        if self.has_directory(parent) {
            return Ok(parent.to_owned());
        }
        let resolved = links::resolve(&self.path, parent)?;
        self.has_followed_links |= resolved != parent;
        Ok(resolved)
    }

    fn has_directory(&self, name: &Path) -> bool {
        name.as_os_str().is_empty() || self.directories.contains_key(name.as_os_str())
    }

    fn remember(&mut self, name: &Path, is_implicit: bool) -> Result<()> {
        self.directory_memory +=
            name.as_os_str().len() + 2 * size_of::<(PathBuf, LayerDirectory)>();
        ensure!(
            self.directory_memory <= MAX_DIRECTORY_MEMORY,
            "the layer has too many directories"
        );
        self.directories.insert(
            name.into(),
            LayerDirectory {
                is_implicit,
                times: None,
            },
        );
        self.has_implicit_directories |= is_implicit;
        Ok(())
    }

    fn create_parents(&mut self, parent: &Path) -> Result<()> {
        let missing = Vec::from_iter(parent.ancestors().take_while(|it| !self.has_directory(it)));
        for name in missing.into_iter().rev() {
            let mode = Mode::from_raw_mode(0o755);
            match fs::mkdirat(&self.root, name, mode) {
                Err(Errno::EXIST) => bail!("the name leads through a file"),
                created => created?,
            }
            fs::chmodat(&self.root, name, mode, AtFlags::empty())?;
            self.remember(name, true)?;
        }
        Ok(())
    }

    /// A later entry replaces an earlier one with the same name.
    fn replace<T>(&self, name: &Path, create: impl Fn() -> Result<T, Errno>) -> Result<T> {
        match create() {
            Err(Errno::EXIST) => {}
            created => return Ok(created?),
        }
        // At the end, containerd resolves the names of directories again to set their times.
        ensure!(
            !(self.has_followed_links && self.path.join(name).is_symlink()),
            "the entry replaces a link that earlier entries may have followed"
        );
        fs::unlinkat(&self.root, name, AtFlags::empty())
            .context("cannot replace an earlier entry")?;
        Ok(create()?)
    }

    fn white_out(&self, parent: &Path, hidden: &[u8], entry: &TarEntry) -> Result<()> {
        const OWN_FILES: &str = "the whiteout may remove files of its own layer";
        let name = parent.join(OsStr::from_bytes(hidden));
        match (self.position, hidden) {
            _ if entry.kind == TarKind::GlobalHeader => {
                bail!("a global header is named like a whiteout")
            }
            (_, b"" | b"." | b"..") => bail!("the whiteout has no name"),
            // Here containerd removes what had no entry of its own.
            (LayerPosition::Base, OPAQUE) => ensure!(!self.has_implicit_directories, OWN_FILES),
            (LayerPosition::Base, _) => ensure!(
                matches!(fs::statat(&self.root, &name, NO_FOLLOW), Err(Errno::NOENT)),
                OWN_FILES
            ),
            (LayerPosition::Upper, OPAQUE) => fs::lsetxattr(
                self.path.join(parent),
                "trusted.overlay.opaque",
                b"y",
                XattrFlags::empty(),
            )?,
            (LayerPosition::Upper, _) => {
                fs::mknodat(
                    &self.root,
                    &name,
                    FileType::CharacterDevice,
                    Mode::empty(),
                    0,
                )?;
                self.set_owner(&name, entry.user, entry.group)?;
            }
        }
        Ok(())
    }

    fn set_owner(&self, name: &Path, user: u32, group: u32) -> Result<(), Errno> {
        fs::chownat(
            &self.root,
            name,
            Some(Uid::from_raw(user)),
            Some(Gid::from_raw(group)),
            NO_FOLLOW,
        )
    }

    /// The order matters, because each `chown` clears setuid bits and file capabilities, and an ACL
    /// changes the mode.
    fn set_metadata(&self, name: &Path, entry: &TarEntry) -> Result<()> {
        let found = fs::statat(&self.root, name, NO_FOLLOW)?;
        let kind = FileType::from_raw_mode(found.st_mode);
        if !has_owner_and_mode(&found, entry)
            || entry.kind == TarKind::HardLink
            || !entry.extended_attributes.is_empty()
        {
            self.set_owner(name, entry.user, entry.group)?;
            for (key, value) in entry
                .extended_attributes
                .iter()
                .filter(|(key, _)| !key.starts_with(TRUSTED))
            {
                match fs::lsetxattr(self.path.join(name), &key[..], value, XattrFlags::empty()) {
                    Err(Errno::NOTSUP) => {}
                    Err(Errno::PERM)
                        if key.starts_with(b"user.") && !kind.is_file() && !kind.is_dir() => {}
                    set => set.context("cannot set an extended attribute")?,
                }
            }
            if !kind.is_symlink() {
                fs::chmodat(
                    &self.root,
                    name,
                    Mode::from_raw_mode(entry.mode),
                    AtFlags::empty(),
                )?;
            }
        }
        Ok(fs::utimensat(&self.root, name, &times(entry), NO_FOLLOW)?)
    }
}

/// The name below the root, which itself has an empty name.
pub(crate) fn relative(name: &[u8]) -> Result<PathBuf> {
    ensure!(
        name.len() <= MAX_NAME,
        "the name is longer than {MAX_NAME} bytes"
    );
    let mut path = PathBuf::with_capacity(name.len());
    for part in Path::new(OsStr::from_bytes(name)).components() {
        match part {
            Component::Normal(part) => path.push(part),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => bail!("a name contains `..`"),
        }
    }
    Ok(path)
}

fn create_file(root: &File, name: &Path, entry: &TarEntry) -> Result<File, Errno> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    fs::openat(root, name, flags, Mode::from_raw_mode(entry.mode & 0o777)).map(File::from)
}

fn has_owner_and_mode(found: &fs::Stat, entry: &TarEntry) -> bool {
    (found.st_uid, found.st_gid, found.st_mode & 0o7777) == (entry.user, entry.group, entry.mode)
}

fn times(entry: &TarEntry) -> Timestamps {
    let timespec = |time: Duration| Timespec {
        tv_sec: time.as_secs().cast_signed(),
        tv_nsec: time.subsec_nanos().into(),
    };
    Timestamps {
        last_access: timespec(entry.accessed.max(entry.modified)),
        last_modification: timespec(entry.modified),
    }
}
