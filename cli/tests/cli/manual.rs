//! `--help` and the manual pages. Generates `docs/reference/commands.md`.

use std::fs;
use std::process::Command;

use assert_cmd::assert::OutputAssertExt as _;

fn darner() -> Command {
    Command::new(assert_cmd::cargo::cargo_bin!("darner"))
}

#[test]
fn every_command_has_a_manual_page() {
    let directory = tempfile::tempdir().unwrap();
    let pages = directory.path();
    darner().arg("manual").arg(pages).assert().success();
    for (page, expected) in [
        ("darner.1", "Exit status"),
        ("darner-setup.1", "container runtimes to use its mirror"),
        ("darner-manager-token-create.1", "role"),
    ] {
        let text = fs::read_to_string(pages.join(page)).unwrap();
        assert!(text.contains(expected), "{page}: {text}");
    }

    let missing = pages.join("missing");
    let refused = darner().arg("manual").arg(&missing).assert().code(1);
    let error = String::from_utf8_lossy(&refused.get_output().stderr).into_owned();
    assert!(error.contains(missing.to_str().unwrap()), "{error}");
}

/// The list of commands and the help of each say the same.
#[test]
fn help_starts_with_the_summary_from_the_command_list() {
    let help = |arguments: &[&str]| {
        let output = darner().args(arguments).arg("--help").output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let list = help(&[]);
    let commands = list.lines().filter_map(|line| {
        let (name, about) = line.strip_prefix("  ")?.split_once("  ")?;
        // `help` itself has no help.
        let is_command = name.starts_with(char::is_alphabetic) && name != "help";
        is_command.then(|| (name, about.trim()))
    });
    let commands: Vec<_> = commands.collect();
    assert!(commands.len() > 20, "{list}");
    for (name, about) in commands {
        let about = about.split(" [alias").next().unwrap();
        assert!(!about.is_empty(), "{name}");
        let text = help(&[name]);
        assert!(text.starts_with(about), "{name}: {about}: {text}");
    }
}

const COMMANDS_HEAD: &str = "\
# Commands

Generated from the program's help; do not edit. `darner help pulls show` and `man darner-pulls-show` have the same text.
[Console and command line](../how-to/console.md#the-command-line) explains logins, output and tab completion.
";

#[test]
fn the_page_of_commands_is_the_committed_one() {
    let mut page = COMMANDS_HEAD.to_owned();
    add_command(&[], &mut page);
    for command in ["up", "pulls show", "manager token create", "completion"] {
        let heading = format!("\n## darner {command}\n");
        assert!(page.contains(&heading), "{command} is missing");
    }
    assert_snapshot("../../../docs/reference/commands.md", &page);
}

/// Adds a section for the command at `path`, and one for each command below it.
fn add_command(path: &[&str], page: &mut String) {
    let mut darner = darner();
    darner.env_clear().env("COLUMNS", "100");
    let done = darner.arg("help").args(path).assert().success();
    let help = String::from_utf8_lossy(&done.get_output().stdout);
    let mut words = vec!["darner"];
    words.extend_from_slice(path);
    let (title, anchor) = (words.join(" "), words.join("-"));
    let lines: Vec<_> = help.trim_end().lines().map(str::trim_end).collect();
    *page += &format!("\n## {title}\n\n```text\n{}\n```\n", lines.join("\n"));

    let names = subcommands(&help);
    if !names.is_empty() {
        let links = names
            .iter()
            .map(|name| format!("[{name}](#{anchor}-{name})"));
        *page += &format!("\nSee {}.\n", links.collect::<Vec<_>>().join(", "));
    }
    for name in names {
        add_command(&[path, &[name]].concat(), page);
    }
}

/// The commands that a help text lists, under any heading before its options.
fn subcommands(help: &str) -> Vec<&str> {
    help.lines()
        .skip_while(|line| !line.starts_with("Usage:"))
        .take_while(|line| !matches!(*line, "Arguments:" | "Options:"))
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .filter(|name| name.starts_with(char::is_lowercase) && *name != "help")
        .collect()
}

/// Compares `text` with a file, relative to the tests. `./test generate` writes it, if the test's name has `the_committed_one`.
pub(crate) fn assert_snapshot(file: &str, text: &str) {
    let path = format!("{}/tests/cli/{file}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("DARNER_WRITE_REFERENCE").is_some() {
        fs::write(&path, text).unwrap();
    }
    let committed = fs::read_to_string(&path).unwrap_or_default();
    assert!(
        committed == text,
        "{path} is out of date: run ./test generate\n{text}"
    );
}
