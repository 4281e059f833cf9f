//! `darner token`.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::{Args, Subcommand};
use darner_api::members::{JOIN_TOKEN_SECONDS, JoinTokenInfo, MadeJoinToken, NewJoinToken};
use darner_api::users::{MAX_TOKEN_LIFE, NewToken, TokenInfo};
use darner_cli_client::output::say;

use super::cells;
use super::client::{ClientError, NO_FILTER};
use super::collection::{ApiCollection, ApiSession};
use super::live_names;
use super::login::create_token;
use super::nodes::MemberRoleArg;
use super::output::OutputFlags;
use super::table::ColumnFit::{Keep, Shorten};
use super::table::{ApiTable, CliTable, column};
use super::users::AccountRoleArg;
use super::with_json::WithJson;

pub(super) const TOKENS: ApiCollection<TokenInfo> = ApiCollection {
    path: "/api/v1/tokens",
    table: CliTable {
        id: |it| it.id.clone(),
        columns: &[
            column("ID", Keep, |it| it.id.clone()),
            column("USER", Keep, |it| it.user.clone()),
            column("ROLE", Keep, |it| it.text("/role")),
            column("LABEL", Shorten, |it| it.label.clone()),
        ],
    },
};

const JOIN_TOKENS: ApiCollection<JoinTokenInfo> = ApiCollection {
    path: "/api/v1/join-tokens",
    table: CliTable {
        id: |it| it.id.clone(),
        columns: &[
            column("ID", Keep, |it| it.id.clone()),
            column("ROLE", Keep, |it| it.role.clone()),
            column("USED", Keep, uses),
            column("EXPIRES", Keep, |it| cells::time(it.expires_ms)),
        ],
    },
};

/// The same items in `darner manager token list`, where the id is called a number.
pub const LOCAL_JOIN_TOKENS: ApiTable<JoinTokenInfo> = CliTable {
    id: |it| it.id.clone(),
    columns: &[
        column("NUMBER", Keep, |it| it.id.clone()),
        column("ROLE", Keep, |it| it.role.clone()),
        column("USED", Keep, uses),
        column("EXPIRES", Keep, |it| cells::time(it.expires_ms)),
    ],
};

/// Says when a new token expires. Standard output has only the token.
fn say_expiry(expires_ms: impl TryInto<u64>, lifetime: Duration) {
    let lifetime = darner_service_settings::values::show_duration(lifetime);
    let end = cells::time(expires_ms);
    say(format_args!(
        "the token is valid for {lifetime}, until {end}"
    ));
}

fn uses(token: &WithJson<JoinTokenInfo>) -> String {
    let used = token.used;
    match token.uses {
        None => format!("{used}/any"),
        Some(uses) => format!("{used}/{uses}"),
    }
}

#[derive(Debug, Args)]
pub struct JoinTokenOutput {
    /// Print the command that joins a host instead of the token; a terminal shows both
    #[arg(long)]
    print_join_command: bool,
}

impl JoinTokenOutput {
    /// Scripts get the secret only on standard output: they may log standard error.
    pub fn print(&self, output: &OutputFlags, token: &WithJson<MadeJoinToken>, lifetime: Duration) {
        let shown = if self.print_join_command {
            &token.command
        } else {
            &token.token
        };
        output.bare(token, shown);
        say_expiry(token.info.expires_ms, lifetime);
        let explains = !self.print_join_command && output.is_text() && io::stdout().is_terminal();
        if explains && !token.command.is_empty() {
            super::output::print_line(&format!(
                "\nOn the new host, run:\n  {}",
                cells::printable(&token.command)
            ));
        }
        if let Some(warning) = &token.warning {
            say(format_args!("warning: {warning}"));
        }
    }
}

#[derive(Debug, Subcommand)]
pub enum TokenSubcommand {
    /// Manage the tokens that processes join the cluster with
    #[command(subcommand)]
    Join(JoinTokenSubcommand),
    /// Create an API token for your account, and print it; your password is read from standard
    /// input
    Create {
        /// What the token is for
        label: String,
        /// The highest role that it gives; a preheat needs operator
        #[arg(long, default_value = "viewer")]
        role: AccountRoleArg,
        /// How long it is valid, at most 366 days
        #[arg(long, value_name = "TIME", default_value = "90d", value_parser = darner_cli_client::flags::seconds_in(60..=MAX_TOKEN_LIFE.as_secs()))]
        expires: Duration,
    },
    /// List your API tokens; for an administrator, those of all accounts
    #[command(alias = "ls")]
    List,
    /// Show an API token, without its secret
    Show {
        /// Id, as `darner token list` shows it
        #[arg(add = live_names::ids(&TOKENS, |it| it.label.clone()))]
        id: String,
    },
    /// Revoke an API token; programs that use it are refused at once
    #[command(visible_alias = "rm", aliases = ["remove", "delete"])]
    Revoke {
        /// Id, as `darner token list` shows it
        #[arg(add = live_names::ids(&TOKENS, |it| it.label.clone()))]
        id: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum JoinTokenSubcommand {
    /// Create a join token, and print it; it is not shown again
    Create {
        /// Role of the processes that join with it
        #[arg(long, default_value = "mirror")]
        role: MemberRoleArg,
        #[command(flatten)]
        shown: JoinTokenOutput,
        /// How many processes may join with it
        #[arg(long, value_name = "COUNT", default_value_t = 1)]
        uses: u32,
        /// How long it is valid
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = darner_cli_client::flags::seconds_in(JOIN_TOKEN_SECONDS))]
        expires: Duration,
    },
    /// List the join tokens that have not expired, without their secrets
    #[command(alias = "ls")]
    List,
    /// Show a join token, without its secret
    Show {
        /// Id, as `darner token join list` shows it
        #[arg(add = live_names::ids(&JOIN_TOKENS, |it| it.role.clone()))]
        id: String,
    },
    /// Revoke a join token; processes that have joined stay
    #[command(visible_alias = "rm", aliases = ["remove", "delete"])]
    Revoke {
        /// Id, as `darner token join list` shows it
        #[arg(add = live_names::ids(&JOIN_TOKENS, |it| it.role.clone()))]
        id: String,
    },
}

impl TokenSubcommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        match self {
            Self::Create {
                label,
                role,
                expires,
            } => {
                let new = NewToken {
                    label,
                    role: role.into(),
                    expires_in_seconds: expires.as_secs(),
                };
                let token = create_token(&api.client, &new).await?;
                api.output.bare(&token, &token.token);
                say_expiry(token.info.expires_ms, expires);
                Ok(())
            }
            Self::List => api.print_list(&TOKENS, NO_FILTER).await,
            Self::Show { id } => api.show_from_list(&TOKENS, "API token", &id).await,
            Self::Revoke { id } => api.remove(&TOKENS, &id).await,
            Self::Join(join) => join.run(api).await,
        }
    }
}

impl JoinTokenSubcommand {
    async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        match self {
            Self::List => api.print_list(&JOIN_TOKENS, NO_FILTER).await,
            Self::Show { id } => api.show_from_list(&JOIN_TOKENS, "join token", &id).await,
            Self::Revoke { id } => api.remove(&JOIN_TOKENS, &id).await,
            Self::Create {
                role,
                shown,
                uses,
                expires,
            } => {
                let body = NewJoinToken {
                    role: role.into(),
                    uses,
                    expires_in_seconds: expires.as_secs(),
                };
                let token = api.create(&JOIN_TOKENS, &body).await?;
                shown.print(&api.output, &token, expires);
                Ok(())
            }
        }
    }
}
