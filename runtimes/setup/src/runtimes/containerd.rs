//! containerd: writes a hosts.toml for every registry, and the key in containerd's configuration
//! that makes it read hosts.toml files.
//!
//! A directory with entries of other programs is used only if containerd reads it already:
//! otherwise these entries would start or cease to apply.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use darner_proto::name::RegistryName;
use darner_service::telemetry::with_causes;
use darner_service_settings::config::KNOWN;

use crate::edit::{EditError, hosts, line_endings};
use crate::host::{HostRoot, ProgramVersion};
use crate::host_list::{DEFAULT_DIRECTORY, HOSTS_FILE, Obstacle};
use crate::mirror_entries::DIGESTS;
use crate::node_bypass::NodeBypass;
use crate::options::{Adoption, SetupOptions};
use crate::plan::{Edit, FilePlan, HostView, PlanError, RuntimePlan, TargetFile};
use host_directories::{HostsRoot, RegistryDirectory};
use host_files::{HostFilePlan, HostFilePlanner, foreign};
pub(crate) use settings::{CONFIG, DISCARD, redacted_config};
use settings::{ContainerdKey, ContainerdSettings, refused};

pub(crate) mod authorities;
mod dump;
pub(crate) mod host_directories;
pub(crate) mod host_files;
pub(crate) mod nerdctl;
pub(crate) mod settings;

/// The runtime's name in the journal and in JSON output.
pub(super) const NAME: &str = "containerd";
/// The customary directory of hosts.toml files.
pub(crate) const CERTS_DIR: &str = "/etc/containerd/certs.d";
/// Also read by nerdctl, and by containerd 2.2 and later if no directory is configured.
pub(crate) const DOCKER_CERTS_DIR: &str = "/etc/docker/certs.d";

const HEADING: &str =
    "# Written by `darner setup`, which overwrites changes; `darner teardown` removes it.\n";
/// Programs and paths which show that containerd has other clients than Docker.
const OTHER_CLIENTS: [&str; 4] = ["kubelet", "kubeadm", "crictl", "nerdctl"];
const PATHS_OF_OTHER_CLIENTS: [&str; 5] = [
    CERTS_DIR,
    nerdctl::CONFIG,
    "/etc/crictl.yaml",
    "/etc/kubernetes",
    "/var/lib/kubelet",
];

/// The advice if containerd does not read the mirror's hosts.toml.
const SET_UP: &str = "`darner setup containerd`, and restart containerd";
/// The advice if other hosts.toml files bypass the mirror.
const ADOPT: &str = "`darner setup containerd --adopt`";
/// Registries that a message lists by name.
const MAX_NAMED: usize = 2;

pub(super) fn targets(
    view: HostView<'_>,
    options: &SetupOptions,
    version: Option<&ProgramVersion>,
) -> Result<RuntimePlan, PlanError> {
    let settings = ContainerdSettings::read(view.host, version, |path| view.base_text(path))?;
    let mut targets = RuntimePlan::default();
    let hosts_dir = if settings.is_cri_disabled() {
        targets.notes.push(format!(
            "its CRI plugin is disabled in {CONFIG}, as in Docker's package: only nerdctl uses the mirror, and \
             `ctr` with --hosts-dir. nerdctl resolves a company registry's tags itself, unless you name it with --same-for-all"
        ));
        if options.discard_unpacked_layers {
            let note = "--discard-unpacked-layers has no effect without the CRI plugin";
            targets.notes.push(note.to_owned());
        }
        let directories = or_default(settings.directories()?);
        if let Some(directory) = directories[1..]
            .iter()
            .find(|directory| !foreign(view, directory).is_empty())
        {
            targets.notes.push(format!(
                "nothing is written, since a hosts.toml for every registry would take precedence over those in {}",
                directory.display()
            ));
            return Ok(targets);
        }
        directories[0].clone()
    } else {
        targets.notes.push(
            "`ctr` does not read this configuration: use `ctr images pull --hosts-dir`".to_owned(),
        );
        let hosts_dir = choose_hosts_dir(view, &settings, version)?;
        targets.files.extend(keys(&settings, &hosts_dir, options)?);
        hosts_dir
    };
    // The hosts.toml files refer to it.
    let ca = options.ca_in(&hosts_dir);
    let mut logins = settings.logins();
    // Only the CRI plugin uses them.
    logins.retain(|_| !settings.is_cri_disabled());
    let resolved_directly = logins.iter().filter(|it| options.login_may_change_tags(it));
    targets.notes.extend(resolved_directly.map(|host| format!(
        "{CONFIG} has a login for {host}, which containerd gives to no mirror. So containerd resolves those tags itself, also \
         in an outage, and private layers bypass the mirror; use imagePullSecrets instead"
    )));
    let planner = HostFilePlanner {
        view,
        options,
        covered: &options.names(KNOWN.iter().map(|(name, _)| *name)),
        logins: &logins,
        hosts_dir: &hosts_dir,
        later: &[],
        heading: HEADING,
        fields: options.host_fields(""),
        sends_credentials: !settings.is_cri_disabled(),
    };
    let HostFilePlan { files, left, .. } = planner.plan();
    for (directory, obstacle) in left {
        if planner.is_wanted(&directory) {
            return Err(PlanError::Edit {
                path: directory.file(),
                why: EditError::Shape(obstacle.to_string()),
            });
        }
        targets.notes.push(format!(
            "pulls with a directory of their own in {} do not use the mirror: {}; {obstacle}",
            hosts_dir.display(),
            directory.registry
        ));
        targets.not_mirrored.push(directory.registry);
    }
    targets.files.extend(ca.into_iter().chain(files));
    if !settings.is_cri_disabled() {
        match nerdctl::targets(view, options, &hosts_dir) {
            Ok(files) => targets.files.extend(files),
            Err(warning) => targets.warnings.push(warning),
        }
    }
    Ok(targets)
}

/// Whether containerd is on the host only because Docker needs it. Docker reads none of its
/// settings for registries.
pub(crate) fn is_only_dockers(host: &HostRoot) -> bool {
    let (programs, paths) = super::RuntimeFamily::Docker.signs();
    let has_any = |programs: &[&str], paths: &[&str]| {
        programs.iter().any(|it| host.program(it).is_some())
            || paths.iter().any(|it| host.exists(it))
    };
    has_any(programs, paths) && !has_any(&OTHER_CLIENTS, &PATHS_OF_OTHER_CLIENTS)
}

pub(crate) fn has_cri(host: &HostRoot) -> bool {
    !read_settings(host).is_ok_and(|it| it.is_cri_disabled())
}

/// The directories of hosts.toml files that the settings in `config` name, or else the customary
/// ones.
pub(crate) fn config_path(host: &HostRoot, config: &Path) -> Vec<HostsRoot> {
    let settings = ContainerdSettings::read_from(config, host, None, |path| Ok(host.text(path)));
    let directories = settings.map(|settings| settings.most_directories());
    or_default(directories.unwrap_or_default())
        .into_iter()
        .map(|path| HostsRoot::new(host, path))
        .collect()
}

/// The hosts for which the settings in `config` have a login.
pub(crate) fn logins(host: &HostRoot, config: &Path) -> Vec<RegistryName> {
    let settings = ContainerdSettings::read_from(config, host, None, |path| Ok(host.text(path)));
    settings.map(|it| it.logins()).unwrap_or_default()
}

/// `config` and the files that it imports, up to the first invalid one.
pub(crate) fn config_files(host: &HostRoot, config: &Path) -> Vec<PathBuf> {
    let files = RefCell::new(Vec::new());
    drop(ContainerdSettings::read_from(config, host, None, |path| {
        files.borrow_mut().push(path.to_owned());
        Ok(host.text(path))
    }));
    files.into_inner()
}

/// The one directory of hosts.toml files that containerd reads now, or will read.
fn choose_hosts_dir(
    view: HostView<'_>,
    settings: &ContainerdSettings,
    version: Option<&ProgramVersion>,
) -> Result<PathBuf, PlanError> {
    let set = settings.directories()?;
    // The second is the key that an earlier run set.
    for directories in [&set, &current_settings(view, version)?.directories()?] {
        if let [directory] = &directories[..] {
            return Ok(directory.clone());
        }
    }
    let is_set = !set.is_empty();
    let are_all_read = is_set && settings.reads_lists(version);
    let mut directories = or_default(set);
    if !is_set && version.is_some_and(|version| !version.is_at_least(2, 2)) {
        directories.truncate(1);
    }
    let mut used = directories
        .iter()
        .filter(|directory| !foreign(view, directory).is_empty());
    match (used.next(), used.next()) {
        (None, _) => Ok(directories[0].clone()),
        (Some(directory), None) if are_all_read => Ok(directory.clone()),
        (Some(directory), _) => {
            let names = foreign(view, directory).into_iter();
            let names: Vec<_> = names.map(|foreign| foreign.registry).collect();
            let why = if is_set {
                "its `config_path` names several directories, which containerd 2.1 and later read as one path that \
                     does not exist"
            } else {
                "its `config_path` is not set"
            };
            Err(refused(format!(
                "{why}. The mirror needs a single directory, with which other hosts.toml files would apply than now: there are \
                 some in {}, for {}. Set `config_path` to the directory whose hosts.toml files should apply, restart \
                 containerd, and run this again",
                directory.display(),
                names.join(", ")
            )))
        }
    }
}

fn or_default(directories: Vec<PathBuf>) -> Vec<PathBuf> {
    if directories.is_empty() {
        vec![CERTS_DIR.into(), DOCKER_CERTS_DIR.into()]
    } else {
        directories
    }
}

/// The current configuration, including darner's changes.
fn current_settings(
    view: HostView<'_>,
    version: Option<&ProgramVersion>,
) -> Result<ContainerdSettings, PlanError> {
    ContainerdSettings::read(view.host, version, |path| Ok(view.host.text(path)))
}

/// The changes that make containerd read hosts.toml files in `hosts_dir`, and discard layers if
/// `options` ask for that.
fn keys(
    settings: &ContainerdSettings,
    hosts_dir: &Path,
    options: &SetupOptions,
) -> Result<Vec<TargetFile>, PlanError> {
    if let Some(name) = settings.excluding()? {
        return Err(refused(format!(
            "it has `{name}`, and with `config_path` beside it the CRI plugin does not load; write each as a \
             hosts.toml under {CERTS_DIR}, remove it, and run this again"
        )));
    }
    let mut wanted = settings.clone();
    if settings.directories()? != [hosts_dir] {
        wanted = wanted.with(ContainerdKey::ConfigPath(&hosts_dir.display().to_string()))?;
    }
    if options.discard_unpacked_layers {
        wanted = wanted.with(ContainerdKey::DiscardUnpackedLayers(true))?;
    }
    let files = wanted.changed_files(settings).into_iter();
    let targets = files.map(|(path, text)| TargetFile {
        path,
        edit: Edit::ContainerdConfig(text),
    });
    Ok(targets.collect())
}

/// The files to change, with their new text, so that `discard_unpacked_layers` has this value for
/// every version of containerd.
pub(crate) fn with_discard(
    host: &HostRoot,
    discard: bool,
) -> Result<Vec<(PathBuf, String)>, PlanError> {
    let settings = read_settings(host)?;
    let mut wanted = settings.with(ContainerdKey::DiscardUnpackedLayers(discard))?;
    // EKS names two directories. If containerd keeps layers, it pulls with its transfer service,
    // which would read none of them.
    if settings.most_directories().len() > 1
        && settings.reads_lists(None)
        && !wanted.reads_lists(None)
    {
        wanted = wanted.with(ContainerdKey::LocalImagePull)?;
    }
    Ok(wanted.changed_files(&settings))
}

/// The directory with containerd's data, if its configuration names one.
pub(crate) fn configured_root(host: &HostRoot) -> Option<PathBuf> {
    read_settings(host).ok()?.root().map(PathBuf::from)
}

/// The snapshotters that are programs of their own, by their names in `proxy_plugins`.
pub(crate) fn remote_snapshotters(host: &HostRoot) -> Vec<String> {
    let settings = read_settings(host).ok();
    let files = settings.iter().flat_map(ContainerdSettings::tables);
    let plugins = files
        .filter_map(|file| file.get("proxy_plugins")?.as_table())
        .flatten();
    plugins
        .filter(|(_, plugin)| plugin.get("type").and_then(|it| it.as_str()) == Some("snapshot"))
        .map(|(name, _)| name.clone())
        .collect()
}

fn read_settings(host: &HostRoot) -> Result<ContainerdSettings, PlanError> {
    ContainerdSettings::read(host, None, |path| {
        Ok(host.read_text(path)?.map(|text| line_endings::plain(&text)))
    })
}

/// Lets containerd itself check that the plan changes its configuration as intended, and nothing
/// else.
pub(super) fn check(
    view: HostView<'_>,
    targets: &[TargetFile],
    version: Option<&ProgramVersion>,
    plan: &FilePlan,
    options: &SetupOptions,
) -> Result<(), PlanError> {
    let file = targets
        .iter()
        .find(|target| target.path.ends_with(HOSTS_FILE));
    let Some(hosts_dir) = file.and_then(|target| target.path.ancestors().nth(2)) else {
        return Ok(());
    };
    if plan.is_empty() || current_settings(view, version)?.is_cri_disabled() {
        return Ok(());
    }
    dump::check(
        view,
        version,
        plan,
        hosts_dir,
        options.discard_unpacked_layers,
    )
}

/// The directory in which containerd looks for hosts.toml files at present.
pub(crate) fn host_directory(view: HostView<'_>, version: Option<&ProgramVersion>) -> PathBuf {
    let directories = current_settings(view, version).and_then(|settings| settings.directories());
    or_default(directories.unwrap_or_default()).swap_remove(0)
}

/// Why containerd bypasses the mirror at `address` (`host:port`), and what to do about it. For
/// nodes of a cluster, where another program than `darner setup` may have written the files.
pub(crate) fn missed(
    view: HostView<'_>,
    version: Option<&ProgramVersion>,
    address: &str,
) -> Option<NodeBypass> {
    let advise = |found: String, command| {
        let mut bypass = NodeBypass::mended_by(found, command);
        // A node of the chart has no `darner` outside the pod.
        if darner_service::kubernetes::is_in_pod() {
            bypass.advice +=
                "; docs/how-to/kubernetes-platforms.md shows how to do that with kubectl";
        }
        Some(bypass)
    };
    let host = view.host;
    let read = current_settings(view, version)
        .and_then(|it| Ok((it.directories()?, it.reads_lists(version), it.excluding()?)));
    let (mut directories, reads_lists, excluding) = match read {
        Ok(read) => read,
        Err(error) => {
            let found = format!(
                "its configuration cannot be interpreted: {}",
                with_causes(&error)
            );
            return advise(found, SET_UP);
        }
    };
    let is_unreadable = host.exists(CONFIG) && host.text(CONFIG).is_none();
    let has_default = excluding.is_none() && version.is_some_and(|it| it.is_at_least(2, 2));
    if directories.is_empty() && (is_unreadable || (has_default && reads_lists)) {
        directories.push(CERTS_DIR.into());
    }
    let hosts_dir = match &directories[..] {
        [] => return advise(format!("{CONFIG} has no `config_path`"), SET_UP),
        [hosts_dir] => hosts_dir,
        [hosts_dir, ..] if reads_lists => hosts_dir,
        _ => {
            let found = format!("`config_path` in {CONFIG} names several directories");
            return advise(found, SET_UP);
        }
    };
    let root = HostsRoot::new(host, hosts_dir);
    let lacks_mirror = |directory: &RegistryDirectory| {
        !host
            .text(directory.file())
            .unwrap_or_default()
            .contains(address)
    };
    let explain = |found: String, registry: &str| {
        let mut bypass = NodeBypass::mended_by(found, ADOPT);
        bypass.is_partial = registry != DEFAULT_DIRECTORY;
        if let Some(obstacle) = obstacle_to_adoption(view, hosts_dir, address, registry) {
            bypass.advice = format!("{registry}: {obstacle}");
        } else if host.exists(root.directory_of(registry).path) {
            bypass.advice += ", or set the chart's mirror.containerd.adopt=true";
        } else {
            bypass.advice += ", or set the chart's mirror.containerd.certsDir";
        }
        Some(bypass)
    };
    let every = root.directory_of(DEFAULT_DIRECTORY);
    if lacks_mirror(&every) {
        return explain(
            format!("{} does not name the mirror", every.file().display()),
            DEFAULT_DIRECTORY,
        );
    }
    let names: Vec<_> = root
        .directories()
        .into_iter()
        .filter(lacks_mirror)
        .map(|own| own.registry)
        .collect();
    let more = names.len().saturating_sub(MAX_NAMED);
    let more = match more {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named = names.iter().take(MAX_NAMED).map(String::as_str);
    let named = named.collect::<Vec<_>>().join(", ");
    let found = format!(
        "{} has separate directories for {named}{more}",
        hosts_dir.display()
    );
    explain(found, names.first()?)
}

/// Why `--adopt` alone would not put the mirror at `address` before the hosts of a registry.
fn obstacle_to_adoption(
    view: HostView<'_>,
    hosts_dir: &Path,
    address: &str,
    registry: &str,
) -> Option<Obstacle> {
    let planner = HostFilePlanner {
        view,
        options: &SetupOptions {
            adopt: Adoption::All,
            ..SetupOptions::new(&format!("http://{address}"))
        },
        hosts_dir,
        later: &[],
        heading: "",
        covered: &[],
        logins: &[],
        sends_credentials: true,
        fields: hosts::HostFields::default(),
    };
    let mut left = planner.plan().left.into_iter();
    left.find_map(|(directory, obstacle)| (directory.registry == registry).then_some(obstacle))
}

/// The registries whose tags the mirror resolves, although a login in containerd's settings may
/// change them.
pub(crate) fn resolved_without_login(
    view: HostView<'_>,
    version: Option<&ProgramVersion>,
    options: &SetupOptions,
) -> Vec<String> {
    let settings = current_settings(view, version).ok();
    let settings = settings.filter(|it| !it.is_cri_disabled());
    let root = HostsRoot::new(view.host, host_directory(view, version));
    let logins = settings.iter().flat_map(ContainerdSettings::logins);
    let logins = logins.filter(|it| options.login_may_change_tags(it));
    let mut names: Vec<_> = logins.map(|it| it.as_str().to_owned()).collect();
    names.retain(|name| {
        let directories = [name, DEFAULT_DIRECTORY].map(|it| root.directory_of(it));
        let used = directories.iter().find(|it| view.host.exists(&it.path));
        let text = used.and_then(|it| view.host.text(it.file()));
        text.is_some_and(|text| text.contains(options.address()) && !text.contains(DIGESTS))
    });
    names
}

/// Why containerd does not load its CRI plugin, or does not read darner's hosts.toml files, and
/// what to do about it.
pub(crate) fn fault(
    view: HostView<'_>,
    version: Option<&ProgramVersion>,
) -> Option<(String, &'static str)> {
    let settings = current_settings(view, version).ok()?;
    if settings.is_cri_disabled() {
        return None;
    }
    let directories = settings.directories().ok()?;
    if let Some(name) = settings
        .excluding()
        .ok()?
        .filter(|_| !directories.is_empty())
    {
        let found = format!(
            "its configuration has `config_path` beside `{name}`: once containerd restarts, its CRI plugin does not \
             load, and no pod starts"
        );
        return Some((found, "`darner teardown containerd`, or remove one of them"));
    }
    let without = ContainerdSettings::read(view.host, version, |path| view.base_text(path)).ok()?;
    let without = without.directories().ok()?;
    if without.len() == 1 && without != directories {
        let found = format!(
            "does not read the hosts.toml files in {}, since `darner setup` has set another `config_path`",
            without[0].display()
        );
        return Some((found, SET_UP));
    }
    let mut files = view.journal.files.iter();
    let (file, _) = files.find(|(path, entry)| {
        entry.runtime == NAME && path.ends_with(HOSTS_FILE) && !path.starts_with(nerdctl::ROOT)
    })?;
    let is_read = directories
        .iter()
        .any(|directory| file.starts_with(directory));
    if is_read && (directories.len() == 1 || settings.reads_lists(version)) {
        return None;
    }
    let found = format!(
        "does not read {}: {}",
        file.display(),
        match &directories[..] {
            [] => "`config_path` is not set in its configuration",
            [_] => "`config_path` names another directory",
            _ => "`config_path` names several directories, which it reads as one path",
        }
    );
    Some((found, SET_UP))
}
