//! Finds what a hosts.toml of `darner setup` hides. With such a file, a runtime ignores the
//! certificates beside it, and `_default`. The file repeats both as they were when it was written.

use std::path::{Path, PathBuf};

use super::Finding;
use crate::edit::hosts;
use crate::host_list::{DEFAULT_DIRECTORY, HOSTS_FILE, HostList};
use crate::journal::JournalEntry;
use crate::plan::{HostView, OURS};
use crate::runtimes::RuntimeFamily;
use crate::runtimes::containerd::nerdctl;

/// Only the first, since every file hides a change in `_default`.
pub(super) fn run_checks(view: HostView<'_>, runtime: RuntimeFamily) -> Option<Finding> {
    let name = runtime.name();
    let files = view.journal.files.iter();
    let found = files
        .filter(|(path, entry)| entry.runtime == name && path.ends_with(HOSTS_FILE))
        .filter(|(path, _)| !path.starts_with(nerdctl::ROOT))
        .find_map(|(path, entry)| difference(view, path, entry))?;
    let fix = format!("`darner setup {name}` again, or `darner teardown {name}`");
    Some(Finding::failure("runtime", runtime.to_string(), found).fix(fix))
}

/// How the file at `path` differs from what would apply without it.
fn difference(view: HostView<'_>, path: &Path, entry: &JournalEntry) -> Option<String> {
    let text = view.host.text(path).filter(|it| it.starts_with(OURS))?;
    let directory = path.parent()?;
    let written = HostList::parse(&text).ok()?.moved_from(directory);
    let is_made = entry.directories.iter().any(|it| it == directory);
    let source = if is_made && without_darner(view, directory)? == HostList::default() {
        directory.with_file_name(DEFAULT_DIRECTORY)
    } else {
        directory.to_owned()
    };
    let due = without_darner(view, &source)?;

    let real = |file: &Path| view.host.trace(file).map(|(real, _)| real);
    let first_absent = |list: &HostList, from: &HostList| -> Option<PathBuf> {
        let is_absent = |file: &&Path| from.files().into_iter().all(|it| real(it) != real(file));
        list.files().into_iter().find(is_absent).map(Path::to_owned)
    };
    let settings = (!written.repeats(&due)).then(|| source.join(HOSTS_FILE));
    let path = path.display();
    if let Some(hidden) = settings.or_else(|| first_absent(&due, &written)) {
        return Some(format!("{path} hides {}", hidden.display()));
    }
    let extra = first_absent(&written, &due)?;
    Some(format!(
        "{path} names {}, which was removed or no longer applies",
        extra.display()
    ))
}

/// What a directory means without darner's file or lines; `None` if its hosts.toml is invalid.
fn without_darner(view: HostView<'_>, directory: &Path) -> Option<HostList> {
    let text = view.base_text(&directory.join(HOSTS_FILE)).ok()?;
    let list = match text.filter(|it| !it.is_empty()) {
        Some(text) => HostList::parse(&hosts::strip(&text).ok()?).ok()?,
        None => HostList::of_certificates(&view.host.list(directory)),
    };
    Some(list.moved_from(directory))
}
