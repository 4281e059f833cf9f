//! containerd's configuration: sets a key, such as the directory of hosts.toml files. The text is
//! edited in place, so that all other bytes stay, then parsed and compared with what is expected.

use toml::{Table, Value};

use super::{BEGIN, END, EditError, WAS, block, insert_line, without_blocks};

pub(crate) const CONFIG_PATH: &str = "config_path";
/// The value that earlier versions of darner wrote without marks around it.
const UNMARKED: &str = "/etc/containerd/certs.d";

/// The names of nested tables.
pub(crate) type Path = [&'static str];

/// Sets `key` to `value` in each of `tables`.
pub(crate) fn set(
    text: &str,
    tables: &[&Path],
    key: &str,
    value: &Value,
) -> Result<String, EditError> {
    let mut expected = parse(text)?;
    let mut edited = text.to_owned();
    for path in tables {
        with_key(&mut expected, path, key, value)
            .ok_or_else(|| EditError::shape(format!("its `{}` is not a table", path.join("."))))?;
        edited = edit(&edited, path, key, value);
    }
    if parse(&edited).is_ok_and(|found| found == expected) {
        Ok(edited)
    } else {
        Err(EditError::shape(
            "it is written in a way that cannot be edited safely",
        ))
    }
}

/// Sets the key, and creates the tables that lead to it. `None` if one of the names is taken by
/// something else.
pub(crate) fn with_key(whole: &mut Table, path: &[&str], key: &str, value: &Value) -> Option<()> {
    let mut table = whole;
    for name in path {
        let next = table.entry(*name);
        table = next.or_insert_with(|| Table::new().into()).as_table_mut()?;
    }
    table.insert(key.to_owned(), value.clone());
    Some(())
}

fn edit(text: &str, path: &Path, name: &str, value: &Value) -> String {
    let key = format!("{name} = {value}");
    let lines: Vec<_> = text.split_inclusive('\n').collect();
    let header = lines
        .iter()
        .position(|line| header(line).is_some_and(|found| found == path));
    let Some(header) = header else {
        // At the end, where no comment above it seems to belong to it.
        let names: Vec<_> = path.iter().map(|name| quoted(name)).collect();
        let table = format!("[{}]\n{key}", names.join("."));
        return insert_line(text, lines.len(), &block("", &table));
    };
    let line = lines[header];
    let indent = &line[..line.len() - line.trim_start().len()];
    let body = lines[header + 1..].iter();
    let mut body = body.take_while(|line| !line.trim_start().starts_with('['));
    let Some(at) = body.position(|line| value_of(name, line).is_some()) else {
        return insert_line(text, header + 1, &block(&format!("{indent}  "), &key));
    };
    let at = header + 1 + at;
    let was = lines[at].trim_end_matches('\n');
    let mut marks = lines[..at].iter().rev().map(|line| line.trim());
    let block = match marks.find(|line| [BEGIN, END].contains(line)) {
        // The line is darner's own, and blocks do not nest.
        Some(BEGIN) => format!("{}{key}\n", &was[..was.len() - was.trim_start().len()]),
        _ => block(&format!("{indent}  "), &format!("{WAS}{was}\n{key}")),
    };
    [&lines[..at], &[block.as_str()], &lines[at + 1..]]
        .concat()
        .concat()
}

/// Removes what [`set`] added, in this or an earlier version of darner.
pub(crate) fn unset(text: &str) -> Result<String, EditError> {
    let mut left = without_blocks(text);
    if left == text {
        left = without_unmarked(text);
    }
    parse(&left)?;
    Ok(left)
}

fn without_unmarked(text: &str) -> String {
    let mut is_registry = false;
    let lines = text.split_inclusive('\n').filter(|line| {
        if let Some(path) = header(line) {
            is_registry = path.first().is_some_and(|name| name == "plugins")
                && path.last().is_some_and(|name| name == "registry");
        }
        !(is_registry
            && value_of(CONFIG_PATH, line).is_some_and(|value| value.as_str() == Some(UNMARKED)))
    });
    lines.collect()
}

/// The names in the header of a table.
pub(super) fn header(line: &str) -> Option<Vec<String>> {
    let line = line.trim();
    if !line.starts_with('[') || line.starts_with("[[") {
        return None;
    }
    let mut table: Table = line.parse().ok()?;
    let mut path = Vec::new();
    while let Some((name, value)) = table.into_iter().next() {
        path.push(name);
        let Value::Table(next) = value else {
            return None;
        };
        table = next;
    }
    Some(path)
}

/// The value of `key` in a line that sets it.
fn value_of(key: &str, line: &str) -> Option<Value> {
    line.parse::<Table>().ok()?.remove(key)
}

fn quoted(name: &str) -> String {
    if name.contains('.') {
        format!("\"{name}\"")
    } else {
        name.to_owned()
    }
}

fn parse(text: &str) -> Result<Table, EditError> {
    text.parse()
        .map_err(|error| EditError::broken("TOML", error))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CRI: &Path = &["plugins", "io.containerd.grpc.v1.cri", "registry"];
    const V1: &Path = &["plugins", "cri", "registry"];
    const CERTS_DIR: &str = "/etc/containerd/certs.d";

    fn set(text: &str, tables: &[&Path], directory: &str) -> Result<String, EditError> {
        super::set(text, tables, CONFIG_PATH, &directory.into())
    }

    #[test]
    fn a_key_that_is_set_twice_is_removed_in_full() {
        let header = "[plugins.cri.registry]\n";
        for text in [
            String::new(),
            header.to_owned(),
            format!("{header}config_path = '/o'\n"),
        ] {
            let twice = set(&set(&text, &[V1], "/a").unwrap(), &[V1], "/b").unwrap();
            assert_eq!(twice, set(&text, &[V1], "/b").unwrap());
            assert_eq!(unset(&twice).unwrap(), text);
        }
    }

    #[test]
    fn the_key_is_added_and_every_line_stays() {
        let text = r#"# of the house
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "pause:3.9"   # pinned
  [plugins.'io.containerd.grpc.v1.cri'.registry]
    # credentials
    [plugins."io.containerd.grpc.v1.cri".registry.configs."a.example".auth]
      username = "u"
"#;
        let edited = set(text, &[CRI], CERTS_DIR).unwrap();
        let added: Vec<_> = edited.lines().filter(|line| !text.contains(line)).collect();
        assert_eq!(added.len(), 3, "{edited}");
        assert_eq!(added[1], "    config_path = \"/etc/containerd/certs.d\"");
        assert_eq!(unset(&edited).unwrap(), text);
    }

    #[test]
    fn comments_at_the_end_stay_out_of_the_new_table() {
        let text = "#root = \"/var/lib/containerd\"\n\n#[grpc]\n#  uid = 0\n";
        let edited = set(text, &[V1, CRI], CERTS_DIR).unwrap();
        assert!(edited.starts_with(text), "{edited}");
        let uncommented = edited.replace("#root", "root").parse::<Table>().unwrap();
        assert_eq!(uncommented["root"].as_str(), Some("/var/lib/containerd"));
        assert_eq!(unset(&edited).unwrap(), text);
    }

    #[test]
    fn previous_value_is_restored() {
        let header = "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".registry]\n";
        for line in [
            "config_path = \"\"",
            "\t\"config_path\" = '/a:/b' # both\n",
            "  config_path=\"\"\n  headers = {}\n",
        ] {
            let text = format!("{header}{line}");
            let edited = set(&text, &[CRI], "/a").unwrap();
            assert_eq!(unset(&edited).unwrap().trim_end(), text.trim_end());
        }
    }

    #[test]
    fn key_written_by_earlier_versions_is_removed() {
        let text = "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".registry]\n  \
            config_path = \"/etc/containerd/certs.d\"\n  a = 1\n[other]\nconfig_path = \"/etc/containerd/certs.d\"\n";
        let left = unset(text).unwrap();
        assert_eq!(left.matches("config_path").count(), 1, "{left}");
        assert!(left.contains("[other]\nconfig_path"), "{left}");
    }

    #[test]
    fn other_forms_are_refused() {
        for text in [
            "plugins = {}\n",
            "plugins = 3\n",
            "[plugins.\"io.containerd.grpc.v1.cri\"]\nregistry.config_path = \"\"\n",
            "note = '''\n[plugins.\"io.containerd.grpc.v1.cri\".registry]\n'''\n",
            "version = \n",
        ] {
            assert!(set(text, &[CRI], CERTS_DIR).is_err(), "{text}");
        }
    }
}
