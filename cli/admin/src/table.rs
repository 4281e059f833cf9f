//! Tables for people. In a pipe or a file, a table has all its columns and nothing is shortened.
//!
//! On a terminal, digests are short and empty columns are left out. A table that is too wide is
//! narrowed as the [`ColumnFit`] of its columns allows. If that is not enough, each value gets a
//! line of its own. So ids and secrets can always be copied.

use std::io::{self, Write as _};

use super::cells::{printable, short_digest};
use super::terminal;
use super::with_json::WithJson;

const GAP: &str = "  ";
/// Minimum width of a shortened column.
const MIN_WIDTH: usize = 20;

/// A table whose rows are parts of a response.
pub(crate) type ApiTable<T> = CliTable<WithJson<T>>;

pub struct CliTable<R: 'static> {
    /// The field that `-q` prints, and that other commands accept.
    pub(super) id: fn(&R) -> String,
    pub(super) columns: &'static [CliTableColumn<R>],
}

pub(super) struct CliTableColumn<R> {
    title: &'static str,
    cell: fn(&R) -> String,
    fit: ColumnFit,
}

/// What may happen to a column on a terminal that is too narrow, in this order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ColumnFit {
    /// Moves to a line below its row: for sentences.
    Below,
    /// Loses the middle of its values.
    Shorten,
    /// Is left out, the rightmost first.
    Omit,
    Keep,
}

pub(super) const fn column<R>(
    title: &'static str,
    fit: ColumnFit,
    cell: fn(&R) -> String,
) -> CliTableColumn<R> {
    CliTableColumn { title, cell, fit }
}

impl<R> CliTableColumn<R> {
    fn fill(&self, items: &[R], is_terminal: bool) -> FilledColumn {
        let cell = |item: &R| {
            let cell = (self.cell)(item);
            printable(if is_terminal {
                short_digest(&cell)
            } else {
                &cell
            })
        };
        let cells: Vec<_> = items.iter().map(cell).collect();
        let widths = cells.iter().map(|cell| cell.chars().count());
        FilledColumn {
            title: self.title,
            fit: self.fit,
            width: widths.fold(self.title.len(), usize::max),
            cells,
        }
    }
}

struct FilledColumn {
    title: &'static str,
    fit: ColumnFit,
    width: usize,
    cells: Vec<String>,
}

impl<R> CliTable<R> {
    /// Writes `items` to standard output. A closed pipe is not an error.
    pub(super) fn print(&self, items: &[R]) {
        let text = self.render(items, terminal::size().map(|size| size.columns));
        let _ = io::stdout().lock().write_all(text.as_bytes());
    }

    /// One item, with a line for each value.
    pub(super) fn render_details(&self, item: &R) -> String {
        let columns = self.columns.iter();
        let columns = columns.map(|it| it.fill(std::slice::from_ref(item), false));
        records(&Vec::from_iter(columns), 1)
    }

    /// `width` is the terminal's; `None` in a pipe or a file.
    pub(super) fn render(&self, items: &[R], width: Option<usize>) -> String {
        let columns = self.columns.iter();
        let columns = columns.map(|it| it.fill(items, width.is_some()));
        lay_out(columns.collect(), items.len(), width)
    }
}

fn lay_out(mut columns: Vec<FilledColumn>, rows: usize, width: Option<usize>) -> String {
    let Some(width) = width else {
        return grid(&columns.iter().map(full_width).collect::<Vec<_>>(), &[]);
    };
    columns.retain(|column| rows == 0 || column.cells.iter().any(|it| !it.is_empty()));
    let mut layout: Vec<_> = columns.iter().map(full_width).collect();
    let mut below = Vec::new();
    if line_width(&layout) > width {
        below.extend(columns.iter().filter(|it| it.fit == ColumnFit::Below));
        layout.retain(|(column, _)| column.fit != ColumnFit::Below);
    }
    loop {
        if let Some(layout) = shortened(layout.clone(), width) {
            return grid(&layout, &below);
        }
        match layout.iter().rposition(|(it, _)| it.fit == ColumnFit::Omit) {
            Some(last) => drop(layout.remove(last)),
            None => return records(&columns, rows),
        }
    }
}

/// A column, and the width that it gets.
type PlacedColumn<'a> = (&'a FilledColumn, usize);

fn full_width(column: &FilledColumn) -> PlacedColumn<'_> {
    (column, column.width)
}

fn line_width(layout: &[PlacedColumn<'_>]) -> usize {
    let widths = layout.iter().map(|(_, width)| width + GAP.len());
    widths.sum::<usize>().saturating_sub(GAP.len())
}

/// Narrows the widest columns that allow it until a line fits; `None` if it cannot fit.
fn shortened(mut layout: Vec<PlacedColumn<'_>>, limit: usize) -> Option<Vec<PlacedColumn<'_>>> {
    while line_width(&layout) > limit {
        let narrowable = layout
            .iter_mut()
            .filter(|(column, width)| column.fit == ColumnFit::Shorten && *width > MIN_WIDTH);
        narrowable.max_by_key(|(_, width)| *width)?.1 -= 1;
    }
    Some(layout)
}

fn grid(layout: &[PlacedColumn<'_>], below: &[&FilledColumn]) -> String {
    let line = |row: Option<usize>| {
        let cells = layout.iter().map(|&(column, width)| {
            let cell = row.map_or(column.title, |row| &column.cells[row]);
            format!("{:width$}{GAP}", without_middle(cell, width))
        });
        format!("{}\n", cells.collect::<String>().trim_end())
    };
    let mut text = line(None);
    for row in 0..layout.first().map_or(0, |(column, _)| column.cells.len()) {
        text += &line(Some(row));
        for column in below.iter().filter(|column| !column.cells[row].is_empty()) {
            text += &format!("{GAP}{}: {}\n", column.title, column.cells[row]);
        }
    }
    text
}

/// One line for each value, and an empty line between items.
fn records(columns: &[FilledColumn], count: usize) -> String {
    let titles = columns.iter().map(|column| column.title.len());
    let width = titles.max().unwrap_or(0);
    let record = |row: usize| {
        let filled = columns.iter().filter(|it| !it.cells[row].is_empty());
        let lines = filled.map(|it| format!("{:width$}{GAP}{}\n", it.title, it.cells[row]));
        lines.collect::<String>()
    };
    (0..count).map(record).collect::<Vec<_>>().join("\n")
}

/// Names differ at their end (a tag, a number), so more of the end stays.
fn without_middle(cell: &str, width: usize) -> String {
    let length = cell.chars().count();
    if length <= width {
        return cell.to_owned();
    }
    let head = width / 3;
    let tail = cell.chars().skip(length - (width - head - 1));
    cell.chars().take(head).chain(['…']).chain(tail).collect()
}

#[cfg(test)]
mod tests {

    use super::*;

    const TABLE: CliTable<String> = CliTable {
        id: String::clone,
        columns: &[
            column("IMAGE", ColumnFit::Shorten, |_| NAME.to_owned()),
            column("NODES", ColumnFit::Omit, |_| "12".to_owned()),
            column("UNUSED", ColumnFit::Keep, |_| String::new()),
            column("DIGEST", ColumnFit::Keep, String::clone),
            column("WHY", ColumnFit::Below, |_| "a\u{1b}[2J".to_owned()),
        ],
    };
    const NAME: &str = "registry.example.com/team/project/service:1.2.3";

    fn items() -> [String; 1] {
        [format!("sha256:{}", "ab".repeat(32))]
    }

    #[test]
    fn a_pipe_gets_everything_but_control_characters() {
        let text = TABLE.render(&items(), None);
        for part in [NAME, "UNUSED", &"ab".repeat(32), "a\u{fffd}[2J"] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn a_table_narrows_step_by_step() {
        let at = |width| TABLE.render(&items(), Some(width));
        let expected = "\
IMAGE                                            NODES  DIGEST        WHY
registry.example.com/team/project/service:1.2.3  12     abababababab  a\u{fffd}[2J\n";
        assert_eq!(at(80), expected);
        let expected = "\
IMAGE                          NODES  DIGEST
registry.…oject/service:1.2.3  12     abababababab
  WHY: a\u{fffd}[2J\n";
        assert_eq!(at(50), expected);
        let expected = "\
IMAGE                  DIGEST
registr…service:1.2.3  abababababab
  WHY: a\u{fffd}[2J\n";
        assert_eq!(at(35), expected);
        let expected =
            format!("IMAGE   {NAME}\nNODES   12\nDIGEST  abababababab\nWHY     a\u{fffd}[2J\n");
        assert_eq!(at(30), expected);
    }
}
