//! An operator who uses the manager's commands, with a login file of the scene.

use std::io::Write as _;
use std::process::{Child, Output, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::darner::{self, Darner};
use crate::scene::Scene;

/// The name of the first administrator.
pub const NAME: &str = "ann";
pub const PASSWORD: &str = "correct horse battery\n";

/// Starts `darner` with `input` on standard input.
pub fn start(scene: &Scene, arguments: &[&str], input: &str) -> Result<Child> {
    let mut command = darner::command()?;
    command.args(arguments);
    command.arg("--login-file").arg(scene.path("login.json"));
    command.stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let mut stdin = child.stdin.take().context("no standard input")?;
    // The process may end without reading.
    let _ = stdin.write_all(input.as_bytes());
    Ok(child)
}

/// Runs `darner` with `input` on standard input.
pub fn run_darner(scene: &Scene, arguments: &[&str], input: &str) -> Result<Output> {
    Ok(start(scene, arguments, input)?.wait_with_output()?)
}

/// The JSON output of a command, which must succeed.
pub fn run_json(scene: &Scene, arguments: &[&str]) -> Result<Value> {
    let output = run_darner(scene, &[arguments, &["-o", "json"]].concat(), "")?;
    ensure!(output.status.success(), "{arguments:?}: {output:?}");
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// The setup link that a manager prints at its first start.
pub fn setup_link(manager: &Darner) -> Result<String> {
    let output = manager.output();
    let link = output.split_whitespace().find(|it| it.contains("/setup#"));
    link.map(str::to_owned).context("no link was printed")
}

/// Creates the first administrator, and stores its token in the login file.
pub fn set_up(scene: &Scene, manager: &Darner) -> Result<()> {
    let link = setup_link(manager)?;
    let output = run_darner(
        scene,
        &["login", "--user", NAME, "--setup"],
        &format!("{link}\n{PASSWORD}"),
    )?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}
