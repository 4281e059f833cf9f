//! Resolves symbolic links within one layer's directory, as if that were the root. Blocks.
//!
//! The kernel follows no link here: each part is examined only after all parts before it have
//! proved not to be links.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};

use anyhow::{Result, ensure};

use super::MAX_NAME;

/// Linux's own limit.
const MAX_LINKS: usize = 40;

/// Returns a name below `root` that has neither links nor `..`. Parts that do not exist stay as
/// they are.
pub(super) fn resolve(root: &Path, name: &Path) -> Result<PathBuf> {
    // The next part is the last. The flag says whether it comes from a link's target.
    let mut pending: Vec<(OsString, bool)> =
        name.iter().rev().map(|part| (part.into(), false)).collect();
    let (mut resolved, mut links, mut has_nested_link) = (PathBuf::new(), 0, false);
    while let Some((part, is_of_target)) = pending.pop() {
        resolved.push(part);
        ensure!(
            resolved.as_os_str().len() <= MAX_NAME,
            "a link leads to a name that is longer than {MAX_NAME} bytes"
        );
        let target = match root.join(&resolved).read_link() {
            Ok(target) => target,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidInput) => {
                continue;
            }
            Err(error) => return Err(anyhow::Error::new(error).context("cannot follow the name")),
        };
        links += 1;
        ensure!(links <= MAX_LINKS, "the name leads through too many links");
        // containerd applies `..` to a path in which it has not resolved the inner link yet.
        let goes_up = target.components().any(|it| it == Component::ParentDir);
        ensure!(
            !(has_nested_link && goes_up),
            "the name leads through nested links and `..`"
        );
        // That name may be a link, from whose target `..` then goes up.
        let mut parts = target.components();
        ensure!(
            !(parts.any(|it| matches!(it, Component::Normal(_)))
                && parts.any(|it| it == Component::ParentDir)),
            "the name leads through a link whose target has `..` after a name"
        );
        has_nested_link |= is_of_target;
        resolved.pop();
        let joined = join_lexically(&std::mem::take(&mut resolved), &target);
        pending.extend(joined.iter().rev().map(|part| (part.into(), true)));
    }
    Ok(resolved)
}

/// `directory` has no links, and `target` has `..` only at its start. At the root, `..` has no
/// effect.
fn join_lexically(directory: &Path, target: &Path) -> PathBuf {
    let mut joined = directory.to_owned();
    for part in target.components() {
        match part {
            Component::Normal(part) => joined.push(part),
            Component::ParentDir => _ = joined.pop(),
            Component::RootDir | Component::Prefix(_) => joined.clear(),
            Component::CurDir => {}
        }
    }
    joined
}
