//! `darner logout`: removes the login file, and revokes the token that `darner login` created.

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use darner_cli_client::output::say;
use reqwest::{Method, StatusCode};

use super::client::{ClientError, LoginFile, ManagerApiClient, login_file};
use super::login_variables;
use super::tokens::TOKENS;

#[derive(Debug, Args)]
pub struct LogoutArgs {
    /// The file that `darner login` wrote [default: ~/.config/darner/login.json]
    #[arg(long, value_name = "FILE")]
    login_file: Option<PathBuf>,
}

impl LogoutArgs {
    pub async fn run(self) -> ExitCode {
        super::exit_code(self.log_out().await.map(|()| ExitCode::SUCCESS))
    }

    async fn log_out(self) -> Result<(), ClientError> {
        if login_variables::are_set() {
            say(format_args!(
                "note: commands keep using the DARNER_API_ variables until you unset them"
            ));
        }
        let path = login_file(self.login_file.as_deref())?;
        let login = match LoginFile::read(&path) {
            Err(ClientError::NoLogin) => {
                say(format_args!("there is no login in {}", path.display()));
                return Ok(());
            }
            login => login?,
        };
        let revoked = revoke(&login).await;
        fs::remove_file(&path).map_err(|error| {
            ClientError::Failed(format!("{} cannot be removed: {error}", path.display()))
        })?;
        say(format_args!("logged out of {}", login.manager));
        revoked.inspect_err(|_| {
            say(format_args!(
                "warning: the token stays valid; after the next login, run darner token revoke {}",
                login.id
            ));
        })
    }
}

async fn revoke(login: &LoginFile) -> Result<(), ClientError> {
    // Other programs may use a token that the user gave.
    if login.id.is_empty() {
        say(format_args!("note: the token of --with-token stays valid"));
        return Ok(());
    }
    let client = ManagerApiClient::with_token(&login.manager, login.token.clone())?;
    let request = client.request(Method::DELETE, &TOKENS.item(&login.id)?);
    match client.send(request).await {
        // The token has expired, or is revoked already.
        Ok(_)
        | Err(ClientError::Refused {
            status: StatusCode::UNAUTHORIZED,
            ..
        }) => Ok(()),
        Err(error) => Err(error),
    }
}
