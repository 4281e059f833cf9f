//! Gives a new service the data of an earlier run in a terminal, so that it keeps its cluster,
//! accounts and images.
//!
//! The data is copied, and a service's own data is never replaced.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use darner_cli_client::output;

use super::{DATA_DIR, USER, output_of};

/// In the service's directory. A copy that was interrupted is not taken for the service's data.
const PARTIAL_COPY: &str = ".partial-copy";

/// Every run of the subcommand `name` leaves this file, and locks it while it runs.
fn lock_file(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.pid"))
}

pub(super) fn check_unused(directory: &Path, name: &str) -> Result<()> {
    let locked = File::open(lock_file(directory, name)).map(|file| file.try_lock());
    ensure!(
        !matches!(locked, Ok(Err(TryLockError::WouldBlock))),
        "another darner still works in {}; end it, and run the command again",
        directory.display()
    );
    Ok(())
}

/// Copies `given`, or else the default directory of the user behind sudo, if the subcommand `name`
/// has run there.
pub(super) fn take_over(given: Option<PathBuf>, to: &Path, name: &str) -> Result<()> {
    let mut entries = fs::read_dir(to).into_iter().flatten().flatten();
    let is_empty =
        entries.all(|it| it.file_name() == PARTIAL_COPY || it.file_name() == "lost+found");
    let has_run = |directory: &PathBuf| lock_file(directory, name).exists();
    let from = match given.filter(|given| given != to) {
        Some(given) => {
            ensure!(
                has_run(&given) && is_empty,
                "with --service, --data-dir must have the data of an earlier run of this command, and {} must be empty; run the command without --data-dir",
                to.display()
            );
            given
        }
        None => match users_directory().filter(has_run) {
            Some(found) if is_empty => found,
            Some(found) if !lock_file(to, name).exists() => {
                output::say(format_args!(
                    "warning: the service does not get the data in {}, since {} is not empty",
                    found.display(),
                    to.display()
                ));
                return Ok(());
            }
            _ => return Ok(()),
        },
    };
    check_unused(&from, name)?;
    output::say(format_args!(
        "Copying {} to {}. You can remove the original afterwards.",
        from.display(),
        to.display()
    ));
    let copied = copy(&from, to);
    // It is empty after a success.
    let _ = fs::remove_dir_all(to.join(PARTIAL_COPY));
    copied.with_context(|| format!("cannot copy the data to {}", to.display()))
}

/// A copy belongs to root, and so does what a run as root has left. Any other `data_dir` is the
/// operator's to prepare.
pub(super) fn give_to_service() -> Result<()> {
    if Path::new(DATA_DIR).exists() {
        output_of(Command::new("chown").args([
            "-RP",
            &format!("{USER}:"),
            &format!("{DATA_DIR}/."),
        ]))?;
    }
    Ok(())
}

fn users_directory() -> Option<PathBuf> {
    let user = std::env::var_os("SUDO_USER").unwrap_or_else(|| "root".into());
    let account = output_of(Command::new("getent").args(["passwd", "--"]).arg(user)).ok()?;
    Some(Path::new(account.split(':').nth(5)?).join(".local/state/darner"))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    let partial = to.join(PARTIAL_COPY);
    if partial.exists() {
        fs::remove_dir_all(&partial)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(to)?;
    // Without SELinux's labels, which are those of a home directory.
    let options = [
        "-RP",
        "--preserve=mode,timestamps,links",
        "--reflink=auto",
        "--",
    ];
    output_of(
        Command::new("cp")
            .args(options)
            .arg(from.join("."))
            .arg(&partial),
    )?;
    for entry in fs::read_dir(&partial)? {
        let entry = entry?;
        fs::rename(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}
