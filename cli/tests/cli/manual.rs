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

Generated from the binary's help; do not edit.

For a command's flags, run `darner help pulls show` or `man darner-pulls-show`. Commands that call the manager need
[a login](../how-to/access.md#log-in), except on its own host. With `-o json` they print [the API's response](openapi.json), or the items of a list.
`status` adds the fields `healthy`, `hits`, `savings` and `bypasses`. With `-q` they print only ids, or their verdict:

```sh
darner job ls --state running -q | xargs -rn1 darner job cancel
```

`darner help` lists the exit statuses.

| Command | Purpose | Subcommands |
|---|---|---|
";

#[test]
fn the_page_of_commands_is_the_committed_one() {
    let mut page = COMMANDS_HEAD.to_owned();
    for name in subcommands(&help_of(&[])) {
        let help = help_of(&[name]);
        let summary = help.lines().next().unwrap();
        let below = subcommands(&help).join(", ");
        page += &format!("| `darner {name}` | {summary} | {below} |\n");
    }
    assert_snapshot("../../../docs/reference/commands.md", &page);
}

/// Released commands, flags and defaults must keep working, so each change to them has to show in a
/// diff.
#[test]
fn the_help_of_all_commands_is_the_committed_one() {
    let all = help_below(&[]);
    for command in ["up", "pulls show", "manager token create", "completion"] {
        let heading = format!("$ darner help {command}\n");
        assert!(all.contains(&heading), "{command} is missing");
    }
    assert_snapshot("output/help.txt", &all);
}

fn help_of(path: &[&str]) -> String {
    let mut darner = darner();
    darner.env_clear().env("COLUMNS", "100");
    let done = darner.arg("help").args(path).assert().success();
    String::from_utf8_lossy(&done.get_output().stdout).into_owned()
}

/// The help of the command at `path`, and of each command below it.
fn help_below(path: &[&str]) -> String {
    let help = help_of(path);
    let command = [&["darner", "help"], path].concat().join(" ");
    let lines: Vec<_> = help.trim_end().lines().map(str::trim_end).collect();
    let mut all = format!("$ {command}\n{}\n", lines.join("\n"));
    for name in subcommands(&help) {
        all += "\n";
        all += &help_below(&[path, &[name]].concat());
    }
    all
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

/// Compares `text` with a file, relative to the tests. `./test generate` writes it, if the test's
/// name has `the_committed_one`.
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
