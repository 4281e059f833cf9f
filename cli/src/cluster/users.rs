//! `darner user`.

use clap::{Subcommand, ValueEnum};
use reqwest::Method;
use serde::Serialize;
use serde_json::json;

use super::client::ClientError;
use super::collection::{ApiCollection, ApiSession};
use super::live_names;
use super::login::read_password;
use super::table::{CliTable, column};

pub(super) const USERS: ApiCollection = ApiCollection {
    path: "/api/v1/users",
    table: CliTable {
        id: "name",
        columns: &[column("NAME", "/name"), column("ROLE", "/role")],
    },
};

#[derive(Debug, Clone, Copy, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum AccountRoleArg {
    Viewer,
    Operator,
    Admin,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UserSubcommand {
    /// List the accounts
    #[command(alias = "ls")]
    List {
        /// Only accounts with this role
        #[arg(long)]
        role: Option<AccountRoleArg>,
    },
    /// Create an account; its password is read from standard input
    Create {
        /// Name of the account
        name: String,
        /// Role of the account
        #[arg(long, default_value = "viewer")]
        role: AccountRoleArg,
    },
    /// Change the role of an account; its sessions end
    Role {
        /// The account
        #[arg(add = live_names::ids(&USERS, "/role"))]
        name: String,
        /// The new role
        role: AccountRoleArg,
    },
    /// Change your own password; the current and the new one are two lines of standard input
    Password,
    /// Remove an account, with its tokens and sessions
    #[command(alias = "rm")]
    Remove {
        /// The account
        #[arg(add = live_names::ids(&USERS, "/role"))]
        name: String,
    },
}

impl UserSubcommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        let account = match self {
            Self::List { role } => return api.print_list(&USERS, &json!({ "role": role })).await,
            Self::Remove { name } => return api.remove(&USERS, &name).await,
            Self::Password => return change_password(api).await,
            Self::Create { name, role } => {
                let password = read_password("Password")?;
                let body = json!({ "name": name, "role": role, "password": password.reveal() });
                api.create(&USERS, &body).await?
            }
            Self::Role { name, role } => {
                let change = |_| json!({ "role": role });
                api.update(&USERS, &name, Method::PATCH, change).await?
            }
        };
        api.output.custom(&account, "name", || {});
        Ok(())
    }
}

async fn change_password(api: &ApiSession) -> Result<(), ClientError> {
    let current = read_password("Current password")?;
    let new = read_password("New password")?;
    let body = json!({ "current": current.reveal(), "new": new.reveal() });
    let request = api.client.request(Method::PUT, "/api/v1/me/password");
    api.client.send(request.json(&body)).await.map(drop)
}
