//! The whole content of a directory that belongs to a mirror's pod. Writing it removes all else
//! there, and follows no link.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::error::NodeError;
use crate::node::write;
use crate::step::FileStep;

/// A directory with content and without this file is refused, so that a mistyped path deletes
/// nothing.
const MARKER: &str = ".darner";

/// By absolute paths, with the directory as their root.
#[derive(Debug, Default)]
pub(crate) struct OwnedTree(BTreeMap<PathBuf, TreeEntry>);

#[derive(Debug)]
pub(crate) enum TreeEntry {
    Directory,
    File(String),
    Link(PathBuf),
}

impl OwnedTree {
    /// Also adds the parent directories. The first entry for a path stays.
    pub(crate) fn insert(&mut self, path: PathBuf, entry: TreeEntry) {
        for parent in path.ancestors().skip(1) {
            self.0.insert(parent.to_owned(), TreeEntry::Directory);
        }
        self.0.entry(path).or_insert(entry);
    }

    /// Replaces each changed file atomically.
    pub(crate) fn write(&self, root: &Path) -> Result<(), NodeError> {
        claim(root)
            .and_then(|()| self.prune(root, Path::new("/")))
            .and_then(|()| self.fill(root))
            .map_err(|source| NodeError::File {
                path: root.to_owned(),
                source,
            })
    }

    fn prune(&self, directory: &Path, name: &Path) -> io::Result<()> {
        for found in fs::read_dir(directory)? {
            let found = found?;
            let (path, kind) = (found.path(), found.file_type()?);
            let name = name.join(found.file_name());
            match self.0.get(&name) {
                None if name.ends_with(MARKER) => {}
                Some(TreeEntry::Directory) if kind.is_dir() => self.prune(&path, &name)?,
                Some(TreeEntry::File(_)) if kind.is_file() => {}
                Some(TreeEntry::Link(target)) if path.read_link().is_ok_and(|it| it == *target) => {
                }
                _ if kind.is_dir() => fs::remove_dir_all(path)?,
                _ => fs::remove_file(path)?,
            }
        }
        Ok(())
    }

    fn fill(&self, root: &Path) -> io::Result<()> {
        for (name, entry) in &self.0 {
            let path = root.join(name.strip_prefix("/").unwrap_or(name));
            match entry {
                TreeEntry::Directory if !path.is_dir() => {
                    FileStep::MakeDirectory(path).perform()?
                }
                TreeEntry::Link(target) if !path.is_symlink() => symlink(target, path)?,
                TreeEntry::File(text) if fs::read_to_string(&path).ok().as_ref() != Some(text) => {
                    write(&path, text)?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn claim(root: &Path) -> io::Result<()> {
    if root.join(MARKER).exists() {
        return Ok(());
    }
    fs::create_dir_all(root)?;
    if fs::read_dir(root)?.next().is_some() {
        return Err(io::Error::other(
            "it has other files; name an empty directory",
        ));
    }
    fs::File::create_new(root.join(MARKER)).map(drop)
}
