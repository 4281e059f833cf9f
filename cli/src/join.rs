//! `darner join`: runs the role of a join token, without a config file. The certificate stays in
//! the data directory, so the same command starts the process again after the token has expired.

use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use darner_cli_client::output;
use darner_proto::id::Role;
use darner_service_identity::HEALTH_PART;
use darner_service_settings::config::ProcessCommand;
use darner_service_settings::join_token::{JoinToken, NotAToken};
use tempfile::{NamedTempFile, TempDir};

use crate::run::{self, NamedListenAddress, RoleArgs, RoleProcess};
use crate::systemd::{self, ServiceRole};
use crate::up::welcome;
use crate::{mirror, scheduler};

const JOINED_CHECK_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(crate) struct JoinArgs {
    /// The manager, such as https://10.0.0.2:7423
    manager: String,
    /// From the console or `darner token join create`; it decides the role [default: read from
    /// standard input, which keeps it out of the process list]
    token: Option<JoinToken>,
    /// Leave it running as a systemd service, with the data of an earlier run; needs root
    #[arg(long, conflicts_with = "config")]
    service: bool,
    /// With --service, also run `darner setup` once the mirror is ready
    #[arg(long, requires = "service")]
    setup: bool,
    #[command(flatten)]
    settings: RoleArgs,
}

/// Runs until a signal, or until the service has joined.
pub(crate) async fn run(
    JoinArgs {
        manager,
        token,
        service,
        setup,
        settings,
    }: JoinArgs,
) -> ExitCode {
    let token = match token.map_or_else(read_token, Ok) {
        Ok(token) => token,
        Err(why) => {
            output::say(format_args!("error: standard input {why}"));
            return output::USAGE.into();
        }
    };
    if service {
        return systemd::install(ServiceRole::Member { manager, token }, settings, setup).await;
    }
    let (_directory, file) = match token_file(&token) {
        Ok(written) => written,
        Err(error) => {
            output::say(format_args!(
                "error: the token cannot be written to a temporary file: {error}; set TMPDIR"
            ));
            return ExitCode::FAILURE;
        }
    };
    let args = settings
        .with("manager.address", &manager)
        .with("identity.token_file", file.path().display());
    let role = token.role();
    let (command, args) = match role {
        Role::Scheduler => (ProcessCommand::Scheduler, args),
        Role::Mirror | Role::Seed => (ProcessCommand::Mirror, args.with("mirror.role", role)),
    };
    let start = async |process: &mut RoleProcess| match role {
        Role::Scheduler => scheduler::start(process).await,
        Role::Mirror | Role::Seed => mirror::start(process).await,
    };
    let when_ready = async |process: &RoleProcess, bound: &[NamedListenAddress]| {
        // A node whose certificate has expired is ready before it has joined again.
        while process.health.problem_of(HEALTH_PART).is_some() {
            tokio::time::sleep(JOINED_CHECK_INTERVAL).await;
        }
        let text = welcome::joined(&process.settings, role, bound);
        // Standard output may be closed.
        let _ = output::show(format_args!("{text}"));
    };
    let brief = args.brief_log();
    match RoleProcess::new(command, args, |log| run::plain_log(&brief(log))) {
        Ok(process) => process.run(start, when_ready).await,
        Err(exit_code) => exit_code,
    }
}

fn read_token() -> Result<JoinToken, String> {
    if io::stdin().is_terminal() {
        output::say(format_args!("Join token:"));
    }
    let mut line = String::new();
    io::stdin()
        .read_line(&mut line)
        .map_err(|error| format!("cannot be read: {error}"))?;
    line.trim()
        .parse()
        .map_err(|error: NotAToken| error.to_string())
}

/// Only this user can read the file.
fn token_file(token: &JoinToken) -> io::Result<(TempDir, NamedTempFile)> {
    let directory = darner_cli_client::created::temporary_directory()?;
    let mut file = NamedTempFile::new_in(&directory)?;
    file.write_all(token.reveal().as_bytes())?;
    Ok((directory, file))
}
