//! `registries.yaml` of k3s and RKE2: adds the mirror as the endpoint of single registries, or of
//! every registry.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use saphyr::{LoadableYamlNode as _, MarkedYaml, Yaml};
use serde_json::{Map, Value, json};

use super::{BEGIN, EditError, block, insert_line, without_blocks};

/// Stands for all registries without an entry of their own.
pub(crate) const EVERY: &str = "*";
/// The section with the endpoints of registries.
const MIRRORS: &str = "mirrors";
/// The section with credentials and TLS settings of hosts.
const CONFIGS: &str = "configs";
const OUR_KEYS: [&str; 5] = [MIRRORS, CONFIGS, "endpoint", "tls", "ca_file"];
const INDENT: &str = "  ";

/// The endpoints of each registry, in order.
pub(crate) type RegistryEndpoints = BTreeMap<String, Vec<String>>;

/// Adds the endpoints of `registries`. With TLS, `ca` is the file with the certificate authority of
/// `mirror`.
pub(crate) fn add(
    text: &str,
    registries: &RegistryEndpoints,
    mirror: &str,
    ca: Option<&Path>,
) -> Result<String, EditError> {
    let entries = registries.iter();
    let entries = entries.map(|(name, urls)| (name.clone(), entry("endpoint", json!(urls))));
    let mut edited = put(text, MIRRORS, entries)?;
    if let Some(ca) = ca {
        let host = mirror.trim_start_matches("https://").to_owned();
        let trusted = json!({ "ca_file": ca.display().to_string() });
        edited = put(&edited, CONFIGS, [(host, entry("tls", trusted))])?;
    }
    check(&edited, text, registries, mirror, ca)?;
    Ok(edited)
}

/// Adds the settings for each name to the mapping `section`. An entry that exists must be empty.
fn put(
    text: &str,
    section: &str,
    entries: impl IntoIterator<Item = (String, Map<String, Value>)>,
) -> Result<String, EditError> {
    let document = parse(text)?;
    let top = document.as_ref();
    if top.is_some_and(|top| !top.data.is_mapping() && !top.data.is_null()) {
        return Err(EditError::shape("it is not a mapping"));
    }
    let existing = top.and_then(|top| top.data.as_mapping_get(section));
    let (mut empty, mut new) = (Vec::new(), Map::new());
    for (name, settings) in entries {
        match existing.and_then(|existing| existing.data.as_mapping_get(&name)) {
            None => {
                new.insert(name, settings.into());
            }
            Some(value) if !is_bare(value) => {
                let settings = entry(&name, settings.into());
                return Err(EditError::shape(format!(
                    "it has an entry for {name:?} in {section} already; add this to it by hand, before \
                     what is there:\n{}",
                    lines(&settings)
                )));
            }
            Some(_) => empty.push((name, settings)),
        }
    }
    let mut edited = text.to_owned();
    if !new.is_empty() {
        edited = insert(&edited, &[section], new)?;
    }
    for (name, settings) in empty {
        edited = insert(&edited, &[section, &name], settings)?;
    }
    Ok(edited)
}

/// Whether an entry has no settings.
fn is_bare(entry: &MarkedYaml<'_>) -> bool {
    let settings = entry.data.as_mapping();
    settings.map_or(entry.data.is_null(), |settings| settings.is_empty())
}

/// Adds `entries` to the mapping at `path`, which is created if it is missing.
fn insert(text: &str, path: &[&str], mut entries: Map<String, Value>) -> Result<String, EditError> {
    let document = parse(text)?;
    let (mut header, mut node) = (None, document.as_ref());
    for (depth, name) in path.iter().enumerate() {
        let mapping = node.and_then(|node| node.data.as_mapping());
        let mut existing = mapping.into_iter().flatten();
        let Some((key, value)) = existing.find(|(key, _)| key.data.as_str() == Some(name)) else {
            for name in path[depth..].iter().rev() {
                entries = entry(name, entries.into());
            }
            break;
        };
        (header, node) = (Some(key.span.start), Some(value));
    }
    if let Some(null) = node.and_then(|node| written_null(text, node)) {
        return insert(
            &format!("{}{{}}{}", &text[..null.start], &text[null.end..]),
            path,
            entries,
        );
    }
    let mapping = node.filter(|node| node.data.is_mapping());
    let edited = match mapping.and_then(|mapping| after_brace(text, mapping.span.start.index())) {
        Some(at) => {
            let (before, after) = text.split_at(at);
            let line = before.lines().next_back().unwrap_or_default();
            let indent = line.len() - line.trim_start().len();
            let indent = " ".repeat(indent) + INDENT;
            let ours = block(&indent, &items(&entries));
            format!("{before}\n{ours}{indent}{after}")
        }
        None => {
            let first = mapping.and_then(|mapping| mapping.data.as_mapping()?.keys().next());
            let first = first.map(|first| first.span.start);
            let is_null = node.is_none_or(|node| node.data.is_null());
            let (line, indent) = match (header, first) {
                (None, first) => (text.lines().count(), first.map_or(0, |first| first.col())),
                (Some(header), Some(first)) if first.line() > header.line() => {
                    (header.line(), first.col())
                }
                (Some(header), None) if is_null => (header.line(), header.col() + INDENT.len()),
                _ => return Err(unsafe_to_edit()),
            };
            insert_line(text, line, &block(&" ".repeat(indent), &lines(&entries)))
        }
    };
    parse(&edited).map_err(|_| unsafe_to_edit())?;
    Ok(edited)
}

/// The byte after the opening brace at `character`, if the mapping there is written in JSON style.
fn after_brace(text: &str, character: usize) -> Option<usize> {
    let at = byte(text, character);
    text[at..].starts_with('{').then_some(at + 1)
}

/// Where `null` or `~` is written in place of a mapping.
fn written_null(text: &str, node: &MarkedYaml<'_>) -> Option<Range<usize>> {
    let [start, end] = [node.span.start, node.span.end].map(|at| byte(text, at.index()));
    let is_written = node.data.is_null() && !text.get(start..end)?.trim().is_empty();
    is_written.then_some(start..end)
}

/// The byte offset of a character, counted from zero.
fn byte(text: &str, character: usize) -> usize {
    let node = text.char_indices().nth(character);
    node.map_or(text.len(), |(at, _)| at)
}

fn entry(name: &str, value: Value) -> Map<String, Value> {
    Map::from_iter([(name.to_owned(), value)])
}

/// JSON style, one entry on each line.
fn items(entries: &Map<String, Value>) -> String {
    let items = entries.iter();
    let items = items.map(|(name, value)| format!("{}: {value},\n", Value::from(name.as_str())));
    items.collect()
}

/// YAML block style.
fn lines(entries: &Map<String, Value>) -> String {
    let mut text = String::new();
    for (name, value) in entries {
        // A host named `on` would be read as a truth value without quotes.
        let name = if OUR_KEYS.contains(&name.as_str()) {
            name.clone()
        } else {
            Value::from(name.as_str()).to_string()
        };
        let inner = match value {
            Value::Object(inner) => lines(inner),
            Value::Array(values) => values.iter().map(|value| format!("- {value}\n")).collect(),
            value => {
                text.push_str(&format!("{name}: {value}\n"));
                continue;
            }
        };
        text.push_str(&format!("{name}:\n"));
        text.extend(inner.lines().map(|line| format!("{INDENT}{line}\n")));
    }
    text
}

/// Removes what [`add`] added; `None` if nothing else is left.
pub(crate) fn strip(text: &str) -> Result<Option<String>, EditError> {
    let left = without_blocks(text);
    parse(&left)?;
    Ok((!left.trim().is_empty() || !text.contains(BEGIN)).then_some(left))
}

pub(crate) fn registries(text: &str) -> Result<Vec<String>, EditError> {
    names(text, MIRRORS, |_| true)
}

/// The registries whose entries are empty.
pub(crate) fn bare(text: &str) -> Result<Vec<String>, EditError> {
    names(text, MIRRORS, is_bare)
}

/// The registries whose entries rewrite the names of images.
pub(crate) fn rewritten(text: &str) -> Result<Vec<String>, EditError> {
    names(text, MIRRORS, |entry| {
        entry.data.as_mapping_get("rewrite").is_some()
    })
}

/// The hosts with credentials.
pub(crate) fn with_credentials(text: &str) -> Result<Vec<String>, EditError> {
    names(text, CONFIGS, |settings| {
        settings
            .data
            .as_mapping_get("auth")
            .is_some_and(|auth| !auth.data.is_null())
    })
}

/// The registries with credentials or TLS settings. k3s writes hosts.toml files for them, which
/// take precedence over the one for every registry.
pub(crate) fn configured(text: &str) -> Result<Vec<String>, EditError> {
    names(text, CONFIGS, |settings| {
        let mut kinds = ["auth", "tls"].iter();
        kinds.any(|kind| {
            settings
                .data
                .as_mapping_get(kind)
                .is_some_and(|existing| !existing.data.is_null())
        })
    })
}

/// The names in `section` whose settings fulfil `predicate`.
fn names(
    text: &str,
    section: &str,
    predicate: impl Fn(&MarkedYaml<'_>) -> bool,
) -> Result<Vec<String>, EditError> {
    let document = parse(text)?;
    let section = document
        .as_ref()
        .and_then(|top| top.data.as_mapping_get(section)?.data.as_mapping());
    let entries = section.into_iter().flatten();
    let names = entries.filter(|(_, settings)| predicate(settings));
    Ok(names
        .filter_map(|(name, _)| name.data.as_str().map(str::to_owned))
        .collect())
}

/// The registry's endpoints, in order.
pub(crate) fn endpoints(text: &str, registry: &str) -> Result<Vec<String>, EditError> {
    let document = parse(text)?;
    let list = document.as_ref().and_then(|top| {
        let mirrors = top.data.as_mapping_get("mirrors")?;
        let of = mirrors.data.as_mapping_get(registry)?;
        of.data.as_mapping_get("endpoint")?.data.as_vec()
    });
    let texts = list.into_iter().flatten();
    Ok(texts
        .filter_map(|item| item.data.as_str().map(str::to_owned))
        .collect())
}

/// Whether the text names `ca` as the mirror's certificate authority.
fn trusts(text: &str, mirror: &str, ca: &Path) -> bool {
    let named = |text| {
        let document = parse(text).ok()??;
        let host = mirror.trim_start_matches("https://");
        let configs = document.data.as_mapping_get("configs")?;
        let tls = configs.data.as_mapping_get(host)?;
        let tls = tls.data.as_mapping_get("tls")?;
        let file = tls.data.as_mapping_get("ca_file")?;
        file.data.as_str().map(PathBuf::from)
    };
    named(text).is_some_and(|named| named == ca)
}

/// Whether a setting is present and not `false`. False if the text cannot be parsed.
pub(crate) fn has(text: &str, key: &str) -> bool {
    let document = parse(text).ok().flatten();
    let value = document
        .as_ref()
        .and_then(|top| top.data.as_mapping_get(key));
    value.is_some_and(|value| !value.data.is_null() && value.data.as_bool() != Some(false))
}

/// The value of a setting, if it is text.
pub(crate) fn text_of(text: &str, key: &str) -> Option<String> {
    let document = parse(text).ok()??;
    Some(document.data.as_mapping_get(key)?.data.as_str()?.to_owned())
}

fn parse(text: &str) -> Result<Option<MarkedYaml<'_>>, EditError> {
    let documents =
        MarkedYaml::load_from_str(text).map_err(|error| EditError::broken("YAML", error))?;
    if documents.len() > 1 {
        return Err(EditError::shape("it has several documents"));
    }
    Ok(documents.into_iter().next())
}

/// Checks that the edited text has all of the old settings and the new ones, and that removing the
/// marked blocks restores the old settings.
fn check(
    edited: &str,
    text: &str,
    registries: &RegistryEndpoints,
    mirror: &str,
    ca: Option<&Path>,
) -> Result<(), EditError> {
    let plain = |text: &str| Yaml::load_from_str(text).map_err(|_| unsafe_to_edit());
    let added = registries.iter().all(|(registry, urls)| {
        endpoints(edited, registry).is_ok_and(|existing| existing == *urls)
    });
    let trusted = ca.is_none_or(|ca| trusts(edited, mirror, ca));
    let (before, after) = (plain(text)?, plain(edited)?);
    let include = |all: &[Yaml<'_>], others: &[Yaml<'_>]| {
        let mut pairs = all.iter().zip(others);
        pairs.all(|(document, other)| includes(document, other))
    };
    let left = plain(&without_blocks(edited))?;
    let is_undone = include(&left, &before) && include(&before, &left);
    if added && trusted && include(&after, &before) && is_undone {
        Ok(())
    } else {
        Err(unsafe_to_edit())
    }
}

/// Whether `document` has all settings of `other`. Empty mappings do not count.
fn includes(document: &Yaml<'_>, other: &Yaml<'_>) -> bool {
    match (document.as_mapping(), other.as_mapping()) {
        (_, Some(other)) if other.is_empty() => true,
        (Some(document), Some(other)) => other.iter().all(|(key, value)| {
            let existing = document.get(key);
            existing.is_some_and(|existing| includes(existing, value))
        }),
        _ => other.is_null() || document == other,
    }
}

fn unsafe_to_edit() -> EditError {
    EditError::shape("it is written in a way that cannot be edited safely")
}

/// `url` as the only endpoint of each of `registries`.
#[cfg(test)]
pub(crate) fn only(url: &str, registries: &[&str]) -> RegistryEndpoints {
    let entry = |name: &&str| ((*name).to_owned(), vec![url.to_owned()]);
    registries.iter().map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIRROR: &str = "http://127.0.0.1:7420";

    fn every(text: &str) -> Result<String, EditError> {
        add(text, &only(MIRROR, &[EVERY]), MIRROR, None)
    }

    #[test]
    fn the_mirror_is_added_and_taken_out_again() {
        for text in [
            "# credentials\nconfigs:\n  a.example:\n    auth: {username: u}   # theirs\n",
            "mirrors:\n    docker.io:   # theirs\n        endpoint:\n            - https://a.example\nconfigs: {}\n",
            "---\nconfigs:\n  a.example: {}\nmirrors:\n  \"a.example\":\n    endpoint: [ \"https://b.example\" ]\n",
            "mirrors:\n",
            "mirrors:\n# a note\n  docker.io:\n    endpoint:\n      - https://a.example\n",
        ] {
            let added = every(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(endpoints(&added, EVERY).unwrap(), [MIRROR]);
            assert_eq!(strip(&added).unwrap().unwrap(), text);
            for line in text.lines() {
                assert!(
                    added.lines().any(|existing| existing == line),
                    "{line} of {added}"
                );
            }
        }
    }

    #[test]
    fn an_authority_is_trusted_for_the_mirror_alone() {
        let secured = "https://127.0.0.1:7420";
        let ca = Path::new("/etc/rancher/k3s/darner-ca.crt");
        for text in [
            "",
            "configs:\n",
            "mirrors:\n  a.example:\n    endpoint: [ \"https://b.example\" ]\n",
            "# theirs\nconfigs:\n    a.example:\n        auth: {username: u}\nother: 1\n",
        ] {
            let every = only(secured, &[EVERY]);
            let added = add(text, &every, secured, Some(ca));
            let added = added.unwrap_or_else(|error| panic!("{text}: {error}"));
            assert!(trusts(&added, secured, ca), "{added}");
            assert!(!trusts(&added, "https://127.0.0.1:1", ca), "{added}");
            assert_eq!(endpoints(&added, EVERY).unwrap(), [secured]);
            assert_eq!(strip(&added).unwrap().unwrap_or_default(), text);
        }
        let taken = "configs:\n  \"127.0.0.1:7420\":\n    tls: {}\n";
        assert!(add(taken, &only(secured, &[EVERY]), secured, Some(ca)).is_err());
    }

    #[test]
    fn a_new_file_and_several_registries() {
        let two = only(MIRROR, &["docker.io", "ghcr.io"]);
        for text in ["", "# only a note\n", "configs: {a: {}}"] {
            let added = add(text, &two, MIRROR, None).unwrap();
            for registry in two.keys() {
                assert_eq!(endpoints(&added, registry).unwrap(), [MIRROR], "{added}");
            }
        }
        assert_eq!(strip(&every("").unwrap()).unwrap(), None);
    }

    #[test]
    fn generated_yaml_keeps_its_format() {
        let quoted = "\"configs\":\n  \"a.example\":\n    \"auth\":\n      \"username\": \"u\"\n\
            \"mirrors\":\n  \"docker.io\":\n    \"endpoint\":\n    - \"https://a.example\"\n";
        let one_line =
            r#"{"configs":{"é":{}},"mirrors":{"docker.io":{"endpoint":["https://a.example"]}}}"#;
        for text in [
            quoted,
            one_line,
            r#"{"configs":{"a.example":{"tls":{"ca_file":"/a"}}}}"#,
            "{\n  \"mirrors\": {\n    \"docker.io\": {}\n  }\n}\n",
            "mirrors: {docker.io: {endpoint: [a]}}\nconfigs: {}\n",
            "{mirrors: {}}",
            "{}",
            // An empty entry, as for the registry mirror within k3s.
            "mirrors:\n  \"*\":\n  docker.io:\n",
            "mirrors:\n    '*': # every one\n",
            "mirrors:\n  \"*\": {}\n",
            r#"{"mirrors":{"*":{}}}"#,
            "\"mirrors\":\n  \"*\": null\n  \"docker.io\": null\n",
            "mirrors: ~ # none\n",
            r#"{"mirrors":{"*":null},"configs":null}"#,
        ] {
            let added = every(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(endpoints(&added, EVERY).unwrap(), [MIRROR], "{added}");
            let words = |text: &str| text.split_whitespace().collect::<String>();
            let ours = added.find(BEGIN).unwrap();
            let before = words(&added[..ours]);
            let theirs = before + &words(&without_blocks(&added[ours..]));
            let nothing = |text: &str| text.replace("null", "{}").replace('~', "{}");
            assert_eq!(nothing(&theirs), nothing(&words(text)), "{added}");
        }
    }

    #[test]
    fn a_registry_with_credentials_or_tls_settings_is_configured() {
        let text = "configs:\n  a.example: {auth: {username: u}}\n  b.example: {tls: {ca_file: /b}}\n  \
            c.example: {}\n  d.example:\n  e.example: {auth: , tls: null}\n";
        assert_eq!(configured(text).unwrap(), ["a.example", "b.example"]);
        let mirrors = "mirrors:\n  a:\n  b: {}\n  c: {endpoint: [x]}\n  d: {rewrite: {x: y}}\n";
        assert_eq!(bare(mirrors).unwrap(), ["a", "b"]);
        assert!(configured("").unwrap().is_empty());
    }

    #[test]
    fn yaml_that_is_unsafe_to_edit_is_refused() {
        for text in [
            "mirrors:\n  \"*\":\n    endpoint: [a]\n",
            "mirrors:\n  \"*\":\n    rewrite: {a: b}\n",
            "- a\n",
            "mirrors: [a]\n",
            "a: b\n---\nc: d\n",
            "a: [\n",
        ] {
            assert!(every(text).is_err(), "{text}: {:?}", every(text));
        }
    }
}
