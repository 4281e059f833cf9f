//! Generates `docs/reference/settings.md` from the declarations of the settings: `./test generate`.

use std::fmt::Write as _;
use std::path::Path;

use darner_service_settings::config::{
    DeclaredSetting, KNOWN, Machine, ProcessCommand, SettingKind, Sources, declared, load,
};

const PAGE: &str = "../../docs/reference/settings.md";
const HEAD: &str = "# Settings

Generated from `service/settings/src/config`; do not edit.

The config file is TOML, passed with `--config`:

```toml
data_dir = \"/srv/darner\"

[store]
capacity = \"200 GiB\"

[[upstream]]
name = \"registry.example\"
url = \"https://registry.example\"
```

The variable `DARNER_STORE__CAPACITY` and the flag `--set store.capacity='200 GiB'` set the same key. Flags
override variables, which override the file. One file can serve all roles. With unknown keys, invalid values or unreadable
files, a process lists all errors and exits with status 2. `darner config check mirror --config FILE` only validates, and
prints the parsed values.

| type | written as |
|---|---|
| address | `\"127.0.0.1:7420\"`: IP address and port |
| boolean | `true` or `false` |
| list | `[\"a\", \"b\"]`; in variables and flags also `a,b` |
| number | `16` |
| path | `\"ca.pem\"`, relative to the config file that sets it; `\"~/ca.pem\"` in the home directory |
| rate | `\"50 MB/s\"`, `\"400 Mbit/s\"`, `\"1Gbps\"`, or bytes per second |
| size | `\"20 GiB\"`, `\"20Gi\"`, `\"1.5 TB\"`, or bytes |
| table | `{ zone = \"a\" }`; in variables and flags also `zone=a,rack=b` |
| text | `\"docker.io\"` |
| time | `\"30s\"`, `\"1h 30m\"`, `\"7d\"`; at most a year |

Flags, chart values, the console and the API use the same units. Ambiguous or implausible values cause a warning, and the
console and API refuse them: `100Mb/s` is bytes, `3M` is months, and a size of `20` is bytes.

Certificates and their keys are PEM. A *hex key* is the output of `openssl rand -hex 32`. An empty default means unset.
";
/// Begins the comment of a key that is accepted, but left out of the page.
const NO_EFFECT: &str = "Has no effect";
const COLUMNS: &str = "| key | type | default | meaning |\n|---|---|---|---|\n";

/// The header of the section that `setting` begins; `None` for a key.
fn header(setting: &DeclaredSetting) -> Option<String> {
    match setting.kind {
        SettingKind::Section => Some(format!("[{}]", setting.name)),
        SettingKind::SectionList => Some(format!("[[{}]]", setting.name)),
        _ => None,
    }
}

fn page() -> String {
    let mut page = format!("{HEAD}\n## Outside any section\n\n{COLUMNS}");
    for setting in declared() {
        let DeclaredSetting {
            name,
            kind,
            default,
            description,
        } = &setting;
        if description.starts_with(NO_EFFECT) {
            continue;
        }
        let Some(header) = header(&setting) else {
            assert!(!description.is_empty(), "{name} has no comment");
            let kind = format!("{kind:?}").to_lowercase();
            let _ = writeln!(page, "| `{name}` | {kind} | {default} | {description} |");
            continue;
        };
        let mut intro = format!("\n## `{header}`\n\n{description}");
        if *name == "upstream" {
            let known = KNOWN.map(|(name, _)| format!("`{name}`")).join(", ");
            intro += &format!(" Built in: {known}, and those of ECR, Artifact Registry and ACR.");
        }
        let _ = write!(page, "{}\n\n{COLUMNS}", intro.trim_end());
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
    // The current section's header and its required keys.
    let mut section = String::new();
    for setting in declared() {
        if let Some(header) = header(&setting) {
            section = match header.as_str() {
                "[[upstream]]" => "[[upstream]]\nname = \"*.registry.example\"\n".to_owned(),
                "[[route]]" => "[[route]]\nhost = \"*\"\nto = \"swarm\"\n".to_owned(),
                "[[pin]]" => "[[pin]]\nname = \"base\"\nimages = [\"debian\"]\n".to_owned(),
                "[oidc]" => "[oidc]\nissuer = \"https://id.example\"\nclient_id = \"darner\"\n\
                         public_url = \"https://darner.example\"\n"
                    .to_owned(),
                title => format!("{title}\n"),
            };
        } else if let ["", value, ..] = setting.default.split('`').collect::<Vec<_>>()[..] {
            let text = format!("{section}{} = {value}\n", setting.name);
            assert_eq!(manager_with(&text), manager_with(&section), "{text}");
            checked += 1;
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
