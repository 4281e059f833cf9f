//! A PostgreSQL server on a socket in a directory of its own.

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use rustix::process::Signal;

use crate::process::{self, TestProcess};
use crate::wait;

/// A running server. It ends when dropped, and its data is removed.
#[derive(Debug)]
pub struct Postgres {
    programs: PathBuf,
    directory: tempfile::TempDir,
    server: Option<TestProcess>,
}

impl Postgres {
    /// Creates a database and starts the server.
    pub async fn start() -> Result<Self> {
        Self::start_after("initdb", &["--auth=trust".as_ref()]).await
    }

    /// Starts a read-only server that replicates this one.
    pub async fn standby(&self) -> Result<Self> {
        let primary = self.directory.path().as_os_str();
        let options = [
            "-R".as_ref(),
            "--checkpoint=fast".as_ref(),
            "-h".as_ref(),
            primary,
        ];
        Self::start_after("pg_basebackup", &options).await
    }

    /// Makes a standby the primary.
    pub async fn promote(&self) -> Result<()> {
        let mut promote = self.command("pg_ctl")?;
        promote
            .args(["promote", "-D"])
            .arg(self.directory.path().join("data"));
        process::run(promote).await.map(drop)
    }

    /// `program` creates the data directory.
    async fn start_after(program: &str, options: &[&OsStr]) -> Result<Self> {
        let mut new = Self {
            programs: programs()?,
            directory: tempfile::tempdir()?,
            server: None,
        };
        if is_root()? {
            // PostgreSQL refuses to run as root.
            let mut chown = Command::new("chown");
            chown.arg("nobody").arg(new.directory.path());
            process::run(chown).await?;
        }
        let mut create = new.command(program)?;
        create
            .args(options)
            .args(["--no-sync", "--username=darner", "-D"]);
        create.arg(new.directory.path().join("data"));
        process::run(create).await?;
        new.resume().await?;
        Ok(new)
    }

    pub fn url(&self) -> String {
        format!("postgres://darner@{}/postgres", self.host())
    }

    pub fn socket_directory(&self) -> &Path {
        self.directory.path()
    }

    /// The socket's directory, as a URL names it.
    pub fn host(&self) -> String {
        self.directory
            .path()
            .display()
            .to_string()
            .replace('/', "%2F")
    }

    /// Stops the server at once, like a crash. Committed data is kept.
    pub async fn pause(&mut self) -> Result<()> {
        if let Some(mut server) = self.server.take() {
            server.signal(Signal::QUIT)?;
            server.wait().await?;
        }
        Ok(())
    }

    /// Starts the server again.
    pub async fn resume(&mut self) -> Result<()> {
        let directory = self.directory.path();
        let mut command = self.command("postgres")?;
        command.arg("-F").arg("-D").arg(directory.join("data"));
        command.arg("-k").arg(directory).args(["-h", ""]);
        let log = directory.join("log");
        self.server = Some(TestProcess::start("postgres", command, &log)?.graceful());
        wait::until("PostgreSQL", async || {
            let mut probe = self.command("pg_isready").ok()?;
            process::run_quietly(&mut probe).then_some(())
        })
        .await
    }

    fn command(&self, program: &str) -> Result<Command> {
        let mut command = Command::new("setpriv");
        if is_root()? {
            command.args(["--reuid=nobody", "--regid=nogroup", "--clear-groups"]);
        }
        command.arg("--").arg(self.programs.join(program));
        command.env("PGHOST", self.directory.path());
        command.current_dir(self.directory.path());
        Ok(command)
    }
}

fn is_root() -> Result<bool> {
    Ok(std::fs::metadata("/proc/self")?.uid() == 0)
}

/// Debian installs the programs of each version in a directory outside the search path.
fn programs() -> Result<PathBuf> {
    crate::machine::check_may_need("PostgreSQL")?;
    let all = Path::new("/usr/lib/postgresql");
    let versions = std::fs::read_dir(all).context("PostgreSQL is missing: run e2e/install")?;
    let mut found: Vec<PathBuf> = versions
        .filter_map(|version| Some(version.ok()?.path().join("bin")))
        .filter(|programs| programs.join("postgres").exists())
        .collect();
    found.sort();
    found
        .pop()
        .context("PostgreSQL is missing: run e2e/install")
}
