//! Makes runtimes read their changed files where that needs no restart.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::process::{Pid, Signal, kill_process};

use crate::apply::{ApplyError, HostEditor};
use crate::ca_file::CA_FILE;
use crate::fast_unpack;
use crate::host::HostRoot;
use crate::host_list::HOSTS_FILE;
use crate::report::SetupReport;
use crate::runtimes::containerd::nerdctl;
use crate::runtimes::{containers, docker};
use crate::service;

/// Daemons read their configuration within milliseconds of a reload.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// How a runtime is made to read a changed file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReloadMethod {
    /// Not needed: it reads the file at every pull.
    NotNeeded,
    /// SIGHUP to the processes with this name.
    Reload(&'static str),
    /// The user has to run this command.
    Restart(&'static str),
}

impl ReloadMethod {
    /// Depends only on the path, so that the changes of an interrupted run can be reverted in full.
    pub(crate) fn of(path: &Path) -> Self {
        if path.ends_with(CA_FILE) || path.starts_with(nerdctl::ROOT) {
            Self::NotNeeded
        } else if path == Path::new(docker::FILE) {
            Self::Reload(docker::DAEMON)
        } else if path == Path::new(containers::FILE) || path.starts_with(containers::DIRECTORY) {
            Self::Reload("crio")
        } else if path.starts_with(containers::SETTINGS_ROOT) {
            Self::NotNeeded
        } else if path.starts_with("/etc/rancher/rke2") {
            Self::Restart("systemctl restart rke2-server, or rke2-agent on an agent")
        } else if path.starts_with("/etc/rancher") {
            Self::Restart("systemctl restart k3s, or k3s-agent on an agent")
        } else if path == Path::new(fast_unpack::UNIT) || path.ends_with(fast_unpack::DROP_IN) {
            // The mirror starts it again if it is still wanted.
            Self::Restart(
                "systemctl daemon-reload && systemctl stop 'darner-fast-unpack*' && systemctl try-restart 'darner@*'",
            )
        } else if path.ends_with(service::DROP_IN) {
            Self::Restart("systemctl daemon-reload && systemctl try-restart 'darner@*'")
        } else if path.ends_with(HOSTS_FILE) {
            Self::NotNeeded
        } else {
            Self::Restart("systemctl restart containerd")
        }
    }
}

/// Reloads the runtimes whose files have changed. No run is in progress any more.
pub(crate) fn reload(
    editor: &mut HostEditor,
    changed: impl Iterator<Item = PathBuf>,
    report: &mut SetupReport,
) -> Result<(), ApplyError> {
    let effects: BTreeSet<_> = changed.map(|path| ReloadMethod::of(&path)).collect();
    for effect in effects {
        match effect {
            ReloadMethod::NotNeeded => {}
            ReloadMethod::Restart(command) => report.needs_restart(command),
            ReloadMethod::Reload(docker::DAEMON) => docker(editor, report)?,
            ReloadMethod::Reload(name) if send_sighup(&editor.host, name) => report.reloads(name),
            ReloadMethod::Reload(_) => {}
        }
    }
    Ok(())
}

/// dockerd keeps its old mirrors if the key is missing after a reload, and does not read a missing
/// file at all. So the file contains an empty list of mirrors while dockerd reads it, and is then
/// restored. Both steps use the journal, so an interruption is rolled back.
fn docker(editor: &mut HostEditor, report: &mut SetupReport) -> Result<(), ApplyError> {
    if editor.host.processes(docker::DAEMON).is_empty() {
        return Ok(());
    }
    let clear_mirrors_plan = docker::clear_mirrors_plan(editor.view()).map_err(ApplyError::from)?;
    let Some(clear_mirrors_plan) = clear_mirrors_plan else {
        if send_sighup(&editor.host, docker::DAEMON) {
            report.reloads(docker::DAEMON);
        }
        return Ok(());
    };
    let started = editor.begin(&clear_mirrors_plan);
    let host = &editor.host;
    let is_reloaded = started.is_ok()
        && is_read(&host.resolve(Path::new(docker::FILE)), || {
            send_sighup(host, docker::DAEMON)
        });
    editor.roll_back()?;
    started?;
    if is_reloaded {
        report.reloads(docker::DAEMON)
    } else {
        report.needs_restart("systemctl restart docker")
    }
    Ok(())
}

/// Whether a SIGHUP was sent to any process with this name.
fn send_sighup(host: &HostRoot, name: &str) -> bool {
    let pids = host.processes(name).into_iter().filter_map(Pid::from_raw);
    let signalled = pids.map(|pid| kill_process(pid, Signal::HUP).is_ok());
    signalled.fold(false, |any, signalled| any | signalled)
}

/// Whether a process reads the file to its end soon after `ask` requested it.
fn is_read(path: &Path, ask: impl FnOnce() -> bool) -> bool {
    let Ok(watch) = inotify::init(CreateFlags::CLOEXEC) else {
        return false;
    };
    if inotify::add_watch(&watch, path, WatchFlags::CLOSE_NOWRITE).is_err() {
        return false;
    }
    let (sender, signalled) = mpsc::channel();
    // Ends with the process if no other process reads the file.
    std::thread::spawn(move || {
        let mut event = [0; 1024];
        // The receiver is gone after the timeout.
        let _ = rustix::io::read(&watch, &mut event).map(|_| sender.send(()));
    });
    ask() && signalled.recv_timeout(READ_TIMEOUT).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_file_of_containers_image_needs_a_restart() {
        for (file, expected) in [
            ("registries.conf", ReloadMethod::Reload("crio")),
            (
                "registries.conf.d/50-darner.conf",
                ReloadMethod::Reload("crio"),
            ),
            ("registries.d/50-darner.yaml", ReloadMethod::NotNeeded),
            ("certs.d/127.0.0.1:7420/darner.crt", ReloadMethod::NotNeeded),
        ] {
            assert_eq!(
                ReloadMethod::of(&Path::new("/etc/containers").join(file)),
                expected
            );
        }
    }

    #[test]
    fn read_of_a_file_is_detected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(is_read(file.path(), || std::fs::read(file.path()).is_ok()));
        assert!(!is_read(file.path(), || false));
        assert!(!is_read(&file.path().with_extension("absent"), || true));
    }
}
