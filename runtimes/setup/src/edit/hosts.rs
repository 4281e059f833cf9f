//! containerd's `hosts.toml`: puts the mirror's `[host]` tables around the other tables.

use std::path::PathBuf;

use toml::Table;

use super::toml::header;
use super::{END, EditError, block, insert_line, without_blocks};
use crate::mirror_entries::is_entry_of;

/// containerd otherwise waits 30 seconds for a host that drops packets. Releases before 2.1 ignore
/// the key.
pub(crate) const DIAL_TIMEOUT: &str = "10s";

/// The fields of a `[host]` table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HostFields {
    /// The file with the mirror's CA certificate, relative to the hosts.toml. It must be missing
    /// for a mirror without TLS, as containerd would try TLS first.
    pub(crate) ca: Option<PathBuf>,
    /// Whether the runtime asks this host for referrers. Runtimes that do not know the word refuse
    /// the whole file.
    pub(crate) has_referrers: bool,
}

/// The tables that darner adds to a hosts.toml.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AddedTables {
    /// Keys of the file's root, which keep containerd from asking it for pulls once `after` repeats
    /// it.
    pub(crate) root: String,
    pub(crate) before: String,
    /// Empty unless the file's own hosts come between the mirror's two entries.
    pub(crate) after: String,
}

impl AddedTables {
    /// One table before the file's own hosts.
    pub(crate) fn only(url: &str, fields: &HostFields) -> Self {
        Self {
            before: table(url, fields),
            ..Self::default()
        }
    }

    /// [`Self::root`] for this file. A file that sets any of those keys itself keeps its root as it
    /// is.
    pub(crate) fn root_for(&self, text: &str) -> &str {
        let [ours, theirs] = [self.root.as_str(), text].map(|it| parse(it).unwrap_or_default());
        if ours.keys().any(|key| theirs.contains_key(key)) {
            ""
        } else {
            &self.root
        }
    }
}

/// A `[host]` table, since containerd falls back to the registry itself only from hosts and not
/// from `server`.
pub(crate) fn table(url: &str, fields: &HostFields) -> String {
    let more = if fields.has_referrers {
        ", \"referrers\""
    } else {
        ""
    };
    let ca = fields.ca.as_ref();
    let ca = ca.map_or(String::new(), |path| {
        format!("  ca = \"{}\"\n", path.display())
    });
    format!(
        "[host.\"{url}\"]\n  capabilities = [\"pull\", \"resolve\"{more}]\n  dial_timeout = \"{DIAL_TIMEOUT}\"\n{ca}"
    )
}

/// Whether the text has a table for any entry of the mirror.
pub(crate) fn names(text: &str, mirror: &str) -> Result<bool, EditError> {
    let parsed = parse(text)?;
    let hosts = parsed.get("host").and_then(|hosts| hosts.as_table());
    Ok(hosts.is_some_and(|hosts| hosts.keys().any(|url| is_entry_of(url, mirror))))
}

/// Adds the tables, if any, unless the text names the mirror. containerd tries hosts in their
/// order.
pub(crate) fn adopt(text: &str, mirror: &str, added: &AddedTables) -> Result<String, EditError> {
    if names(text, mirror)? || *added == AddedTables::default() {
        return Ok(text.to_owned());
    }
    let root = added.root_for(text);
    let mut expected = parse(text)?;
    expected.extend(parse(root)?);
    let hosts = expected
        .entry("host")
        .or_insert_with(|| Table::new().into());
    let hosts = hosts.as_table_mut();
    let hosts = hosts.ok_or_else(|| EditError::shape("its `host` is not a table"))?;
    let mut edited = text.to_owned();
    if !added.after.is_empty() {
        edited = with_dial_timeouts(text, hosts);
        edited = insert_line(&edited, usize::MAX, &block("", &added.after));
    }
    let ours = parse(&format!("{}{}", added.before, added.after))?;
    hosts.extend(ours["host"].as_table().cloned().unwrap_or_default());
    let is_table = |line: &str| line.trim_start().starts_with('[');
    let first = text.lines().position(is_table);
    edited = insert_line(
        &edited,
        first.unwrap_or(text.lines().count()),
        &block("", &format!("{root}{}", added.before)),
    );
    if !text.is_empty() && !text.ends_with('\n') && edited.ends_with(&format!("{END}\n")) {
        // From this, `strip` sees that the last line had no end.
        edited.pop();
    }
    if parse(&edited).is_ok_and(|found| found == expected) {
        Ok(edited)
    } else {
        Err(EditError::shape(
            "it is written in a way that cannot be edited safely",
        ))
    }
}

/// Gives each host a `dial_timeout` that has none, in `text` and in its parsed `hosts`. The second
/// entry waits for them.
fn with_dial_timeouts(text: &str, hosts: &mut Table) -> String {
    let mut edited = text.to_owned();
    let lines = Vec::from_iter(text.lines().enumerate());
    for (number, line) in lines.into_iter().rev() {
        if let Some([section, url]) = header(line).as_deref()
            && section == "host"
            && let Some(host) = hosts.get_mut(url).and_then(|it| it.as_table_mut())
            && !host.contains_key("dial_timeout")
        {
            host.insert("dial_timeout".to_owned(), DIAL_TIMEOUT.into());
            let key = format!("dial_timeout = \"{DIAL_TIMEOUT}\"");
            edited = insert_line(&edited, number + 1, &block("  ", &key));
        }
    }
    edited
}

/// Removes what [`adopt`] added.
pub(crate) fn strip(text: &str) -> Result<String, EditError> {
    let mut left = without_blocks(text);
    if text.ends_with(END) && left.ends_with('\n') {
        left.pop();
    }
    parse(&left)?;
    Ok(left)
}

fn parse(text: &str) -> Result<Table, EditError> {
    text.parse()
        .map_err(|error| EditError::broken("TOML", error))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIRROR: &str = "http://127.0.0.1:7420";
    const THEIRS: &str = "# proxy of the house\nserver = \"https://ghcr.io\"\n\n\
        [host.\"https://proxy.example\"]   # first\n  ca = \"/etc/ca.pem\"\n  skip_verify = true\n\
        [host.\"https://proxy.example\".header]\n  x-a = [\"b\"]\n";

    fn around(mirror: &str, fields: &HostFields) -> AddedTables {
        AddedTables {
            root: "capabilities = [\"push\"]\n".to_owned(),
            before: table(&format!("{mirror}/first"), fields),
            after: table(mirror, fields),
        }
    }

    fn adopted(text: &str) -> Result<String, EditError> {
        adopt(text, MIRROR, &around(MIRROR, &HostFields::default()))
    }

    #[test]
    fn the_mirror_comes_first_and_last_and_the_rest_stays() {
        let text = adopted(THEIRS).unwrap();
        let order = ["server", "7420/first\"", "proxy.example", "x-a", "7420\""];
        assert!(order.map(|it| text.find(it).unwrap()).is_sorted(), "{text}");
        let theirs = &parse(&text).unwrap()["host"]["https://proxy.example"];
        assert_eq!(theirs["dial_timeout"].as_str(), Some("10s"));
        assert_eq!(strip(&text).unwrap(), THEIRS);
        assert_eq!(adopted(&text).unwrap(), text);
        let secured = "https://127.0.0.1:7420";
        let fields = HostFields {
            ca: Some("/a/ca.crt".into()),
            has_referrers: true,
        };
        let adopted = adopt(THEIRS, secured, &around(secured, &fields)).unwrap();
        let found = parse(&adopted).unwrap();
        assert_eq!(found["host"][secured]["ca"].as_str(), Some("/a/ca.crt"));
        assert_eq!(
            found["host"][secured]["capabilities"][2].as_str(),
            Some("referrers")
        );
        assert_eq!(strip(&adopted).unwrap(), THEIRS);
    }

    #[test]
    fn other_forms() {
        for text in [
            "",
            "# nothing yet",
            "server = \"https://a.example\"",
            "[host.'a.example']",
            "[host.'a.example']\ndial_timeout = '1s'",
        ] {
            let edited = adopted(text).unwrap();
            assert!(names(&edited, MIRROR).unwrap(), "{edited}");
            assert_eq!(strip(&edited).unwrap(), text);
        }
        let inline = "host = { \"https://a.example\" = { skip_verify = true } }\n";
        assert!(adopted(inline).is_err());
        let hidden = "note = '''\n[not a table]\n'''\n[host.\"https://a.example\"]\n";
        assert!(adopted(hidden).is_err());
        let broken = adopted("[host").unwrap_err();
        assert!(matches!(broken, EditError::Broken { .. }), "{broken:?}");
    }
}
