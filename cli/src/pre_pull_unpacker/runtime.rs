//! Pulls with a runtime's own client, so that its mirrors, logins and signature policy apply.
//!
//! For containerd, credentials come from root's `.docker/config.json`. Passing them to `ctr` needs
//! util-linux's `script`.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use darner_cli_images::pull::docker_config;
use darner_mirror_upstream::password_in;
use darner_proto::oci::ImageName;
use darner_service::pre_pull_unpacker::PULL_TIMEOUT;
use darner_service::printable::printable;
use darner_service::secret::Secret;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::time::timeout;

/// Bytes of a client's error that fit into a report to the manager.
const MAX_ERROR: usize = 200;
/// A terminal cuts longer lines.
const MAX_PASSWORD: usize = 4095;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum UnpackingRuntime {
    Containerd,
    Docker,
    Podman,
}

#[derive(Debug, clap::Args)]
pub(super) struct RuntimeClient {
    /// The container runtime
    runtime: UnpackingRuntime,
    /// containerd's directory of hosts.toml files
    #[arg(long, value_name = "DIR", default_value = "/etc/containerd/certs.d")]
    hosts_dir: String,
    /// The runtime's client with its options, such as: ctr --namespace apps [default: ctr, docker
    /// or podman]
    #[arg(last = true)]
    client: Vec<String>,
}

impl RuntimeClient {
    pub(super) async fn pull(&self, image: &ImageName) -> Result<()> {
        let mut line = self.client.clone();
        let (program, arguments, transport): (_, &[&str], _) = match self.runtime {
            UnpackingRuntime::Containerd => (
                "ctr",
                &["images", "pull", "--hosts-dir", &self.hosts_dir],
                "",
            ),
            UnpackingRuntime::Docker => ("docker", &["pull", "--quiet"], ""),
            // Podman would take a registry such as `dir:1` for a transport, and read local files.
            UnpackingRuntime::Podman => ("podman", &["pull", "--quiet"], "docker://"),
        };
        if line.is_empty() {
            line.push(program.to_owned());
        }
        line.extend(arguments.iter().map(ToString::to_string));
        // The other clients read their logins themselves.
        let (user, password) = match self.runtime {
            UnpackingRuntime::Containerd => docker_login(image).await?.unzip(),
            UnpackingRuntime::Docker | UnpackingRuntime::Podman => (None, None),
        };
        line.extend(user.map(|user| format!("--user={user}")));
        line.extend(["--".to_owned(), format!("{transport}{image}")]);
        let ended = timeout(PULL_TIMEOUT, run(&line, password)).await;
        ended.with_context(|| format!("{program} has not ended in time"))?
    }
}

/// The user and password of `docker login` or `nerdctl login`.
async fn docker_login(image: &ImageName) -> Result<Option<(String, Secret)>> {
    let Some(file) = docker_config() else {
        return Ok(None);
    };
    let login = password_in(&file, &image.repository).await;
    login.with_context(|| file.display().to_string())
}

/// Runs a command line, and types `password` at its prompt: all users can see arguments.
async fn run(line: &[String], password: Option<Secret>) -> Result<()> {
    let errors = tempfile::NamedTempFile::new()?;
    let mut command = Command::new(&line[0]);
    command.args(&line[1..]).stdin(Stdio::null());
    if password.is_some() {
        command = on_terminal(line, errors.path());
    }
    let program = command.as_std().get_program().display().to_string();
    let child = command
        .stdout(Stdio::null())
        .stderr(errors.reopen()?)
        .kill_on_drop(true)
        .spawn();
    let mut child = child.with_context(|| format!("{program} cannot be run; is it installed?"))?;
    // Open until the command has ended.
    let mut keyboard = child.stdin.take();
    if let (Some(keyboard), Some(password)) = (&mut keyboard, password) {
        // Google's keys are JSON of several lines.
        let typed = password.reveal().replace(['\r', '\n'], " ");
        ensure!(
            typed.len() <= MAX_PASSWORD,
            "ctr takes no password above {MAX_PASSWORD} bytes"
        );
        keyboard.write_all(format!("{typed}\n").as_bytes()).await?;
    }
    let status = child.wait().await?;
    ensure!(
        status.success(),
        "{} ({status})",
        cause(&std::fs::read(errors.path())?)
    );
    Ok(())
}

/// ctr reads a password only from a terminal, which util-linux's `script` provides. The words reach
/// its shell as variables, so none is interpreted.
fn on_terminal(line: &[String], errors: &Path) -> Command {
    let mut command = Command::new("script");
    let mut shell = "exec >/dev/null 2>\"$ERRORS\"".to_owned();
    for (number, word) in line.iter().enumerate() {
        command.env(format!("WORD{number}"), word);
        shell += &format!(" \"$WORD{number}\"");
    }
    command.env("SHELL", "/bin/sh").env("ERRORS", errors);
    command
        .args(["--quiet", "--return", "--command", &shell, "/dev/null"])
        .stdin(Stdio::piped());
    command
}

/// The end of a client's messages, where Go programs put the cause.
fn cause(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    let line = printable(text.trim().lines().last().unwrap_or("the pull failed"));
    match line.ceil_char_boundary(line.len().saturating_sub(MAX_ERROR)) {
        0 => line,
        start => format!("…{}", &line[start..]),
    }
}
