//! Tables for people. On a terminal they fit its width, with short digests; elsewhere nothing is cut.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::termios::tcgetwinsize;
use serde_json::Value;

/// A column: its title, and where its value is in an item.
pub(super) type CliTableColumn = (&'static str, fn(&Value) -> String);

/// Between two columns.
const GAP: usize = 2;
/// Minimum width of a truncated column.
const MIN_WIDTH: usize = 8;
/// Digits of a digest on a terminal, as Docker shows them.
const SHORT: usize = 12;

/// Writes `items` to standard output. A closed pipe is not an error.
pub(super) fn print(columns: &[CliTableColumn], items: &[Value]) {
    let text = text(columns, items, terminal_width());
    let _ = io::stdout().lock().write_all(text.as_bytes());
}

/// Writes each item's id, as other commands accept it, to standard output.
pub(super) fn print_ids(items: &[Value]) {
    const KEYS: [&str; 5] = ["id", "number", "digest", "name", "node"];
    for item in items {
        let mut ids = KEYS.iter().map(|key| string(item, key));
        if let Some(id) = ids.find(|id| !id.is_empty()) {
            print_line(&plain(&id));
        }
    }
}

/// The columns of the terminal at standard output.
fn terminal_width() -> Option<usize> {
    let out = io::stdout();
    let size = out.is_terminal().then(|| tcgetwinsize(&out).ok()).flatten();
    // Some terminals report a width of 0.
    size.map(|size| usize::from(size.ws_col))
        .filter(|width| *width > 0)
}

/// Writes JSON to standard output.
pub(super) fn print_json(value: &Value) {
    let _ = writeln!(io::stdout().lock(), "{value:#}");
}

/// Writes a line to standard output.
pub(super) fn print_line(line: &str) {
    let _ = writeln!(io::stdout().lock(), "{line}");
}

/// A unix time in ms, as people read it.
pub(super) fn time(ms: &Value) -> String {
    let at = UNIX_EPOCH + Duration::from_millis(ms.as_u64().unwrap_or(0));
    humantime::format_rfc3339_seconds(at).to_string()
}

/// How long ago a unix time in ms is.
pub(super) fn ago(ms: &Value) -> String {
    let Some(ms) = ms.as_u64().filter(|ms| *ms > 0) else {
        return String::new();
    };
    let at = UNIX_EPOCH + Duration::from_millis(ms);
    let since = SystemTime::now().duration_since(at).unwrap_or_default();
    since_words(since.as_secs())
}

fn since_words(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s ago"),
        120..7200 => format!("{} min ago", seconds / 60),
        7200..172_800 => format!("{} h ago", seconds / 3600),
        _ => format!("{} days ago", seconds / 86_400),
    }
}

fn text(columns: &[CliTableColumn], items: &[Value], terminal: Option<usize>) -> String {
    let head = columns.iter().map(|(title, _)| (*title).to_owned());
    let mut rows: Vec<Vec<String>> = vec![head.collect()];
    rows.extend(items.iter().map(|item| {
        let cells = columns.iter().map(|(_, cell)| plain(&cell(item)));
        let cells = cells.map(|cell| match terminal {
            Some(_) => short_digest(&cell),
            None => cell,
        });
        cells.collect()
    }));
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let mut widths: Vec<usize> = (0..columns.len())
        .map(|column| width(column).unwrap_or(0))
        .collect();
    if let Some(most) = terminal {
        fit(&mut widths, most);
    }
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths);
        let padded: Vec<_> = cells
            .map(|(cell, width)| format!("{:width$}", cut(cell, *width)))
            .collect();
        format!("{}\n", padded.join("  ").trim_end())
    };
    rows.iter().map(line).collect()
}

/// Narrows the widest columns until a line has at most `most` characters.
fn fit(widths: &mut [usize], most: usize) {
    let gaps = widths.len().saturating_sub(1) * GAP;
    while widths.iter().sum::<usize>() + gaps > most {
        let widest = widths.iter_mut().max_by_key(|width| **width);
        match widest.filter(|width| **width > MIN_WIDTH) {
            Some(width) => *width -= 1,
            None => return,
        }
    }
}

fn cut(cell: &str, width: usize) -> String {
    match cell.chars().count() > width {
        true => cell.chars().take(width - 1).chain(['…']).collect(),
        false => cell.to_owned(),
    }
}

/// The first digits of a digest, by which other commands find it; any other text as it is.
fn short_digest(text: &str) -> String {
    let digest = text.split_once(':');
    let digest = digest.filter(|(algorithm, hex)| {
        matches!(*algorithm, "sha256" | "sha512")
            && hex.len() >= 64
            && hex.bytes().all(|byte| byte.is_ascii_hexdigit())
    });
    match digest {
        Some((_, hex)) => hex[..SHORT].to_owned(),
        None => text.to_owned(),
    }
}

/// Replaces control characters, so that a member's name cannot inject terminal escapes.
pub(super) fn plain(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

/// The words of a list.
pub(super) fn words(list: &Value) -> String {
    let words = list.as_array().into_iter().flatten();
    let words = words.filter_map(Value::as_str);
    words.collect::<Vec<_>>().join(" ")
}

/// An item's labels.
pub(super) fn labels(item: &Value) -> String {
    let labels = item["labels"].as_object().into_iter().flatten();
    let labels = labels.map(|(key, value)| {
        let value = value.as_str().unwrap_or_default();
        format!("{key}={value}")
    });
    labels.collect::<Vec<_>>().join(",")
}

/// The text at `key`, or nothing.
pub(super) fn string(item: &Value, key: &str) -> String {
    match &item[key] {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_what_is_in_them() {
        let columns: [CliTableColumn; 2] = [
            ("ID", |item| string(item, "id")),
            ("ROLE", |item| string(item, "role")),
        ];
        let items = [
            serde_json::json!({ "id": "a-long-name", "role": "seed" }),
            serde_json::json!({ "id": "b\u{1b}[2J", "role": null }),
        ];
        let expected = "ID           ROLE\na-long-name  seed\nb\u{fffd}[2J\n";
        assert_eq!(text(&columns, &items, None), expected);
    }

    #[test]
    fn a_table_fits_the_terminal_and_is_whole_elsewhere() {
        let columns: [CliTableColumn; 3] = [
            ("IMAGE", |item| string(item, "name")),
            ("NODES", |item| string(item, "nodes")),
            ("DIGEST", |item| string(item, "digest")),
        ];
        let digest = format!("sha256:{}", "ab".repeat(32));
        let name = "registry.example.com/team/project/with/a/long/name:1.2.3";
        let items = [serde_json::json!({ "name": name, "nodes": 12, "digest": digest })];
        let whole = text(&columns, &items, None);
        assert!(whole.contains(name) && whole.contains(&digest), "{whole}");
        let fitted = text(&columns, &items, Some(60));
        let expected = "\
IMAGE                                    NODES  DIGEST
registry.example.com/team/project/with…  12     abababababab\n";
        assert_eq!(fitted, expected);
        // Columns are not cut to nothing.
        let narrow = text(&columns, &items, Some(10));
        assert!(narrow.contains("registr…  12"), "{narrow}");
    }

    #[test]
    fn times_are_told_in_one_unit() {
        for (seconds, words) in [
            (3, "3 s ago"),
            (119, "119 s ago"),
            (3600, "60 min ago"),
            (86_400, "24 h ago"),
            (1_000_000, "11 days ago"),
        ] {
            assert_eq!(since_words(seconds), words);
        }
    }
}
