//! Gives a host what a package would: the program, the unit, the user and the directory of
//! settings. The files go where the archive has them.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::{DATA_DIR, SETTINGS_DIR, USER, output_of};

const UNIT_TEXT: &str = include_str!("../../../docs/how-to/service/darner@.service");
const UNIT: &str = "/usr/local/lib/systemd/system/darner@.service";
const PROGRAM: &str = "/usr/local/bin/darner";
const PACKAGED_UNIT: &str = "/usr/lib/systemd/system/darner@.service";
const PACKAGED_PROGRAM: &str = "/usr/bin/darner";

pub(super) fn complete() -> Result<()> {
    let program = std::env::current_exe().context("cannot find the path of this binary")?;
    let is_program = |path| fs::canonicalize(path).is_ok_and(|path| path == program);
    if Path::new(PACKAGED_UNIT).exists() {
        // A copy in /usr/local would hide the package's upgrades.
        ensure!(
            is_program(PACKAGED_PROGRAM),
            "this host has Darner's package; run {PACKAGED_PROGRAM}, or remove the package"
        );
    } else {
        if !is_program(PROGRAM) {
            install_file(&program, PROGRAM, "0755")?;
        }
        let unit = tempfile::NamedTempFile::new().context("cannot create a temporary file")?;
        fs::write(&unit, UNIT_TEXT).context("cannot write a temporary file")?;
        install_file(unit.path(), UNIT, "0644")?;
    }
    if output_of(Command::new("getent").args(["passwd", USER])).is_err() {
        let account = ["--system", "--user-group", "--shell=/usr/sbin/nologin"];
        output_of(
            Command::new("useradd")
                .args(account)
                .args(["--home-dir", DATA_DIR, USER]),
        )?;
    }
    output_of(Command::new("install").args(["-d", "-m", "0750", "-g", USER, SETTINGS_DIR]))?;
    output_of(Command::new("systemctl").arg("daemon-reload")).map(drop)
}

/// `install` replaces a running program too, and sets SELinux's label.
fn install_file(from: &Path, to: &str, mode: &str) -> Result<()> {
    output_of(
        Command::new("install")
            .args(["-D", "-m", mode])
            .arg(from)
            .arg(to),
    )
    .map(drop)
}
