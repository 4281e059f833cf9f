//! Gives a directory that the archive uses without an entry the metadata that it has in the layers
//! below.
//!
//! containerd does that when it creates the directory. Here the lower layers are ready only
//! afterwards. The result is the same unless the metadata would have passed on to the directory's
//! contents, and then the layer is refused.

use std::collections::HashSet;
use std::fs::{File, FileTimes};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{self, Mode, XattrFlags};
use rustix::io::Errno;

use super::{LayerTree, TRUSTED, links};

/// Linux's limit for a value, and for the list of names.
const MAX_ATTRIBUTE: usize = 64 << 10;

impl LayerTree {
    /// `lower` has the directories of the layers below, the nearest first.
    pub(crate) fn inherit(&self, lower: &[PathBuf]) -> Result<()> {
        let mut with_setgid = HashSet::new();
        // Parents sort before their children.
        for (name, directory) in self.directories.iter().filter(|(_, it)| it.is_implicit) {
            let name = Path::new(name);
            let context = || format!("the directory {} has no entry", name.display());
            let has_later_entry = directory.times.is_some();
            let Some(source) = find(name, lower).with_context(context)? else {
                ensure!(
                    has_later_entry || !with_setgid.contains(&name.parent()),
                    "{}, and its parent has the setgid bit",
                    context()
                );
                continue;
            };
            let (path, found) = (self.path.join(name), source.symlink_metadata()?);
            if Mode::from_raw_mode(found.mode()).contains(Mode::SGID) {
                with_setgid.insert(Some(name));
            }
            copy_attributes(&source, &path).with_context(context)?;
            if has_later_entry {
                continue;
            }
            self.set_owner(name, found.uid(), found.gid())?;
            std::fs::set_permissions(&path, found.permissions())?;
            // Any content would have changed the copied time.
            if path.read_dir()?.next().is_none() {
                File::open(&path)?.set_times(
                    FileTimes::new()
                        .set_accessed(found.accessed()?)
                        .set_modified(found.modified()?),
                )?;
            }
        }
        Ok(())
    }
}

/// The nearest layer that has the name decides, even below an opaque directory. A link counts only
/// within its own layer.
fn find(name: &Path, lower: &[PathBuf]) -> Result<Option<PathBuf>> {
    for layer in lower {
        let resolved = links::resolve(layer, name)?;
        // The root of a staged layer does not have its final mode yet.
        ensure!(
            resolved.file_name().is_some(),
            "a lower layer links it to the root"
        );
        let path = layer.join(resolved);
        match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            found => return Ok(found?.is_dir().then_some(path)),
        }
    }
    Ok(None)
}

/// Attributes that `target` has already are kept.
fn copy_attributes(source: &Path, target: &Path) -> Result<()> {
    let (mut keys, mut value) = (vec![0u8; MAX_ATTRIBUTE], vec![0u8; MAX_ATTRIBUTE]);
    let length = fs::llistxattr(source, &mut keys[..])?;
    for key in keys[..length]
        .split(|&byte| byte == 0)
        .filter(|key| !key.is_empty() && !key.starts_with(TRUSTED))
    {
        ensure!(
            !key.starts_with(b"system."),
            "a lower layer gives it an ACL"
        );
        let length = fs::lgetxattr(source, key, &mut value[..])?;
        match fs::lsetxattr(target, key, &value[..length], XattrFlags::CREATE) {
            Err(Errno::EXIST | Errno::NOTSUP) => {}
            set => set?,
        }
    }
    Ok(())
}
