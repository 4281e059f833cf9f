//! Damage to files.

use std::fs::{OpenOptions, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::Result;

/// Flips a bit in the middle of a file, as a failing disk would.
pub fn flip_bit(path: &Path) -> Result<()> {
    std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let middle = file.metadata()?.size() / 2;
    let mut byte = [0];
    file.read_exact_at(&mut byte, middle)?;
    file.write_all_at(&[byte[0] ^ 1], middle)?;
    Ok(file.sync_all()?)
}
