//! `darner config check`: whether a process would start with these settings, without starting it.

use std::io;
use std::net::SocketAddr;
use std::process::ExitCode;

use clap::{Subcommand, ValueEnum};
use darner_cli_client::output;
use darner_cli_client::output::OutputFormat;
use darner_mirror_upstream::credentials_warning;
use darner_proto::id::Role as Member;
use darner_service::access::check_directory;
use darner_service::telemetry::with_causes;
use darner_service_directory::Directory;
use darner_service_identity::listener::try_bind;
use darner_service_identity::{CertificateSource, ProcessIdentity};
use darner_service_settings::Settings;
use darner_service_settings::config::{
    self, CheckedSettings, GivenSetting, ProcessCommand, SettingFault, StartFault,
};
use serde_json::json;

use crate::run::{self, RoleArgs};

#[derive(Debug, clap::Args)]
pub(crate) struct ConfigCommand {
    #[command(subcommand)]
    what: ConfigSubcommand,
}

#[derive(Debug, Subcommand)]
enum ConfigSubcommand {
    Check(Check),
}

/// Check the settings of a command
///
/// Reads the config file, the DARNER_ variables and the flags as that command does, and every file
/// that it reads at its start: certificates, keys, tokens, and the data directory. Run it on the
/// command's host, as the user that the command runs as. It starts and changes nothing, and reports
/// all faults at once, with exit status 2. Without faults it prints each given setting as it was
/// understood. An ambiguous value, a wrong credentials_file or [store] runtime_content, and a full
/// disk do not stop a mirror: these are warnings, with exit status 0.
#[allow(rustdoc::broken_intra_doc_links, reason = "help text")]
#[derive(Debug, clap::Args)]
struct Check {
    /// The command
    command: ConfigRoleArg,
    #[command(flatten)]
    args: RoleArgs,
    /// Output format
    #[arg(long, short, value_name = "FORM", default_value = "text")]
    output: OutputFormat,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ConfigRoleArg {
    Up,
    Mirror,
    Scheduler,
    Manager,
    Controller,
}

impl ConfigCommand {
    /// As text, faults go to standard error.
    pub(crate) fn run(self) -> ExitCode {
        let ConfigSubcommand::Check(Check {
            command,
            args,
            output,
        }) = self.what;
        let command = match command {
            ConfigRoleArg::Up => ProcessCommand::Up,
            ConfigRoleArg::Mirror => ProcessCommand::Mirror,
            ConfigRoleArg::Scheduler => ProcessCommand::Scheduler,
            ConfigRoleArg::Manager => ProcessCommand::Manager,
            ConfigRoleArg::Controller => ProcessCommand::Controller,
        };
        let checked = run::check_start(command, args);
        let given = checked.as_ref().map_or(&[][..], |checked| &checked.given);
        let mut warnings = checked
            .as_ref()
            .map_or(Vec::new(), |it| warnings(command, it));
        if let (ProcessCommand::Mirror | ProcessCommand::Up, Ok(checked)) = (command, &checked) {
            warnings.extend(darner_mirror::server::start_warnings(&checked.settings));
            warnings.extend(identity_warning(command, &checked.settings));
        }
        let printed = match (output, &checked) {
            (OutputFormat::Text, Ok(_)) => {
                for warning in &warnings {
                    output::say(format_args!("warning: {warning}"));
                }
                let verdict = if warnings.is_empty() {
                    "nothing is wrong with these settings"
                } else {
                    "the process starts with these settings, but see the warnings"
                };
                let lines: String = given.iter().map(setting_as_line).collect();
                output::result(format_args!("{lines}{verdict}\n"))
            }
            (OutputFormat::Text, Err(error)) => {
                output::say_lines(format_args!("{error}"));
                ExitCode::SUCCESS
            }
            (OutputFormat::Json, _) => {
                let faults = checked
                    .as_ref()
                    .err()
                    .into_iter()
                    .flat_map(|error| &error.faults);
                let faults: Vec<_> = faults.map(fault_as_json).collect();
                let mut report = json!({ "faults": faults });
                if !given.is_empty() {
                    report["settings"] = given.iter().map(setting_as_json).collect();
                }
                if !warnings.is_empty() {
                    report["warnings"] = json!(warnings);
                }
                output::result(format_args!("{report}\n"))
            }
        };
        checked.map_or(ExitCode::from(output::USAGE), |_| printed)
    }
}

/// The values that may not mean what the operator meant, and the files of credentials that cannot
/// be used.
pub(crate) fn warnings(command: ProcessCommand, checked: &CheckedSettings) -> Vec<String> {
    let is_node = matches!(command, ProcessCommand::Mirror | ProcessCommand::Up);
    let upstreams = checked.settings.upstreams.iter().filter(|_| is_node);
    checked
        .warnings()
        .chain(upstreams.filter_map(credentials_warning))
        .collect()
}

fn setting_as_line(given: &GivenSetting) -> String {
    let assignment = format!("{} = {}", given.setting, given.value);
    format!("{assignment:<54}  # {}\n", given.origin)
}

fn setting_as_json(given: &GivenSetting) -> serde_json::Value {
    json!({ "origin": given.origin.to_string(), "setting": given.setting, "value": given.value })
}

fn fault_as_json(fault: &SettingFault) -> serde_json::Value {
    json!({ "origin": fault.origin.to_string(), "setting": fault.setting, "message": fault.message })
}

/// An address that cannot be bound.
#[derive(Debug, thiserror::Error)]
#[error(
    "{address} cannot be listened on; set it to an address of this host and a port that this user may open"
)]
struct ListenError {
    address: SocketAddr,
    source: io::Error,
}

/// What prevents a process of `command` from starting with `settings` on this host. Changes
/// nothing.
pub(crate) fn start_faults(command: ProcessCommand, settings: &Settings) -> Vec<StartFault> {
    // All other checks of the data directory would fail for the same reason.
    if let Some(fault) = StartFault::of("data_dir", check_directory(&settings.data_dir)) {
        return vec![fault];
    }
    let listeners = config::listeners(command, settings).into_iter();
    let mut faults: Vec<_> = listeners
        .filter_map(|(setting, address)| StartFault::of(setting, check_listener(address)))
        .collect();
    let member = match command {
        ProcessCommand::Scheduler => Some(Member::Scheduler),
        ProcessCommand::Mirror => Some(settings.mirror.role),
        ProcessCommand::Manager | ProcessCommand::Controller | ProcessCommand::Up => None,
    };
    if let Some(role) = member {
        if identity_warning(command, settings).is_none() {
            let checked = ProcessIdentity::check(settings, role);
            faults.extend(StartFault::of("identity", checked));
        }
        faults.extend(StartFault::of("data_dir", Directory::check(settings, role)));
    }
    if matches!(command, ProcessCommand::Manager | ProcessCommand::Up) {
        faults.extend(darner_manager_server::start_faults(settings));
    }
    if matches!(command, ProcessCommand::Mirror | ProcessCommand::Up) {
        faults.extend(darner_mirror::server::start_faults(settings));
    }
    faults
}

/// A fault of a node's identity with which it starts all the same.
fn identity_warning(command: ProcessCommand, settings: &Settings) -> Option<String> {
    let role = (command == ProcessCommand::Mirror).then_some(settings.mirror.role)?;
    let error = ProcessIdentity::check(settings, role).err()?;
    let source = CertificateSource::new(settings, role, None).ok()?;
    let cause = with_causes(&error);
    (!source.ends_start(&error))
        .then(|| format!("identity: the node starts without peers: {cause}"))
}

fn check_listener(address: SocketAddr) -> Result<(), ListenError> {
    match try_bind(address) {
        // The port is usually held by the running process that these settings are for.
        Err(source) if source.kind() == io::ErrorKind::AddrInUse => Ok(()),
        tried => tried.map_err(|source| ListenError { address, source }),
    }
}
