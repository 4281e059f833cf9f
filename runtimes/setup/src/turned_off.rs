//! Finds the options of an earlier `darner setup` that a plan undoes. Pure.
//!
//! Each run describes the whole state that is wanted, which scripts rely on. A user who adds one flag easily forgets the others.
//! The journal has no flags, so the files show what they were.

use std::collections::BTreeSet;
use std::path::Path;

use darner_service::config::KNOWN;

use crate::edit::yaml;
use crate::fast_unpack;
use crate::host::FileState;
use crate::host_list::{DEFAULT_DIRECTORY, HOSTS_FILE};
use crate::journal::SetupJournal;
use crate::mirror_entries::FIRST;
use crate::options::SetupOptions;
use crate::plan::{FilePlan, PlannedChange};
use crate::runtimes::RuntimeFamily;
use crate::runtimes::containerd::DISCARD;
use crate::service::DROP_IN;

/// A warning for each such option.
pub(crate) fn warnings(
    journal: &SetupJournal,
    plan: &FilePlan,
    options: &SetupOptions,
) -> Vec<String> {
    let mut flags = BTreeSet::new();
    let (mut before, mut after) = (BTreeSet::new(), BTreeSet::new());
    for change in &plan.changes {
        let Some(earlier) = journal
            .files
            .values()
            .find(|it| it.runtime == change.runtime)
        else {
            continue;
        };
        let (_, address) = earlier.mirror.split_once("://").unwrap_or_default();
        if !address.is_empty() && address != options.address() {
            flags.insert(format!("--mirror http://{address}"));
        }
        if change.path == Path::new(fast_unpack::UNIT) && !options.fast_unpack {
            flags.insert("--fast-unpack".to_owned());
        }
        if discards(change.before.as_ref()) > discards(change.after.as_ref()) {
            flags.insert("--discard-unpacked-layers".to_owned());
        }
        if !options.held_tags && had_held_tags(change, address) {
            flags.insert("--held-tags".to_owned());
        }
        before.extend(removed_directory(change));
        before.extend(registries(&change.path, change.before.as_ref(), options));
        after.extend(registries(&change.path, change.after.as_ref(), options));
    }
    let is_named = |name: &&String| options.registries.iter().any(|it| it.as_str() == *name);
    let is_every = |name: &&String| *name == yaml::EVERY;
    // A single built-in registry may only have lost its obstacle.
    let gained = Vec::from_iter(after.difference(&before).filter(|it| !is_named(it)));
    let had_every = before.contains(yaml::EVERY);
    if !options.only && !had_every && (gained.len() > 1 || gained.iter().any(is_every)) {
        flags.insert("--only".to_owned());
    }
    let lost = before
        .difference(&after)
        .filter(|it| !is_named(it) && !is_every(it));
    let lost = Vec::from_iter(lost.map(|it| format!("--registry {it}"))).join(" ");
    flags.extend(Some(lost).filter(|it| !it.is_empty()));
    let warning = |flag| {
        format!("this run turns off {flag}, which was in effect; to keep it, add it to the command")
    };
    let mut warnings = Vec::from_iter(flags.into_iter().map(warning));
    // That flag leaves no file, so the earlier run may instead have found no service.
    let adds_content = |it: &PlannedChange| it.before.is_none() && it.path.ends_with(DROP_IN);
    if !journal.files.is_empty() && plan.changes.iter().any(adds_content) {
        warnings.push(
            "from this run on, the mirror reads containerd's layers; to keep that off, add --no-runtime-content to the command".to_owned(),
        );
    }
    warnings
}

fn lines(file: Option<&FileState>) -> impl Iterator<Item = &str> {
    let text = file.and_then(|it| str::from_utf8(&it.bytes).ok());
    text.unwrap_or_default().lines().map(str::trim)
}

fn discards(file: Option<&FileState>) -> usize {
    let values = lines(file).filter_map(|it| it.strip_prefix(DISCARD));
    values
        .filter(|it| it.trim_start_matches([' ', '=']).starts_with("true"))
        .count()
}

/// Whether the file gave Docker, Podman or CRI-O both entries of the mirror at `address`.
fn had_held_tags(change: &PlannedChange, address: &str) -> bool {
    let count = |part: &str| -> usize {
        let lines = lines(change.before.as_ref());
        lines.map(|it| it.matches(part).count()).sum()
    };
    if change.runtime == RuntimeFamily::Docker.name() {
        count(&format!("://{address}")) > 1
    } else {
        change.runtime == RuntimeFamily::Containers.name() && count("pull-from-mirror") > 0
    }
}

/// The registry that loses a hosts.toml which only `--registry` gives it.
fn removed_directory(change: &PlannedChange) -> Option<String> {
    let is_removed = change.after.is_none() && change.path.ends_with(HOSTS_FILE);
    let name = change.path.parent()?.file_name()?.to_str()?;
    let is_named = name != DEFAULT_DIRECTORY
        && KNOWN.iter().all(|(known, _)| *known != name)
        && lines(change.before.as_ref()).any(|it| it.contains(FIRST));
    (is_removed && is_named).then(|| name.to_owned())
}

/// The registries for which a file has an entry.
fn registries(path: &Path, file: Option<&FileState>, options: &SetupOptions) -> Vec<String> {
    let Some(state) = file else {
        return Vec::new();
    };
    if path.ends_with("registries.yaml") {
        return yaml::registries(&String::from_utf8_lossy(&state.bytes)).unwrap_or_default();
    }
    if path.ends_with("hosts.toml") {
        let directory = path.parent().and_then(Path::file_name).unwrap_or_default();
        return match &*directory.to_string_lossy() {
            DEFAULT_DIRECTORY => vec![yaml::EVERY.to_owned()],
            // Otherwise containerd mirrors a registry without a file of its own too.
            registry if options.only => vec![registry.to_owned()],
            _ => Vec::new(),
        };
    }
    // containers/image gets a second table for a registry's name with the default port.
    let prefixes = lines(file).filter_map(|it| it.strip_prefix("prefix = \"")?.strip_suffix('"'));
    prefixes
        .map(|it| it.trim_end_matches(":443").to_owned())
        .collect()
}
