//! Checks that the messages which pages quote exist in the program's source.
//!
//! A quote is a code span, or a line of a code block without a language. Only its runs of plain
//! words are compared, since numbers, names, `…` and CAPITALS stand for values. `foreign.txt` lists
//! what is not Darner's. A `console` block is real output with its values filled in, so its phrases
//! may be joined from several strings.

use std::fs;
use std::path::Path;

use super::{files_below, pages, workspace};

const FOREIGN: &str = "cli/tests/cli/docs/foreign.txt";
/// The folders with the crates of the product.
const PRODUCT: [&str; 7] = [
    "cli",
    "manager",
    "mirror",
    "proto",
    "runtimes",
    "scheduler",
    "service",
];

/// Code without comments and tests, which may repeat an outdated message, and with continued
/// strings joined.
fn shipped_code(file: &str) -> String {
    let code = file.split("\nmod tests {").next().unwrap();
    let lines = code.lines().map(str::trim_start);
    let lines: Vec<_> = lines.filter(|line| !line.starts_with("//")).collect();
    lines.join("\n").replace("\\\n", "")
}

fn source() -> String {
    let is_shipped = |path: &Path| {
        let path = path.strip_prefix(workspace()).unwrap().to_str().unwrap();
        path.ends_with(".rs") && path.contains("/src/") && !path.contains("/tests")
    };
    let directories = PRODUCT.iter().map(|name| workspace().join(name));
    directories
        .flat_map(files_below)
        .filter(|path| is_shipped(path))
        .map(|path| shipped_code(&fs::read_to_string(path).unwrap()))
        .collect()
}

/// Each quote, with the fewest words that make a phrase. Whole lines of output also have pairs of a
/// label and a value.
fn quotes(page: &str) -> Vec<(String, usize)> {
    let prose = page.split("```").step_by(2);
    let spans = prose.flat_map(|prose| prose.split('`').skip(1).step_by(2));
    let spans = spans.map(|span| (span.split_whitespace().collect::<Vec<_>>().join(" "), 2));
    let blocks = page.split("```").skip(1).step_by(2);
    let output = blocks.filter(|block| block.starts_with('\n'));
    let lines = output.flat_map(str::lines);
    spans
        .chain(lines.map(|line| (line.trim().to_owned(), 3)))
        .collect()
}

/// The lines of `console` blocks that are not commands.
fn console_output(page: &str) -> Vec<(String, usize)> {
    let blocks = page.split("```").skip(1).step_by(2);
    let blocks = blocks.filter_map(|block| block.strip_prefix("console\n"));
    let output = blocks
        .flat_map(str::lines)
        .filter(|line| !line.starts_with("$ "));
    output.map(|line| (line.trim().to_owned(), 3)).collect()
}

/// Whether `source` has `phrase` after one of `starts`: whole, or cut where a string ends or has a
/// placeholder.
fn is_joined_from(source: &str, starts: &[&str], phrase: &str) -> bool {
    let has = |part: &str, end: &str| {
        let mut starts = starts.iter();
        starts.any(|start| source.contains(&format!("{start}{part}{end}")))
    };
    has(phrase, "")
        || phrase.match_indices(' ').any(|(at, _)| {
            (has(&phrase[..at], " {") || has(&phrase[..at], "\""))
                && is_joined_from(source, &["} ", "\""], &phrase[at + 1..])
        })
}

fn is_plain(word: &str) -> bool {
    word.contains(char::is_lowercase)
        && word
            .chars()
            .all(|char| char.is_alphabetic() || char == '\'')
}

/// The runs of plain words in the quotes that do not begin like one of `foreign`.
fn phrases(quotes: Vec<(String, usize)>, foreign: &[&str]) -> Vec<String> {
    let mut phrases = Vec::new();
    for (quote, fewest) in quotes {
        let quote = format!("{quote} ");
        if foreign
            .iter()
            .any(|start| quote.starts_with(&format!("{start} ")))
        {
            continue;
        }
        // Messages are joined at punctuation, so an empty word ends the run there.
        let marks = [", ", ": ", "; ", ". "].iter();
        let quote = marks.fold(quote, |quote, mark| quote.replace(mark, "  "));
        let words: Vec<_> = quote.split(' ').collect();
        let runs = words.split(|word| !is_plain(word));
        phrases.extend(
            runs.filter(|run| run.len() >= fewest)
                .map(|run| run.join(" ")),
        );
    }
    phrases
}

#[test]
fn quoted_messages_exist_in_the_source() {
    let source = source();
    let foreign = fs::read_to_string(workspace().join(FOREIGN)).unwrap();
    let foreign: Vec<_> = foreign
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    let (mut checked, mut missing) = (0, Vec::new());
    let mut pages = pages();
    pages.retain(|page| page.extension().is_some_and(|end| end == "md"));
    for page in pages {
        let text = fs::read_to_string(&page).unwrap();
        let mut quoted = phrases(quotes(&text), &foreign);
        let mut printed = phrases(console_output(&text), &foreign);
        checked += quoted.len() + printed.len();
        quoted.retain(|phrase| !source.contains(phrase));
        printed.retain(|phrase| !is_joined_from(&source, &[""], phrase));
        let absent = quoted.iter().chain(&printed);
        missing.extend(absent.map(|phrase| format!("{}: {phrase}", page.display())));
    }
    assert!(
        missing.is_empty(),
        "The source lacks these words. Correct the quote, write … for a value, or list it in {FOREIGN}: {missing:#?}"
    );
    assert!(checked > 5, "{checked} phrases");
}

#[test]
fn phrases_leave_out_values_and_commands() {
    let page = "`…, and nothing is\n  held here`, `cannot reach NODE at port 7421`, `helm test darner`\n\
                ```sh\nnot a message\n```\n```\nok   node a: all digests match\n```\n";
    let expected = [
        "and nothing is held here",
        "cannot reach",
        "at port",
        "all digests match",
    ];
    assert_eq!(phrases(quotes(page), &["helm"]), expected);
}

#[test]
fn console_output_is_joined_only_at_placeholders() {
    let source = r#"say("{size} came from {whom}", "MiB", "seeds", "all peers");"#;
    let page = "```console\n$ darner pulls show\n2 MiB came from seeds\n2 MiB came from peers\n2 MiB were from seeds\n```";
    let printed = phrases(console_output(page), &[]);
    let found = printed
        .iter()
        .map(|phrase| is_joined_from(source, &[""], phrase));
    assert_eq!(found.collect::<Vec<_>>(), [true, false, false]);
}

#[test]
fn comments_and_tests_are_not_shipped_code() {
    let file = "  // old\nsay(\"one \\\n    two\");\nmod tests {\n\"old\"\n}";
    assert_eq!(shipped_code(file), "say(\"one two\");");
}
