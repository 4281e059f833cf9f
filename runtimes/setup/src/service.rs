//! Lets the mirror's systemd service read the layers of the host's containerd, so that each is on
//! the disk once. The unit and the example settings cover containerd's default directory; other
//! hosts get a drop-in.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use darner_service::telemetry::with_causes;

use crate::error::NodeError;
use crate::host::HostRoot;
use crate::plan::{Edit, FilePlan, HostView, OURS, TargetFile};
use crate::report::SetupReport;
use crate::runtimes::{containerd, docker};

/// Sorts before `override.conf`, which `systemctl edit` writes.
pub(crate) const DROP_IN: &str = "50-runtime-content.conf";
/// The owner of the drop-ins in the journal.
const OWNER: &str = "service";
const UNITS: [&str; 3] = [
    "/etc/systemd/system/darner@.service",
    "/usr/local/lib/systemd/system/darner@.service",
    "/usr/lib/systemd/system/darner@.service",
];
/// The roles with a store.
pub(crate) const ROLES: [&str; 2] = ["mirror", "up"];
const CONTENT: &str = "io.containerd.content.v1.content";
const METADATA: &str = "io.containerd.metadata.v1.bolt/meta.db";
/// Where the unit shows the content to the process.
const MOUNT: &str = "/run/containerd-content";
const DEFAULT_ROOT: &str = "/var/lib/containerd";
const DEFAULT_DATA_DIR: &str = "/var/lib/darner";

pub(crate) fn has_unit(host: &HostRoot) -> bool {
    UNITS.iter().any(|unit| host.exists(unit))
}

/// The drop-ins that the services of this host need.
pub(crate) fn drop_ins(host: &HostRoot) -> Vec<TargetFile> {
    let Some(root) = containerd_root(host).filter(|_| has_unit(host)) else {
        return Vec::new();
    };
    let drop_ins = ROLES.iter().filter_map(|role| drop_in(host, role, &root));
    drop_ins.collect()
}

/// Plans to write `drop_ins`, and to remove all others. The mirror works without them, so a fault
/// is only a warning.
pub(crate) fn plan(
    view: HostView<'_>,
    drop_ins: &[TargetFile],
    report: &mut SetupReport,
) -> FilePlan {
    view.plan(OWNER, drop_ins, "").unwrap_or_else(|faults| {
        for fault in faults {
            report.warn(with_causes(&fault));
        }
        FilePlan::default()
    })
}

/// The data directory of the containerd that has the host's images. A host may have several: that
/// of Kubernetes is first.
fn containerd_root(host: &HostRoot) -> Option<PathBuf> {
    let roots = [
        "/var/lib/rancher/k3s/agent/containerd".into(),
        "/var/lib/rancher/rke2/agent/containerd".into(),
        containerd::configured_root(host).unwrap_or_else(|| DEFAULT_ROOT.into()),
        docker_root(host).join("containerd/daemon"),
    ];
    let first_with = |name: &str| {
        let mut roots = roots.iter();
        roots.find(|root| host.exists(root.join(name)))
    };
    let signs = [&format!("{CONTENT}/blobs"), CONTENT, METADATA];
    signs.into_iter().find_map(first_with).cloned()
}

/// Creates the content folder of the containerd with this metadata file, if its data directory
/// exists. containerd 2 would do so only at its first pull, which is too late for the unit's mount.
pub(crate) fn create_content_folder(metadata: &Path) -> Result<(), NodeError> {
    let root = metadata.ancestors().nth(2);
    let Some(root) = root.filter(|root| metadata.ends_with(METADATA) && root.is_dir()) else {
        return Ok(());
    };
    let path = root.join(CONTENT);
    let created = match fs::create_dir(&path) {
        // containerd's mode. The unit's umask would lock the mirror out.
        Ok(()) => fs::set_permissions(&path, Permissions::from_mode(0o755)),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    };
    created.map_err(|source| NodeError::File { path, source })
}

fn docker_root(host: &HostRoot) -> PathBuf {
    let configured = host.text(docker::FILE).and_then(|text| {
        let settings: serde_json::Value = serde_json::from_str(&text).ok()?;
        settings["data-root"].as_str().map(PathBuf::from)
    });
    configured.unwrap_or_else(|| "/var/lib/docker".into())
}

/// `None` if the role has no settings, needs no drop-in, or reads a folder that the operator has
/// chosen.
fn drop_in(host: &HostRoot, role: &str, root: &Path) -> Option<TargetFile> {
    let settings = host.text(format!("/etc/darner/{role}.toml"))?;
    let settings: toml::Table = settings.parse().ok()?;
    let data_dir = settings.get("data_dir").and_then(toml::Value::as_str);
    let data_dir = unit_path(data_dir.unwrap_or(DEFAULT_DATA_DIR))?;
    let root = unit_path(root.to_str()?)?;
    let store = settings.get("store");
    match store.and_then(|store| store.get("runtime_content")?.as_str()) {
        Some(MOUNT) if (root, data_dir) == (DEFAULT_ROOT, DEFAULT_DATA_DIR) => return None,
        Some(MOUNT) | None => {}
        Some(_) => return None,
    }
    let text = format!(
        "{OURS}`, which overwrites changes; `darner teardown` removes it.\n\
         [Service]\n\
         Environment=DARNER_STORE__RUNTIME_CONTENT={MOUNT}\n\
         ExecStartPre=\n\
         ExecStartPre=-+darner setup runtime-images --metadata {root}/{METADATA} --list {data_dir}/runtime-images\n\
         BindReadOnlyPaths=\n\
         BindReadOnlyPaths=-{root}/{CONTENT}:{MOUNT}\n\
         InaccessiblePaths=-{root}\n"
    );
    Some(TargetFile {
        path: format!("/etc/systemd/system/darner@{role}.service.d/{DROP_IN}").into(),
        edit: Edit::Own(text),
    })
}

/// The path, if it is absolute and has no character with a meaning in a unit file.
fn unit_path(path: &str) -> Option<&str> {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "/._-".contains(char);
    (path.starts_with('/') && path.chars().all(is_plain)).then_some(path)
}
