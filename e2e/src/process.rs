//! A process of a scene. It ends with the scene, and its output goes to a file.

use std::cell::Cell;
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

use crate::wait::{self, WAIT_LIMIT};

/// The time that a process has to stop by itself when it is dropped.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
const PARENT_FIELD: Range<usize> = 4..5;
/// The user and system time of a process, and of the children that it has waited for.
const CPU_FIELDS: Range<usize> = 14..18;

thread_local! {
    /// Of the processes that this test has ended.
    static CPU_TICKS: Cell<u64> = const { Cell::new(0) };
}

/// The CPU seconds of the [`TestProcess`]es that this thread has dropped since the last call.
pub(crate) fn take_cpu_seconds() -> f64 {
    CPU_TICKS.take() as f64 / rustix::param::clock_ticks_per_second() as f64
}

/// Removes what only the tests' own program may see. Darner gets the stacks that users have, and
/// would take the tests' variables for settings.
pub(crate) fn hide_test_variables(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let is_for_tests =
            name == "RUST_MIN_STACK" || name.to_string_lossy().starts_with("DARNER_");
        if is_for_tests && command.get_envs().all(|(own, _)| own != name) {
            command.env_remove(name);
        }
    }
}

/// A running process. Stopped when dropped, with its descendants.
#[derive(Debug)]
pub struct TestProcess {
    name: String,
    log: PathBuf,
    child: Child,
    graceful: bool,
    cpu_ticks: u64,
}

impl TestProcess {
    /// Starts `command`. Standard output and error are appended to `log`.
    pub fn start(name: &str, mut command: Command, log: &Path) -> Result<Self> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(log)
            .with_context(|| format!("log {}", log.display()))?;
        hide_test_variables(&mut command);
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
            cpu_ticks: 0,
        })
    }

    /// Makes `Drop` send SIGTERM before SIGKILL, for processes that would otherwise leave mounts
    /// behind.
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
            let ended = self.try_wait()?;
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
        wait::until(&what, async || self.try_wait().transpose())
            .await?
            .context(what)
    }

    /// Also notes the CPU time, which the kernel forgets once the process has been waited for.
    fn try_wait(&mut self) -> std::io::Result<Option<ExitStatus>> {
        self.cpu_ticks = stat_sum(self.id(), CPU_FIELDS).unwrap_or(self.cpu_ticks);
        self.child.try_wait()
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.try_wait(), Ok(None))
    }

    /// `kill -9`; waits until the process has ended.
    pub fn kill(&mut self) -> Result<()> {
        self.try_wait()?;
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
        CPU_TICKS.set(CPU_TICKS.get() + self.cpu_ticks);
    }
}

/// Kills a process that has not been waited for, and all its descendants. They stay in the test's
/// process group, so that Ctrl-C reaches them too.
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
    hide_test_variables(&mut command);
    tokio::task::spawn_blocking(move || command.stdin(Stdio::null()).output())
        .await?
        .with_context(|| description)
}
