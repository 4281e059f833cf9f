//! Reads each source into a table, and merges the tables.

use std::ffi::OsStr;
use std::path::Path;

use darner_service::text_file;
use toml::de::DeTable;

use super::fault::SettingOrigin;
use super::read::SettingsReader;
use super::value::{SettingItem, SettingValue, SettingsTable, nested, overlay, table};
use super::{Flag, Sources};

/// No setting is deeper than `node.labels.zone`, so deeper paths are refused instead of followed.
const MAX_DEPTH: usize = 4;
const PREFIX: &str = "DARNER_";
/// A short name for `DARNER_LOG__FILTER`, like `RUST_LOG`.
const LOG_VARIABLE: &str = "DARNER_LOG";
/// These log commands in to the manager's API, and are no settings.
const LOGIN_VARIABLES: [&str; 3] = [
    "DARNER_API_URL",
    "DARNER_API_TOKEN",
    "DARNER_API_TOKEN_FILE",
];

pub(super) fn read(sources: &Sources, reader: &SettingsReader) -> SettingsTable {
    let mut settings = SettingsTable::new();
    if let Some(path) = &sources.file {
        settings = file(path, reader);
    }
    // Sorted, so that the result does not depend on the order if two variables set the same key.
    let mut environment: Vec<_> = sources.environment.iter().collect();
    environment.sort();
    for (name, value) in environment {
        overlay(&mut settings, variable(name, value, reader));
    }
    for given in &sources.flags {
        overlay(&mut settings, flag(given, reader));
    }
    settings
}

fn file(path: &Path, reader: &SettingsReader) -> SettingsTable {
    let whole = SettingOrigin::File {
        path: path.to_owned(),
        line: None,
    };
    let text = match text_file::read(path) {
        Ok(text) => text,
        Err(error) => {
            reader.fault(&whole, "", error.to_string());
            return SettingsTable::new();
        }
    };
    let starts = line_starts(&text);
    let at = |offset: usize| SettingOrigin::File {
        path: path.to_owned(),
        line: Some(starts.partition_point(|start| *start <= offset)),
    };
    let (parsed, errors) = DeTable::parse_recoverable(&text);
    for error in errors {
        let origin = error
            .span()
            .map_or_else(|| whole.clone(), |span| at(span.start));
        reader.fault(&origin, "", format!("is not TOML: {}", error.message()));
    }
    table(parsed.get_ref(), &at)
}

fn line_starts(text: &str) -> Vec<usize> {
    let after = text.match_indices('\n').map(|(offset, _)| offset + 1);
    std::iter::once(0).chain(after).collect()
}

fn variable(name: &OsStr, value: &OsStr, reader: &SettingsReader) -> SettingsTable {
    let Some((name, rest)) = name
        .to_str()
        .filter(|name| !LOGIN_VARIABLES.contains(name))
        .and_then(|name| Some((name, name.strip_prefix(PREFIX)?)))
    else {
        return SettingsTable::new();
    };
    let origin = SettingOrigin::Environment(name.to_owned());
    let Some(value) = value.to_str() else {
        reader.fault(&origin, "", "is not UTF-8".to_owned());
        return SettingsTable::new();
    };
    let path = match name {
        LOG_VARIABLE => "log__filter".to_owned(),
        _ => rest.to_lowercase(),
    };
    let path: Vec<_> = path.split("__").collect();
    table_at_path(&path, origin, value, reader)
}

fn flag(flag: &Flag, reader: &SettingsReader) -> SettingsTable {
    let origin = SettingOrigin::Flag(flag.name.clone());
    let Some(value) = &flag.value else {
        let message = "has no value: write --set section.key=value".to_owned();
        reader.fault(&origin, "", message);
        return SettingsTable::new();
    };
    let path: Vec<_> = flag.key.split('.').map(str::trim).collect();
    table_at_path(&path, origin, value, reader)
}

fn table_at_path(
    path: &[&str],
    origin: SettingOrigin,
    value: &str,
    reader: &SettingsReader,
) -> SettingsTable {
    if path.len() > MAX_DEPTH || path.iter().any(|part| part.is_empty()) {
        reader.fault(&origin, "", "names no setting".to_owned());
        return SettingsTable::new();
    }
    let value = SettingValue::Raw(unquoted(value).to_owned());
    nested(path, SettingItem { value, origin })
}

/// Removes quotes and a carriage return around `value`, which some programs leave there when they
/// read files with variables.
fn unquoted(value: &str) -> &str {
    let value = value.trim();
    let within = |quote| {
        let rest = value.strip_prefix(quote)?.strip_suffix(quote)?;
        (!rest.contains(quote)).then_some(rest)
    };
    within('"').or_else(|| within('\'')).unwrap_or(value)
}
