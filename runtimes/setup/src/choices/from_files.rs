//! The migration of a journal of format 1, which has no choices: finds the flags that its files
//! were written with. Only reads.
//!
//! Plain HTTP is not taken for `--no-tls`, since the mirror may not have run yet. `--held-tags` did
//! not exist.

use std::path::Path;

use darner_proto::name::RegistryName;
use darner_service_settings::config::KNOWN;
use toml::{Table, Value};

use super::{DEFAULT_MIRROR, SetupChoices};
use crate::edit::yaml;
use crate::file_kind::FileKind;
use crate::host_list::{DEFAULT_DIRECTORY, HOSTS_FILE};
use crate::journal::JournalEntry;
use crate::mirror_entries::{DIGESTS, DIGESTS_ELEMENT};
use crate::plan::HostView;
use crate::runtimes::containerd::{self, CONFIG, DISCARD};
use crate::runtimes::{RuntimeFamily, docker};
use crate::{fast_unpack, service};

/// A registry for which a file names the mirror.
struct MirroredRegistry {
    /// Or [`yaml::EVERY`].
    name: String,
    /// The mirror resolves its tags for a runtime that sends it no credentials.
    is_same_for_all: bool,
}

pub(crate) fn derive(view: HostView<'_>) -> SetupChoices {
    let files = &view.journal.files;
    if files.is_empty() {
        return SetupChoices::default();
    }
    let mut urls = files.values().map(|it| it.mirror.as_str());
    let mirror = urls.find(|it| !it.is_empty());
    let mirror = mirror.map(|it| it.replacen("https://", "http://", 1));
    let fast_unpack = files.contains_key(Path::new(fast_unpack::UNIT));
    let content_drop_ins = service::drop_ins(view.host);
    let mut choices = SetupChoices {
        mirror: mirror.filter(|it| it != DEFAULT_MIRROR),
        adopt: files.values().any(|it| it.kind == FileKind::Hosts),
        discard_unpacked_layers: files.keys().any(|path| adds_discard(view, path)),
        fast_unpack,
        fast_unpack_for_docker: fast_unpack && fast_unpack::is_on_for_docker(view.host),
        no_runtime_content: !content_drop_ins.is_empty()
            && !files.keys().any(|path| path.ends_with(service::DROP_IN)),
        ..SetupChoices::default()
    };

    let mirrored = RuntimeFamily::ALL.map(|runtime| (runtime, registries_of(view, runtime)));
    let has_any = mirrored.iter().any(|(_, all)| !all.is_empty());
    let mut runtimes = mirrored.iter();
    choices.only = has_any && !runtimes.any(|(runtime, all)| has_defaults(view, *runtime, all));
    for registry in mirrored.iter().flat_map(|(_, all)| all) {
        let is_built_in = is_built_in(&registry.name);
        let Ok(name) = registry.name.parse::<RegistryName>() else {
            continue;
        };
        if (is_built_in && !choices.only) || choices.same_for_all.contains(&name) {
            continue;
        }
        if registry.is_same_for_all && !is_built_in {
            super::move_name(name, &mut choices.registries, &mut choices.same_for_all);
        } else {
            super::move_name(name, &mut choices.same_for_all, &mut choices.registries);
        }
    }
    choices
}

fn is_built_in(name: &str) -> bool {
    KNOWN.iter().any(|(known, _)| *known == name)
}

/// Whether the runtime has what a run without `--only` gives it. The host's own settings may keep
/// some built-in registries out.
fn has_defaults(view: HostView<'_>, runtime: RuntimeFamily, all: &[MirroredRegistry]) -> bool {
    let built_in = all.iter().filter(|it| is_built_in(&it.name)).count();
    let mirrors_only_hub = || {
        let version = view.host.version(docker::DAEMON);
        runtime == RuntimeFamily::Docker && !docker::reads_host_files(version.as_ref())
    };
    all.iter().any(|it| it.name == yaml::EVERY)
        || built_in > KNOWN.len() / 2
        || (built_in > 0 && mirrors_only_hub())
}

fn adds_discard(view: HostView<'_>, path: &Path) -> bool {
    let count = |text: Option<String>| {
        let text = text.unwrap_or_default();
        let values = text
            .lines()
            .filter_map(|it| it.trim().strip_prefix(DISCARD));
        values
            .filter(|it| it.trim_start_matches([' ', '=']).starts_with("true"))
            .count()
    };
    count(view.host.text(path)) > count(view.base_text(path).ok().flatten())
}

fn registries_of(view: HostView<'_>, runtime: RuntimeFamily) -> Vec<MirroredRegistry> {
    let files = view.journal.files.iter();
    let files = files.filter(|(_, entry)| entry.runtime == runtime.name());
    let found = files.flat_map(|(path, entry)| {
        let text = written_text(view, path, entry);
        match runtime {
            RuntimeFamily::Containers => in_registries_conf(&text),
            RuntimeFamily::K3s => in_registries_yaml(view, path, &text),
            RuntimeFamily::Containerd | RuntimeFamily::Docker => {
                Vec::from_iter(in_hosts_file(view, runtime, path, &text))
            }
        }
    });
    found.collect()
}

/// A file that darner created may have been removed since.
fn written_text(view: HostView<'_>, path: &Path, entry: &JournalEntry) -> String {
    let copy = view.records.written(entry);
    let copy = copy.and_then(|file| String::from_utf8(file.bytes).ok());
    copy.or_else(|| view.host.text(path)).unwrap_or_default()
}

fn in_hosts_file(
    view: HostView<'_>,
    runtime: RuntimeFamily,
    path: &Path,
    text: &str,
) -> Option<MirroredRegistry> {
    if !path.ends_with(HOSTS_FILE) {
        return None;
    }
    let directory = path.parent()?.file_name()?.to_str()?;
    let name = match directory {
        DEFAULT_DIRECTORY => yaml::EVERY.to_owned(),
        _ => containerd::host_directories::with_port(directory),
    };
    let sends_credentials = runtime == RuntimeFamily::Containerd && containerd::has_cri(view.host);
    let mut logins = containerd::logins(view.host, Path::new(CONFIG)).into_iter();
    // A login in containerd's settings gets a directory without any flag.
    if sends_credentials && logins.any(|it| it.as_str() == name) {
        return None;
    }
    Some(MirroredRegistry {
        name,
        is_same_for_all: !sends_credentials && !text.is_empty() && !text.contains(DIGESTS),
    })
}

fn in_registries_conf(text: &str) -> Vec<MirroredRegistry> {
    let file: Table = text.parse().unwrap_or_default();
    let tables = file.get("registry").and_then(Value::as_array);
    let found = tables.into_iter().flatten().filter_map(|table| {
        let first = table.get("mirror")?.get(0)?.get("location")?.as_str()?;
        Some(MirroredRegistry {
            name: table.get("prefix")?.as_str()?.to_owned(),
            is_same_for_all: !first.contains(DIGESTS_ELEMENT),
        })
    });
    found.collect()
}

/// A registry that the operator's part of the file names gets an entry without any flag.
fn in_registries_yaml(view: HostView<'_>, path: &Path, text: &str) -> Vec<MirroredRegistry> {
    let base = view.base_text(path).ok().flatten().unwrap_or_default();
    let theirs = [yaml::registries(&base), yaml::configured(&base)];
    let theirs = theirs.map(Result::unwrap_or_default).concat();
    let mut names = yaml::registries(text).unwrap_or_default();
    names.retain(|name| name == yaml::EVERY || !theirs.contains(name));
    let found = names.into_iter().map(|name| MirroredRegistry {
        name,
        is_same_for_all: false,
    });
    found.collect()
}
