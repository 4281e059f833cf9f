//! The files in the data directory by which a member remembers its cluster.

use std::path::{Path, PathBuf};

use darner_proto::id::Role;

/// Whether a member has joined with this data directory. If this user cannot read that, it counts
/// as joined.
pub fn has_joined(member: Role, data_dir: &Path) -> bool {
    let files = [certificate_of, configuration_of].map(|path| path(member, data_dir));
    files.iter().any(|it| it.try_exists().unwrap_or(true))
}

/// The file with the certificate and key of a member that has joined.
pub fn certificate_of(member: Role, data_dir: &Path) -> PathBuf {
    data_dir.join(format!("identity-{member}.pem"))
}

/// The file with the last configuration of a member.
pub fn configuration_of(role: Role, data_dir: &Path) -> PathBuf {
    data_dir.join(format!("membership-{role}.json"))
}
