//! `registries.conf` of Podman and CRI-O: adds the mirror's tables as one marked block.

use toml::{Table, Value};

use super::{BEGIN, END, EditError, block, insert_line, marked_lines, without_blocks};

/// Puts `tables` before the file's own, since of two tables for one prefix the first applies.
pub(crate) fn add(text: &str, tables: &str) -> Result<String, EditError> {
    let mut expected = parse(text)?;
    let all = [registries(&parse(tables)?), registries(&expected)].concat();
    expected.insert("registry".to_owned(), all.into());
    let first = text.lines().position(|it| it.trim_start().starts_with('['));
    let edited = insert_line(text, first.unwrap_or(usize::MAX), &block("", tables));
    if parse(&edited).is_ok_and(|found| found == expected) {
        Ok(edited)
    } else {
        Err(EditError::shape(
            "it is written in a way that cannot be edited safely",
        ))
    }
}

/// The tables that [`add`] added, as they are now.
pub(crate) fn added(text: &str) -> Table {
    marked_lines(text).parse().unwrap_or_default()
}

/// The keys between those tables and the next one.
pub(crate) fn keys_after_block(text: &str) -> Vec<String> {
    let after = text.split_once(END).map_or("", |(_, after)| after);
    let lines = after.split_inclusive('\n');
    let keys = String::from_iter(lines.take_while(|it| !it.trim_start().starts_with('[')));
    parse(&keys)
        .unwrap_or_default()
        .into_iter()
        .map(|(key, _)| key)
        .collect()
}

/// Removes what [`add`] added; `None` if nothing else is left. An operator may have blocked a
/// registry in one of those tables, and that block stays.
pub(crate) fn strip(text: &str) -> Result<Option<String>, EditError> {
    let mut left = without_blocks(text);
    parse(&left)?;
    for table in registries(&added(text)) {
        if table.get("blocked") == Some(&Value::Boolean(true))
            && let Some(name) = table.get("prefix").or(table.get("location"))
        {
            let kept = format!("[[registry]]\nlocation = {name}\nblocked = true\n");
            left = insert_line(&left, usize::MAX, &kept);
        }
    }
    Ok((!left.trim().is_empty() || !text.contains(BEGIN)).then_some(left))
}

fn registries(file: &Table) -> Vec<Value> {
    let tables = file.get("registry").and_then(Value::as_array);
    tables.cloned().unwrap_or_default()
}

fn parse(text: &str) -> Result<Table, EditError> {
    text.parse()
        .map_err(|error| EditError::broken("TOML", error))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: &str = "[[registry]]\nprefix = 'a.test'\nlocation = 'a.test'\n[[registry.mirror]]\nlocation = 'm'\n";

    #[test]
    fn the_tables_follow_the_top_level_keys_and_precede_all_other_tables() {
        let keys = "# mine\nunqualified-search-registries = [\n  'a.test',\n]\n";
        for rest in [
            "",
            "[aliases]\na = 'b'\n",
            "[[registry]]\nlocation = 'a.test'\n",
        ] {
            let text = format!("{keys}{rest}");
            let edited = add(&text, OURS).unwrap();
            assert!(
                edited.starts_with(keys) && edited.ends_with(rest),
                "{edited}"
            );
            assert_eq!(added(&edited), parse(OURS).unwrap());
            assert_eq!(strip(&edited), Ok(Some(text)));
        }
        assert_eq!(strip(&add("", OURS).unwrap()), Ok(None));
        assert!(add("registry = [{ location = 'b.test' }]", OURS).is_err());
    }

    #[test]
    fn a_block_inside_the_marks_outlasts_them() {
        let edited = add("", OURS).unwrap();
        let edited = edited.replacen("prefix", "blocked = true\nprefix", 1);
        let expected = "[[registry]]\nlocation = \"a.test\"\nblocked = true\n";
        assert_eq!(strip(&edited).unwrap().as_deref(), Some(expected));
    }
}
