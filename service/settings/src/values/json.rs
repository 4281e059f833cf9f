//! For `#[serde(deserialize_with)]`: numeric fields that also take a text with a unit.

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize as _, Deserializer};
use serde_json::Value;

/// Bytes per second, or a text such as `"50MB/s"`.
///
/// # Errors
/// The field is neither, or its text is ambiguous.
pub fn rate<'de, D: Deserializer<'de>, T: DeserializeOwned>(field: D) -> Result<T, D::Error> {
    number(field, |text| super::rate(text)?.strict())
}

/// Seconds, or a text such as `"7d"`.
///
/// # Errors
/// The field is neither, or its text is ambiguous.
pub fn seconds<'de, D: Deserializer<'de>, T: DeserializeOwned>(field: D) -> Result<T, D::Error> {
    number(field, |text| Ok(super::seconds(text)?.strict()?.as_secs()))
}

fn number<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    field: D,
    parse: fn(&str) -> Result<u64, String>,
) -> Result<T, D::Error> {
    let value = match Value::deserialize(field)? {
        Value::String(text) if text.contains(char::is_alphabetic) => {
            parse(&text).map_err(D::Error::custom)?.into()
        }
        other => other,
    };
    serde_json::from_value(value).map_err(D::Error::custom)
}
