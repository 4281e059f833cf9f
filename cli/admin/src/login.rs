//! `darner login`: exchanges a password, or the link of a first start, for a token that is kept in
//! a file of mode 0600. It also takes a token that the user has already.

use std::io::{self, BufRead as _, IsTerminal as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use darner_api::users::{LogIn, MadeToken, Me, NewToken, SetupRequest, StartedSession, UserRole};
use darner_service::secret::Secret;
use darner_service_settings::config::Machine;
use reqwest::{Method, header};
use serde_json::{Value, json};

use super::client::{ClientError, LoginFile, ManagerApiClient, login_file, parse_name};
use super::login_variables::{DEFAULT_MANAGER, parse_token, with_scheme};
use super::terminal::TerminalMode;
use super::tokens::TOKENS;
use super::with_json::WithJson;

/// Thirty days; then users log in again.
const TOKEN_LIFETIME_SECONDS: u64 = 30 * 24 * 3600;

/// Log in to the manager; the password is read from standard input
#[derive(Debug, Args)]
#[command(
    after_help = "Programs need no login: set DARNER_API_URL, and DARNER_API_TOKEN or DARNER_API_TOKEN_FILE."
)]
pub struct LoginArgs {
    /// The manager's API, as URL or HOST:PORT [default: http://127.0.0.1:7424, or the one in the
    /// --setup link]
    manager: Option<String>,
    /// The account; with --setup, the one to create
    #[arg(long, default_value = "admin")]
    user: String,
    /// Create the first administrator with the link that the manager printed [default: read from
    /// standard input before the password, which keeps it out of the process list]
    #[arg(long, value_name = "LINK", num_args = 0..=1, default_missing_value = "-")]
    setup: Option<String>,
    /// Read an API token instead of a password, as users of single sign-on must
    #[arg(long, conflicts_with_all = ["user", "setup"])]
    with_token: bool,
    /// Where to store the token [default: ~/.config/darner/login.json]
    #[arg(long, value_name = "FILE")]
    login_file: Option<PathBuf>,
}

impl LoginArgs {
    pub async fn run(self) -> ExitCode {
        super::exit_code(self.log_in().await)
    }

    async fn log_in(self) -> Result<ExitCode, ClientError> {
        let link = match self.setup.as_deref() {
            Some("-") => Some(read_password("The link that the manager printed")?),
            given => given.map(Secret::new),
        };
        let link = link
            .as_ref()
            .map(|it| parse_link(it.reveal().trim()))
            .transpose()?;
        let link_manager = link.map(|(manager, _)| manager);
        let manager = self
            .manager
            .as_deref()
            .or(link_manager)
            .unwrap_or(DEFAULT_MANAGER);
        let manager = &with_scheme(manager);
        let path = login_file(self.login_file.as_deref())?;
        let login = if self.with_token {
            login_with_token(manager).await?
        } else {
            login_with_password(manager, &self.user, link.map(|(_, secret)| secret)).await?
        };
        login.write(&path)?;
        darner_cli_client::output::say(format_args!(
            "logged in to {manager} as {}; the token is in {}",
            login.user,
            path.display()
        ));
        Ok(ExitCode::SUCCESS)
    }
}

async fn login_with_token(manager: &str) -> Result<LoginFile, ClientError> {
    let token = parse_token(read_password("API token")?.reveal())
        .map_err(|why| ClientError::BadToken(format!("standard input {why}")))?;
    let client = ManagerApiClient::with_token(manager, token.clone())?;
    Ok(LoginFile {
        manager: manager.to_owned(),
        user: account_of(&client).await?,
        id: String::new(),
        token,
    })
}

async fn login_with_password(
    manager: &str,
    user: &str,
    setup_secret: Option<&str>,
) -> Result<LoginFile, ClientError> {
    let session = CliLoginSession::start(manager, user, setup_secret).await?;
    let host = Machine::here().host_name.unwrap_or_default();
    let mut body = json!(NewToken {
        label: format!("darner login on {host}"),
        role: UserRole::Viewer,
        expires_in_seconds: TOKEN_LIFETIME_SECONDS,
    });
    // The account may have a role that only a later manager knows.
    body["role"] = session.started.text("/role").into();
    let token = session.into_token(&body).await?;
    Ok(LoginFile {
        manager: manager.to_owned(),
        user: user.to_owned(),
        id: token.info.id.clone(),
        token: token.token.clone(),
    })
}

/// Creates another token for the client's account. That needs its password, so that no token can
/// renew itself.
pub(super) async fn create_token(
    client: &ManagerApiClient,
    new: &NewToken,
) -> Result<WithJson<MadeToken>, ClientError> {
    if !client.has_token() {
        return client
            .json(client.request(Method::POST, TOKENS.path).json(new))
            .await;
    }
    let session =
        CliLoginSession::start(client.manager(), &account_of(client).await?, None).await?;
    session.into_token(&json!(new)).await
}

async fn account_of(client: &ManagerApiClient) -> Result<String, ClientError> {
    Ok(client.get::<Me>("/api/v1/me").await?.value.user)
}

/// A short-lived session, used only to create a token.
struct CliLoginSession {
    client: ManagerApiClient,
    cookie: String,
    started: WithJson<StartedSession>,
}

impl CliLoginSession {
    /// Reads the password from standard input.
    async fn start(
        manager: &str,
        user: &str,
        setup_secret: Option<&str>,
    ) -> Result<Self, ClientError> {
        let client = ManagerApiClient::anonymous(manager)?;
        let password = match setup_secret {
            Some(_) => read_new_password()?,
            None => read_password("Password")?,
        };
        let name = parse_name(user)?;
        let password = password.reveal().to_owned();
        let post = |path| client.request(Method::POST, path);
        let request = match setup_secret {
            Some(token) => post("/api/v1/setup").json(&SetupRequest {
                token: token.to_owned(),
                name,
                password,
            }),
            None => post("/api/v1/session").json(&LogIn { name, password }),
        };
        let response = client.send(request).await?;
        let cookie = response.headers().get(header::SET_COOKIE);
        let cookie = cookie.and_then(|set| set.to_str().ok()?.split(';').next());
        Ok(Self {
            cookie: cookie.unwrap_or_default().to_owned(),
            started: client.read(Method::POST, response).await?.parse()?,
            client,
        })
    }

    async fn into_token(self, body: &Value) -> Result<WithJson<MadeToken>, ClientError> {
        let with = |method: Method, path: &str| {
            let request = self.client.request(method, path);
            let request = request.header(header::COOKIE, &self.cookie);
            request.header("x-csrf-token", &self.started.csrf)
        };
        let token = self
            .client
            .json(with(Method::POST, "/api/v1/tokens").json(body))
            .await;
        let _ = self
            .client
            .send(with(Method::DELETE, "/api/v1/session"))
            .await;
        token
    }
}

/// `http://host:port/setup#secret`
fn parse_link(link: &str) -> Result<(&str, &str), ClientError> {
    link.split_once("/setup#").ok_or_else(|| {
        ClientError::Usage("--setup: is not the link that the manager printed".to_owned())
    })
}

/// A terminal asks twice, since a typing error would lock the user out. A pipe gives one line.
pub fn read_new_password() -> Result<Secret, ClientError> {
    let password = read_password("New password, of at least 12 characters")?;
    if io::stdin().is_terminal()
        && read_password("Repeat the password")?.reveal() != password.reveal()
    {
        return Err(ClientError::Usage(
            "the two passwords differ, so nothing was changed; run the command again".to_owned(),
        ));
    }
    Ok(password)
}

/// One line of standard input; a terminal shows `prompt`, and not what is typed.
pub(super) fn read_password(prompt: &str) -> Result<Secret, ClientError> {
    let unreadable = |error| ClientError::Usage(format!("no password can be read: {error}"));
    let no_echo = io::stdin().is_terminal().then(TerminalMode::no_echo);
    let _no_echo = no_echo.transpose().map_err(unreadable)?.inspect(|_| {
        darner_cli_client::output::say(format_args!("{prompt} (it does not show as you type):"));
    });
    let mut line = String::new();
    io::stdin()
        .lock()
        .read_line(&mut line)
        .map_err(unreadable)?;
    Ok(Secret::new(line.trim_end_matches(['\r', '\n'])))
}
