//! Reads whether `darner setup` made the runtimes use TLS, and which authorities it gave them.

use std::path::{Path, PathBuf};

use crate::ca_file::CA_FILE;
use crate::host::HostRoot;
use crate::journal::JournalDirectory;
use crate::session::JOURNAL;

/// How the runtimes of a host connect to the mirror.
#[derive(Debug)]
pub struct RuntimeTls {
    /// Whether any runtime uses TLS.
    pub secured: bool,
    /// Whether any runtime uses plain HTTP.
    pub plain: bool,
    /// The files with the mirror's authority, and their text; empty if a file cannot be read.
    pub authorities: Vec<(PathBuf, String)>,
}

impl RuntimeTls {
    pub fn read(host: &HostRoot) -> Self {
        let records = JournalDirectory::open_read_only(host, Path::new(JOURNAL));
        // The runtime checks report an unreadable journal.
        let journal = records.load().unwrap_or_default();
        let (copies, settings): (Vec<_>, Vec<_>) =
            (journal.files.iter()).partition(|(path, _)| path.ends_with(CA_FILE));
        let mirrors = || settings.iter().map(|(_, entry)| entry.mirror.as_str());
        let files = copies.into_iter().map(|(path, _)| path);
        Self {
            secured: mirrors().any(|mirror| mirror.starts_with("https://")),
            plain: mirrors().any(|mirror| mirror.starts_with("http://")),
            authorities: files
                .map(|path| (path.clone(), host.text(path).unwrap_or_default()))
                .collect(),
        }
    }
}
