//! Random files like those of hosts. Their lines must stay as they are.

use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::Value;

use super::json::DockerEntries;
use super::{hosts, json, toml, yaml};

const MIRROR: &str = "http://127.0.0.1:7420";

/// Whether `edited` has all lines of `text` in the same order.
fn keeps_lines(text: &str, edited: &str) -> bool {
    let mut lines = edited.lines();
    text.lines().all(|line| lines.any(|there| there == line))
}

/// Blanks and comments between settings.
fn filler() -> impl Strategy<Value = String> {
    let line = prop_oneof![
        Just(String::new()),
        Just("   ".to_owned()),
        "# [a-z =\\[\\]\"{}:]{0,20}",
        "  # [a-z]{0,8}",
    ];
    vec(line, 0..3).prop_map(|lines| lines.iter().map(|line| format!("{line}\n")).collect())
}

fn spaces() -> impl Strategy<Value = String> {
    "[ \\t\\n]{0,3}"
}

/// A JSON object of Docker's settings, in any layout.
fn daemon() -> impl Strategy<Value = String> {
    let member = prop_oneof![
        "[a-z]{1,6}".prop_map(|name| format!("\"x-{name}\"")),
        Just("\"\\\"odd, {name}\"".to_owned()),
    ];
    let value = prop_oneof![
        Just("true".to_owned()),
        Just("{\"a\": [1,  2]}".to_owned()),
        Just("\"text, with } and ]\"".to_owned()),
        Just("[ ]".to_owned()),
    ];
    let ours = prop_oneof![
        Just(None),
        Just(Some("[]".to_owned())),
        Just(Some("[ \"https://a.example\" ]".to_owned())),
        Just(Some(
            "[\n  \"https://a.example\",\n  \"https://b.example/\"\n]".to_owned()
        )),
    ];
    (
        vec((member, value, spaces()), 0..5),
        ours,
        spaces(),
        0..5usize,
    )
        .prop_map(|(members, ours, gap, at)| {
            let mut parts: Vec<String> = Vec::new();
            for (number, (name, value, gap)) in members.into_iter().enumerate() {
                // Names must be unique.
                let name = name.replacen('"', &format!("\"{number}"), 1);
                parts.push(format!("{gap}{name}{gap}:{gap}{value}"));
            }
            if let Some(list) = ours {
                let at = at.min(parts.len());
                parts.insert(at, format!("{gap}\"registry-mirrors\":{gap}{list}"));
            }
            format!("{gap}{{{}{gap}}}{gap}", parts.join(","))
        })
}

/// containerd's configuration of any version, with or without the key.
fn config() -> impl Strategy<Value = String> {
    let plugin = prop_oneof![
        Just((2, "io.containerd.grpc.v1.cri")),
        Just((3, "io.containerd.cri.v1.images")),
    ];
    let section = prop_oneof![
        Just(""),
        Just("[{plugin}]\n  snapshotter = \"overlayfs\" # theirs\n"),
        Just("[{plugin}.registry]\n  config_path = \"\"   # empty\n"),
        Just("[{plugin}.registry.configs.\"a.example\".tls]\n  ca_file = '/a' \n"),
    ];
    let other = prop_oneof![
        Just("[debug]\n  level = \"info\"\n"),
        Just("[plugins.\"io.containerd.gc.v1.scheduler\"]\n\tstartup_delay = \"1s\"\n"),
        Just(""),
    ];
    (plugin, section, other, vec(filler(), 4)).prop_map(
        |((version, plugin), section, other, gaps)| {
            let section = section.replace("{plugin}", &format!("plugins.\"{plugin}\""));
            format!(
                "{}version = {version}\n{}{other}{}{section}{}",
                gaps[0], gaps[1], gaps[2], gaps[3]
            )
        },
    )
}

/// The table in which a text from [`config`] has the key.
fn registry_of(text: &str) -> [&'static str; 3] {
    let plugin = if text.contains("version = 2") {
        "io.containerd.grpc.v1.cri"
    } else {
        "io.containerd.cri.v1.images"
    };
    ["plugins", plugin, "registry"]
}

fn host_file() -> impl Strategy<Value = String> {
    let server = prop_oneof![Just(""), Just("server = \"https://a.example\" # kept\n")];
    let host = ("[a-z]{1,5}", filler()).prop_map(|(name, gap)| {
        format!("{gap}[host.\"https://{name}.example\"]\n  capabilities = [\"pull\"]\n")
    });
    (filler(), server, vec(host, 0..4)).prop_filter_map("a host twice", |(gap, server, hosts)| {
        let mut names: Vec<_> = hosts
            .iter()
            .filter_map(|host| host.split('"').rev().nth(3))
            .collect();
        names.sort_unstable();
        let before = names.len();
        names.dedup();
        (names.len() == before).then(|| format!("{gap}{server}{}", hosts.concat()))
    })
}

fn registries() -> impl Strategy<Value = String> {
    let configs = prop_oneof![
        Just(""),
        Just("configs:\n  a.example:\n    auth: {username: u}\n")
    ];
    let mirrors = (0..3usize, 1..5usize, filler()).prop_map(|(entries, indent, gap)| {
        let pad = " ".repeat(indent);
        let entries: String = (0..entries)
            .map(|number| {
                format!("{pad}r{number}.example:\n{pad}{pad}endpoint: [\"https://b\"] # b\n")
            })
            .collect();
        format!("mirrors:\n{gap}{entries}")
    });
    let mirrors = prop_oneof![Just(String::new()), mirrors];
    (filler(), configs, mirrors, filler(), any::<bool>()).prop_map(
        |(gap, configs, mirrors, last, first)| {
            if first {
                format!("{gap}{configs}{mirrors}{last}")
            } else {
                format!("{gap}{mirrors}{configs}{last}")
            }
        },
    )
}

fn added_tables() -> hosts::AddedTables {
    let table = |path| hosts::table(&format!("{MIRROR}{path}"), &hosts::HostFields::default());
    hosts::AddedTables {
        root: "capabilities = [\"push\"]\n".to_owned(),
        before: table("/first"),
        after: table(""),
    }
}

proptest! {
    #[test]
    fn daemon_json(text in daemon(), entries in prop_oneof![Just(DockerEntries::First), Just(DockerEntries::Both), Just(DockerEntries::Plain)]) {
        let before: Value = serde_json::from_str(&text).unwrap();
        let added = json::add(Some(&text), MIRROR, entries).unwrap();
        let after: Value = serde_json::from_str(&added).unwrap();
        let listed = json::mirrors(&after).unwrap();
        let path = if entries == DockerEntries::Plain { "" } else { "/first" };
        prop_assert_eq!(&listed[0], &format!("{MIRROR}{path}"));
        if entries == DockerEntries::Both {
            prop_assert_eq!(&listed[listed.len() - 2..], ["https://registry-1.docker.io", MIRROR]);
        } else {
            prop_assert_eq!(&listed[1..], json::mirrors(&before).unwrap());
        }
        prop_assert_eq!(json::add(Some(&added), MIRROR, entries).unwrap(), added.clone());
        let left = json::strip(&added, MIRROR).unwrap();
        let mut left: Value = left.map_or(serde_json::json!({}), |left| serde_json::from_str(&left).unwrap());
        let mut before = before;
        // An empty list is equal to none.
        for value in [&mut left, &mut before] {
            let object = value.as_object_mut().unwrap();
            if object.get("registry-mirrors").is_some_and(|list| list == &serde_json::json!([])) {
                object.remove("registry-mirrors");
            }
        }
        prop_assert_eq!(left, before);
    }

    #[test]
    fn config_toml(text in config()) {
        let table = registry_of(&text);
        let edited = toml::set(&text, &[&table], toml::CONFIG_PATH, &"/a".into()).unwrap();
        let parsed: ::toml::Table = edited.parse().unwrap();
        prop_assert_eq!(parsed["plugins"][table[1]]["registry"]["config_path"].as_str(), Some("/a"));
        let rest: String = text.lines().filter(|line| !line.contains("config_path")).map(|line| format!("{line}\n")).collect();
        prop_assert!(keeps_lines(&rest, &edited), "{}", edited);
        prop_assert!(edited.lines().count() <= text.lines().count() + 4, "{}", edited);
        prop_assert_eq!(toml::unset(&edited).unwrap(), text);
    }

    #[test]
    fn hosts_toml(text in host_file()) {
        let adopted = hosts::adopt(&text, MIRROR, &added_tables()).unwrap();
        prop_assert!(hosts::names(&adopted, MIRROR).unwrap());
        prop_assert!(keeps_lines(&text, &adopted), "{}", adopted);
        prop_assert_eq!(hosts::strip(&adopted).unwrap(), text);
    }

    #[test]
    fn registries_yaml(text in registries()) {
        // Files that cannot be edited safely are refused.
        if let Ok(added) = yaml::add(&text, &yaml::only(MIRROR, &["*"]), MIRROR, None) {
            prop_assert_eq!(yaml::endpoints(&added, "*").unwrap(), [MIRROR]);
            prop_assert!(keeps_lines(&text, &added), "{}", added);
            let left = yaml::strip(&added).unwrap().unwrap_or_default();
            prop_assert_eq!(left.trim(), text.trim());
        }
    }
}

#[test]
fn mutated_files_are_refused_or_can_be_restored() {
    let good = [
        "server = \"https://a.example\"\n\n[host.\"https://m.example\"]\n  capabilities = [\"pull\"]\n",
        "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".registry]\n  config_path = \"\" # empty\n",
        "version = 3\r\n[plugins.'io.containerd.cri.v1.images'.registry]\r\n",
        "{\n  \"registry-mirrors\": [\"https://a.example\"],\n  \"x\": {\"y\": [1]}\n}\n",
        "mirrors:\n  docker.io:\n    endpoint:\n      - \"https://a.example\"\nconfigs: {}\n",
        "mirrors: {\"*\": {endpoint: [a]}} # flow\n",
        "unqualified-search-registries = [\"a\"]\n[[registry]]\nprefix = \"a\"\nlocation = \"a\"\n",
    ];
    darner_mutate::each_text("runtime-config-files", &good, |text| {
        if let Ok(adopted) = hosts::adopt(text, MIRROR, &added_tables()) {
            assert!(hosts::names(&adopted, MIRROR).unwrap());
            assert!(hosts::strip(&adopted).is_ok(), "{adopted}");
        }
        if let Ok(edited) = toml::set(text, &[&registry_of(text)], toml::CONFIG_PATH, &"/a".into())
        {
            assert!(toml::unset(&edited).is_ok(), "{edited}");
        }
        if let Ok(added) = json::add(Some(text), MIRROR, DockerEntries::Both) {
            assert!(json::strip(&added, MIRROR).is_ok(), "{added}");
        }
        if let Ok(added) = yaml::add(text, &yaml::only(MIRROR, &["*"]), MIRROR, None) {
            assert!(yaml::strip(&added).is_ok(), "{added}");
        }
    });
}
