//! `darner manager token | revoke | rotate-authority`: control membership directly in the manager's
//! database. A running manager sees the changes within seconds.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use darner_api::members::JoinTokenInfo;
use darner_cli_admin::{JoinTokenOutput, LOCAL_JOIN_TOKENS, OutputFlags, WithJson, live_names};
use darner_cli_client::output;
use darner_manager::authority::join_address::JoinAddress;
use darner_manager::authority::{Authority, RevokeOutcome};
use darner_manager::database::{DatabaseLocation, ManagerDatabase};
use darner_proto::id::{HostId, Role};
use darner_service_settings::Settings;
use darner_service_settings::config::ProcessCommand;
use prometheus_client::metrics::counter::Counter;
use serde_json::json;

use crate::run::{self, RoleArgs};

/// The actor in the audit log. No account is involved: access to the manager's data is enough.
pub(super) const AUDIT_ACTOR: &str = "darner manager";

#[derive(Debug, Subcommand)]
pub(super) enum ManagerTokenSubcommand {
    /// Create a join token and print it; it is shown only once
    Create {
        #[command(flatten)]
        settings: RoleArgs,
        /// Role of the processes that join with it
        #[arg(long, default_value = "mirror")]
        role: JoinRole,
        #[command(flatten)]
        shown: JoinTokenOutput,
        /// How many processes may join with it
        #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        uses: u32,
        /// How long it is valid
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = darner_cli_client::flags::seconds)]
        expires: Duration,
        #[command(flatten)]
        output: OutputFlags,
    },
    /// List the valid tokens, without their secrets
    #[command(alias = "ls")]
    List {
        #[command(flatten)]
        settings: RoleArgs,
        #[command(flatten)]
        output: OutputFlags,
    },
    /// Remove a token; processes that joined with it stay
    #[command(visible_alias = "rm", alias = "delete")]
    Remove {
        #[command(flatten)]
        settings: RoleArgs,
        /// Its number in the list
        #[arg(value_name = "NUMBER")]
        number: String,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct Revoke {
    #[command(flatten)]
    settings: RoleArgs,
    /// The node's id
    #[arg(value_name = "NODE", add = live_names::members())]
    node: HostId,
    /// Revoke even if the manager does not know this id, as after restoring a backup
    #[arg(long)]
    anyway: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct Rotate {
    #[command(flatten)]
    settings: RoleArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum JoinRole {
    /// The mirror of a node
    Mirror,
    /// A mirror that reads from registries for the others
    Seed,
    /// A scheduler
    Scheduler,
}

impl From<JoinRole> for Role {
    fn from(role: JoinRole) -> Self {
        match role {
            JoinRole::Mirror => Self::Mirror,
            JoinRole::Seed => Self::Seed,
            JoinRole::Scheduler => Self::Scheduler,
        }
    }
}

pub(super) async fn token(token: ManagerTokenSubcommand) -> ExitCode {
    match token {
        ManagerTokenSubcommand::Create {
            settings,
            role,
            shown,
            uses,
            expires,
            output,
        } => {
            let create = async |authority: Authority, settings: &Settings| {
                let end = darner_service::clock::unix_time()
                    .saturating_add(expires)
                    .as_secs();
                let token = authority.create_token_until(role.into(), Some(uses), end, AUDIT_ACTOR);
                let token = token.await?.reveal();
                let address = JoinAddress::new(&settings.manager, settings.manager.listen);
                let (command, warning) = (address.command(&token), address.warning());
                // The fields of the API's response that are known without reading the token back.
                let made = json!({ "token": token, "command": command, "warning": warning, "expires_ms": end.saturating_mul(1000) });
                let made = WithJson::parse(&reqwest::Method::POST, "/api/v1/join-tokens", made)?;
                shown.print(&output, &made, expires);
                Ok(())
            };
            with_authority(settings, create).await
        }
        ManagerTokenSubcommand::List { settings, output } => {
            with_authority(settings, async |authority, _| {
                list(authority, &output).await
            })
            .await
        }
        ManagerTokenSubcommand::Remove { settings, number } => {
            let remove = async |authority: Authority, _: &Settings| {
                if authority.remove_token(&number, AUDIT_ACTOR).await? {
                    Ok(())
                } else {
                    anyhow::bail!("there is no token {number}")
                }
            };
            with_authority(settings, remove).await
        }
    }
}

pub(super) async fn revoke(revoke: Revoke) -> ExitCode {
    let Revoke {
        settings,
        node,
        anyway,
    } = revoke;
    let revoke = async |authority: Authority, _: &Settings| {
        let revoked = if anyway {
            authority.revoke_unlisted(&node, AUDIT_ACTOR).await?
        } else {
            authority.revoke(&node, AUDIT_ACTOR).await?
        };
        say(&format!(
            "{node}: its certificates are revoked; every process refuses them within a minute"
        ));
        if revoked == RevokeOutcome::Unlisted {
            output::say(format_args!(
                "warning: no process of the id {node} is known here; see with `darner nodes` whether that is how it is written"
            ));
        }
        Ok(())
    };
    with_authority(settings, revoke).await
}

pub(super) async fn rotate(rotate: Rotate) -> ExitCode {
    with_authority(
        rotate.settings,
        async |authority: Authority, _: &Settings| Ok(authority.rotate(AUDIT_ACTOR).await?),
    )
    .await
}

/// Prints the tokens with the fields that the API has for them.
async fn list(authority: Authority, output: &OutputFlags) -> anyhow::Result<()> {
    let tokens = authority.tokens().await?.into_iter();
    let tokens = tokens.map(|token| WithJson::of(JoinTokenInfo::from(token)));
    output.list(&LOCAL_JOIN_TOKENS, tokens.collect());
    Ok(())
}

/// Runs `act` with the certificate authority of the manager that `args` configure.
async fn with_authority(
    args: RoleArgs,
    act: impl AsyncFnOnce(Authority, &Settings) -> anyhow::Result<()>,
) -> ExitCode {
    let settings = match run::settings(ProcessCommand::Manager, args) {
        Ok(settings) => settings,
        Err(exit_code) => return exit_code,
    };
    let acted = async {
        anyhow::ensure!(
            !settings.identity.insecure,
            "this manager talks in plain text ([identity] insecure = true): there are no certificates"
        );
        let database =
            ManagerDatabase::open(DatabaseLocation::of(&settings), Counter::default()).await?;
        let acted = match Authority::open(database.clone(), &settings).await {
            Ok(authority) => act(authority, &settings).await,
            Err(error) => Err(error.into()),
        };
        database.close().await;
        acted
    };
    match acted.await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::say(format_args!("error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Writes a line to standard output. A closed pipe is not an error.
fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
