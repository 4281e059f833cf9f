//! The entries of `open_in_outage` and `assume_down`, and the files that add to them. Pure.
//!
//! A file has the name of its setting. Entries are separated by commas or white space, and `#` begins a comment. An operator writes
//! them in a hurry, so a wrong entry is only left out.

use std::fmt;

use super::scope::{MAX_PATTERNS, RepositoryPattern};
use crate::name::RegistryName;
use crate::pulls::bounded_text;

pub const OPEN_IN_OUTAGE: &str = "open_in_outage";
pub const ASSUME_DOWN: &str = "assume_down";
/// The characters of a wrong entry that are shown.
const MAX_SHOWN: usize = 60;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OutageEntries {
    pub open_in_outage: Vec<RepositoryPattern>,
    pub assume_down: Vec<RegistryName>,
}

impl OutageEntries {
    /// Adds the new entries of a file. Returns why the first of the wrong ones is left out.
    pub fn add_file(&mut self, name: &str, text: &str) -> Option<String> {
        match name {
            OPEN_IN_OUTAGE => add(&mut self.open_in_outage, text, |entry| {
                entry.parse().map_err(|it| format!("{it}"))
            }),
            ASSUME_DOWN => add(&mut self.assume_down, text, |entry| {
                entry
                    .parse()
                    .map(RegistryName::without_alias)
                    .map_err(|it| format!("{it}"))
            }),
            _ => Some(format!("is not named {OPEN_IN_OUTAGE} or {ASSUME_DOWN}")),
        }
    }
}

fn add<T: PartialEq>(
    list: &mut Vec<T>,
    text: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Option<String> {
    let lines = text.trim_start_matches('\u{feff}').lines();
    let lines = lines.map(|line| line.split('#').next().unwrap_or_default());
    let entries = lines.flat_map(|line| line.split(|it: char| it == ',' || it.is_whitespace()));
    let mut fault = None;
    for entry in entries.filter(|it| !it.is_empty()) {
        let is_toml =
            entry.contains(['"', '\'', '=']) || [OPEN_IN_OUTAGE, ASSUME_DOWN].contains(&entry);
        let why = match parse(entry) {
            _ if is_toml => {
                "write only the entries, without the setting's name, brackets or quotes".to_owned()
            }
            Ok(parsed) if list.contains(&parsed) => continue,
            Ok(parsed) if list.len() < MAX_PATTERNS => {
                list.push(parsed);
                continue;
            }
            Ok(_) => format!("a node takes {MAX_PATTERNS} entries at most"),
            Err(why) => why,
        };
        fault.get_or_insert_with(|| {
            bounded_text(&format!(
                "has the wrong entry \"{entry:.MAX_SHOWN$}\": {why}"
            ))
        });
    }
    fault
}

/// The first entries, and the number of the others.
pub fn some_of(entries: &[impl fmt::Display]) -> String {
    let named = Vec::from_iter(entries.iter().take(2).map(ToString::to_string)).join(", ");
    match entries.len().saturating_sub(2) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn files_are_read_as_editors_and_kubectl_write_them() {
        let mut entries = OutageEntries::default();
        let text = "\u{feff}a.example/team/*\r\n# b.example/*\r\n\r\nc.example/app, a.example/team/* # again";
        assert_eq!(entries.add_file(OPEN_IN_OUTAGE, text), None);
        assert_eq!(
            some_of(&entries.open_in_outage),
            "a.example/team/*, c.example/app"
        );
        assert_eq!(entries.add_file(ASSUME_DOWN, "index.docker.io"), None);
        assert_eq!(some_of(&entries.assume_down), "docker.io");
    }

    #[test]
    fn a_wrong_entry_is_named_and_the_others_count() {
        let mut entries = OutageEntries::default();
        let fault = entries
            .add_file(OPEN_IN_OUTAGE, "a.example/app:1 a.example/other")
            .unwrap();
        assert!(
            fault.contains("\"a.example/app:1\"") && fault.contains("without a tag"),
            "{fault}"
        );
        assert_eq!(some_of(&entries.open_in_outage), "a.example/other");
        assert!(entries.add_file("openInOutage", "*").is_some());
        assert_eq!(entries.open_in_outage.len(), 1);
        let many = Vec::from_iter((0..300).map(|it| format!("a.example/{it}"))).join(" ");
        assert!(entries.add_file(OPEN_IN_OUTAGE, &many).is_some());
        assert_eq!(entries.open_in_outage.len(), MAX_PATTERNS);
    }

    #[test]
    fn a_line_of_the_config_file_opens_nothing_and_is_explained() {
        for text in ["open_in_outage = [\"a.example/*\"]", "'a.example/*'"] {
            let mut entries = OutageEntries::default();
            let fault = entries.add_file(OPEN_IN_OUTAGE, text).unwrap();
            assert!(fault.contains("only the entries"), "{fault}");
            assert_eq!(entries, OutageEntries::default());
        }
    }

    proptest! {
        #[test]
        fn any_text_gives_valid_entries_and_a_printable_fault(text in r"[a-c*./:#, \n\r\x00\x1bü]{0,80}|\PC{0,200}") {
            let mut entries = OutageEntries::default();
            for name in [OPEN_IN_OUTAGE, ASSUME_DOWN] {
                let fault = entries.add_file(name, &text).unwrap_or_default();
                prop_assert!(!fault.contains(char::is_control));
            }
            for pattern in &entries.open_in_outage {
                prop_assert_eq!(&pattern.to_string().parse::<RepositoryPattern>().unwrap(), pattern);
            }
        }
    }
}
