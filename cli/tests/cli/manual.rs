//! Completions and manual pages, as packages contain them.

use std::fs;
use std::process::Command;

use assert_cmd::assert::OutputAssertExt as _;

fn darner() -> Command {
    Command::new(assert_cmd::cargo::cargo_bin!("darner"))
}

/// bash completes a command of the second level and its flags.
#[test]
fn bash_completes_commands_and_flags() {
    let script = darner().args(["completion", "bash"]).output().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("darner");
    fs::write(&file, script.stdout).unwrap();
    for (line, expected) in [
        ("darner tear", "teardown"),
        ("darner manager token cr", "create"),
        ("darner setup --dry", "--dry-run"),
    ] {
        let words = line.split(' ').collect::<Vec<_>>();
        let (last, before) = (words.len() - 1, words[words.len() - 2]);
        let complete = format!(
            "source {}; COMP_WORDS=({line}) COMP_CWORD={last}; _darner darner {} {before}; echo ${{COMPREPLY[*]}}",
            file.display(),
            words[last],
        );
        let shell = Command::new("bash")
            .args(["--norc", "-c", &complete])
            .assert();
        let shell = shell.success();
        let said = String::from_utf8_lossy(&shell.get_output().stdout);
        assert_eq!(said.trim(), expected, "{line}");
    }
}

#[test]
fn every_command_has_a_manual_page() {
    let directory = tempfile::tempdir().unwrap();
    let pages = directory.path();
    darner().arg("manual").arg(pages).assert().success();
    for (page, said) in [
        ("darner.1", "Exit status"),
        ("darner-setup.1", "Let the container runtimes"),
        ("darner-manager-token-create.1", "role"),
    ] {
        let text = fs::read_to_string(pages.join(page)).unwrap();
        assert!(text.contains(said), "{page}: {text}");
    }

    let missing = pages.join("missing");
    let refused = darner().arg("manual").arg(&missing).assert().code(1);
    let said = String::from_utf8_lossy(&refused.get_output().stderr).into_owned();
    assert!(said.contains(missing.to_str().unwrap()), "{said}");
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

/// The help of the commands that need a login, as users see it. To regenerate it:
/// `DARNER_WRITE_REFERENCE=1 cargo test --workspace --test cli help_is_the_committed_one`.
#[test]
fn help_is_the_committed_one() {
    let commands = [
        "login", "status", "nodes", "images", "tasks", "top", "preheat", "job", "user",
    ];
    let help = commands.map(|command| {
        let output = darner().args([command, "--help"]).output().unwrap();
        format!(
            "$ darner {command} --help\n{}\n",
            String::from_utf8_lossy(&output.stdout)
        )
    });
    let help = help.concat();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/help.txt");
    if std::env::var_os("DARNER_WRITE_REFERENCE").is_some() {
        fs::write(path, &help).unwrap();
    }
    let committed = fs::read_to_string(path).unwrap_or_default();
    assert!(
        committed == help,
        "{path} is out of date: see this test\n{help}"
    );
}
