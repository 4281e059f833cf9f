//! `darner user`.

use clap::{Subcommand, ValueEnum};
use darner_api::users::{Account, ChangedUser, NewPassword, NewUser, UserQuery, UserRole};
use reqwest::Method;

use super::client::{ClientError, parse_name};
use super::collection::{ApiCollection, ApiSession};
use super::live_names;
use super::login::{read_new_password, read_password};
use super::table::ColumnFit::Keep;
use super::table::{CliTable, column};

pub(super) const USERS: ApiCollection<Account> = ApiCollection {
    path: "/api/v1/users",
    table: CliTable {
        id: |it| it.name.clone(),
        columns: &[
            column("NAME", Keep, |it| it.name.clone()),
            column("ROLE", Keep, |it| it.text("/role")),
        ],
    },
};

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum AccountRoleArg {
    Viewer,
    Operator,
    Admin,
}

#[derive(Debug, Subcommand)]
pub enum UserSubcommand {
    /// List the accounts
    #[command(alias = "ls")]
    List {
        /// Only accounts with this role
        #[arg(long)]
        role: Option<AccountRoleArg>,
    },
    /// Show an account
    Show {
        /// The account
        #[arg(add = live_names::ids(&USERS, |it| it.text("/role")))]
        name: String,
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
        #[arg(add = live_names::ids(&USERS, |it| it.text("/role")))]
        name: String,
        /// The new role
        role: AccountRoleArg,
    },
    /// Change your own password; the current and the new one are two lines of standard input
    Password,
    /// Remove an account, with its tokens and sessions
    #[command(visible_alias = "rm", alias = "delete")]
    Remove {
        /// The account
        #[arg(add = live_names::ids(&USERS, |it| it.text("/role")))]
        name: String,
    },
}

impl UserSubcommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        let account = match self {
            Self::List { role } => {
                let filter = UserQuery {
                    role: role.map(Into::into),
                    ..UserQuery::default()
                };
                return api.print_list(&USERS, &filter).await;
            }
            Self::Show { name } => return api.show(&USERS, &name).await,
            Self::Remove { name } => return api.remove(&USERS, &name).await,
            Self::Password => return change_password(api).await,
            Self::Create { name, role } => {
                let password = read_new_password()?;
                let body = NewUser {
                    name: parse_name(&name)?,
                    role: role.into(),
                    password: password.reveal().to_owned(),
                };
                api.create(&USERS, &body).await?
            }
            Self::Role { name, role } => {
                let change = |_| ChangedUser {
                    role: Some(role.into()),
                    password: None,
                };
                api.update(&USERS, &name, Method::PATCH, change).await?
            }
        };
        api.output.custom(&account, &account.name, || {});
        Ok(())
    }
}

async fn change_password(api: &ApiSession) -> Result<(), ClientError> {
    let current = read_password("Current password")?;
    let new = read_new_password()?;
    let body = NewPassword {
        current: current.reveal().to_owned(),
        new: new.reveal().to_owned(),
    };
    let request = api.client.request(Method::PUT, "/api/v1/me/password");
    api.client.send(request.json(&body)).await.map(drop)
}

impl From<AccountRoleArg> for UserRole {
    fn from(given: AccountRoleArg) -> Self {
        match given {
            AccountRoleArg::Viewer => Self::Viewer,
            AccountRoleArg::Operator => Self::Operator,
            AccountRoleArg::Admin => Self::Admin,
        }
    }
}
