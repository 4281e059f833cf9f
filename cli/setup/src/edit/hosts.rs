//! containerd's `hosts.toml`: puts a `[host]` table for the mirror before the other tables.

use std::path::PathBuf;

use toml::Table;

use super::{EditError, block, insert_line, without_blocks};

/// The fields of a `[host]` table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HostFields {
    /// The file with the mirror's certificate authority. It must be missing for a mirror without TLS, as containerd would
    /// try TLS first.
    pub(crate) ca: Option<PathBuf>,
    /// Whether the runtime asks this host for referrers. Runtimes that do not know the word refuse the whole file.
    pub(crate) has_referrers: bool,
}

/// A `[host]` table, since containerd falls back to the registry itself only from hosts and not
/// from `server`.
pub(crate) fn table(mirror: &str, fields: &HostFields) -> String {
    let ca = fields.ca.as_ref();
    let ca = ca.map_or(String::new(), |path| {
        format!("  ca = \"{}\"\n", path.display())
    });
    let more = if fields.has_referrers {
        ", \"referrers\""
    } else {
        ""
    };
    format!("[host.\"{mirror}\"]\n  capabilities = [\"pull\", \"resolve\"{more}]\n{ca}")
}

/// Whether the text has a table for the mirror.
pub(crate) fn names(text: &str, mirror: &str) -> Result<bool, EditError> {
    let parsed = parse(text)?;
    Ok(parsed
        .get("host")
        .is_some_and(|hosts| hosts.get(mirror).is_some()))
}

/// Adds the mirror's table before all others: containerd tries hosts in their order.
pub(crate) fn adopt(text: &str, mirror: &str, fields: &HostFields) -> Result<String, EditError> {
    if names(text, mirror)? {
        return Ok(text.to_owned());
    }
    let mut expected = parse(text)?;
    let hosts = expected
        .entry("host")
        .or_insert_with(|| Table::new().into());
    let ours: Table = parse(&table(mirror, fields))?;
    let ours = ours["host"].as_table().cloned().unwrap_or_default();
    match hosts.as_table_mut() {
        Some(hosts) => hosts.extend(ours),
        None => return Err(EditError::shape("its `host` is not a table")),
    }
    let first = text
        .lines()
        .position(|line| line.trim_start().starts_with('['))
        .unwrap_or(text.lines().count());
    let edited = insert_line(text, first, &block("", &table(mirror, fields)));
    if parse(&edited).is_ok_and(|found| found == expected) {
        Ok(edited)
    } else {
        Err(EditError::shape(
            "it is written in a way that cannot be edited safely",
        ))
    }
}

/// Removes what [`adopt`] added.
pub(crate) fn strip(text: &str) -> Result<String, EditError> {
    let left = without_blocks(text);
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

    #[test]
    fn the_mirror_comes_first_and_the_rest_stays() {
        let adopted = adopt(THEIRS, MIRROR, &HostFields::default()).unwrap();
        let hosts = adopted.find(MIRROR).unwrap();
        assert!(
            hosts < adopted.find("https://proxy.example").unwrap(),
            "{adopted}"
        );
        assert!(adopted.find("server").unwrap() < hosts);
        assert_eq!(strip(&adopted).unwrap(), THEIRS);
        assert_eq!(
            adopt(&adopted, MIRROR, &HostFields::default()).unwrap(),
            adopted
        );
        let secured = "https://127.0.0.1:7420";
        let fields = HostFields {
            ca: Some("/a/ca.crt".into()),
            has_referrers: true,
        };
        let adopted = adopt(THEIRS, secured, &fields).unwrap();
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
        for text in ["", "# nothing yet", "server = \"https://a.example\""] {
            let adopted = adopt(text, MIRROR, &HostFields::default()).unwrap();
            assert!(names(&adopted, MIRROR).unwrap(), "{adopted}");
        }
        let inline = "host = { \"https://a.example\" = { skip_verify = true } }\n";
        assert!(adopt(inline, MIRROR, &HostFields::default()).is_err());
        let hidden = "note = '''\n[not a table]\n'''\n[host.\"https://a.example\"]\n";
        assert!(adopt(hidden, MIRROR, &HostFields::default()).is_err());
        let broken = adopt("[host", MIRROR, &HostFields::default()).unwrap_err();
        assert!(matches!(broken, EditError::Broken { .. }), "{broken:?}");
    }
}
