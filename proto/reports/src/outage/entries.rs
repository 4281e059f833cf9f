//! The entries of `open_in_outage` and `assume_down`, and the files that add to them. Pure.
//!
//! A file has the name of its setting. Entries are separated by commas or white space, and `#`
//! begins a comment. An operator writes them in a hurry, so the other lines count beside an unclear
//! one. That line opens nothing: its bullet may look like the pattern `*`, and its first word may
//! be a comment's mark.

use std::fmt;

use darner_proto::name::RegistryName;

use super::scope::{MAX_PATTERNS, RepositoryPattern};

pub const OPEN_IN_OUTAGE: &str = "open_in_outage";
pub const ASSUME_DOWN: &str = "assume_down";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OutageEntries {
    pub open_in_outage: Vec<RepositoryPattern>,
    pub assume_down: Vec<RegistryName>,
}

impl OutageEntries {
    /// Adds the new entries of a file. Returns why its first unclear line is left out, without that
    /// line's text, which may be private.
    pub fn add_file(&mut self, name: &str, text: &str) -> Option<String> {
        match name {
            OPEN_IN_OUTAGE => {
                let advice = "write only patterns such as registry.example/team/*, without bullets, quotes or tags, and * only alone on its line";
                add(&mut self.open_in_outage, text, advice, |entry, line| {
                    let pattern: RepositoryPattern = entry.parse().ok()?;
                    (pattern.to_string() != "*" || entry == line.trim()).then_some(pattern)
                })
            }
            ASSUME_DOWN => {
                let advice =
                    "write only registries such as registry.example, without bullets or quotes";
                add(&mut self.assume_down, text, advice, |entry, _| {
                    let is_host = entry == "localhost" || entry.contains(['.', ':']);
                    entry
                        .parse()
                        .ok()
                        .filter(|_| is_host)
                        .map(RegistryName::without_alias)
                })
            }
            _ => Some(format!("is not named {OPEN_IN_OUTAGE} or {ASSUME_DOWN}")),
        }
    }
}

/// `parse` gets an entry and its whole line.
fn add<T: PartialEq>(
    list: &mut Vec<T>,
    text: &str,
    advice: &str,
    parse: impl Fn(&str, &str) -> Option<T>,
) -> Option<String> {
    let mut fault = None;
    for (number, line) in (1..).zip(text.lines().flat_map(|it| it.split('\r'))) {
        let words = line
            .split('#')
            .next()
            .unwrap_or_default()
            .split(|it: char| it == ',' || it.is_whitespace());
        let entries: Option<Vec<T>> = words
            .filter(|it| !it.is_empty())
            .map(|it| parse(it, line))
            .collect();
        if entries.is_none() {
            fault.get_or_insert_with(|| {
                format!("is unclear in line {number}, which is ignored: {advice}")
            });
        }
        for entry in entries.into_iter().flatten() {
            match list.contains(&entry) {
                true => {}
                false if list.len() < MAX_PATTERNS => list.push(entry),
                false => {
                    return Some(format!(
                        "is ignored from line {number}: a node takes {MAX_PATTERNS} entries at most"
                    ));
                }
            }
        }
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
        let text = "a.example/team/*\r\n# b.example/*\rc.example/app, a.example/team/* # again";
        assert_eq!(entries.add_file(OPEN_IN_OUTAGE, text), None);
        assert_eq!(
            some_of(&entries.open_in_outage),
            "a.example/team/*, c.example/app"
        );
        assert_eq!(entries.add_file(ASSUME_DOWN, "index.docker.io"), None);
        assert_eq!(some_of(&entries.assume_down), "docker.io");
    }

    #[test]
    fn an_unclear_line_opens_nothing_and_the_others_count() {
        let mut entries = OutageEntries::default();
        for line in [
            "* a.example/x",
            "a.example/ *",
            "* # 12",
            "*/*, a.example/x",
            "- a.example/x",
            "// a.example/x",
            "; a.example/x",
            "not a.example/x",
            "a.example/app:1 a.example/x",
            "open_in_outage = [\"a.example/*\"]",
        ] {
            let fault = entries
                .add_file(OPEN_IN_OUTAGE, &format!("a.example/other\n{line}"))
                .unwrap();
            assert!(
                fault.contains("line 2") && !fault.contains("a.example"),
                "{fault}"
            );
        }
        assert_eq!(some_of(&entries.open_in_outage), "a.example/other");
        assert!(
            entries.add_file(ASSUME_DOWN, "not a.example").is_some()
                && entries.assume_down.is_empty()
        );
        assert!(entries.add_file("openInOutage", "*").is_some());
        assert_eq!(entries.open_in_outage.len(), 1);
        let many = Vec::from_iter((0..300).map(|it| format!("a.example/{it}"))).join(" ");
        assert!(entries.add_file(OPEN_IN_OUTAGE, &many).is_some());
        assert_eq!(entries.open_in_outage.len(), MAX_PATTERNS);
    }

    #[test]
    fn a_star_alone_opens_everything() {
        let mut entries = OutageEntries::default();
        assert_eq!(entries.add_file(OPEN_IN_OUTAGE, " * \r\n"), None);
        assert_eq!(some_of(&entries.open_in_outage), "*");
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
