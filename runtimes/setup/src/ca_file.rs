//! The copies of the mirror's CA certificate that runtimes read, for `darner setup` and for a
//! mirror's pod.
//!
//! With a `hosts.toml` whose `ca` is missing or empty, containerd and Docker fail every pull, and
//! do not fall back. So a copy is written before the files that name it, is replaced whatever it
//! contains, and stays while any file names it, whoever wrote that.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::host::HostRoot;
use crate::plan::{Edit, FilePlan, HostView, OURS, PlannedChange, TargetFile};
use crate::runtimes::containerd::host_directories::HostsRoot;
use crate::runtimes::{containerd, k3s};
use crate::trust_store::certificates_in;

/// The name of each copy, in a directory of the runtime.
pub(crate) const CA_FILE: &str = "darner-ca.crt";
/// A runtime reads a `hosts.toml` and then the CA that it names. So a copy is removed this long
/// after the last such file.
pub(crate) const REMOVAL_DELAY: Duration = Duration::from_secs(1);
const BUILDKIT_CONFIG: &str = "/etc/buildkit/buildkitd.toml";

/// The copy of `authority` in `directory`. Readers of PEM skip the text before the certificate.
pub(crate) fn target(directory: &Path, authority: &str) -> TargetFile {
    let text =
        format!("{OURS}`, which overwrites changes; `darner teardown` removes it.\n{authority}");
    TargetFile {
        path: directory.join(CA_FILE),
        edit: Edit::Authority(text),
    }
}

/// Whether a file is a copy that has lost its certificate, as after a file system's repair.
pub(crate) fn is_damaged(path: &Path, bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    path.ends_with(CA_FILE) && certificates_in(&text).next().is_none()
}

pub(crate) fn is_removed_by(change: &PlannedChange) -> bool {
    change.path.ends_with(CA_FILE) && change.after.is_none()
}

/// The copies that the text of the file at `path` names.
pub(crate) fn named_in(path: &Path, text: &str) -> Vec<PathBuf> {
    let lines = text.lines().filter(|it| !it.trim_start().starts_with('#'));
    let words = lines.flat_map(|it| it.split(|it: char| "\"'".contains(it) || it.is_whitespace()));
    let names = words.filter(|it| it.ends_with(CA_FILE));
    names
        .map(|name| path.with_file_name("").join(name))
        .collect()
}

/// Whether the file at `path` may need the copy `ca`. A pod has the node's directory under another
/// path, so a name counts unless it leads to another file.
fn needs(host: &HostRoot, (path, text): (&Path, &str), ca: &Path) -> bool {
    let real = |path: &Path| host.trace(path).map(|(real, _)| real);
    let mut names = named_in(path, text).into_iter();
    names.any(|name| real(&name) == real(ca) || !host.exists(&name))
}

/// Whether a `hosts.toml` in `own` or `later` needs the copy in `own`.
pub(crate) fn is_needed_in(own: &HostsRoot, later: &[HostsRoot]) -> bool {
    let ca = own.path.join(CA_FILE);
    let roots = std::iter::once(own).chain(later);
    roots.flat_map(HostsRoot::directories).any(|directory| {
        let file = directory.file();
        let text = directory.host.text(&file).unwrap_or_default();
        needs(&own.host, (&file, &text), &ca)
    })
}

/// Makes `plan` remove copies last, and keep those that a file still names afterwards. Returns a
/// warning for each of these.
pub(crate) fn keep_while_needed(view: HostView<'_>, plan: &mut FilePlan) -> Vec<String> {
    let removals = Vec::from_iter(plan.changes.extract_if(.., |it| is_removed_by(it)));
    let mut warnings = Vec::new();
    for removal in removals {
        let text_after = |path: &Path| match plan.changes.iter().find(|it| it.path == path) {
            Some(change) => String::from_utf8(change.after.clone()?.bytes).ok(),
            None => view.host.text(path),
        };
        let is_needed_by = |path: &PathBuf| {
            text_after(path).is_some_and(|text| needs(view.host, (path, &text), &removal.path))
        };
        let mut readers = possible_readers(view.host, &removal.path).into_iter();
        let Some(reader) = readers.find(is_needed_by) else {
            plan.changes.push(removal);
            continue;
        };
        let step = if k3s::generates(view.host, &reader) {
            "After the restart"
        } else {
            "Remove the mirror from that file. Then"
        };
        warnings.push(format!(
            "{} stays, since {} names it, and pulls would fail without it. {step}, this command removes it",
            removal.path.display(),
            reader.display()
        ));
        plan.forget.retain(|it| *it != removal.path);
    }
    warnings
}

/// The files of a host that can name the copy `ca`.
fn possible_readers(host: &HostRoot, ca: &Path) -> Vec<PathBuf> {
    let config = Path::new(containerd::CONFIG);
    let mut roots = containerd::config_path(host, config);
    let others = containerd::nerdctl::hosts_dirs(host)
        .into_iter()
        .chain([containerd::CERTS_DIR, containerd::DOCKER_CERTS_DIR].map(PathBuf::from))
        .chain(k3s::generated_hosts_dirs(host))
        .chain(ca.parent().map(Path::to_owned));
    roots.extend(others.map(|path| HostsRoot::new(host, path)));
    let hosts_files = roots.iter().flat_map(HostsRoot::directories);
    hosts_files
        .map(|directory| directory.file())
        .chain(containerd::config_files(host, config))
        .chain(k3s::DIRECTORIES.map(|directory| Path::new(directory).join(k3s::FILE)))
        .chain([PathBuf::from(BUILDKIT_CONFIG)])
        .collect()
}
