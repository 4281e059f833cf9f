//! Edits configuration files of other programs. Each editor takes and returns text and leaves
//! everything that it does not have to change as it is, byte for byte. The result is parsed and
//! compared with what is expected before it is used.

pub(crate) mod hosts;
pub(crate) mod json;
pub(crate) mod line_endings;
pub(crate) mod nerdctl;
pub(crate) mod registries_conf;
#[cfg(test)]
mod tests;
pub(crate) mod toml;
pub(crate) mod yaml;

/// Marks that enclose the lines which darner adds to a file.
const BEGIN: &str = "# darner setup: begin; removed by `darner teardown`";
const END: &str = "# darner setup: end";
/// Prefix of a line that a block replaces, and that is restored with the block's removal.
const WAS: &str = "#was: ";

/// Why a file is not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    /// The runtime could not read it either.
    #[error("it is not valid {form}: {why}")]
    Broken { form: &'static str, why: String },
    /// It is valid, but cannot be changed without side effects.
    #[error("{0}")]
    Shape(String),
}

impl EditError {
    pub(crate) fn broken(form: &'static str, why: impl ToString) -> Self {
        let why = why.to_string();
        // Some parsers put an excerpt of the file between the position and the cause.
        let lines = why.lines().filter(|line| !is_source_excerpt(line));
        Self::Broken {
            form,
            why: lines.collect::<Vec<_>>().join(": "),
        }
    }

    fn shape(why: impl Into<String>) -> Self {
        Self::Shape(why.into())
    }
}

/// Whether a line belongs to such an excerpt.
fn is_source_excerpt(line: &str) -> bool {
    let numbered = |byte: char| byte == ' ' || byte.is_ascii_digit();
    line.trim_start_matches(numbered).starts_with('|')
}

/// Encloses `lines` in marks and indents them like their neighbours.
fn block(indent: &str, lines: &str) -> String {
    let mut block = format!("{indent}{BEGIN}\n");
    for line in lines.lines() {
        block.push_str(indent);
        block.push_str(line);
        block.push('\n');
    }
    block.push_str(indent);
    block.push_str(END);
    block.push('\n');
    block
}

/// Inserts `block` before the line with this number, counted from zero.
fn insert_line(text: &str, line: usize, block: &str) -> String {
    let at = text
        .split_inclusive('\n')
        .take(line)
        .map(str::len)
        .sum::<usize>();
    let (before, after) = text.split_at(at);
    let gap = if before.is_empty() || before.ends_with('\n') {
        ""
    } else {
        "\n"
    };
    format!("{before}{gap}{block}{after}")
}

/// The lines inside the marked blocks.
fn marked_lines(text: &str) -> String {
    let blocks = text.split(BEGIN).skip(1);
    blocks
        .filter_map(|it| Some(it.split_once(END)?.0))
        .collect()
}

/// Removes the marked blocks, and restores the lines that they replaced.
fn without_blocks(text: &str) -> String {
    let mut inside = false;
    let mut kept = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        match line.trim() {
            BEGIN => inside = true,
            END if inside => inside = false,
            _ if inside => kept.push_str(line.trim_start().strip_prefix(WAS).unwrap_or_default()),
            _ => kept.push_str(line),
        }
    }
    kept
}
