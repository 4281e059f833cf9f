//! Reads settings from tables and collects faults. Every key that is read is a known setting; keys
//! that remain unread are reported with a suggestion.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use super::fault::{ConfigError, SettingFault, SettingOrigin};
use super::parse::expand_home;
use super::value::{SettingItem, SettingValue, SettingsTable};
use super::{DeclaredSetting, GivenSetting, ProcessCommand, Sources};
use crate::values::Reading;

/// The least similarity (0 to 1) for suggesting a key.
const MIN_SIMILARITY: f64 = 0.8;
/// The most wrong letters in the name of a variable for suggesting a setting.
const MAX_TYPOS: usize = 2;

/// What has been found while reading the settings.
#[derive(Debug)]
pub(super) struct SettingsReader {
    pub(super) command: ProcessCommand,
    pub(super) sources: Sources,
    pub(super) declared: RefCell<Vec<DeclaredSetting>>,
    faults: RefCell<BTreeSet<SettingFault>>,
    given: RefCell<Vec<GivenSetting>>,
    /// Settings with a fault, such as `registry.listen`.
    bad: RefCell<BTreeSet<String>>,
    /// The names of all settings.
    known: RefCell<BTreeSet<String>>,
    /// The origins of the settings that were given.
    origins: RefCell<BTreeMap<String, SettingOrigin>>,
    /// Keys that were not read: section, key, origin.
    unread: RefCell<Vec<(String, String, SettingOrigin)>>,
    /// Places that are not TOML; further faults there are consequences.
    broken: RefCell<BTreeSet<SettingOrigin>>,
    /// Whether all sources have been parsed.
    parsed: Cell<bool>,
}

/// A table of settings that are being read. Dropping it notes the keys that were not read.
#[derive(Debug)]
pub(super) struct Section<'a> {
    /// Such as `registry`; empty for keys outside any section.
    name: &'static str,
    origin: SettingOrigin,
    table: SettingsTable,
    taken: RefCell<BTreeSet<&'static str>>,
    pub(super) reader: &'a SettingsReader,
}

impl SettingsReader {
    pub(super) fn new(command: ProcessCommand, sources: Sources) -> Self {
        Self {
            command,
            sources,
            declared: RefCell::default(),
            faults: RefCell::default(),
            given: RefCell::default(),
            bad: RefCell::default(),
            known: RefCell::default(),
            origins: RefCell::default(),
            unread: RefCell::default(),
            broken: RefCell::default(),
            parsed: Cell::new(false),
        }
    }

    /// Notes a fault. `setting` is a name such as `registry.listen`, or empty.
    pub(super) fn fault(&self, origin: &SettingOrigin, setting: &str, message: String) {
        if !self.parsed.get() {
            self.broken.borrow_mut().insert(origin.clone());
        } else if self.broken.borrow().contains(origin) {
            return;
        }
        self.bad.borrow_mut().insert(setting.to_owned());
        self.faults.borrow_mut().insert(SettingFault {
            origin: origin.clone(),
            setting: title(setting),
            message,
        });
    }

    /// Notes a fault at the place where `setting` was given, or else in the file as a whole.
    pub(super) fn fault_of(&self, setting: &str, message: String) {
        let given = self.origins.borrow().get(setting).cloned();
        let origin = given.unwrap_or_else(|| match &self.sources.file {
            Some(path) => SettingOrigin::File {
                path: path.to_owned(),
                line: None,
            },
            None => SettingOrigin::Default,
        });
        self.fault(&origin, setting, message);
    }

    pub(super) fn is_clean(&self) -> bool {
        self.faults.borrow().is_empty()
    }

    pub(super) fn is_given(&self, setting: &str) -> bool {
        self.origins.borrow().contains_key(setting)
    }

    pub(super) fn is_valid(&self, setting: &str) -> bool {
        self.is_given(setting) && !self.is_bad(setting)
    }

    /// Whether there is a fault in the setting, or in any setting of the section.
    pub(super) fn is_bad(&self, setting: &str) -> bool {
        let within = |name: &String| {
            let rest = name.strip_prefix(setting);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        self.bad.borrow().iter().any(within)
    }

    /// The settings outside any section. Ends the parsing of sources: later faults concern single
    /// settings.
    pub(super) fn top(&self, table: SettingsTable) -> Section<'_> {
        self.parsed.set(true);
        Section::new("", SettingOrigin::Default, table, self)
    }

    /// Reads `item` as a table of settings.
    fn section(&self, name: &'static str, item: SettingItem) -> Option<Section<'_>> {
        let origin = item.origin.clone();
        let wrong = match item.expanded() {
            Ok(SettingItem {
                value: SettingValue::Table(table),
                origin,
            }) => return Some(Section::new(name, origin, table, self)),
            Ok(item) => format!("is {}, not a table of settings", item.kind()),
            Err(wrong) => wrong,
        };
        self.fault(&origin, name, wrong);
        None
    }

    /// Returns `settings` if there are no faults.
    pub(super) fn finish<T>(
        self,
        settings: Option<T>,
    ) -> Result<(T, Vec<GivenSetting>), ConfigError> {
        for (section, key, origin) in self.unread.take() {
            self.unknown(&section, &key, &origin);
        }
        let faults: Vec<_> = self.faults.into_inner().into_iter().collect();
        match settings {
            Some(settings) if faults.is_empty() => Ok((settings, self.given.into_inner())),
            _ => Err(ConfigError { faults }),
        }
    }

    fn unknown(&self, section: &str, key: &str, origin: &SettingOrigin) {
        let name = joined(section, key);
        let suggestion = match origin {
            // Variables that resemble no setting are ignored: Kubernetes creates some for services
            // whose names begin with `darner`.
            SettingOrigin::Environment(_) if section.is_empty() => {
                match self.suggest_for_variable(key) {
                    Some(intended) => Some(intended),
                    None => return,
                }
            }
            _ => self.most_similar(section, key),
        };
        let message = match suggestion {
            Some(intended) if intended == key && matches!(origin, SettingOrigin::File { .. }) => {
                format!("no such setting in this section; {key} belongs at the top level")
            }
            Some(intended) => format!(
                "no such setting; did you mean {}?",
                spelled(&intended, origin)
            ),
            None => "no such setting".to_owned(),
        };
        self.fault(origin, &name, message);
    }

    /// The setting that was meant by a variable with single underscores or a wrong letter.
    fn suggest_for_variable(&self, key: &str) -> Option<String> {
        let known = self.known.borrow();
        let with_distance = |name: &String| {
            let distance = strsim::damerau_levenshtein(&name.replace('.', "_"), key);
            (distance <= MAX_TYPOS.min(key.len() / 3)).then(|| (distance, name.clone()))
        };
        let closest = known.iter().filter_map(with_distance).min();
        closest.map(|(_, name)| name)
    }

    /// The most similar key of the section, or the same key in another section.
    fn most_similar(&self, section: &str, key: &str) -> Option<String> {
        let known = self.known.borrow();
        let within = |name: &String| {
            let (of, own) = split(name);
            let similarity = strsim::jaro_winkler(own, key);
            (of == section && similarity >= MIN_SIMILARITY).then(|| (similarity, name.clone()))
        };
        let closest = known
            .iter()
            .filter_map(within)
            .max_by(|left, right| left.0.total_cmp(&right.0));
        let elsewhere = || known.iter().find(|name| split(name).1 == key).cloned();
        closest.map(|(_, name)| name).or_else(elsewhere)
    }
}

impl<'a> Section<'a> {
    fn new(
        name: &'static str,
        origin: SettingOrigin,
        table: SettingsTable,
        reader: &'a SettingsReader,
    ) -> Self {
        Self {
            name,
            origin,
            table,
            taken: RefCell::default(),
            reader,
        }
    }

    /// A section that was not given. It is read all the same, so that its keys are known.
    pub(super) fn absent(name: &'static str, reader: &'a SettingsReader) -> Self {
        Self::new(name, SettingOrigin::Default, SettingsTable::new(), reader)
    }

    pub(super) fn declare(&self, setting: DeclaredSetting) {
        let name = joined(self.name, setting.name);
        if self.reader.known.borrow_mut().insert(name) {
            self.reader.declared.borrow_mut().push(setting);
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&SettingItem> {
        self.table.get(key)
    }

    /// Notes a fault of `key` at the beginning of the section.
    pub(super) fn fault(&self, key: &str, message: &str) {
        let name = joined(self.name, key);
        self.reader.fault(&self.origin, &name, message.to_owned());
    }

    pub(super) fn require(&self, key: &str) {
        if self.get(key).is_none() && self.origin != SettingOrigin::Default {
            self.fault(key, "is missing");
        }
    }

    /// Marks `key` as read.
    fn take(&self, key: &'static str) -> Option<SettingItem> {
        let item = self.get(key)?.clone();
        self.taken.borrow_mut().insert(key);
        let mut origins = self.reader.origins.borrow_mut();
        origins.insert(joined(self.name, key), item.origin.clone());
        Some(item)
    }

    /// Parses `key`; notes a fault if that fails.
    pub(super) fn read<T>(
        &self,
        key: &'static str,
        parse: impl FnOnce(&SettingItem) -> Result<Reading<T>, String>,
    ) -> Option<T> {
        let is_first_read = !self.taken.borrow().contains(key);
        let item = self.take(key)?;
        let name = joined(self.name, key);
        let origin = item.origin.clone();
        let home = self.reader.sources.directory("HOME");
        let reading = item
            .expanded()
            .and_then(|item| parse(&expand_home(item, home.as_deref())))
            .map_err(|message| self.reader.fault(&origin, &name, message))
            .ok()?;
        if is_first_read {
            self.reader.given.borrow_mut().push(GivenSetting {
                origin,
                setting: title(&name),
                value: reading.shown,
                warning: reading.warning,
            });
        }
        Some(reading.value)
    }

    pub(super) fn section(&self, name: &'static str) -> Section<'a> {
        let given = self.take(name);
        let section = given.and_then(|item| self.reader.section(name, item));
        section.unwrap_or_else(|| Section::absent(name, self.reader))
    }

    /// The tables of a list such as `[[upstream]]`. More than `max` are a fault.
    pub(super) fn sections(&self, name: &'static str, max: usize) -> Vec<Section<'a>> {
        let Some(item) = self.take(name) else {
            return Vec::new();
        };
        let items = item.expanded().and_then(|item| match item.value {
            SettingValue::List(items) => Ok(items),
            SettingValue::Table(_) => Err(format!(
                "is a list: write [[{name}]], with two brackets, for each"
            )),
            _ => Err(format!("is {}, not a list of tables", item.kind())),
        });
        let fault = |message| self.reader.fault_of(name, message);
        let items = items.map_err(fault).unwrap_or_default();
        if items.len() > max {
            fault(format!("are more than {max}"));
        }
        let section = |item| self.reader.section(name, item);
        items.into_iter().filter_map(section).collect()
    }
}

impl Drop for Section<'_> {
    fn drop(&mut self) {
        let mut unread = self.reader.unread.borrow_mut();
        for (key, item) in std::mem::take(&mut self.table) {
            if !self.taken.get_mut().contains(key.as_str()) {
                unread.push((self.name.to_owned(), key, item.origin));
            }
        }
    }
}

fn joined(section: &str, key: &str) -> String {
    match section {
        "" => key.to_owned(),
        _ => format!("{section}.{key}"),
    }
}

fn split(name: &str) -> (&str, &str) {
    name.split_once('.').unwrap_or(("", name))
}

/// Writes `registry.listen` as in the file: `[registry] listen`.
pub(super) fn title(name: &str) -> String {
    match split(name) {
        (list @ ("upstream" | "route" | "pin"), key) => format!("[[{list}]] {key}"),
        ("", list @ ("upstream" | "route" | "pin")) => format!("[[{list}]]"),
        ("", key) => key.to_owned(),
        (section, key) => format!("[{section}] {key}"),
    }
}

/// Writes `registry.listen` as it has to be written at `origin`.
fn spelled(name: &str, origin: &SettingOrigin) -> String {
    match origin {
        SettingOrigin::Environment(_) => {
            format!("DARNER_{}", name.replace('.', "__").to_uppercase())
        }
        SettingOrigin::Flag(_) => name.to_owned(),
        SettingOrigin::File { .. } | SettingOrigin::Default => title(name),
    }
}
