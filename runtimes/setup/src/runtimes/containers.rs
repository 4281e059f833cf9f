//! Podman, Buildah, Skopeo and CRI-O: adds a table for each registry to `registries.conf`. They
//! support no mirror for every registry, and do not send the registry's name, so it is part of the
//! path.
//!
//! A table overrides all others that apply to the registry. A registry therefore gets one only
//! where the other tables set nothing but `insecure`, which the new table repeats, and only if that
//! holds for all users of the host.
//!
//! A drop-in would also override a block that an operator adds later. In the main file, a later
//! block in any drop-in wins, and one in the same file makes these programs refuse the file until
//! the next `darner setup`. Only a drop-in's block of a whole domain, such as `*.io`, loses to the
//! longer name; `darner doctor` reports that.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use darner_proto::name::RegistryName;
use darner_service_settings::config::KNOWN;

use crate::edit::registries_conf;
use crate::host::HostRoot;
use crate::host_list::url_of;
use crate::mirror_entries::{DIGESTS_ELEMENT, FIRST_ELEMENT};
use crate::options::SetupOptions;
use crate::plan::{Edit, HostView, PlanError, RuntimePlan, TargetFile};
use policy::{SignaturePolicy, Signatures};
use registries::{RegistryTable, RegistryTables};
use signatures::SignatureLookups;

mod policy;
mod registries;
mod signatures;

/// CRI-O keeps the registries of [`FILE`] and [`DIRECTORY`] in memory, and reads the other files
/// here at every pull.
pub(crate) const SETTINGS_ROOT: &str = "/etc/containers";
pub(crate) const DIRECTORY: &str = "/etc/containers/registries.conf.d";
pub(crate) const FILE: &str = "/etc/containers/registries.conf";
/// Certificates by host and port.
pub(crate) const CERTIFICATES: &str = "/etc/containers/certs.d";
/// The default port of registries.
const HTTPS: u16 = 443;
const PORTS: &str = "\n# These allow pulls of images named with the port. Without them, containers/image would request an\n\
    # invalid name from the mirror.\n";
const GUARDS: &str = "\n# These match no image. The tables above would override a block of a whole domain or host in this file, so\n\
    # these conflict with it, and stop all pulls instead.\n";
/// No image has this name.
const NO_REGISTRY: &str = "darner.invalid";
const ADVICE: &str = "# Run `darner setup` again after you add a table for one of these registries, such as a block.\n";
const LAST_ADVICE: &str = "# Keys such as unqualified-search-registries have no effect below. Put them above all tables.\n";

/// A user of the host, whose programs may read settings in the home directory.
#[derive(Debug)]
struct HostUser {
    /// The numeric id, which is part of directory names.
    id: String,
    /// The directory of the user's settings; `None` for users without any.
    settings: Option<PathBuf>,
}

/// The settings that decide whether a registry can have a table.
struct ContainersSettings {
    registries: RegistryTables,
    policies: Vec<SignaturePolicy>,
    lookups: SignatureLookups,
}

/// Why a table for a registry would change which images are trusted or can be pulled.
enum Obstacle<'a> {
    /// Its signatures cannot be looked up under the mirror's address.
    Signed(&'a SignaturePolicy),
    Table(&'a RegistryTable),
}

pub(super) fn targets(
    view: HostView<'_>,
    options: &SetupOptions,
) -> Result<RuntimePlan, PlanError> {
    let settings = ContainersSettings::read(view)?;
    let mut targets = RuntimePlan {
        notes: notes(&settings, options),
        ..RuntimePlan::default()
    };
    // These tools read CAs only from the certs.d of their own root, even if they are given this
    // registries.conf.
    let without_ca = SetupOptions {
        ca: None,
        ..options.clone()
    };
    let options = if options.is_ca_from_outside {
        targets.notes.push("it does not verify a mirror that runs outside --root; add --tls if it runs in that root".to_owned());
        &without_ca
    } else {
        options
    };
    let names = options.names(KNOWN.iter().map(|(name, _)| *name));
    if settings.registries.has_old_format() {
        targets.warnings.push(format!(
            "Podman and CRI-O do not use the mirror, since {FILE} has the old format with [registries.…] tables, which \
             cannot name a mirror; convert it as containers-registries.conf(5) describes, and run this again"
        ));
        targets.not_mirrored = names.into_iter().map(str::to_owned).collect();
        return Ok(targets);
    }
    let (mut new, mut signed) = (Vec::new(), Vec::new());
    // The entries that an operator adds by hand need the CA too.
    let mut needs_ca = false;
    for name in names {
        if settings
            .registries
            .name_mirror(&location(name, options), name)
        {
            targets.mirrored.push(name.to_owned());
            needs_ca = true;
            continue;
        }
        let location = location(name, options);
        match settings
            .is_signed(name, &location)
            .and_then(|is_signed| Ok((is_signed, settings.insecure(name)?)))
        {
            Ok((is_signed, insecure)) => {
                new.push((name, insecure));
                signed.extend(is_signed.then_some(location));
            }
            Err(obstacle) => {
                needs_ca |= matches!(obstacle, Obstacle::Table(table) if !table.blocked);
                targets.notes.push(obstacle.note(name, options));
                targets.not_mirrored.push(name.to_owned());
            }
        }
    }
    if needs_ca || !new.is_empty() {
        let directory = Path::new(CERTIFICATES).join(options.address());
        targets.files.extend(options.ca_in(&directory));
    }
    if new.is_empty() {
        return Ok(targets);
    }
    targets.files.extend(signatures::file(&signed));
    let path = PathBuf::from(FILE);
    let tables = settings.tables(&new, options);
    let edit = match registries_conf::add(settings.registries.main_text(), &tables) {
        Ok(text) => Edit::RegistriesConf(text),
        Err(why) => return Err(PlanError::Edit { path, why }),
    };
    targets.files.push(TargetFile { path, edit });
    Ok(targets)
}

/// Notes that do not depend on the settings of single registries.
fn notes(settings: &ContainersSettings, options: &SetupOptions) -> Vec<String> {
    let mut notes = Vec::new();
    if !options.only {
        notes.push(
            "each registry needs its own entry: `darner setup` adds the built-in registries, and \
             others with --registry"
                .to_owned(),
        );
    }
    notes.extend(options.note_on_tags("Unless you log in at the mirror, its pulls by those tags are not shared, and fail in an outage"));
    let without_port = options.registries.iter().filter(|name| !name.has_port());
    let without_port: Vec<_> = without_port
        .map(RegistryName::as_str)
        .filter(|name| KNOWN.iter().all(|(known, _)| known != name))
        .collect();
    if let Some(name) = without_port.first() {
        notes.push(format!(
            "images of another port of {}, such as {name}:5000/image, can be pulled only if that is given \
             too: --registry {name}:5000",
            without_port.join(", ")
        ));
    }
    for file in settings.registries.hiding() {
        notes.push(format!(
            "programs that read {} ignore {FILE}, and do not use the mirror; move that file into a directory \
             registries.conf.d beside it",
            file.display()
        ));
    }
    notes
}

impl ContainersSettings {
    fn read(view: HostView<'_>) -> Result<Self, PlanError> {
        let users = users(view.host);
        Ok(Self {
            registries: RegistryTables::read(view, &users)?,
            policies: SignaturePolicy::read(view.host, &users),
            lookups: SignatureLookups::read(view.host, &users),
        })
    }

    /// Whether signatures of the registry's images must be fetched from the mirror's `location`.
    fn is_signed(&self, registry: &str, location: &str) -> Result<bool, Obstacle<'_>> {
        let required = self
            .policies
            .iter()
            .map(|policy| (policy.signatures(registry), policy));
        match required.max_by_key(|(signatures, _)| *signatures) {
            None | Some((Signatures::None, _)) => Ok(false),
            Some((Signatures::Sigstore, _)) if self.lookups.can_add(registry, location) => Ok(true),
            Some((_, policy)) => Err(Obstacle::Signed(policy)),
        }
    }

    /// Whether a new table for the registry has to set `insecure`.
    fn insecure(&self, registry: &str) -> Result<bool, Obstacle<'_>> {
        self.registries.insecure(registry).map_err(Obstacle::Table)
    }

    /// A table for each of `new`; the flag says whether the registry is insecure.
    fn tables(&self, new: &[(&str, bool)], options: &SetupOptions) -> String {
        let mut text = ADVICE.to_owned();
        let mut ported = String::new();
        for (name, insecure) in new {
            text.push_str(&table(name, name, *insecure));
            text.push('\n');
            text.push_str(&mirrors(name, *insecure, options));
            let port = format!("{name}:{HTTPS}");
            let has_port = name.parse().is_ok_and(|name: RegistryName| name.has_port());
            let is_named = has_port || new.iter().any(|(other, _)| *other == port);
            if !is_named && !self.registries.has_prefix(&port) {
                // With the name alone as its location, a block of the registry applies to this
                // table too.
                ported.push_str(&table(&port, name, *insecure));
            }
        }
        if !ported.is_empty() {
            text.push_str(PORTS);
            text.push_str(ported.trim_start());
        }
        text + &self.guards(new) + LAST_ADVICE
    }

    /// Programs refuse a file whose tables for one location differ in `blocked`, whatever their
    /// prefixes are.
    fn guards(&self, new: &[(&str, bool)]) -> String {
        let wider: BTreeSet<_> = new.iter().flat_map(|(name, _)| wider_names(name)).collect();
        let guards = wider.iter().filter_map(|name| {
            let theirs = self.registries.in_main_file(name);
            let is_covered = new.iter().any(|(other, _)| other == name);
            if is_covered || theirs.is_some_and(|it| it.blocked) {
                return None;
            }
            let insecure = theirs.is_some_and(|it| it.insecure);
            Some(table(NO_REGISTRY, name, insecure))
        });
        match String::from_iter(guards).trim_start() {
            "" => String::new(),
            guards => format!("{GUARDS}{guards}"),
        }
    }
}

impl Obstacle<'_> {
    fn note(&self, name: &str, options: &SetupOptions) -> String {
        let table = match self {
            Self::Signed(policy) => {
                return format!(
                    "images of {name} must be signed according to {}, and their signatures would not be found \
                     under the mirror's address: it does not use the mirror",
                    policy.file.display()
                );
            }
            Self::Table(table) => table,
        };
        let file = table.file.display();
        if table.blocked {
            format!("{name} is blocked in {file}, so setup gives it no table")
        } else if table.prefix == name {
            format!(
                "{name} has a table in {file} already and does not use the mirror; add this to it:\n{}",
                mirrors(name, table.insecure, options)
            )
        } else {
            format!(
                "{name} is covered by the table for {} in {file}, which a table of its own would override, and does \
                 not use the mirror; to change that, copy that table for {name}, and add this to it:\n{}",
                table.prefix,
                mirrors(name, table.insecure, options)
            )
        }
    }
}

/// The shorter prefixes that apply to a registry too: its host, and a pattern for each of its
/// domains.
fn wider_names(registry: &str) -> Vec<String> {
    let Some(host) = url_of(registry).and_then(|url| url.host_str().map(str::to_owned)) else {
        return Vec::new();
    };
    let is_address = host.parse::<IpAddr>().is_ok();
    let dots = host.match_indices('.').filter(|_| !is_address);
    let mut names = Vec::from_iter(dots.map(|(at, _)| format!("*{}", &host[at..])));
    names.extend(Some(host).filter(|host| host != registry));
    names
}

fn table(prefix: &str, location: &str, insecure: bool) -> String {
    let insecure = if insecure { "insecure = true\n" } else { "" };
    format!("\n[[registry]]\nprefix = \"{prefix}\"\nlocation = \"{location}\"\n{insecure}")
}

/// The mirror's first entry. With `--held-tags`, the registry and the second entry follow, at which
/// a pull by digest then begins.
fn mirrors(name: &str, is_insecure: bool, options: &SetupOptions) -> String {
    const FOR_TAGS: &str = "pull-from-mirror = \"tag-only\"\n";
    let (second, is_plain) = (second_entry(name, options), options.ca.is_none());
    let first = mirror(&format!("{second}/{FIRST_ELEMENT}"), is_plain);
    if !options.held_tags {
        return first;
    }
    let (registry, second) = (mirror(name, is_insecure), mirror(&second, is_plain));
    format!("{first}{FOR_TAGS}{registry}{FOR_TAGS}{second}")
}

fn mirror(location: &str, is_insecure: bool) -> String {
    let insecure = if is_insecure { "insecure = true\n" } else { "" };
    format!("[[registry.mirror]]\nlocation = \"{location}\"\n{insecure}")
}

/// These programs send a mirror only a login for that mirror.
fn second_entry(name: &str, options: &SetupOptions) -> String {
    match location(name, options) {
        location if options.needs_login_for_tags(name) => format!("{location}/{DIGESTS_ELEMENT}"),
        location => location,
    }
}

fn location(name: &str, options: &SetupOptions) -> String {
    // They refuse images of a mirror with a colon in its path.
    let element = name
        .parse()
        .map_or(name.to_owned(), |name: RegistryName| name.to_path());
    format!("{}/{element}", options.address())
}

/// The [`location`] of any entry.
fn without_element(entry: &str) -> &str {
    [FIRST_ELEMENT, DIGESTS_ELEMENT]
        .into_iter()
        .fold(entry, |entry, element| {
            entry.trim_end_matches(element).trim_end_matches('/')
        })
}

/// The users of the host, and root and one other user without settings of their own.
fn users(host: &HostRoot) -> Vec<HostUser> {
    let text = host.text("/etc/passwd").unwrap_or_default();
    let listed = text.lines().filter_map(|line| {
        let mut fields = line.split(':').skip(2);
        let id = fields.next()?.to_owned();
        let home = Path::new(fields.nth(2)?);
        let settings = Some(home.join(".config/containers"));
        Some(HostUser { id, settings })
    });
    let others = ["0", "65534"].map(|id| HostUser {
        id: id.to_owned(),
        settings: None,
    });
    others.into_iter().chain(listed).collect()
}

/// The files with registry settings that these programs read.
pub(crate) fn files(view: HostView<'_>) -> BTreeSet<PathBuf> {
    registries::files(view.host, &users(view.host))
}

/// A drop-in that `darner setup` wrote. It overrides every later block in [`FILE`].
pub(crate) fn own_drop_in(view: HostView<'_>) -> Option<&Path> {
    let mut files = view.journal.files.keys();
    files
        .find(|it| it.starts_with(DIRECTORY))
        .map(PathBuf::as_path)
}

/// A top-level key that was appended to [`FILE`], and so has become a key of darner's last table.
pub(crate) fn misplaced_key(view: HostView<'_>) -> Option<String> {
    registries_conf::keys_after_block(&view.host.text(FILE)?)
        .into_iter()
        .next()
}

/// The registries that have a table which `darner setup` would not write now,
/// because other settings have changed. The table may allow pulls of blocked images, accept
/// untrusted certificates, or hide signatures.
pub(crate) fn outdated(view: HostView<'_>) -> Vec<String> {
    let Ok(settings) = ContainersSettings::read(view) else {
        return Vec::new();
    };
    let added = registries_conf::added(&view.host.text(FILE).unwrap_or_default());
    let ours = registries::of_file(&added, Path::new(FILE)).into_iter();
    let ours = ours.filter(|table| !table.mirrors.is_empty());
    let outdated = ours.filter(|table| {
        let insecure = settings.registries.insecure(&table.prefix);
        // A drop-in's table for the same registry replaces the mirror's.
        if insecure.is_err_and(|it| it.prefix == table.prefix && it.file != table.file) {
            return false;
        }
        let lacks_signatures = |location: &str| match settings.is_signed(&table.prefix, location) {
            Ok(is_signed) => is_signed && !signatures::has_entry(view.host, location),
            Err(_) => true,
        };
        settings.registries.has_old_format()
            || !insecure.is_ok_and(|insecure| insecure == table.insecure)
            || table
                .mirrors
                .last()
                .map(|it| without_element(it))
                .is_some_and(lacks_signatures)
    });
    outdated.map(|table| table.prefix).collect()
}
