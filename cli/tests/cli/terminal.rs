//! Runs `darner` on a terminal, which util-linux's `script` provides.

use std::process::{Command, Stdio};

/// Reports the test as skipped if `script` is missing: some distributions package it separately.
pub(crate) fn is_available() -> bool {
    let is_available = Command::new("script")
        .arg("--version")
        .env_clear()
        .output()
        .is_ok();
    if !is_available {
        darner_mock::report_skipped("util-linux's `script`");
    }
    is_available
}

/// Runs a line of shell, in which `"$PROGRAM"` is `darner`. The keys and the screen are pipes.
pub(crate) fn shell(line: &str) -> Command {
    let mut script = Command::new("script");
    script
        .args(["--quiet", "--return", "--command", line, "/dev/null"])
        .env_clear()
        .env("SHELL", "/bin/sh")
        .env("PROGRAM", assert_cmd::cargo::cargo_bin!("darner"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    script
}
