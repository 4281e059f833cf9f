//! Docker has two settings for mirrors:
//!
//! - `registry-mirrors` in `daemon.json` lists mirrors of Docker Hub. Docker 27 and earlier have no
//!   other setting; later versions use it for pulls into Docker's own image store.
//! - Host files in `certs.d`, in containerd's format, name mirrors for each registry. Docker 28 and
//!   later use them for `docker build` and for pulls into containerd's image store.
//!
//! **Docker Hub always gets a hosts.toml**, whatever the version. Without one, Docker 28 and later
//! use the same HTTP client for Docker Hub as for its mirrors. That client accepts any certificate
//! if a mirror is on the loopback interface, and so also accepts any certificate for Docker Hub.
//!
//! Up to Docker 24, `docker build` uses a new mirror only after a restart. Deleting the key
//! `registry-mirrors` also needs a restart. From 29.1, Docker can ask the mirror for referrers.

use std::path::{Path, PathBuf};

use darner_service_settings::config::KNOWN;

use crate::edit::hosts::HostFields;
use crate::edit::json::DockerEntries;
use crate::edit::{EditError, json, line_endings};
use crate::host::{FileState, HostError, HostRoot, ProgramVersion};
use crate::host_list::{host_of, root_of};
use crate::options::SetupOptions;
use crate::plan::{Edit, FilePlan, HostView, PlanError, PlannedChange, RuntimePlan, TargetFile};
pub(crate) use classic_store::unverified_entry;
use host_files::HostFile;
use settings::DockerSettings;
pub(crate) use unpacking::{download_slots, unpacking_obstacle};

mod classic_store;
mod host_files;
mod image_store;
mod settings;
mod unpacking;

pub(crate) const FILE: &str = "/etc/docker/daemon.json";
const HUB: &str = "docker.io";

/// The proxy would do too. But it needs an authority for each registry and a restart of dockerd,
/// and all pulls fail while it is down.
const PRIVATE_IMAGES: &str = r#"with containerd's image store Docker sends a mirror no credentials, and pulls private images directly.
To share them, add this with your own names to the settings of each host's mirror, and restart it.
Every user of the host can then read those repositories, so take an account that reads nothing else.
  [[upstream]]
  name = "docker.io"
  username = "robot"
  password_file = "/etc/darner/registry-password"
  open_repositories = ["team/*"]"#;
/// This store sends credentials only to a mirror that answers `/v2/` with a challenge.
const PRIVATE_IMAGES_OF_CLASSIC_STORE: &str = r#"to share private images of Docker Hub, set [registry] logins = ["docker.io"] on each host's mirror"#;

const ONLY_PLAIN_ADDRESS: &str = "Docker before 25 accepts only the mirror's plain address. So it gets held tags without --held-tags, also \
    if only the mirror fails to reach Docker Hub. With a later Docker, run this again on the host itself";

/// The process name of the daemon.
pub(crate) const DAEMON: &str = "dockerd";

/// The contents that make dockerd forget mirrors on reload which are no longer in its file; see
/// `reload`.
pub(crate) fn clear_mirrors_plan(view: HostView<'_>) -> Result<Option<FilePlan>, HostError> {
    let path = PathBuf::from(FILE);
    let before = view.host.read(&path)?;
    let text = before.as_ref().map(|file| std::str::from_utf8(&file.bytes));
    // dockerd does not read a file that is not text either.
    let Ok(text) = text.transpose() else {
        return Ok(None);
    };
    let Some(cleared) = json::without_mirrors(text.map(line_endings::without_mark)) else {
        return Ok(None);
    };
    let change = PlannedChange {
        runtime: "docker".to_owned(),
        after: Some(match &before {
            Some(before) => before.with_text(&cleared),
            None => FileState::new(&cleared),
        }),
        makes: view.missing_directories(&path),
        drops: Vec::new(),
        path,
        before,
    };
    Ok(Some(FilePlan {
        changes: vec![change],
        ..FilePlan::default()
    }))
}

pub(crate) fn hub_hosts(host: &HostRoot) -> Option<String> {
    host_files::read(host, HUB)
}

pub(crate) fn trusts_any_hub(host: &HostRoot, version: Option<&ProgramVersion>) -> bool {
    let Some(settings) = DockerSettings::of(host) else {
        return false;
    };
    let mut mirrors = settings.mirrors.iter().map(|mirror| host_of(mirror));
    reads_host_files(version)
        && mirrors.any(|mirror| settings.is_insecure(mirror) != Some(false))
        && !hub_hosts(host).is_some_and(|text| host_files::names_hosts(&text))
}

/// True for an unknown version.
pub(crate) fn reads_host_files(version: Option<&ProgramVersion>) -> bool {
    version.is_none_or(|version| version.is_at_least(28, 0))
}

/// Whether pulls may need `registry-mirrors`. Only Docker 28 and later with containerd's image
/// store do not.
fn needs_key(version: Option<&ProgramVersion>, has_containerd_store: Option<bool>) -> bool {
    let is_late = version.is_some_and(|version| version.is_at_least(28, 0));
    !is_late || has_containerd_store != Some(true)
}

pub(super) fn targets(
    view: HostView<'_>,
    options: &SetupOptions,
    version: Option<&ProgramVersion>,
) -> Result<RuntimePlan, PlanError> {
    let refused = |why: EditError| PlanError::Edit {
        path: PathBuf::from(FILE),
        why,
    };
    if !settings::flags(view.host, "--registry-mirror").is_empty() {
        return Err(refused(EditError::Shape(
            "dockerd was started with --registry-mirror, and with registry-mirrors here as well \
             it would not start again; move the flag's value into this file, and run this again"
                .to_owned(),
        )));
    }
    let text = view.base_text(Path::new(FILE))?.unwrap_or_default();
    let mut settings = DockerSettings::read(&text).map_err(refused)?;
    settings.add_flags(view.host);
    let names = names(options, version);
    if names.is_empty() {
        let note = format!(
            "nothing to do: it supports mirrors of {HUB} only, which is not among the registries of --registry"
        );
        return Ok(RuntimePlan {
            notes: vec![note],
            ..RuntimePlan::default()
        });
    }
    let ca = options.ca_in(&Path::new(host_files::DIRECTORY).join(options.address()));
    let fields = HostFields {
        // From then on Docker asks for the referrers of most images, and fails without an answer.
        has_referrers: version.is_some_and(|version| version.is_at_least(29, 1)),
        ..options.host_fields(options.address())
    };
    let plan = |name| {
        let file = host_files::plan(view, options, &settings, name, &fields)?;
        Ok::<_, PlanError>((name, file))
    };
    let hosts = names.iter().copied().map(plan);
    let hosts: Vec<_> = hosts.collect::<Result<_, _>>()?;
    let mut hub = hosts.iter().filter(|(name, _)| *name == HUB);
    let is_hub_checked = !reads_host_files(version) || hub.any(|(_, file)| file.names_hosts());
    let store = image_store::is_containerd_store(view.host).or(settings.has_containerd_store);
    let wants_key = names.contains(&HUB) && is_hub_checked && needs_key(version, store);

    let mut targets = of_host_files(hosts);
    let key_url = wants_key.then(|| classic_store::mirror_url(view.host, &settings, options));
    let key_url = key_url.transpose().unwrap_or_else(|warning| {
        targets.warnings.push(warning);
        targets.not_mirrored.push(HUB.to_owned());
        None
    });
    let has_key = key_url.is_some();
    targets.notes.extend(notes(has_key, version));
    // containerd's store is the default from Docker 29.
    if store.unwrap_or(version.is_some_and(|version| version.is_at_least(29, 0))) {
        targets.notes.push(PRIVATE_IMAGES.to_owned());
    } else if has_key {
        targets
            .notes
            .push(PRIVATE_IMAGES_OF_CLASSIC_STORE.to_owned());
    }
    let cost = "Layers are still shared, but those tags fail in an outage";
    targets.notes.extend(
        options
            .note_on_tags(cost)
            .filter(|_| reads_host_files(version) && store != Some(false)),
    );
    targets.notes.extend(skipped_mirrors(&settings, options));
    if let Some(url) = key_url {
        // The classic store looks for the CA in the directory of the address that it uses.
        let ca = options.ca_in(&Path::new(host_files::DIRECTORY).join(host_of(&url)));
        targets.files.extend(ca.filter(|_| url != options.mirror));
        let entries = match version {
            Some(version) if version.is_at_least(25, 0) && options.held_tags => DockerEntries::Both,
            Some(version) if version.is_at_least(25, 0) => DockerEntries::First,
            _ => {
                targets.notes.push(ONLY_PLAIN_ADDRESS.to_owned());
                DockerEntries::Plain
            }
        };
        // Last, because it must not apply without the hosts.toml.
        targets.files.push(TargetFile {
            path: PathBuf::from(FILE),
            edit: Edit::DaemonJson(entries, url),
        });
    }
    if !targets.files.is_empty() {
        // First, because the other files refer to it.
        targets.files.splice(0..0, ca);
    }
    Ok(targets)
}

/// The registries that get hosts.toml files. There is no file for every registry (`_default`),
/// because with one Docker ignores `insecure-registries` and cannot pull from registries with plain
/// HTTP.
fn names<'a>(options: &'a SetupOptions, version: Option<&ProgramVersion>) -> Vec<&'a str> {
    let mut names = options.names(KNOWN.iter().map(|(name, _)| *name));
    names.retain(|name| *name == HUB || reads_host_files(version));
    names
}

fn of_host_files(hosts: Vec<(&str, HostFile)>) -> RuntimePlan {
    let mut targets = RuntimePlan::default();
    let (mut foreign, mut insecure) = (Vec::new(), Vec::new());
    for (name, file) in hosts {
        match file {
            // Several registries may share a file.
            HostFile::Write(target) if targets.files.contains(&target) => {}
            HostFile::Write(target) => targets.files.push(target),
            HostFile::HasMirror => targets.mirrored.push(name.to_owned()),
            HostFile::Foreign { obstacle, .. } => {
                targets.notes.push(format!(
                    "{name} has a hosts.toml in {}, and does not use the mirror: {obstacle}",
                    host_files::DIRECTORY
                ));
                foreign.push(name.to_owned());
            }
            HostFile::Insecure => insecure.push(name.to_owned()),
        }
    }
    if !insecure.is_empty() {
        targets.notes.push(format!(
            "these do not use the mirror, since Docker ignores `insecure-registries` for registries with a \
             hosts.toml: {}",
            insecure.join(", ")
        ));
    }
    targets.not_mirrored = [foreign, insecure].concat();
    targets
}

/// A note on the `registry-mirrors` that the running mirror does not read from. Docker itself goes
/// on to Docker Hub when they refuse an image, so they restrict nothing.
fn skipped_mirrors(settings: &DockerSettings, options: &SetupOptions) -> Option<String> {
    let hub = options
        .upstreams
        .iter()
        .find(|upstream| upstream.name == HUB)?;
    let others = settings
        .mirrors
        .iter()
        .filter(|url| !json::is_same_mirror(url, &options.mirror));
    let is_skipped = |root: &String| hub.endpoints.iter().all(|url| root_of(url, true) != *root);
    let skipped: Vec<_> = others
        .map(|url| root_of(url, false))
        .filter(is_skipped)
        .collect();
    (!skipped.is_empty()).then(|| format!(
        "the mirror comes before {} in registry-mirrors, and does not read from there; to keep using them, list them as \
         `mirrors` in the [[upstream]] of {HUB}", skipped.join(", ")))
}

fn notes(has_key: bool, version: Option<&ProgramVersion>) -> Vec<String> {
    if !has_key {
        return Vec::new();
    }
    let mut notes = vec![
        "with its classic image store Docker pulls only images of Docker Hub through the mirror"
            .to_owned(),
    ];
    if version.is_some_and(|version| !version.is_at_least(25, 0)) {
        notes.push("`docker build` uses the mirror only after a restart of dockerd".to_owned());
    }
    notes
}

#[cfg(test)]
mod tests;
