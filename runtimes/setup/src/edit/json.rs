//! Docker's `daemon.json`: adds the mirror to `registry-mirrors`.

use jsonc_parser::ParseOptions;
use jsonc_parser::cst::{CstArray, CstInputValue, CstObject, CstRootNode};
use serde_json::Value;

use super::EditError;
use crate::mirror_entries::{FIRST, is_entry_of, plain_address};

const KEY: &str = "registry-mirrors";
/// Docker Hub as one of the mirrors, so that Docker tries it before the second entry.
const HUB: &str = "https://registry-1.docker.io";

/// Parses the text; an empty text is an empty object.
pub(crate) fn read(text: &str) -> Result<Value, EditError> {
    match text.trim() {
        "" => Ok(Value::Object(serde_json::Map::new())),
        text => parse(text),
    }
}

/// How `registry-mirrors` lists the mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DockerEntries {
    /// The first entry, before the other mirrors.
    First,
    /// Both entries, around the other mirrors and Docker Hub.
    Both,
    /// Only the plain address, since Docker before 25 does not start if a mirror's URL has a path.
    Plain,
}

/// Whether `registry-mirrors` has any entry of the mirror.
pub(crate) fn names(text: &str, mirror: &str) -> bool {
    let listed = read(text).and_then(|value| mirrors(&value));
    listed.is_ok_and(|all| all.iter().any(|url| is_same_mirror(url, mirror)))
}

/// Adds `mirror`, unless the text names it already.
pub(crate) fn add(
    text: Option<&str>,
    mirror: &str,
    entries: DockerEntries,
) -> Result<String, EditError> {
    let (first, last) = match entries {
        DockerEntries::First => (format!("{mirror}{FIRST}"), Vec::new()),
        DockerEntries::Both => (
            format!("{mirror}{FIRST}"),
            vec![HUB.to_owned(), mirror.to_owned()],
        ),
        DockerEntries::Plain => (mirror.to_owned(), Vec::new()),
    };
    let text = text.unwrap_or_default();
    if text.trim().is_empty() {
        // Docker treats an empty file like a missing one.
        let all = [vec![first], last].concat().join("\", \"");
        return Ok(format!("{{\n  \"{KEY}\": [\"{all}\"]\n}}\n"));
    }
    let mut expected = parse(text)?;
    let mirrors = mirrors(&expected)?;
    if mirrors
        .iter()
        .any(|existing| is_same_mirror(existing, mirror))
    {
        return Ok(text.to_owned());
    }
    let wanted = [vec![first.clone()], mirrors, last.clone()].concat();
    expected[KEY] = wanted.clone().into();
    let (root, object) = tree(text)?;
    match object.get(KEY).and_then(|property| property.array_value()) {
        Some(array) => {
            array.insert(0, CstInputValue::String(first));
            for url in last {
                array.append(CstInputValue::String(url));
            }
        }
        None => {
            let urls = wanted.into_iter().map(CstInputValue::String);
            object.append(KEY, CstInputValue::Array(urls.collect()));
        }
    }
    checked(root.to_string(), &expected)
}

/// The text that makes Docker forget its mirrors on reload: for a missing key it keeps the values
/// that it had. `None` if the text has the key, or cannot be parsed.
pub(crate) fn without_mirrors(text: Option<&str>) -> Option<String> {
    let mut value = read(text.unwrap_or_default()).ok()?;
    if value.get(KEY).is_some() {
        return None;
    }
    value[KEY] = Value::Array(Vec::new());
    Some(format!("{value}\n"))
}

/// Removes `mirror`; `None` if nothing else is left.
pub(crate) fn strip(text: &str, mirror: &str) -> Result<Option<String>, EditError> {
    if text.trim().is_empty() {
        return Ok(Some(text.to_owned()));
    }
    let mut expected = parse(text)?;
    let listed = mirrors(&expected)?;
    let mut is_added = Vec::from_iter(listed.iter().map(|url| is_same_mirror(url, mirror)));
    if !is_added.contains(&true) {
        return Ok(Some(text.to_owned()));
    }
    let ours = || listed.iter().filter(|url| is_same_mirror(url, mirror));
    if ours().any(|url| url.ends_with(FIRST))
        && ours().any(|url| url == plain_address(url))
        && let Some(hub) = listed.iter().rposition(|url| url == HUB)
    {
        is_added[hub] = true;
    }
    let left = listed.into_iter().zip(&is_added);
    let left = Vec::from_iter(left.filter_map(|(url, is_added)| (!is_added).then_some(url)));
    let (root, object) = tree(text)?;
    if left.is_empty() {
        if let Some(object) = expected.as_object_mut() {
            object.remove(KEY);
        }
        if let Some(property) = object.get(KEY) {
            property.remove();
        }
    } else {
        expected[KEY] = left.into();
        let array = object.get(KEY).and_then(|property| property.array_value());
        let elements = array.iter().flat_map(CstArray::elements);
        for (element, is_added) in elements.zip(is_added) {
            if is_added {
                element.remove();
            }
        }
    }
    if expected.as_object().is_some_and(serde_json::Map::is_empty) {
        return Ok(None);
    }
    checked(root.to_string(), &expected).map(Some)
}

fn parse(text: &str) -> Result<Value, EditError> {
    let value: Value =
        serde_json::from_str(text).map_err(|error| EditError::broken("JSON", error))?;
    if value.is_object() {
        Ok(value)
    } else {
        Err(EditError::broken("JSON for Docker", "it is no object"))
    }
}

pub(crate) fn mirrors(value: &Value) -> Result<Vec<String>, EditError> {
    strings(value, KEY)
}

/// The strings in the list at `key`; none if it is missing.
pub(crate) fn strings(value: &Value, key: &str) -> Result<Vec<String>, EditError> {
    let bad = || EditError::shape(format!("its {key} is not a list of strings"));
    let Some(list) = value.get(key) else {
        return Ok(Vec::new());
    };
    let list = list.as_array().ok_or_else(bad)?;
    let texts = list.iter().map(|item| item.as_str().map(str::to_owned));
    texts.collect::<Option<_>>().ok_or_else(bad)
}

fn tree(text: &str) -> Result<(CstRootNode, CstObject), EditError> {
    let root = CstRootNode::parse(text, &ParseOptions::default())
        .map_err(|error| EditError::broken("JSON", error))?;
    let object = root
        .object_value()
        .ok_or_else(|| EditError::broken("JSON for Docker", "it is no object"))?;
    let same = object.properties().into_iter();
    let names = same.filter_map(|property| property.decoded_name());
    if names.filter(|name| name == KEY).count() > 1 {
        return Err(EditError::shape(format!("it has {KEY} twice")));
    }
    Ok((root, object))
}

/// Whether `existing` is any entry of the mirror.
pub(crate) fn is_same_mirror(existing: &str, mirror: &str) -> bool {
    is_entry_of(existing, mirror)
}

fn checked(text: String, expected: &Value) -> Result<String, EditError> {
    if serde_json::from_str::<Value>(&text).is_ok_and(|found| found == *expected) {
        Ok(text)
    } else {
        Err(EditError::shape(
            "it is written in a way that cannot be edited safely",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIRROR: &str = "http://127.0.0.1:7420";

    fn added(text: &str) -> String {
        add(Some(text), MIRROR, DockerEntries::Plain).unwrap()
    }

    #[test]
    fn foreign_settings_stay_byte_for_byte() {
        for (text, wanted) in [
            (
                "",
                "{\n  \"registry-mirrors\": [\"http://127.0.0.1:7420\"]\n}\n",
            ),
            (
                "{}",
                "{\n  \"registry-mirrors\": [\"http://127.0.0.1:7420\"]\n}",
            ),
            (
                "{\n    \"debug\":true,\n\n    \"log-opts\": { \"max-size\":  \"10m\" }\n}\n",
                "{\n    \"debug\":true,\n\n    \"log-opts\": { \"max-size\":  \"10m\" },\n    \"registry-mirrors\": [\"http://127.0.0.1:7420\"]\n}\n",
            ),
            (
                "{\"registry-mirrors\":[\"https://theirs.example\"],\"debug\":true}",
                "{\"registry-mirrors\":[\"http://127.0.0.1:7420\", \"https://theirs.example\"],\"debug\":true}",
            ),
            (
                "{\n\t\"registry-mirrors\": [\n\t\t\"https://theirs.example/\"\n\t]\n}\n",
                "{\n\t\"registry-mirrors\": [\n\t\t\"http://127.0.0.1:7420\",\n\t\t\"https://theirs.example/\"\n\t]\n}\n",
            ),
        ] {
            assert_eq!(added(text), wanted);
        }
    }

    #[test]
    fn adding_twice_changes_nothing() {
        for text in ["{}", "{ \"registry-mirrors\": [ \"https://a.example\" ] }"] {
            let once = added(text);
            assert_eq!(added(&once), once);
        }
        let theirs = "{\"registry-mirrors\": [\"https://a.example\", \"http://127.0.0.1:7420/\"]}";
        assert_eq!(added(theirs), theirs);
    }

    #[test]
    fn only_the_mirror_is_taken_out_again() {
        let text = added("{\n  \"debug\": true\n}\n");
        let edited = text.replace("true", "false");
        let left = strip(&edited, MIRROR).unwrap().unwrap();
        let left: Value = serde_json::from_str(&left).unwrap();
        assert_eq!(left, serde_json::json!({"debug": false}));
        let text = "{\"registry-mirrors\": [\"http://127.0.0.1:7420\", \"https://a.example\"]}";
        let left = strip(text, MIRROR).unwrap().unwrap();
        let left: Value = serde_json::from_str(&left).unwrap();
        assert_eq!(
            left,
            serde_json::json!({"registry-mirrors": ["https://a.example"]})
        );
        assert_eq!(strip(&added(""), MIRROR).unwrap(), None);
        assert_eq!(strip("{\"a\": 1}", MIRROR).unwrap().unwrap(), "{\"a\": 1}");
    }

    #[test]
    fn docker_hub_stays_in_the_list_unless_it_was_added_with_the_second_entry() {
        let theirs = format!("{{\"{KEY}\": [\"{HUB}\"]}}");
        let added = add(Some(&theirs), MIRROR, DockerEntries::First).unwrap();
        let left = strip(&added, MIRROR).unwrap().unwrap();
        assert_eq!(read(&left), read(&theirs));
    }

    #[test]
    fn missing_key_becomes_an_empty_mirror_list() {
        for (text, wanted) in [
            (None, Some("{\"registry-mirrors\":[]}\n")),
            (Some(" "), Some("{\"registry-mirrors\":[]}\n")),
            (
                Some("{\"debug\": true}"),
                Some("{\"debug\":true,\"registry-mirrors\":[]}\n"),
            ),
            (
                Some("{\"registry-mirrors\": [\"https://a.example\"]}"),
                None,
            ),
            (Some("{"), None),
        ] {
            assert_eq!(without_mirrors(text).as_deref(), wanted, "{text:?}");
        }
    }

    #[test]
    fn invalid_daemon_json_is_refused() {
        for text in [
            "{",
            "[]",
            "{\"registry-mirrors\": \"http://a\"}",
            "{\"registry-mirrors\": [1]}",
            "{\"registry-mirrors\": null}",
            "{\"registry-mirrors\": [], \"registry-mirrors\": []}",
            "{ // why\n \"debug\": true }",
            "{\"debug\": true,}",
            "\u{feff}{}",
        ] {
            assert!(
                add(Some(text), MIRROR, DockerEntries::First).is_err(),
                "{text}"
            );
        }
    }
}
