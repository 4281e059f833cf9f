//! The `registries.conf` files of containers/image: which of them a user's programs read, and which
//! table applies to a registry.
//!
//! A user's own `registries.conf` hides the system's, and so bypasses the mirror.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::{FILE, HostUser, without_element};
use crate::edit::EditError;
use crate::host::HostRoot;
use crate::plan::{HostView, PlanError};

const SYSTEM: &str = "/etc/containers";
/// Read by Podman 6 and later.
const VENDOR: &str = "/usr/share/containers";
const MAIN: &str = "registries.conf";
const DROP_INS: &str = "registries.conf.d";

/// A `[[registry]]` table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RegistryTable {
    pub(super) file: PathBuf,
    /// A registry, a repository, or `*.example.com` for all subdomains.
    pub(super) prefix: String,
    location: String,
    pub(super) blocked: bool,
    /// Whether plain HTTP and untrusted certificates are accepted.
    pub(super) insecure: bool,
    pub(super) mirrors: Vec<String>,
    /// Whether it sets another location, mirrors, or an unknown key.
    is_special: bool,
}

/// All tables of a host without darner's changes.
#[derive(Debug)]
pub(super) struct RegistryTables {
    tables: BTreeMap<PathBuf, Vec<RegistryTable>>,
    /// The lists of files that programs of any user read, in order. They include [`FILE`] even
    /// before it exists.
    orders: BTreeSet<Vec<PathBuf>>,
    /// The text of [`FILE`]. A new file hides the vendor's, and so begins with that text.
    main_text: String,
}

impl RegistryTable {
    /// A table that sets nothing but `insecure`.
    fn plain(name: &str, insecure: bool) -> Self {
        Self {
            file: PathBuf::from(FILE),
            prefix: name.to_owned(),
            location: name.to_owned(),
            blocked: false,
            insecure,
            mirrors: Vec::new(),
            is_special: false,
        }
    }

    /// By the rules of containers/image: a name without a port applies to all ports.
    fn applies_to(&self, registry: &str) -> bool {
        let rest = match self.prefix.strip_prefix('*') {
            Some(domain) => registry.split_once(domain).map(|(_, rest)| rest),
            None => registry.strip_prefix(&self.prefix),
        };
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
    }

    fn read(table: &Table, file: &Path) -> Self {
        let location = text(table, "location");
        let prefix = match text(table, "prefix") {
            "" => location,
            prefix => prefix,
        };
        let is_true = |key| get(table, key).and_then(Value::as_bool) == Some(true);
        let mirrors = tables(table, "mirror").map(|mirror| text(mirror, "location").to_owned());
        let is_unknown = |(key, value): (&String, &Value)| {
            let known = ["prefix", "location", "insecure", "blocked"];
            let is_known = known.iter().any(|known| key.eq_ignore_ascii_case(known));
            !is_known && value.as_bool() != Some(false)
        };
        Self {
            file: file.to_owned(),
            prefix: prefix.to_owned(),
            location: location.to_owned(),
            blocked: is_true("blocked"),
            insecure: is_true("insecure"),
            mirrors: mirrors.collect(),
            is_special: !["", prefix].contains(&location) || table.iter().any(is_unknown),
        }
    }
}

impl RegistryTables {
    pub(super) fn read(view: HostView<'_>, users: &[HostUser]) -> Result<Self, PlanError> {
        let orders = orders(view.host, users);
        let paths: BTreeSet<_> = orders.iter().flatten().cloned().collect();
        let of_vendor = || view.host.text(Path::new(VENDOR).join(MAIN));
        let main_text = view.base_text(Path::new(FILE))?.or_else(of_vendor);
        let main_text = main_text.unwrap_or_default();
        let mut tables = BTreeMap::new();
        for path in paths {
            let is_of_user = ![SYSTEM, VENDOR].iter().any(|base| path.starts_with(base));
            let text = if path == Path::new(FILE) {
                Some(main_text.clone())
            } else if is_of_user {
                view.host.text(&path)
            } else {
                view.base_text(&path)?
            };
            let found = match text.unwrap_or_default().parse() {
                Ok(parsed) => of_file(&parsed, &path),
                // A user whose own file is invalid cannot pull in any case.
                Err(_) if is_of_user => Vec::new(),
                Err(error) => {
                    let why = EditError::broken("TOML", error);
                    return Err(PlanError::Edit { path, why });
                }
            };
            tables.insert(path, found);
        }
        Ok(Self {
            tables,
            orders,
            main_text,
        })
    }

    pub(super) fn main_text(&self) -> &str {
        &self.main_text
    }

    /// Whether [`FILE`] has the first format, which must not be mixed with `[[registry]]` tables.
    pub(super) fn has_old_format(&self) -> bool {
        let parsed = self.main_text.parse();
        parsed.is_ok_and(|it| get(&it, "registries").is_some())
    }

    /// The table in [`FILE`] for this location or pattern.
    pub(super) fn in_main_file(&self, location: &str) -> Option<&RegistryTable> {
        let mut tables = self.tables.get(Path::new(FILE)).into_iter().flatten();
        tables
            .find(|it| it.location == location || (it.location.is_empty() && it.prefix == location))
    }

    pub(super) fn has_prefix(&self, prefix: &str) -> bool {
        self.tables.values().flatten().any(|it| it.prefix == prefix)
    }

    /// Whether a new table for a registry has to set `insecure`, so that only the mirror is added.
    /// The error is a table that the new one would override, or that would override the new one.
    pub(super) fn insecure(&self, registry: &str) -> Result<bool, &RegistryTable> {
        let insecure = self.in_all(registry, |table| table.insecure);
        let new = RegistryTable::plain(registry, insecure);
        for order in self.orders_with_ours() {
            let Some(theirs) = self.in_force(order, registry, None) else {
                continue;
            };
            let is_kept = !theirs.blocked && !theirs.is_special && theirs.insecure == insecure;
            if !is_kept || self.in_force(order, registry, Some(&new)) != Some(&new) {
                return Err(theirs);
            }
        }
        // Programs refuse a file whose tables for one location differ in these keys.
        match self.in_main_file(registry) {
            Some(theirs) if theirs.blocked || theirs.insecure != insecure => Err(theirs),
            _ => Ok(insecure),
        }
    }

    /// Whether the tables in force name this mirror for the registry.
    pub(super) fn name_mirror(&self, location: &str, registry: &str) -> bool {
        self.in_all(registry, |table| {
            !table.blocked
                && table
                    .mirrors
                    .iter()
                    .any(|it| without_element(it) == location)
        })
    }

    /// Files of users that keep their programs from reading [`FILE`].
    pub(super) fn hiding(&self) -> Vec<&Path> {
        let orders = self.orders.iter();
        let without = orders.filter(|order| !has_ours(order));
        let first = without.filter_map(|order| order.first());
        first.map(PathBuf::as_path).collect()
    }

    fn orders_with_ours(&self) -> impl Iterator<Item = &Vec<PathBuf>> {
        self.orders.iter().filter(|order| has_ours(order))
    }

    fn in_all(&self, registry: &str, predicate: impl Fn(&RegistryTable) -> bool) -> bool {
        self.orders_with_ours()
            .all(|order| self.in_force(order, registry, None).is_some_and(&predicate))
    }

    /// The table that applies to a registry for programs that read these files, with `new` as the
    /// first of [`FILE`].
    fn in_force<'a>(
        &'a self,
        order: &[PathBuf],
        registry: &str,
        new: Option<&'a RegistryTable>,
    ) -> Option<&'a RegistryTable> {
        let mut merged = BTreeMap::new();
        for path in order {
            let new = new.filter(|_| path == Path::new(FILE));
            let theirs = self.tables.get(path).into_iter().flatten();
            // For one prefix, the last file takes precedence, and in it the first table.
            let tables = new.into_iter().chain(theirs).rev();
            merged.extend(tables.map(|table| (table.prefix.as_str(), table)));
        }
        let applying = merged
            .into_values()
            .filter(|table| table.applies_to(registry));
        // Of two prefixes with the same length, the first in alphabetical order takes precedence.
        applying.rev().max_by_key(|table| table.prefix.len())
    }
}

fn has_ours(order: &[PathBuf]) -> bool {
    order.iter().any(|path| path == Path::new(FILE))
}

pub(super) fn of_file(parsed: &Table, path: &Path) -> Vec<RegistryTable> {
    tables(parsed, "registry")
        .map(|table| RegistryTable::read(table, path))
        .collect()
}

/// The files that any program reads.
pub(super) fn files(host: &HostRoot, users: &[HostUser]) -> BTreeSet<PathBuf> {
    orders(host, users).into_iter().flatten().collect()
}

fn orders(host: &HostRoot, users: &[HostUser]) -> BTreeSet<Vec<PathBuf>> {
    let podman = host.version("podman");
    let is_new = podman.map(|podman| podman.is_at_least(6, 0));
    let mut orders = BTreeSet::new();
    for user in users {
        if is_new != Some(true) {
            orders.insert(order_before_podman_6(host, user));
        }
        if is_new != Some(false) {
            orders.insert(order(host, user));
        }
    }
    orders
}

/// A user's own file replaces all files of the system.
fn order_before_podman_6(host: &HostRoot, user: &HostUser) -> Vec<PathBuf> {
    let own = user.settings.as_deref();
    let main = own.filter(|own| host.exists(own.join(MAIN)));
    let system = main.is_none().then_some(Path::new(SYSTEM));
    let main = main.or(system).map(|base| base.join(MAIN));
    let bases = system.into_iter().chain(own);
    let drop_ins = bases.flat_map(|base| conf_files(host, &base.join(DROP_INS)));
    main.into_iter().chain(drop_ins).collect()
}

/// Only the first main file is read, and a drop-in replaces those with the same name in later
/// directories.
fn order(host: &HostRoot, user: &HostUser) -> Vec<PathBuf> {
    const ROOTLESS: &str = "registries.rootless.conf.d";
    let system = [SYSTEM, VENDOR].map(Path::new);
    let own = user.settings.as_deref();
    let mut names = match user.id.as_str() {
        "0" => vec!["registries.rootful.conf.d".to_owned()],
        id => vec![format!("{ROOTLESS}/{id}"), ROOTLESS.to_owned()],
    };
    names.push(DROP_INS.to_owned());
    let of_system = system
        .iter()
        .flat_map(|base| names.iter().map(|name| base.join(name)));
    let directories: Vec<_> = own
        .map(|own| own.join(DROP_INS))
        .into_iter()
        .chain(of_system)
        .collect();
    let mut drop_ins = BTreeMap::new();
    for path in directories
        .iter()
        .rev()
        .flat_map(|directory| conf_files(host, directory))
    {
        drop_ins.insert(path.file_name().map(ToOwned::to_owned), path);
    }
    let main = own.map(|own| own.join(MAIN)).filter(|it| host.exists(it));
    let main = main.unwrap_or_else(|| PathBuf::from(FILE));
    [main].into_iter().chain(drop_ins.into_values()).collect()
}

/// The drop-ins in a directory.
fn conf_files(host: &HostRoot, directory: &Path) -> BTreeSet<PathBuf> {
    let names = host
        .list(directory)
        .into_iter()
        .filter(|name| name.ends_with(".conf"));
    names.map(|name| directory.join(name)).collect()
}

fn tables<'a>(table: &'a Table, key: &str) -> impl Iterator<Item = &'a Table> {
    let tables = get(table, key).and_then(Value::as_array);
    tables.into_iter().flatten().filter_map(Value::as_table)
}

/// Trailing slashes are ignored, as in containers/image.
fn text<'a>(table: &'a Table, key: &str) -> &'a str {
    let text = get(table, key).and_then(Value::as_str);
    text.unwrap_or_default().trim_end_matches('/')
}

/// containers/image ignores the case of keys.
fn get<'a>(table: &'a Table, key: &str) -> Option<&'a Value> {
    let mut entries = table.iter();
    let found = entries.find(|(name, _)| name.eq_ignore_ascii_case(key));
    found.map(|(_, value)| value)
}
