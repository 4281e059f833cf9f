//! `registries.d` of containers/image, which says where signatures are looked up. That depends on
//! the address that an image came from, so the mirror needs entries of its own.

use std::path::{Path, PathBuf};

use super::HostUser;
use crate::host::HostRoot;
use crate::plan::{Edit, OURS, TargetFile};

const DIRECTORY: &str = "/etc/containers/registries.d";
const FILE: &str = "/etc/containers/registries.d/50-darner.yaml";
const ATTACHMENTS: &str = "use-sigstore-attachments: true";

#[derive(Debug)]
pub(super) struct SignatureLookups {
    /// The lines of each file that `darner setup` has not written, without comments.
    others: Vec<Vec<String>>,
    /// Such a user's programs read none of the system's files.
    has_user_with_own: bool,
}

impl SignatureLookups {
    pub(super) fn read(host: &HostRoot, users: &[HostUser]) -> Self {
        let files = host.list(Path::new(DIRECTORY)).into_iter();
        let texts = files
            .filter(|name| name.ends_with(".yaml"))
            .filter_map(|name| host.text(Path::new(DIRECTORY).join(name)));
        let lines = |text: String| {
            text.lines()
                .filter_map(|line| line.split('#').next())
                .map(|line| line.trim().to_owned())
                .collect()
        };
        let mut settings = users.iter().filter_map(|user| user.settings.as_ref());
        Self {
            others: texts
                .filter(|text| !text.starts_with(OURS))
                .map(lines)
                .collect(),
            has_user_with_own: settings.any(|settings| host.exists(settings.join("registries.d"))),
        }
    }

    /// Whether an entry for the mirror's `location` makes all programs find the registry's
    /// signatures. A second entry for one location would fail every pull.
    pub(super) fn can_add(&self, registry: &str, location: &str) -> bool {
        let conflicts = |lines: &Vec<String>| {
            let names = |name: &str| lines.iter().any(|line| line.contains(name));
            let has_server = lines
                .iter()
                .any(|line| line.starts_with("lookaside:") || line.starts_with("sigstore:"));
            names(location) || (has_server && names(registry) && !names(ATTACHMENTS))
        };
        !self.has_user_with_own && !self.others.iter().any(conflicts)
    }
}

/// The file with which signatures are fetched from these locations; `None` without any.
pub(super) fn file(locations: &[String]) -> Option<TargetFile> {
    let entries = locations
        .iter()
        .map(|location| format!("  \"{location}\":\n    {ATTACHMENTS}\n"));
    let text = format!(
        "{OURS}`, which overwrites changes; `darner teardown` removes it.\ndocker:\n{}",
        entries.collect::<String>()
    );
    (!locations.is_empty()).then(|| TargetFile {
        path: PathBuf::from(FILE),
        edit: Edit::Own(text),
    })
}

/// Whether the file that `darner setup` has written has an entry for `location`.
pub(super) fn has_entry(host: &HostRoot, location: &str) -> bool {
    host.text(FILE)
        .is_some_and(|text| text.contains(&format!("\"{location}\"")))
}
