//! A process of a scene. It ends with the scene, and its output goes to a file.

use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::wait::{self, WAIT_LIMIT};

/// The time that a process has to stop by itself when it is dropped.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
const PARENT_FIELD: Range<usize> = 4..5;

/// A running process. Stopped when dropped, with its descendants.
#[derive(Debug)]
pub struct TestProcess {
    name: String,
    log: PathBuf,
    child: Child,
    graceful: bool,
}

impl TestProcess {
    /// Starts `command`. Standard output and error are appended to `log`.
    pub fn start(name: &str, mut command: Command, log: &Path) -> Result<Self> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(log)
            .with_context(|| format!("log {}", log.display()))?;
        let child = command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("{name}: {command:?}"))?;
        Ok(Self {
            name: name.to_owned(),
            log: log.to_owned(),
            child,
            graceful: false,
        })
    }

    /// Makes `Drop` send SIGTERM before SIGKILL, for processes that would otherwise leave mounts behind.
    pub fn graceful(mut self) -> Self {
        self.graceful = true;
        self
    }

    /// All output since the first start.
    pub fn output(&self) -> String {
        let bytes = std::fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Waits until `find` returns a value for the output. Fails at once if the process ends.
    pub async fn wait_output<T>(
        &mut self,
        what: &str,
        find: impl Fn(&str) -> Option<T>,
    ) -> Result<T> {
        let started = Instant::now();
        loop {
            // In this order, so that the last output of a process is read too.
            let ended = self.child.try_wait()?;
            if let Some(found) = find(&self.output()) {
                return Ok(found);
            }
            if let Some(status) = ended {
                bail!("{} ended ({status}) before: {what}", self.name);
            }
            if started.elapsed() > WAIT_LIMIT {
                bail!("{}: waited {WAIT_LIMIT:?} for: {what}", self.name);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub async fn wait(&mut self) -> Result<ExitStatus> {
        let what = format!("end of {}", self.name);
        let child = &mut self.child;
        wait::until(&what, async || child.try_wait().transpose())
            .await?
            .context(what)
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// `kill -9`; waits until the process has ended.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).with_context(|| format!("signal {signal:?} to {}", self.name))
    }
}

impl Drop for TestProcess {
    fn drop(&mut self) {
        if self.graceful && self.is_running() && self.signal(Signal::TERM).is_ok() {
            let started = Instant::now();
            while started.elapsed() < GRACE_PERIOD && self.is_running() {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        if self.is_running() {
            kill_tree(self.id());
        }
        let _ = self.child.wait();
    }
}

/// Kills a process that has not been waited for, and all its descendants. They stay in the test's process group, so that
/// Ctrl-C reaches them too.
pub(crate) fn kill_tree(root: u32) {
    let send = |process: u32, signal| {
        // It may have ended.
        let _ = Pid::from_raw(process.cast_signed()).map(|pid| kill_process(pid, signal));
    };
    // A stopped process starts no further child, and remains the parent of the others.
    send(root, Signal::STOP);
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|process| stat_sum(*process, PARENT_FIELD) == Some(root.into()))
        .for_each(kill_tree);
    send(root, Signal::KILL);
}

/// The sum of these fields of `/proc/PID/stat`, numbered as in proc(5).
fn stat_sum(process: u32, fields: Range<usize>) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The second field is the name, in parentheses.
    let values = stat.rsplit_once(") ")?.1.split(' ').skip(fields.start - 3);
    values
        .take(fields.len())
        .map(|it| it.parse::<u64>().ok())
        .sum()
}

/// Runs a quick command without output. Returns whether it exits with 0.
pub fn run_quietly(command: &mut Command) -> bool {
    let command = command.stdin(Stdio::null()).stdout(Stdio::null());
    let status = command.stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

/// Runs a command without blocking the scene. Fails unless it exits with 0.
pub async fn run(command: Command) -> Result<Output> {
    let description = format!("{command:?}");
    let output = finish(command).await?;
    if !output.status.success() {
        bail!(
            "{description}: {}\n{}{}",
            output.status,
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(output)
}

/// Runs a command without blocking the scene, whatever its exit status is.
pub async fn finish(mut command: Command) -> Result<Output> {
    let description = format!("{command:?}");
    tokio::task::spawn_blocking(move || command.stdin(Stdio::null()).output())
        .await?
        .with_context(|| description)
}
