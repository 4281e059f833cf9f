//! Finds out why a runtime that should pull through the mirror does not, and restores files that
//! were removed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use darner_service::kubernetes::NodeStatus;

use crate::apply::{ApplyError, HostEditor};
use crate::ca_file::{self, CA_FILE};
use crate::error::SetupError;
use crate::file_kind::FileKind;
use crate::host::{HostRoot, ProgramVersion};
use crate::host_list::HOSTS_FILE;
use crate::journal::{JournalDirectory, SetupJournal};
use crate::mirror_entries::{is_named_in, outside_loopback};
use crate::node_bypass::NodeBypass;
use crate::node_copy;
use crate::plan::HostView;
use crate::platform::{Platform, step_for_others};
use crate::runtimes::{containerd, containers, docker};
use crate::session::JOURNAL;

/// The files in which `darner setup` may have named the mirror, for a process that cannot read the
/// journal.
const FILES: [&str; 7] = [
    "/etc/containerd/certs.d/_default/hosts.toml",
    "/etc/docker/certs.d/docker.io/hosts.toml",
    docker::FILE,
    containers::FILE,
    "/etc/containers/registries.conf.d/50-darner.conf",
    "/etc/rancher/k3s/registries.yaml",
    "/etc/rancher/rke2/registries.yaml",
];

const BYPASSED: &str = "images are not pulled through the mirror";

/// What the node's `/etc/containerd` says against its use of the mirror at `mirror` (`host:port`).
/// An unknown runtime is assumed to be containerd.
pub fn why_node_bypasses(host: &HostRoot, node: &NodeStatus, mirror: &str) -> Option<NodeBypass> {
    let (name, version) = node.runtime.split_once("://").unwrap_or(("containerd", ""));
    let platform = Platform::of(node);
    let is_k3s = ["k3s", "rke2"].iter().any(|of| version.contains(of));
    let mut bypass = match name {
        // Their settings are elsewhere.
        "containerd" if is_k3s || platform == Some(Platform::K0s) => return None,
        "containerd" => {
            let view = HostView {
                host,
                records: &JournalDirectory::open_read_only(host, Path::new(JOURNAL)),
                journal: &SetupJournal::default(),
            };
            let missed = containerd::missed(view, ProgramVersion::find(version).as_ref(), mirror)?;
            on_unusual_node(host, missed)
        }
        "cri-o" => NodeBypass::mended_by(
            format!("the node's runtime is CRI-O {version}, which has settings of its own"),
            "`darner setup crio`",
        ),
        _ => NodeBypass::mended_by(
            format!("the node's runtime is {name} {version}"),
            "`darner setup`",
        ),
    };
    if let Some(platform) = platform.filter(|_| !bypass.is_partial) {
        bypass.advice = platform.step();
    }
    Some(bypass)
}

/// Corrects a finding for a node whose containerd may have its settings elsewhere, or whose files
/// cannot be changed.
fn on_unusual_node(host: &HostRoot, mut bypass: NodeBypass) -> NodeBypass {
    if !bypass.is_partial && !host.exists(containerd::CONFIG) {
        bypass.found = format!("the node has no {}", containerd::CONFIG);
        bypass.advice = step_for_others();
    }
    if let Some(why) = node_copy::write_failure(host) {
        bypass.found += &format!(", and hosts.toml cannot be written: {why}");
        bypass.advice = step_for_others();
    }
    bypass
}

/// Finds a file that `darner setup` wrote on this host and that no longer names the mirror. `named`
/// collects the files that did, for a process that cannot read the journal.
///
/// It also finds a copy of the mirror's CA certificate that differs from `authority`, the current
/// one.
///
/// Files that were removed are restored first; `on_restore` gets the outcome.
pub fn why_host_bypasses(
    host: &HostRoot,
    (mirror, authority): (&str, Option<&str>),
    named: &mut BTreeSet<PathBuf>,
    on_restore: impl FnOnce(Result<Vec<PathBuf>, SetupError>),
) -> Option<String> {
    if !host.exists(JOURNAL) {
        // Nothing was set up, or it was reverted.
        named.clear();
        return None;
    }
    let names = |path: &Path| host.text(path).is_some_and(|it| is_named_in(&it, mirror));
    match JournalDirectory::open_read_only(host, Path::new(JOURNAL)).load() {
        Ok(journal) if !journal.pending.is_empty() => return None,
        Ok(journal) => {
            let files = journal.files.iter().filter(|(path, entry)| {
                let has_name = entry.kind != FileKind::ContainerdConfig
                    && !path.ends_with(CA_FILE)
                    && !path.starts_with(containerd::nerdctl::ROOT);
                has_name && entry.mirror.ends_with(mirror)
            });
            *named = files.map(|(path, _)| path.clone()).collect();
        }
        Err(_) => named.extend(
            FILES
                .map(PathBuf::from)
                .into_iter()
                .filter(|path| names(path)),
        ),
    }
    let fault = |path: &PathBuf| {
        let Some(text) = host.text(path).filter(|it| is_named_in(it, mirror)) else {
            return Some(format!("{BYPASSED}: {} no longer names it", path.display()));
        };
        let copy = authority_of(path, &text, mirror)?;
        let trusted = host.text(&copy).unwrap_or_default();
        if path.ends_with(HOSTS_FILE) && ca_file::is_damaged(&copy, trusted.as_bytes()) {
            return Some(format!(
                "pulls fail: {} is missing or empty",
                copy.display()
            ));
        }
        let is_current = authority.is_some_and(|own| trusted.contains(own.trim()));
        (!is_current).then(|| {
            format!(
                "{BYPASSED}: {} is missing, or is not the mirror's CA certificate",
                copy.display()
            )
        })
    };
    named.iter().find_map(fault)?;
    on_restore(restore(host).map_err(SetupError::from));
    let fault = named.iter().find_map(fault)?;
    Some(format!(
        "{fault}. Run `darner setup` again, or `darner teardown`"
    ))
}

/// The copy of the mirror's CA certificate that a runtime uses with the file at `path`.
fn authority_of(path: &Path, text: &str, mirror: &str) -> Option<PathBuf> {
    if path == Path::new(docker::FILE) {
        let address = outside_loopback(mirror);
        let is_verified = text.contains(&format!("https://{address}"));
        let directory = Path::new(containerd::DOCKER_CERTS_DIR).join(address);
        return is_verified.then(|| directory.join(CA_FILE));
    }
    if path.starts_with(containers::SETTINGS_ROOT) {
        let mut tables = text.split("[[").filter(|it| it.contains(mirror));
        let is_verified = tables.any(|it| !it.contains("insecure = true"));
        return is_verified.then(|| {
            Path::new(containers::CERTIFICATES)
                .join(mirror)
                .join(CA_FILE)
        });
    }
    ca_file::named_in(path, text).into_iter().next()
}

fn restore(host: &HostRoot) -> Result<Vec<PathBuf>, ApplyError> {
    let editor = HostEditor::open(host.clone(), Path::new(JOURNAL))?;
    let restored = editor.restore();
    editor.close()?;
    restored
}

#[cfg(test)]
mod tests;
