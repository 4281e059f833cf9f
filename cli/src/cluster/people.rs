//! `darner token` and `darner user`.

use std::io::{self, BufRead as _};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use reqwest::{Method, header};
use serde_json::{Value, json};

use super::client::{ClientError, ManagerApiClient};
use super::login::password;
use super::table::{self, string};
use super::{ClusterFlags, Output};

/// The role of an account.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum AccountRoleArg {
    Viewer,
    Operator,
    Admin,
}

/// Manage tokens for programs, and tokens for joining the cluster
#[derive(Debug, Args)]
pub(crate) struct TokenCommand {
    #[command(subcommand)]
    what: TokenSubcommand,
}

/// The role of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum MemberRoleArg {
    /// A mirror
    Mirror,
    /// A mirror that reads from registries for the others
    Seed,
    /// A scheduler
    Scheduler,
}

#[derive(Debug, Subcommand)]
enum JoinTokenSubcommand {
    /// Create a join token, and print it; it is not shown again
    Create {
        #[command(flatten)]
        common: ClusterFlags,
        /// Role of the processes that join with it
        #[arg(long)]
        role: MemberRoleArg,
        /// How many processes may join with it
        #[arg(long, value_name = "COUNT", default_value_t = 1)]
        uses: u32,
        /// Lifetime
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
        expires: Duration,
    },
    /// List the join tokens that have not expired, without their secrets
    List {
        #[command(flatten)]
        common: ClusterFlags,
    },
    /// Revoke a join token; processes that have joined stay
    Revoke {
        #[command(flatten)]
        common: ClusterFlags,
        /// Id, as `darner token join list` shows it
        id: String,
    },
}

#[derive(Debug, Subcommand)]
enum TokenSubcommand {
    /// Manage the tokens that processes join the cluster with
    #[command(subcommand)]
    Join(JoinTokenSubcommand),
    /// List your tokens; for an administrator, those of all accounts
    List {
        #[command(flatten)]
        common: ClusterFlags,
    },
    /// Revoke a token; programs that use it are refused at once
    Revoke {
        #[command(flatten)]
        common: ClusterFlags,
        /// Id, as `darner token list` shows it
        id: String,
    },
}

/// Manage accounts
#[derive(Debug, Args)]
pub(crate) struct User {
    #[command(subcommand)]
    what: UserSubcommand,
}

#[derive(Debug, Subcommand)]
enum UserSubcommand {
    /// List the accounts
    List {
        #[command(flatten)]
        common: ClusterFlags,
        /// Only accounts with this role
        #[arg(long, value_enum)]
        role: Option<AccountRoleArg>,
    },
    /// Create an account; its password is read from standard input
    Create {
        #[command(flatten)]
        common: ClusterFlags,
        name: String,
        #[arg(long, value_enum, default_value = "viewer")]
        role: AccountRoleArg,
    },
    /// Change the role of an account; its sessions end
    Role {
        #[command(flatten)]
        common: ClusterFlags,
        name: String,
        #[arg(value_enum)]
        role: AccountRoleArg,
    },
    /// Change your own password; the current and the new one are two lines of standard input
    Password {
        #[command(flatten)]
        common: ClusterFlags,
    },
    /// Remove an account, with its tokens and sessions
    Remove {
        #[command(flatten)]
        common: ClusterFlags,
        name: String,
    },
}

impl AccountRoleArg {
    fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

impl MemberRoleArg {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Mirror => "mirror",
            Self::Seed => "seed",
            Self::Scheduler => "scheduler",
        }
    }
}

impl JoinTokenSubcommand {
    async fn run(self) -> Result<(), ClientError> {
        const PATH: &str = "/api/v1/join-tokens";
        match self {
            Self::Create {
                common,
                role,
                uses,
                expires,
            } => {
                let client = common.client()?;
                let seconds = expires.as_secs();
                let body =
                    json!({ "role": role.as_str(), "uses": uses, "expires_in_seconds": seconds });
                let request = client.request(Method::POST, PATH).json(&body);
                let made = client.json(request).await?;
                match common.output {
                    Output::Json => table::print_json(&made),
                    // Nothing but the token, for a file.
                    Output::Table => table::print_line(&string(&made, "token")),
                }
            }
            Self::List { common } => {
                let tokens = common.client()?.list(PATH).await?;
                let columns: &[table::CliTableColumn] = &[
                    ("ID", |item| string(item, "id")),
                    ("ROLE", |item| string(item, "role")),
                    ("USED", |item| format!("{}/{}", item["used"], uses(item))),
                    ("EXPIRES", |item| table::time(&item["expires_ms"])),
                ];
                print(&common, columns, tokens);
            }
            Self::Revoke { common, id } => {
                let client = common.client()?;
                let path = format!("{PATH}/{}", segment(&id)?);
                client.send(client.request(Method::DELETE, &path)).await?;
            }
        }
        Ok(())
    }
}

fn uses(item: &Value) -> String {
    item["uses"]
        .as_u64()
        .map_or("any".to_owned(), |uses| uses.to_string())
}

impl TokenCommand {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        match self.what {
            TokenSubcommand::Join(join) => join.run().await?,
            TokenSubcommand::List { common } => {
                let tokens = common.client()?.list("/api/v1/tokens").await?;
                let columns: &[table::CliTableColumn] = &[
                    ("ID", |item| string(item, "id")),
                    ("USER", |item| string(item, "user")),
                    ("ROLE", |item| string(item, "role")),
                    ("LABEL", |item| string(item, "label")),
                ];
                print(&common, columns, tokens);
            }
            TokenSubcommand::Revoke { common, id } => {
                let client = common.client()?;
                let path = format!("/api/v1/tokens/{}", segment(&id)?);
                client.send(client.request(Method::DELETE, &path)).await?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl User {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        match self.what {
            UserSubcommand::List { common, role } => {
                let wanted: Vec<_> = role.iter().map(|role| ("role", role.as_str())).collect();
                let client = common.client()?;
                let users = client.list_of("/api/v1/users", &wanted).await?;
                let columns: &[table::CliTableColumn] = &[
                    ("NAME", |item| string(item, "name")),
                    ("ROLE", |item| string(item, "role")),
                ];
                print(&common, columns, users);
            }
            UserSubcommand::Create { common, name, role } => {
                let client = common.client()?;
                let mut password = String::new();
                let read = io::stdin().lock().read_line(&mut password);
                read.map_err(|error| ClientError::Usage(format!("no password: {error}")))?;
                let password = password.trim_end_matches(['\r', '\n']);
                let body = json!({ "name": name, "role": role.as_str(), "password": password });
                let request = client.request(Method::POST, "/api/v1/users").json(&body);
                client.send(request).await?;
            }
            UserSubcommand::Role { common, name, role } => {
                change_role(&common.client()?, &name, role).await?;
            }
            UserSubcommand::Password { common } => {
                let client = common.client()?;
                crate::run::say(format_args!(
                    "First the current password, then the new one."
                ));
                let (current, new) = (password()?, password()?);
                let body = json!({ "current": current.reveal(), "new": new.reveal() });
                let request = client.request(Method::PUT, "/api/v1/me/password");
                client.send(request.json(&body)).await?;
            }
            UserSubcommand::Remove { common, name } => {
                let client = common.client()?;
                let path = format!("/api/v1/users/{}", segment(&name)?);
                client.send(client.request(Method::DELETE, &path)).await?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn change_role(
    client: &ManagerApiClient,
    name: &str,
    role: AccountRoleArg,
) -> Result<(), ClientError> {
    let path = format!("/api/v1/users/{}", segment(name)?);
    let shown = client.send(client.request(Method::GET, &path)).await?;
    let version = shown.headers().get(header::ETAG).cloned();
    let mut request = client.request(Method::PATCH, &path);
    if let Some(version) = version {
        request = request.header(header::IF_MATCH, version);
    }
    client
        .send(request.json(&json!({ "role": role.as_str() })))
        .await?;
    Ok(())
}

pub(super) fn print(common: &ClusterFlags, columns: &[table::CliTableColumn], items: Vec<Value>) {
    match common.output {
        _ if common.quiet => table::print_ids(&items),
        Output::Json => table::print_json(&Value::Array(items)),
        Output::Table => table::print(columns, &items),
    }
}

/// Validates a path segment: names and ids have no characters that need escaping.
pub(super) fn segment(text: &str) -> Result<&str, ClientError> {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"._@-".contains(&byte);
    match !text.is_empty() && text.bytes().all(fits) && text != "." && text != ".." {
        true => Ok(text),
        false => Err(ClientError::Usage(format!("{text:?} is no name or id"))),
    }
}
