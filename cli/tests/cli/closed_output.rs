//! Commands finish their work silently when their output is closed early, as by `| head`.

use std::fs;
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;

const DAEMON: &str = "etc/docker/daemon.json";

/// A host in a directory, with Docker on it.
fn host() -> TempDir {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir_all(root.path().join("etc/docker")).unwrap();
    fs::create_dir_all(root.path().join("var/lib")).unwrap();
    fs::write(root.path().join(DAEMON), "{}\n").unwrap();
    root
}

/// Runs the command with its output pipe already closed, and returns the exit status.
fn run_with_closed_stdout(root: &Path, arguments: &[&str]) -> Option<i32> {
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);
    let mut command = Command::new(assert_cmd::cargo::cargo_bin!("darner"));
    command.env_clear().env("XDG_STATE_HOME", root);
    let command = command
        .args(arguments)
        .stdout(writer)
        .stderr(Stdio::piped());
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(stderr, "", "{arguments:?}");
    output.status.code()
}

#[test]
fn a_closed_output_pipe_is_not_a_failure() {
    let host = host();
    let root = host.path();
    let root_flag = ["--root", root.to_str().unwrap()];
    let set_up = [&["setup", "docker", "--no-tls"][..], &root_flag].concat();
    let dry_run = [&set_up[..], &["--dry-run"]].concat();
    let tear_down = [&["teardown"][..], &root_flag].concat();
    let text = || fs::read_to_string(root.join(DAEMON)).unwrap();

    assert_eq!(
        run_with_closed_stdout(root, &["config", "check", "up"]),
        Some(0)
    );
    assert_eq!(run_with_closed_stdout(root, &dry_run), Some(6));
    assert_eq!(run_with_closed_stdout(root, &set_up), Some(0));
    assert!(text().contains("registry-mirrors"), "{}", text());
    assert_eq!(
        run_with_closed_stdout(root, &dry_run),
        Some(0),
        "setup must have finished its work"
    );
    let doctor = [
        "doctor",
        "--offline",
        "--set",
        "registry.listen=127.0.0.1:1",
    ];
    let doctor = [&doctor[..], &root_flag].concat();
    assert_eq!(
        run_with_closed_stdout(root, &doctor),
        Some(1),
        "the doctor must fail without a mirror"
    );
    assert_eq!(run_with_closed_stdout(root, &tear_down), Some(0));
    assert_eq!(text(), "{}\n");
}

#[test]
fn unwritable_output_is_a_failure() {
    let full = fs::File::options().write(true).open("/dev/full").unwrap();
    let mut command = Command::new(assert_cmd::cargo::cargo_bin!("darner"));
    let state = tempfile::tempdir().unwrap();
    command.env_clear().env("XDG_STATE_HOME", state.path());
    let output = command.args(["config", "check", "up"]).stdout(full);
    let output = output.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("cannot be written"), "{stderr}");
    assert_eq!(output.status.code(), Some(1));
}
