//! Generates `docs/reference/settings.md` from the types and doc comments in `service/src/settings.rs`:
//! `./test generate`.
//!
//! The tests compare the committed page with them, and its keys and defaults with what `load` accepts.
//! A comment ends with `Default: ...`, where there is a default. If that begins with a value as TOML has
//! it, in backticks, it must be the one that a manager started by root really uses.

use std::fmt::Write as _;
use std::path::Path;

use darner_service::config::{Flag, KNOWN, Machine, ProcessCommand, Sources, load};

const SETTINGS: &str = include_str!("../src/settings.rs");
const PAGE: &str = "../docs/reference/settings.md";
/// The error message for an unknown key.
const UNKNOWN: &str = "no such setting";
const HEAD: &str = "# Settings

Generated from `service/src/settings.rs`; do not edit.

Settings are a TOML file, given with `--config`:

```toml
data_dir = \"/srv/darner\"

[store]
capacity = \"200 GiB\"

[[upstream]]
name = \"registry.example\"
url = \"https://registry.example\"
```

The variable `DARNER_STORE__CAPACITY` and the flag `--set store.capacity='200 GiB'` set the same key. Flags
override variables, and variables override the file. One file can serve all roles. A process with an unknown
key, a wrong value or an unreadable file does not start: it names all faults and exits with status 2.
`darner config check mirror --config FILE` finds the faults without starting the mirror, and prints each given
setting as it was understood.

| type | written as |
|---|---|
| address | `\"127.0.0.1:7420\"`: IP address and port |
| boolean | `true` or `false` |
| list | `[\"a\", \"b\"]`; in variables and flags also `a,b` |
| number | `16` |
| path | `\"ca.pem\"`, in a file relative to that file; `\"~/ca.pem\"` in the home directory |
| rate | `\"50 MB/s\"`, `\"400 Mbit/s\"`, `\"1Gbps\"`, or a number of bytes per second |
| size | `\"20 GiB\"`, `\"20Gi\"`, `\"1.5 TB\"`, or a number of bytes |
| table | `{ zone = \"a\" }`; in variables and flags also `zone=a,rack=b` |
| text | `\"docker.io\"` |
| time | `\"30s\"`, `\"1h 30m\"`, `\"7d\"` |

Rates, sizes and times are written alike in flags, chart values, the console and requests to the API. An ambiguous or
absurd one gets a warning that says how it was read: `100Mb/s` is bytes, `3M` is months, and a size of `20` is bytes. The
console and the API refuse such a text.
";

/// Structs whose fields are keys of the section before them: all of them are set, or none.
const GROUPS: [&str; 3] = ["Credentials", "IdentityFiles", "ProxyAuthority"];

struct Key {
    name: String,
    /// As in the first table of the page.
    kind: &'static str,
    default: String,
    meaning: String,
}

struct Section {
    /// As in `[[upstream]]`; empty for keys outside any.
    title: String,
    /// The section's comment after the title.
    about: String,
    keys: Vec<Key>,
}

impl Key {
    /// The key for a field of the type `rust`, with the doc comment `doc`.
    fn new(name: String, rust: &str, doc: &str, in_group: bool) -> Self {
        let (meaning, default) = match doc.rsplit_once("Default: ") {
            Some((meaning, default)) => (meaning.trim_end(), default.trim_end_matches('.')),
            None if in_group || is_optional(rust) => (doc, "none"),
            None => (doc, "required"),
        };
        Self {
            name,
            kind: kind(rust),
            default: default.to_owned(),
            meaning: meaning.to_owned(),
        }
    }

    /// The default, if the page has it as TOML.
    fn value(&self) -> Option<&str> {
        let (value, _) = self.default.strip_prefix('`')?.split_once('`')?;
        Some(value)
    }
}

fn is_optional(rust: &str) -> bool {
    let optional = ["Option<", "Vec<", "BTreeMap<"];
    optional.iter().any(|start| rust.starts_with(start))
}

/// The name that the page has for a type of Rust.
fn kind(rust: &str) -> &'static str {
    let inner = rust.strip_prefix("Option<");
    let inner = inner.and_then(|rest| rest.strip_suffix('>'));
    match inner.unwrap_or(rust) {
        "SocketAddr" => "address",
        "bool" | "CloudVariables" => "boolean",
        "u32" | "usize" => "number",
        "PathBuf" | "Secret" => "path",
        "u64" => "size",
        "BytesPerSecond" => "rate",
        "Duration" => "time",
        "String" | "HostId" | "RegistryName" | "RegistryPattern" | "RouteHost" | "RouteTo"
        | "Role" | "LogFormat" | "KubernetesAccount" => "text",
        list if list.starts_with("Vec<") => "list",
        table if table.starts_with("BTreeMap<") => "table",
        other => panic!("the page has no name for the type {other}"),
    }
}

impl Section {
    fn new(title: &str, about: &str) -> Self {
        Self {
            title: title.to_owned(),
            about: capitalised(about),
            keys: Vec::new(),
        }
    }

    fn path(&self, key: &Key) -> String {
        let section = self.title.trim_matches(['[', ']']);
        if section.is_empty() {
            key.name.clone()
        } else {
            format!("{section}.{}", key.name)
        }
    }
}

/// The structs that stand for sections, in order, with the keys of [`GROUPS`] among their own.
fn sections() -> Vec<Section> {
    let mut sections = vec![Section::new("", "")];
    let (mut comment, mut reading, mut in_group) = (Vec::new(), false, false);
    for line in SETTINGS.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            comment.push(text.trim().to_owned());
            continue;
        }
        if line.starts_with("#[") {
            continue;
        }
        let doc = std::mem::take(&mut comment).join(" ");
        if let Some(rest) = line.strip_prefix("pub struct ") {
            let name = rest.trim_end_matches(" {");
            let title = doc.strip_prefix('`').and_then(|rest| rest.split_once('`'));
            in_group = GROUPS.contains(&name);
            reading = in_group || name == "Settings" || title.is_some();
            if let Some((title, about)) = title {
                sections.push(Section::new(title, about.trim_start_matches(": ")));
            }
        } else if let Some(field) = line.strip_prefix("pub ").filter(|_| reading) {
            let Some((name, kind)) = field.trim_end_matches(',').split_once(": ") else {
                continue;
            };
            let is_section = sections.len() == 1 && name != "data_dir";
            let is_group = GROUPS
                .iter()
                .any(|group| kind == format!("Option<{group}>"));
            if !is_section && !is_group {
                let name = match kind {
                    "Option<Secret>" => format!("{name}_file"),
                    _ => name.to_owned(),
                };
                let last = sections.last_mut().expect("there is one");
                // `[identity] ca` is of use without the other files too, so it is a field of its own as well.
                if last.keys.iter().all(|key| key.name != name) {
                    last.keys.push(Key::new(name, kind, &doc, in_group));
                }
            }
        } else if line == "}" {
            reading = false;
        }
    }
    sections
}

/// Capitalises a sentence that began in the middle of a comment.
fn capitalised(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(letters).collect()
}

fn page() -> String {
    let mut page = HEAD.to_owned();
    for section in sections() {
        if section.title.is_empty() {
            page.push_str("\n## Outside any section\n\n");
        } else {
            let _ = write!(page, "\n## `{}`\n\n", section.title);
        }
        let mut about = section.about;
        if section.title == "[[upstream]]" {
            let known: Vec<_> = KNOWN.iter().map(|(name, _)| format!("`{name}`")).collect();
            let _ = write!(
                about,
                " Built in: {}, and those of ECR, Artifact Registry and ACR.",
                known.join(", ")
            );
        }
        if !about.is_empty() {
            let _ = write!(page, "{about}\n\n");
        }
        page.push_str("| key | type | default | meaning |\n|---|---|---|---|\n");
        for key in &section.keys {
            let Key {
                name,
                kind,
                default,
                meaning,
            } = key;
            let _ = writeln!(page, "| `{name}` | {kind} | {default} | {meaning} |");
        }
    }
    page
}

#[test]
fn the_page_matches_the_comments() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(PAGE);
    let page = page();
    if std::env::var_os("DARNER_WRITE_REFERENCE").is_some() {
        std::fs::write(&path, &page).expect("written");
    }
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        committed == page,
        "{PAGE} is out of date: run ./test generate"
    );
}

fn machine() -> Machine {
    Machine {
        host_name: Some("here".to_owned()),
        root: true,
    }
}

/// The faults for `path = 1979-05-27`. No setting takes a date, so a known key gets a fault about its value.
fn faults_of(path: &str) -> String {
    let sources = Sources {
        flags: vec![Flag::set(&format!("{path}=1979-05-27"))],
        machine: machine(),
        ..Sources::default()
    };
    match load(ProcessCommand::Up, &sources) {
        Ok(_) => String::new(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn every_key_on_the_page_is_one_that_is_read() {
    assert!(faults_of("registry.nonsense").contains(UNKNOWN));
    for section in sections() {
        assert!(!section.keys.is_empty(), "{} has no keys", section.title);
        if section.title.starts_with("[[") {
            continue;
        }
        for key in &section.keys {
            let path = section.path(key);
            let faults = faults_of(&path);
            assert!(!faults.contains(UNKNOWN), "{path}: {faults}");
        }
    }
}

#[test]
fn every_key_of_an_upstream_is_read() {
    every_key_of_a_list_is_read("[[upstream]]");
}

#[test]
fn every_key_of_a_route_is_read() {
    every_key_of_a_list_is_read("[[route]]");
}

#[test]
fn every_key_of_a_pin_is_read() {
    every_key_of_a_list_is_read("[[pin]]");
}

fn every_key_of_a_list_is_read(title: &str) {
    let sections = sections();
    let list = sections.iter().find(|section| section.title == title);
    let keys = &list.expect("documented").keys;
    assert!(keys.len() > 5);
    let table: Vec<_> = keys
        .iter()
        .map(|key| format!("{} = 1979-05-27", key.name))
        .collect();
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("darner.toml");
    std::fs::write(&file, format!("{title}\n{}\n", table.join("\n"))).expect("written");
    let sources = Sources {
        file: Some(file),
        ..Sources::default()
    };
    let faults = load(ProcessCommand::Up, &sources)
        .expect_err("dates")
        .to_string();
    assert!(!faults.contains(UNKNOWN), "{faults}");
}

/// The settings that a manager started by root loads from this file.
fn manager_with(text: &str) -> String {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("darner.toml");
    std::fs::write(&file, text).expect("written");
    let sources = Sources {
        file: Some(file),
        machine: machine(),
        ..Sources::default()
    };
    let settings = load(ProcessCommand::Manager, &sources);
    format!(
        "{:#?}",
        settings.unwrap_or_else(|error| panic!("{text}{error}"))
    )
}

#[test]
fn defaults_on_the_page_are_those_that_are_used() {
    let mut checked = 0;
    for section in sections() {
        // The section's header and its required keys.
        let header = match section.title.as_str() {
            "" => String::new(),
            "[[upstream]]" => "[[upstream]]\nname = \"*.registry.example\"\n".to_owned(),
            "[[route]]" => "[[route]]\nhost = \"*\"\nto = \"swarm\"\n".to_owned(),
            "[[pin]]" => "[[pin]]\nname = \"base\"\nimages = [\"debian\"]\n".to_owned(),
            "[oidc]" => "[oidc]\nissuer = \"https://id.example\"\nclient_id = \"darner\"\n\
                         public_url = \"https://darner.example\"\n"
                .to_owned(),
            title => format!("{title}\n"),
        };
        let unset = manager_with(&header);
        for key in &section.keys {
            if let Some(value) = key.value() {
                let set = manager_with(&format!("{header}{} = {value}\n", key.name));
                assert_eq!(set, unset, "{}", section.path(key));
                checked += 1;
            }
        }
    }
    assert!(checked > 30, "{checked}");
}

#[test]
fn the_example_on_the_page_loads() {
    let (_, example) = HEAD.split_once("```toml\n").expect("an example");
    let (example, _) = example.split_once("```").expect("its end");
    manager_with(example);
}
