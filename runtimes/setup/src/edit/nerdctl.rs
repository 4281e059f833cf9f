//! `nerdctl.toml`: sets the directories in which nerdctl looks for hosts.toml files.

use std::path::PathBuf;

use toml::{Table, Value};

use super::{BEGIN, EditError, WAS, block, without_blocks};

const KEY: &str = "hosts_dir";

/// The directories that the text names; `None` without the key.
pub(crate) fn hosts_dirs(text: &str) -> Result<Option<Vec<PathBuf>>, EditError> {
    let value = parse(text)?.remove(KEY).map(Value::try_into);
    value
        .transpose()
        .map_err(|_| EditError::shape(format!("its {KEY} is not a list of strings")))
}

pub(crate) fn set_hosts_dirs(text: &str, directories: &[PathBuf]) -> Result<String, EditError> {
    let value = Value::from(Vec::from_iter(
        directories.iter().map(|it| it.display().to_string()),
    ));
    let mut expected = parse(text)?;
    let lines = Vec::from_iter(text.split_inclusive('\n'));
    let is_key = |line: &&str| line.trim_start().starts_with(KEY);
    let start = lines.iter().position(is_key).unwrap_or(0);
    // The list may have several lines.
    let is_whole = |end: &usize| parse(&lines[start..*end].concat()).is_ok();
    let end = if expected.contains_key(KEY) {
        (start + 1..=lines.len()).find(is_whole).unwrap_or(start)
    } else {
        start
    };
    let was = lines[start..end].iter();
    let was = String::from_iter(was.map(|it| format!("{WAS}{}\n", it.trim_end_matches('\n'))));
    let ours = block("", &format!("{was}{KEY} = {value}"));
    let edited = [lines[..start].concat(), ours, lines[end..].concat()].concat();
    expected.insert(KEY.to_owned(), value);
    if parse(&edited).is_ok_and(|found| found == expected) {
        Ok(edited)
    } else {
        Err(EditError::shape(
            "it is written in a way that cannot be edited safely",
        ))
    }
}

/// Undoes [`set_hosts_dirs`]; `None` if nothing else is left.
pub(crate) fn strip(text: &str) -> Result<Option<String>, EditError> {
    let left = without_blocks(text);
    parse(&left)?;
    Ok((!left.trim().is_empty() || !text.contains(BEGIN)).then_some(left))
}

fn parse(text: &str) -> Result<Table, EditError> {
    text.parse()
        .map_err(|error| EditError::broken("TOML", error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_is_set_and_restored_in_each_form() {
        let wanted = vec![PathBuf::from("/a"), PathBuf::from("/b")];
        for text in [
            "namespace = 'k8s.io'\n",
            "[logging]\ndriver = 'none'\n",
            "debug = false\nhosts_dir      = ['/b'] # mine\nnamespace = 'x'\n",
            "hosts_dir = [\n  '/b',\n]\n[logging]\n",
        ] {
            let edited = set_hosts_dirs(text, &wanted).unwrap();
            assert_eq!(hosts_dirs(&edited), Ok(Some(wanted.clone())));
            assert_eq!(strip(&edited).unwrap().as_deref(), Some(text));
        }
        assert_eq!(strip(&set_hosts_dirs("", &wanted).unwrap()), Ok(None));
        assert!(hosts_dirs("hosts_dir = '/a'").is_err());
    }
}
