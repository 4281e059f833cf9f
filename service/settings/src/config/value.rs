//! Values as written, each with its origin, before they are parsed for a setting.

use std::collections::BTreeMap;
use std::net::IpAddr;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::fault::SettingOrigin;

pub(super) type SettingsTable = BTreeMap<String, SettingItem>;

#[derive(Debug, Clone)]
pub(super) struct SettingItem {
    pub(super) value: SettingValue,
    pub(super) origin: SettingOrigin,
}

/// A TOML value, or the text of a variable or flag, whose type depends on the setting.
#[derive(Debug, Clone)]
pub(super) enum SettingValue {
    Raw(String),
    Text(String),
    Integer(i128),
    Boolean(bool),
    List(Vec<SettingItem>),
    Table(SettingsTable),
    /// A type that no setting has, with its name.
    Other(&'static str),
}

impl SettingItem {
    /// Converts a TOML value; `origin` maps its offset in the text.
    fn new(value: &Spanned<DeValue<'_>>, origin: &impl Fn(usize) -> SettingOrigin) -> Self {
        Self {
            origin: origin(value.span().start),
            value: match value.get_ref() {
                DeValue::String(text) => SettingValue::Text(text.clone().into_owned()),
                DeValue::Integer(integer) => {
                    let parsed = i128::from_str_radix(integer.as_str(), integer.radix());
                    parsed.map_or(
                        SettingValue::Other("an integer out of range"),
                        SettingValue::Integer,
                    )
                }
                DeValue::Boolean(boolean) => SettingValue::Boolean(*boolean),
                DeValue::Float(_) => SettingValue::Other("a number with a fraction"),
                DeValue::Datetime(_) => SettingValue::Other("a date or time"),
                DeValue::Array(items) => {
                    let items = items.iter().map(|item| Self::new(item, origin));
                    SettingValue::List(items.collect())
                }
                DeValue::Table(entries) => SettingValue::Table(table(entries, origin)),
            },
        }
    }

    /// Parses the text of a variable or flag that is written like a TOML list or table. All values
    /// in it keep the origin of the text.
    pub(super) fn expanded(self) -> Result<Self, String> {
        let text = match &self.value {
            SettingValue::Raw(text) if is_composed(text.trim()) => text.trim(),
            _ => return Ok(self),
        };
        let parsed = DeValue::parse(text).map_err(|error| {
            let column = error.span().map_or(0, |span| span.start) + 1;
            format!("is not TOML at character {column}: {}", error.message())
        })?;
        let origin = self.origin.clone();
        Ok(Self::new(&parsed, &|_| origin.clone()))
    }

    /// The value on one line.
    pub(super) fn shown(&self) -> String {
        match &self.value {
            SettingValue::Raw(text) | SettingValue::Text(text) => text.clone(),
            SettingValue::Integer(number) => number.to_string(),
            SettingValue::Boolean(value) => value.to_string(),
            SettingValue::List(items) => {
                items.iter().map(Self::shown).collect::<Vec<_>>().join(",")
            }
            SettingValue::Table(entries) => {
                let pairs = entries
                    .iter()
                    .map(|(key, item)| format!("{key}={}", item.shown()));
                pairs.collect::<Vec<_>>().join(",")
            }
            SettingValue::Other(kind) => (*kind).to_owned(),
        }
    }

    /// The name of the type, for messages.
    pub(super) fn kind(&self) -> &'static str {
        match &self.value {
            SettingValue::Raw(_) => "plain text",
            SettingValue::Text(_) => "a string",
            SettingValue::Integer(_) => "an integer",
            SettingValue::Boolean(_) => "a boolean",
            SettingValue::List(_) => "a list",
            SettingValue::Table(_) => "a table",
            SettingValue::Other(kind) => kind,
        }
    }
}

/// Whether `text` begins like a TOML list or table, and is not an address such as `[::]:7421`.
fn is_composed(text: &str) -> bool {
    let address = text
        .strip_prefix('[')
        .and_then(|rest| rest.split_once("]:"));
    let is_address = address.is_some_and(|(host, _)| host.parse::<IpAddr>().is_ok());
    text.starts_with(['[', '{']) && !is_address
}

/// Converts a TOML table. The origin of an entry is the place of its key.
pub(super) fn table(
    entries: &DeTable<'_>,
    origin: &impl Fn(usize) -> SettingOrigin,
) -> SettingsTable {
    let entry = |(key, value): (&Spanned<_>, &Spanned<_>)| {
        let name: &std::borrow::Cow<'_, str> = key.get_ref();
        let mut item = SettingItem::new(value, origin);
        item.origin = origin(key.span().start);
        (name.clone().into_owned(), item)
    };
    entries.iter().map(entry).collect()
}

/// Merges `upper` into `lower`: tables are merged, other values replaced.
pub(super) fn overlay(lower: &mut SettingsTable, upper: SettingsTable) {
    for (key, item) in upper {
        match (lower.get_mut(&key), item) {
            (
                Some(SettingItem {
                    value: SettingValue::Table(below),
                    ..
                }),
                SettingItem {
                    value: SettingValue::Table(above),
                    ..
                },
            ) => overlay(below, above),
            (_, item) => {
                lower.insert(key, item);
            }
        }
    }
}

/// A table with `item` at `path`, which must not be empty.
pub(super) fn nested(path: &[&str], item: SettingItem) -> SettingsTable {
    let Some((first, rest)) = path.split_first() else {
        return SettingsTable::new();
    };
    let origin = item.origin.clone();
    let item = match rest {
        [] => item,
        _ => SettingItem {
            value: SettingValue::Table(nested(rest, item)),
            origin,
        },
    };
    SettingsTable::from([((*first).to_owned(), item)])
}
