//! `--service` of `darner up` and `darner join`: leaves the role running under systemd, as the
//! packages' unit `darner@ROLE`.
//!
//! The command returns when the service is ready and has joined. It may be repeated, with other
//! flags or a newer program. If the service does not get ready, the earlier settings are restored,
//! and the service is not enabled.

mod data;
mod installation;
mod settings;
mod unit;

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args as _, FromArgMatches as _};
use darner_cli_client::output;
use darner_proto::id::Role;
use darner_service_identity::listener::try_bind;
use darner_service_settings::Settings;
use darner_service_settings::config::{self, ProcessCommand};
use darner_service_settings::join_token::JoinToken;

use crate::run::RoleArgs;
use crate::setup::{SetupArgs, setup};
use crate::up::{reachable, welcome};
use settings::{ReplacedFile, WrongSettings};
use unit::SystemdUnit;

/// The name of the service's user and group.
const USER: &str = "darner";
const SETTINGS_DIR: &str = "/etc/darner";
const DATA_DIR: &str = "/var/lib/darner";

pub(crate) enum ServiceRole {
    Up { listen: Option<IpAddr> },
    Member { manager: String, token: JoinToken },
}

impl ServiceRole {
    fn member(&self) -> Option<Role> {
        match self {
            Self::Up { .. } => None,
            Self::Member { token, .. } => Some(token.role()),
        }
    }

    fn command(&self) -> ProcessCommand {
        match self.member() {
            None => ProcessCommand::Up,
            Some(Role::Scheduler) => ProcessCommand::Scheduler,
            Some(Role::Mirror | Role::Seed) => ProcessCommand::Mirror,
        }
    }

    /// The subcommand, which names the unit and the files.
    fn name(&self) -> String {
        format!("{:?}", self.command()).to_lowercase()
    }

    fn file(&self, extension: &str) -> PathBuf {
        Path::new(SETTINGS_DIR)
            .join(self.name())
            .with_extension(extension)
    }
}

/// With `sets_up`, `darner setup` follows. If that fails, the service keeps running.
pub(crate) async fn install(role: ServiceRole, args: RoleArgs, sets_up: bool) -> ExitCode {
    if sets_up && role.member() == Some(Role::Scheduler) {
        output::say(format_args!(
            "error: this token is for a scheduler, which has no mirror; leave out --setup"
        ));
        return output::USAGE.into();
    }
    match install_and_start(&role, args, sets_up).await {
        Ok((text, mirror)) if sets_up => {
            let _ = output::show(format_args!("{text}\n"));
            set_up_runtimes(mirror).await
        }
        Ok((text, _)) => output::result(format_args!("{text}")),
        Err(error) => {
            output::say_lines(format_args!("error: {error:#}"));
            if error.is::<WrongSettings>() {
                output::USAGE.into()
            } else {
                ExitCode::FAILURE
            }
        }
    }
}

async fn set_up_runtimes(mirror: SocketAddr) -> ExitCode {
    let line = format!("setup --mirror http://{}", reachable(mirror));
    let matches =
        SetupArgs::augment_args(clap::Command::new("setup")).get_matches_from(line.split(' '));
    let args = SetupArgs::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let status = Box::pin(setup(args)).await;
    if status != ExitCode::SUCCESS {
        output::say(format_args!(
            "The service keeps running. To set up the runtimes again: sudo darner {line}"
        ));
    }
    status
}

/// Returns the text for the user, and the mirror's listen address.
async fn install_and_start(
    role: &ServiceRole,
    args: RoleArgs,
    sets_up: bool,
) -> Result<(String, SocketAddr)> {
    ensure!(
        Path::new("/run/systemd/system").exists(),
        "--service needs systemd, which does not run here; have your service manager run the command without that flag"
    );
    ensure!(
        rustix::process::geteuid().is_root(),
        "--service needs root; run the command with sudo"
    );
    let (earlier_data, assignments) = args.into_assignments();
    installation::complete()?;
    let (settings, replaced) = settings::write(role, &assignments)?;
    let unit = SystemdUnit::of(&role.name());
    let was_running = unit.is_running()?;
    if !was_running {
        data::check_unused(&settings.data_dir, &role.name())?;
        check_ports(role, &settings)?;
        data::take_over(earlier_data, &settings.data_dir, &role.name())?;
        data::give_to_service()?;
    } else if earlier_data.is_some() {
        bail!(
            "{} already runs with its own data; run the command without --data-dir",
            unit.name()
        );
    }
    let manager = role.member().and(settings.manager.address.as_deref());
    if let Err(error) = unit.start(settings.admin.listen, manager).await {
        drop(replaced);
        unit.systemctl(if was_running { "restart" } else { "stop" })?;
        bail!("{error:#}\nThe settings are as they were. Correct that, and run the command again.");
    }
    replaced.into_iter().for_each(ReplacedFile::keep);
    unit.systemctl("enable")?;
    let text = welcome::of_service(
        unit.name(),
        &role.file("toml"),
        &settings,
        role.member(),
        unit.setup_link(),
        sets_up,
    );
    Ok((text, settings.registry.listen))
}

/// Otherwise another process could answer the check of readiness.
fn check_ports(role: &ServiceRole, settings: &Settings) -> Result<()> {
    for (setting, address) in config::listeners(role.command(), settings) {
        try_bind(address).with_context(|| {
            format!("the service cannot listen on {address}; end the darner or other program that runs there, or add --set {setting}=ADDRESS")
        })?;
    }
    Ok(())
}

/// Runs a program of the system, and returns its standard output.
fn output_of(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} has failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// `None` if the file does not exist.
fn read_if_present(path: &Path) -> Result<Option<String>> {
    let text = path.exists().then(|| fs::read_to_string(path)).transpose();
    text.with_context(|| format!("cannot read {}", path.display()))
}
