//! k3s and RKE2, which generate the hosts.toml files of their built-in containerd from a file of
//! their own.
//!
//! The runtime is refused with `disable-default-registry-endpoint`, since nothing could be pulled
//! while the mirror is down, and with `"*"` under `configs`, since k3s would ignore those
//! credentials. Before the first start of k3s, entries without endpoints are taken as a sign of
//! `embedded-registry`.

use std::path::{Path, PathBuf};

use darner_service_settings::config::KNOWN;

use crate::edit::{EditError, yaml};
use crate::host::{HostRoot, ProgramVersion};
use crate::host_list::default_url;
use crate::mirror_entries::{DIGESTS, FIRST, is_entry_of};
use crate::options::SetupOptions;
use crate::plan::{Edit, HostView, PlanError, RuntimePlan, TargetFile};

pub(crate) const DIRECTORIES: [&str; 2] = ["/etc/rancher/k3s", "/etc/rancher/rke2"];
pub(crate) const FILE: &str = "registries.yaml";
/// With this setting, k3s and RKE2 do not fall back from the listed endpoints to the registry
/// itself.
pub(crate) const NO_DEFAULT: &str = "disable-default-registry-endpoint";
/// Settings with which the file must not, or need not, name the mirror.
const INCOMPATIBLE: [(&str, &str); 4] = [
    (
        NO_DEFAULT,
        "nothing could be pulled while the mirror is down",
    ),
    ("private-registry", "registries are read from another file"),
    ("container-runtime-endpoint", "another runtime pulls images"),
    ("docker", "Docker pulls images"),
];
/// Lets the nodes of a cluster share the images of each registry that has an entry under `mirrors`.
const SHARING: &str = "embedded-registry";
/// The first patch release of each minor version that supports the entry `"*"`. Later minor
/// versions all do.
const FIRST_WITH_WILDCARD: [(u32, u32); 4] = [(26, 15), (27, 12), (28, 8), (29, 3)];
/// Releases that do not fall back to the registry with the entry `"*"` (k3s-io/k3s#11857).
const WITHOUT_FALLBACK: [(u32, u32); 2] = [(31, 6), (32, 2)];
/// Directories with units that may start k3s or RKE2 with settings as flags.
const UNITS: [&str; 3] = [
    "/etc/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
];

/// A warning if the entry for every registry does not work in this version, or may not.
fn wildcard_note(version: Option<&ProgramVersion>) -> Option<String> {
    let release = version.and_then(|version| Some((version.minor, version.patch()?)));
    let is_supported = release.is_some_and(|(minor, patch)| {
        let mut firsts = FIRST_WITH_WILDCARD.iter();
        minor >= 30 || firsts.any(|first| minor == first.0 && patch >= first.1)
    });
    if !is_supported {
        return Some(
            "an entry for every registry is supported by versions of March 2024 and later (v1.26.15, \
             v1.27.12, v1.28.8, v1.29.3); with an older one, give the registries with --registry"
                .to_owned(),
        );
    }
    release.filter(|release| WITHOUT_FALLBACK.contains(release))?;
    Some(
        "with an entry for every registry, this version cannot pull while the mirror is down; upgrade it, \
         or give the registries with --registry"
            .to_owned(),
    )
}

pub(super) fn targets(
    view: HostView<'_>,
    options: &SetupOptions,
    version: Option<&ProgramVersion>,
) -> Result<RuntimePlan, PlanError> {
    let host = view.host;
    let mut targets = RuntimePlan::default();
    if !options.only {
        targets.notes.extend(wildcard_note(version));
    }
    for directory in DIRECTORIES.map(Path::new) {
        let program = program(directory);
        if host.program(program).is_none() && !host.exists(directory) {
            continue;
        }
        let path = directory.join(FILE);
        let text = view.base_text(&path)?.unwrap_or_default();
        let file = RegistriesYaml::read(&text, options, shares(host, directory, &text));
        let file = file.map_err(|why| PlanError::Edit {
            path: path.clone(),
            why,
        })?;
        if let Some(why) = incompatibility(host, directory).or_else(|| file.incompatibility(&path))
        {
            let note = format!("{program} was not set up: {why}");
            targets.notes.push(note);
            continue;
        }
        if let Some(why) = file.advice_for_every(options) {
            return Err(PlanError::Edit { path, why });
        }
        targets.notes.extend(file.notes(&path, program, options));
        targets.not_mirrored.extend(file.hidden());
        // The entries that an operator adds by hand need the CA too.
        let ca = options.ca_in(directory).filter(|_| !file.has_own_ca);
        if !file.missing.is_empty() || (ca.is_some() && file.has_entries_by_hand) {
            let ca_path = ca.as_ref().map(|target| target.path.clone());
            // The other file refers to it.
            targets.files.extend(ca);
            let edit = Edit::RegistriesYaml(file.endpoints(options), ca_path);
            targets.files.push(TargetFile { path, edit });
        }
    }
    Ok(targets)
}

/// Why the mirror must not be added, because of settings outside registries.yaml.
fn incompatibility(host: &HostRoot, directory: &Path) -> Option<String> {
    let mut incompatibility = INCOMPATIBLE.iter().filter_map(|(key, why)| {
        let file = files_with(host, directory, key).into_iter().next()?;
        let file = file.display();
        Some(format!("{file} has `{key}`, with which {why}"))
    });
    incompatibility.next()
}

/// The contents of a registries.yaml, compared with what the mirror needs.
struct RegistriesYaml {
    /// Registries whose entries were written by other programs or people.
    others: Vec<String>,
    /// Those of `others` that rewrite names. k3s does that for every endpoint, so the mirror would
    /// fetch other images.
    rewritten: Vec<String>,
    /// Those of `missing` with credentials, which containerd sends to no mirror.
    with_credentials: Vec<String>,
    /// Registries whose entries have to name the mirror.
    missing: Vec<String>,
    /// Those of `missing` with credentials or TLS settings, to which the entry for every registry
    /// does not apply.
    configured: Vec<String>,
    /// Whether credentials or TLS settings are set for every registry.
    configures_every: bool,
    /// Registries that are left out, because a new entry would share their images with other nodes.
    unshared: Vec<String>,
    /// Whether the entry for every registry lists an operator's endpoints, and not the mirror
    /// first.
    has_others_for_every: bool,
    /// Whether the operator's entries name the mirror, or have to.
    has_entries_by_hand: bool,
    /// Whether the operator has given the mirror TLS settings.
    has_own_ca: bool,
}

impl RegistriesYaml {
    fn read(text: &str, options: &SetupOptions, shares: bool) -> Result<Self, EditError> {
        let named = yaml::registries(text)?;
        let bare = yaml::bare(text)?;
        let has_mirror = |name: &String| {
            let endpoints = yaml::endpoints(text, name).unwrap_or_default();
            endpoints
                .first()
                .is_some_and(|url| is_entry_of(url, &options.mirror))
        };
        let mut configured = yaml::configured(text)?;
        let configures_every = configured.iter().any(|name| name == yaml::EVERY);
        let has_own_ca = configured.iter().any(|name| name == options.address());
        configured.retain(|name| name != options.address());
        let mut wanted: Vec<_> = options.names([yaml::EVERY].into_iter());
        if !options.only {
            wanted.extend(bare.iter().chain(&configured).map(String::as_str));
            // Held tags need a registry's own entry, which would hide an operator's endpoints for
            // every registry.
            if yaml::endpoints(text, yaml::EVERY)?.is_empty() {
                wanted.extend(KNOWN.map(|(name, _)| name));
            }
        }
        let mut wanted: Vec<_> = wanted.into_iter().map(str::to_owned).collect();
        wanted.sort();
        wanted.dedup();
        let is_of_others = |name: &String| {
            name != yaml::EVERY && named.contains(name) && !bare.contains(name) && !has_mirror(name)
        };
        wanted.retain(|name| !has_mirror(name) && !is_of_others(name));
        let is_shared = |name: &String| {
            named
                .iter()
                .any(|named| named == name || named == yaml::EVERY)
        };
        let (missing, unshared): (Vec<_>, Vec<_>) = wanted
            .into_iter()
            .partition(|name| !shares || is_shared(name));
        configured.retain(|name| missing.contains(name));
        let (mut rewritten, mut with_credentials) =
            (yaml::rewritten(text)?, yaml::with_credentials(text)?);
        rewritten.retain(is_of_others);
        with_credentials.retain(|name| configured.contains(name));
        let has_others_for_every = missing.iter().any(|name| name == yaml::EVERY)
            && !yaml::endpoints(text, yaml::EVERY)?.is_empty();
        let is_by_hand = |name: &String| !bare.contains(name) && !rewritten.contains(name);
        Ok(Self {
            has_others_for_every,
            has_entries_by_hand: named.iter().any(is_by_hand),
            has_own_ca,
            rewritten,
            with_credentials,
            others: named
                .iter()
                .filter(|name| is_of_others(name))
                .cloned()
                .collect(),
            missing,
            configured,
            configures_every,
            unshared,
        })
    }

    /// The mirror's entries. k3s appends no `/v2` to a path, gives each endpoint the TLS settings
    /// of its host, and ends with the registry itself.
    fn endpoints(&self, options: &SetupOptions) -> yaml::RegistryEndpoints {
        let mirror = &options.mirror;
        let entries = self.missing.iter().map(|name| {
            let resolves_itself = self.with_credentials.contains(name)
                && name
                    .parse()
                    .is_ok_and(|it| options.login_may_change_tags(&it));
            let urls = if name == yaml::EVERY {
                vec![format!("{mirror}{FIRST}/v2")]
            } else if resolves_itself {
                vec![format!("{mirror}{DIGESTS}/v2")]
            } else {
                vec![
                    format!("{mirror}{FIRST}/v2"),
                    default_url(name),
                    mirror.clone(),
                ]
            };
            (name.clone(), urls)
        });
        entries.collect()
    }

    /// The mirror would go around the operator's endpoints, so that decision is the operator's.
    fn advice_for_every(&self, options: &SetupOptions) -> Option<EditError> {
        if !self.has_others_for_every {
            return None;
        }
        let then = match options.ca {
            Some(_) => "\nThen run this again, which adds the mirror's CA as its `ca_file`",
            None => "",
        };
        Some(EditError::Shape(format!(
            "it has an entry for \"*\" in mirrors already. Make those endpoints the mirror's registry caches, and add this \
             before them by hand:\n- \"{}{FIRST}/v2\"{then}",
            options.mirror
        )))
    }

    fn incompatibility(&self, path: &Path) -> Option<String> {
        let why = "has credentials or TLS settings for every registry (\"*\" in `configs`), which are lost for \
                   each registry that has a mirror";
        self.configures_every
            .then(|| format!("{} {why}", path.display()))
    }

    /// The registries for which it does not use the mirror.
    fn hidden(&self) -> Vec<String> {
        [self.others.as_slice(), &self.unshared].concat()
    }

    fn notes(&self, path: &Path, program: &str, options: &SetupOptions) -> Vec<String> {
        let path = path.display();
        let mut notes = Vec::new();
        let mut others = self.others.clone();
        others.retain(|name| !self.rewritten.contains(name));
        if !others.is_empty() {
            notes.push(format!(
                "registries with an entry of their own in {path} do not use the mirror: {}; \
                 add \"{}{FIRST}/v2\" before their endpoints",
                others.join(", "),
                options.mirror
            ));
        }
        if !self.rewritten.is_empty() {
            notes.push(format!(
                "registries with `rewrite` in {path} do not use the mirror: {}; leave it so, since {program} would \
                 rewrite the names for the mirror too, which would then fetch other images",
                self.rewritten.join(", ")
            ));
        }
        if !self.with_credentials.is_empty() {
            notes.push(format!(
                "the credentials in {path} never reach a mirror, so private images of {} bypass it, and an outage \
                 may stop their public tags too; give their pods a pull secret instead",
                self.with_credentials.join(", ")
            ));
        }
        if !self.configured.is_empty() {
            notes.push(format!(
                "the entry for every registry does not apply to those with credentials or TLS settings in \
                 {path}, so each gets one of its own: {}",
                self.configured.join(", ")
            ));
        }
        if !self.unshared.is_empty() {
            notes.push(format!(
                "{program} shares the images of each registry that has an entry in {path} with other nodes \
                 (`{SHARING}`), so only those use the mirror; to use it for every registry, add \
                 \"*\" to `mirrors` there",
            ));
        }
        notes
    }
}

/// The program to which a directory belongs.
fn program(directory: &Path) -> &str {
    let name = directory.file_name().and_then(|name| name.to_str());
    name.unwrap_or_default()
}

/// Whether the registry inside k3s or RKE2 is enabled. Agents learn that from their server, and
/// then have a hosts.toml for it. Before the first start, entries without endpoints show it: they
/// have no other use.
fn shares(host: &HostRoot, directory: &Path, registries: &str) -> bool {
    let hosts = generated_hosts_dir(host, directory);
    let files = host.list(&hosts).into_iter();
    let files: Vec<_> = files
        .filter_map(|name| host.text(hosts.join(name).join("hosts.toml")))
        .collect();
    let has_bare = || yaml::bare(registries).is_ok_and(|bare| !bare.is_empty());
    !files_with(host, directory, SHARING).is_empty()
        || files
            .iter()
            .any(|text| text.contains("/agent/server-ca.crt"))
        || (files.is_empty() && has_bare())
}

/// Where k3s or RKE2 writes hosts.toml files at each start.
fn generated_hosts_dir(host: &HostRoot, directory: &Path) -> PathBuf {
    data_directory(host, directory).join("agent/etc/containerd/certs.d")
}

pub(crate) fn generated_hosts_dirs(host: &HostRoot) -> [PathBuf; 2] {
    DIRECTORIES.map(|directory| generated_hosts_dir(host, Path::new(directory)))
}

/// Whether k3s or RKE2 writes this file at its next start.
pub(crate) fn generates(host: &HostRoot, file: &Path) -> bool {
    let directories = generated_hosts_dirs(host);
    directories.iter().any(|it| file.starts_with(it))
}

/// Later files override earlier ones, and flags override files.
fn data_directory(host: &HostRoot, directory: &Path) -> PathBuf {
    let of_flag = |text: &str| {
        let words = text.split(|end: char| end.is_whitespace() || "'\"\\=".contains(end));
        let mut words = words
            .filter(|word| !word.is_empty())
            .skip_while(|word| *word != "--data-dir");
        words.nth(1).map(str::to_owned)
    };
    let texts = files_with(host, directory, "data-dir")
        .into_iter()
        .filter_map(|file| host.text(file));
    let mut named =
        texts.filter_map(|text| yaml::text_of(&text, "data-dir").or_else(|| of_flag(&text)));
    named
        .next_back()
        .unwrap_or_else(|| format!("/var/lib/rancher/{}", program(directory)))
        .into()
}

/// The configuration files and units in which a setting of k3s or RKE2 is set.
pub(crate) fn files_with(host: &HostRoot, directory: &Path, key: &str) -> Vec<PathBuf> {
    let drop_ins = directory.join("config.yaml.d");
    let files = host
        .list(&drop_ins)
        .into_iter()
        .map(|name| drop_ins.join(name));
    let files = std::iter::once(directory.join("config.yaml")).chain(files);
    let files = files.filter(|file| host.text(file).is_some_and(|text| yaml::has(&text, key)));
    let units = UNITS.iter().map(Path::new).flat_map(|unit_dir| {
        let names = host.list(unit_dir).into_iter();
        names
            .filter(|name| name.starts_with(program(directory)))
            .map(|name| unit_dir.join(name))
    });
    let units = units.filter(|unit| host.text(unit).is_some_and(|text| has_flag(&text, key)));
    files.chain(units).collect()
}

fn has_flag(text: &str, key: &str) -> bool {
    let mut words = text.split(|end: char| end.is_whitespace() || "'\"".contains(end));
    words.any(|word| {
        let value = word
            .strip_prefix("--")
            .and_then(|word| word.strip_prefix(key));
        value.is_some_and(|value| value.is_empty() || (value.starts_with('=') && value != "=false"))
    })
}

/// The registries for which k3s or RKE2 bypass the mirror although the entry for every registry
/// names it: those with credentials or TLS settings, and no endpoints.
pub(crate) fn bypassing(text: &str, mirror: &str) -> Vec<String> {
    let every = yaml::endpoints(text, yaml::EVERY).unwrap_or_default();
    if !every.iter().any(|endpoint| endpoint.contains(mirror)) {
        return Vec::new();
    }
    let named = yaml::registries(text).unwrap_or_default();
    let bare = yaml::bare(text).unwrap_or_default();
    let mut configured = yaml::configured(text).unwrap_or_default();
    configured.retain(|name| name != mirror && (bare.contains(name) || !named.contains(name)));
    configured
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_in_which_the_wildcard_fails_get_a_note() {
        let note = |version: &str| wildcard_note(ProgramVersion::find(version).as_ref());
        for old in ["unknown", "v1.25.16+k3s4", "v1.28.7+k3s1", "v1.29.2+rke2r1"] {
            assert!(note(old).unwrap().contains("March 2024"), "{old}");
        }
        for faulty in ["v1.31.6+k3s1", "v1.32.2+k3s1"] {
            assert!(note(faulty).unwrap().contains("mirror is down"), "{faulty}");
        }
        for good in [
            "v1.26.15+k3s1",
            "v1.29.3+k3s1",
            "v1.30.0+k3s1",
            "v1.31.7+k3s1",
        ] {
            assert_eq!(note(good), None, "{good}");
        }
    }
}
