//! The contents of a directory, to check whether it has changed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

/// The bytes of each file, `None` for directories.
pub type DirectoryContents = BTreeMap<PathBuf, Option<Vec<u8>>>;

pub fn read(directory: &Path) -> Result<DirectoryContents> {
    let mut found = DirectoryContents::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(read(&path)?);
            found.insert(path, None);
        } else {
            let bytes = fs::read(&path)?;
            found.insert(path, Some(bytes));
        }
    }
    Ok(found)
}
