//! Docker's hosts.toml files: after the mirror's first entry, they name all hosts that Docker would
//! use for the registry without the file. The second entry follows only with `--held-tags`.

use std::path::{Path, PathBuf};

use darner_service_settings::config::KNOWN;
use reqwest::Url;
use toml::{Table, Value};

use super::HUB;
use super::settings::DockerSettings;
use crate::edit::hosts::{self, AddedTables, HostFields};
use crate::edit::json;
use crate::host::HostRoot;
use crate::host_list::{DEFAULT_DIRECTORY, HOSTS_FILE, HostList, Obstacle, host_of, own_host};
use crate::mirror_entries::FIRST;
use crate::options::{Adoption, SetupOptions};
use crate::plan::{Edit, HostView, OURS, PlanError, TargetFile};

/// Certificates and hosts.toml files by registry.
pub(super) const DIRECTORY: &str = "/etc/docker/certs.d";

/// How to treat the hosts.toml of a registry.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HostFile {
    Write(TargetFile),
    /// The file was not created by darner, and names the mirror already.
    HasMirror,
    /// The file was not created by darner, and is left without the mirror.
    Foreign {
        names_hosts: bool,
        obstacle: Obstacle,
    },
    /// The registry must have none, because `insecure-registries` applies only to registries
    /// without one.
    Insecure,
}

impl HostFile {
    /// Whether the file names any host besides the registry itself.
    pub(super) fn names_hosts(&self) -> bool {
        match self {
            Self::Write(_) | Self::HasMirror => true,
            Self::Foreign { names_hosts, .. } => *names_hosts,
            Self::Insecure => false,
        }
    }
}

/// Decides how to treat the hosts.toml of the registry `name`.
pub(super) fn plan(
    view: HostView<'_>,
    options: &SetupOptions,
    settings: &DockerSettings,
    name: &str,
    fields: &HostFields,
) -> Result<HostFile, PlanError> {
    let known = KNOWN.iter().find(|(known, _)| *known == name);
    let server = known.map_or(name, |(_, url)| host_of(url));
    // The insecure networks are private, and the built-in registries are public.
    let is_insecure = settings.is_insecure(server).unwrap_or(known.is_none());
    if is_insecure {
        return Ok(HostFile::Insecure);
    }
    let own = Path::new(DIRECTORY).join(name).join(HOSTS_FILE);
    let mut directories = directories(name).into_iter();
    let Some(directory) = directories.find(|directory| is_foreign(view, directory)) else {
        let edit = Edit::Own(text(settings, name, options, fields, &HostList::default()));
        return Ok(HostFile::Write(TargetFile { path: own, edit }));
    };
    let path = directory.join(HOSTS_FILE);
    let Some(theirs) = view.base_text(&path)? else {
        let certificates =
            HostList::of_certificates(&view.host.list(&directory)).moved_from(&directory);
        let edit = Edit::Own(text(settings, name, options, fields, &certificates));
        let path = if directory.ends_with(DEFAULT_DIRECTORY) {
            own
        } else {
            path
        };
        return Ok(HostFile::Write(TargetFile { path, edit }));
    };
    let has_mirror = hosts::names(&theirs, &options.mirror);
    let has_mirror = has_mirror.map_err(|why| PlanError::Edit {
        path: path.clone(),
        why,
    })?;
    let registry = if directory.ends_with(DEFAULT_DIRECTORY) {
        DEFAULT_DIRECTORY
    } else {
        name
    };
    let beside = HostList::of_certificates(&view.host.list(&directory));
    let admitted = match HostList::parse(&theirs) {
        _ if has_mirror => return Ok(HostFile::HasMirror),
        _ if options.adopt != Adoption::All => Err(Obstacle::Foreign),
        Ok(list) => list
            .admits_mirror(registry, &beside, &options.upstreams)
            .map(|()| list),
        Err(error) => Err(Obstacle::Unusable(error.to_string())),
    };
    Ok(match admitted {
        Ok(list) => HostFile::Write(TargetFile {
            path,
            edit: Edit::Hosts(mirror_tables(&list, registry, options, fields)),
        }),
        Err(obstacle) => HostFile::Foreign {
            names_hosts: names_hosts(&theirs),
            obstacle,
        },
    })
}

fn mirror_tables(
    list: &HostList,
    registry: &str,
    options: &SetupOptions,
    fields: &HostFields,
) -> AddedTables {
    let mirror = options.mirror_without_login(registry);
    if options.held_tags {
        list.mirror_tables(registry, &mirror, fields)
    } else {
        AddedTables::only(&format!("{mirror}{FIRST}"), fields)
    }
}

pub(super) fn read(host: &HostRoot, name: &str) -> Option<String> {
    let mut directories = directories(name).into_iter();
    let directory = directories.find(|directory| host.exists(directory))?;
    host.text(directory.join(HOSTS_FILE))
}

pub(super) fn names_hosts(text: &str) -> bool {
    let parsed: Table = text.parse().unwrap_or_default();
    let hosts = parsed.get("host").and_then(Value::as_table);
    hosts.is_some_and(|hosts| !hosts.is_empty())
}

/// The directories in which Docker looks for the hosts.toml of a registry; it uses the first that
/// exists.
fn directories(name: &str) -> Vec<PathBuf> {
    let with_port = name.rsplit_once(':');
    let with_port = with_port.map(|(host, port)| format!("{host}_{port}_"));
    let names = [name.to_owned(), DEFAULT_DIRECTORY.to_owned()];
    let names = with_port.into_iter().chain(names);
    names.map(|name| Path::new(DIRECTORY).join(name)).collect()
}

/// Whether a directory exists and contains more than a hosts.toml that darner created.
fn is_foreign(view: HostView<'_>, directory: &Path) -> bool {
    let file = directory.join(HOSTS_FILE);
    let entry = view.journal.files.get(&file);
    let was_made =
        entry.is_some_and(|entry| entry.directories.iter().any(|made| made == directory));
    let files = view.host.list(directory);
    let has_only_ours = was_made
        && files.iter().all(|name| name == HOSTS_FILE)
        && matches!(view.base(&file), Ok(None));
    view.host.exists(directory) && !has_only_ours
}

/// The text of a new hosts.toml. Because of the file, Docker ignores `registry-mirrors` and the
/// certificates in the registry's directory, so the file names both.
fn text(
    settings: &DockerSettings,
    name: &str,
    options: &SetupOptions,
    fields: &HostFields,
    certificates: &HostList,
) -> String {
    let AddedTables {
        root,
        before,
        after,
    } = mirror_tables(certificates, name, options, fields);
    let certificates = &certificates.text();
    let others = settings.mirrors.iter().filter(|_| name == HUB);
    let others = others.filter(|mirror| !json::is_same_mirror(mirror, &options.mirror));
    // `after` or the root has that host.
    let others = others.filter(|mirror| host_of(mirror) != own_host(HUB));
    let others: String = others
        .filter_map(|mirror| other_mirror(settings, mirror, certificates))
        .collect();
    format!(
        "{OURS}`, which overwrites changes; `darner teardown` removes it.\n{root}{certificates}{before}{others}{after}"
    )
}

/// The table for one of `registry-mirrors`, for which Docker uses the certificates of Docker Hub.
fn other_mirror(settings: &DockerSettings, mirror: &str, certificates: &str) -> Option<String> {
    let url: Url = mirror.parse().ok()?;
    let mut table = hosts::table(url.as_str().trim_end_matches('/'), &HostFields::default());
    if url.scheme() == "https" {
        table.push_str(certificates);
        if settings.is_insecure(host_of(mirror)) == Some(true) {
            table.push_str("skip_verify = true\n");
        }
    }
    Some(table)
}
