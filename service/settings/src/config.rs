//! Reads settings from defaults, a TOML file, `DARNER_SECTION__KEY` variables and flags; later
//! sources override earlier ones. All faults are reported together, each with its file and line,
//! variable or flag.
//!
//! [`settings`] declares them. This module does not print, log or exit.

use std::ffi::OsString;
use std::path::PathBuf;

use crate::Settings;

mod declare;
mod fault;
mod layers;
mod listeners;
mod oidc;
mod parse;
mod read;
mod routes;
mod rules;
pub mod settings;
#[cfg(test)]
mod tests;
mod upstreams;
mod value;

pub use fault::is_temporary;
pub use fault::{ConfigError, SettingFault, SettingOrigin, StartFault};
pub use listeners::listeners;
pub use settings::MAX_REQUESTS;
pub use upstreams::{HUB, KNOWN, default_connections, is_given, known_url, of_unlisted};

/// The command that the settings are for; some defaults and rules depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessCommand {
    /// `darner manager`
    Manager,
    /// `darner scheduler`
    Scheduler,
    /// `darner controller`
    Controller,
    /// `darner mirror`
    Mirror,
    /// `darner up`: all roles in one process
    Up,
}

/// The sources of settings, besides the files that settings name.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The config file. There is no default location.
    pub file: Option<PathBuf>,
    pub environment: Vec<(OsString, OsString)>,
    /// Flags, in order; later ones win.
    pub flags: Vec<Flag>,
    /// Facts about the machine that defaults depend on.
    pub machine: Machine,
}

/// A setting given on the command line.
#[derive(Debug, Clone)]
pub struct Flag {
    /// As the user wrote it, for messages, such as `--set registry.listen` or `--data-dir`.
    name: String,
    /// `section.key`, or a key outside any section.
    key: String,
    /// `None` for a `--set` without `=`.
    value: Option<String>,
}

/// Facts about the machine that defaults depend on.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    pub host_name: Option<String>,
    /// Whether the process runs as root, and so may write to the directories of system services.
    pub root: bool,
}

/// Settings without faults.
#[derive(Debug)]
pub struct CheckedSettings {
    pub settings: Settings,
    pub given: Vec<GivenSetting>,
}

/// A setting that a source has given, as it was understood. It has no secret: those are in files.
#[derive(Debug)]
pub struct GivenSetting {
    pub origin: SettingOrigin,
    /// Such as `[registry] listen`.
    pub setting: String,
    pub value: String,
    warning: Option<String>,
}

/// A key or a section, as the reference page shows it.
#[derive(Debug)]
pub struct DeclaredSetting {
    pub name: &'static str,
    pub kind: SettingKind,
    /// In Markdown.
    pub default: String,
    pub description: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettingKind {
    Address,
    Boolean,
    List,
    Number,
    Path,
    Rate,
    Size,
    Table,
    Text,
    Time,
    /// Begins `[name]`.
    Section,
    /// Begins `[[name]]`.
    SectionList,
}

impl CheckedSettings {
    /// The ambiguous and absurd values, each with its origin and how it was read.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.given.iter().filter_map(|given| {
            let warning = SettingFault {
                message: given.warning.clone()?,
                origin: given.origin.clone(),
                setting: given.setting.clone(),
            };
            Some(warning.to_string())
        })
    }
}

impl Flag {
    /// `--set section.key=value`
    pub fn set(argument: &str) -> Self {
        let (key, value) = match argument.split_once('=') {
            Some((key, value)) => (key.trim(), Some(value.to_owned())),
            None => (argument, None),
        };
        Self {
            name: format!("--set {key}"),
            key: key.to_owned(),
            value,
        }
    }

    /// A flag of its own, such as `--data-dir`, for the setting `key`.
    pub fn named(flag: &str, key: &str, value: impl Into<String>) -> Self {
        Self {
            name: flag.to_owned(),
            key: key.to_owned(),
            value: Some(value.into()),
        }
    }
}

impl Machine {
    /// Reads them from the system.
    pub fn here() -> Self {
        let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
        Self {
            host_name: host_name.map(|name| name.trim().to_owned()),
            root: rustix::process::geteuid().is_root(),
        }
    }
}

impl Sources {
    /// The sources of this process, with what its command line gives.
    pub fn of_process(file: Option<PathBuf>, flags: Vec<Flag>) -> Self {
        Self {
            file,
            environment: std::env::vars_os().collect(),
            flags,
            machine: Machine::here(),
        }
    }

    /// The directory in an environment variable. Relative paths are ignored, as the XDG base
    /// directory specification demands.
    fn directory(&self, variable: &str) -> Option<PathBuf> {
        Some(PathBuf::from(self.variable(variable)?)).filter(|path| path.is_absolute())
    }

    fn variable(&self, name: &str) -> Option<&OsString> {
        let mut all = self.environment.iter();
        all.find_map(|(other, value)| (other == name).then_some(value))
    }
}

/// Loads the settings of `command`.
///
/// # Errors
/// All faults, together.
pub fn load(command: ProcessCommand, sources: &Sources) -> Result<Settings, ConfigError> {
    check(command, sources, |_| Vec::new()).map(|checked| checked.settings)
}

/// Loads the settings of `command`, and checks with `start` whether a process could start with
/// them.
///
/// # Errors
/// All faults, together.
pub fn check(
    command: ProcessCommand,
    sources: &Sources,
    start: impl FnOnce(&Settings) -> Vec<StartFault>,
) -> Result<CheckedSettings, ConfigError> {
    let reader = read::SettingsReader::new(command, sources.clone());
    let table = layers::read(sources, &reader);
    // If a source does not parse, settings that seem to be missing may be in the unread part.
    let complete = reader.is_clean();
    let settings = Settings::read(&reader.top(table));
    if complete && let Some(settings) = &settings {
        rules::check(command, settings, &reader);
        listeners::check(command, settings, &reader);
        let mut faults = start(settings);
        // `start` tried the default of a setting that is wrong, so its result says nothing about
        // it.
        faults.retain(|fault| !reader.is_bad(fault.setting));
        for fault in faults {
            reader.fault_of(fault.setting, fault.message);
        }
    }
    let (settings, given) = reader.finish(settings)?;
    Ok(CheckedSettings { settings, given })
}

/// The keys outside any section, and then each section followed by its keys.
pub fn declared() -> Vec<DeclaredSetting> {
    let reader = read::SettingsReader::new(ProcessCommand::Mirror, Sources::default());
    Settings::read(&reader.top(value::SettingsTable::new()));
    reader.declared.into_inner()
}
