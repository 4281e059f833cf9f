//! `darner login`: exchanges a password, or the link of a first start, for a token that is kept in a
//! file of mode 0600.

use std::io::{self, BufRead as _, IsTerminal as _};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use darner_api::ApiJson;
use darner_api::users::{LogIn, MadeToken, NewToken, SetupRequest, StartedSession, UserRole};
use darner_service::config::Machine;
use darner_service::secret::Secret;
use reqwest::{Method, Url, header};

use super::client::{ClientError, LoginFile, ManagerApiClient, login_file, parse_name};
use super::terminal::TerminalMode;

/// The API of a manager on this machine.
const DEFAULT_MANAGER: &str = "http://127.0.0.1:7424";
/// Thirty days; then users log in again.
const TOKEN_LIFETIME_SECONDS: u64 = 30 * 24 * 3600;

/// Log in to the manager; the password is read from standard input
#[derive(Debug, Args)]
pub(crate) struct LoginArgs {
    /// The manager's API, as URL or HOST:PORT [default: http://127.0.0.1:7424, or the one in the --setup link]
    manager: Option<String>,
    /// The account; with --setup, the one to create
    #[arg(long, default_value = "admin")]
    user: String,
    /// Create the first administrator with the link that the manager printed
    #[arg(long, value_name = "LINK")]
    setup: Option<String>,
    /// Where to store the token [default: ~/.config/darner/login.json]
    #[arg(long, value_name = "FILE")]
    login_file: Option<PathBuf>,
}

impl LoginArgs {
    pub(crate) async fn run(self) -> ExitCode {
        super::exit_code(self.log_in().await)
    }

    async fn log_in(self) -> Result<ExitCode, ClientError> {
        let link = self.setup.as_deref().map(parse_link).transpose()?;
        let link_manager = link.map(|(manager, _)| manager);
        let manager = self
            .manager
            .as_deref()
            .or(link_manager)
            .unwrap_or(DEFAULT_MANAGER);
        let manager = &with_scheme(manager);
        let path = login_file(self.login_file.as_deref())?;
        let client = ManagerApiClient::anonymous(manager)?;
        let password = read_password(match link {
            Some(_) => "New password, of at least 12 characters",
            None => "Password",
        })?;
        let name = parse_name(&self.user)?;
        let password = password.reveal().to_owned();
        let post = |path| client.request(Method::POST, path);
        let request = match link {
            Some((_, token)) => post("/api/v1/setup").json(&SetupRequest {
                token: token.to_owned(),
                name,
                password,
            }),
            None => post("/api/v1/session").json(&LogIn { name, password }),
        };
        let response = client.send(request).await?;
        let session = CliLoginSession::of(response).await?;
        let login = session.token(&client, manager, &self.user).await?;
        login.write(&path)?;
        crate::run::say(format_args!(
            "logged in to {manager} as {}; the token is in {}",
            self.user,
            path.display()
        ));
        Ok(ExitCode::SUCCESS)
    }
}

/// A short-lived session, used only to create a token.
struct CliLoginSession {
    cookie: String,
    csrf: String,
    role: ApiJson<UserRole>,
}

impl CliLoginSession {
    async fn of(response: reqwest::Response) -> Result<Self, ClientError> {
        let cookie = response.headers().get(header::SET_COOKIE);
        let cookie = cookie.and_then(|set| set.to_str().ok()?.split(';').next());
        let cookie = cookie.unwrap_or_default().to_owned();
        let session = response.json().await.map_err(ClientError::Http)?;
        let session = ApiJson::<StartedSession>::new(session);
        Ok(Self {
            cookie,
            csrf: session.csrf().text(),
            role: session.role(),
        })
    }

    async fn token(
        self,
        client: &ManagerApiClient,
        manager: &str,
        user: &str,
    ) -> Result<LoginFile, ClientError> {
        let host = Machine::here().host_name.unwrap_or_default();
        let mut body = ApiJson::of(&NewToken {
            label: format!("darner login on {host}"),
            role: UserRole::Viewer,
            expires_in_seconds: TOKEN_LIFETIME_SECONDS,
        });
        // The account may have a role that only a later manager knows.
        body.set(|it| it.role(), self.role);
        let with = |method: Method, path: &str| {
            let request = client.request(method, path);
            let request = request.header(header::COOKIE, &self.cookie);
            request.header("x-csrf-token", &self.csrf)
        };
        let request = with(Method::POST, "/api/v1/tokens").json(&body);
        let token: ApiJson<MadeToken> = client.json(request).await?;
        // The token replaces the session.
        let _ = client.send(with(Method::DELETE, "/api/v1/session")).await;
        Ok(LoginFile {
            manager: manager.to_owned(),
            user: user.to_owned(),
            id: token.id().text(),
            token: token.token().text(),
        })
    }
}

/// Adds a missing scheme: `https` unless the manager is on loopback, so that passwords never cross the network in plain
/// text.
fn with_scheme(manager: &str) -> String {
    if manager.contains("://") {
        return manager.to_owned();
    }
    let plain = format!("http://{manager}");
    let url = Url::parse(&plain).ok();
    let host = url.as_ref().and_then(Url::host_str).unwrap_or_default();
    let address: Option<IpAddr> = host.trim_matches(['[', ']']).parse().ok();
    let is_loopback = host == "localhost" || address.is_some_and(|address| address.is_loopback());
    if is_loopback {
        plain
    } else {
        format!("https://{manager}")
    }
}

/// `http://host:port/setup#secret`
fn parse_link(link: &str) -> Result<(&str, &str), ClientError> {
    link.split_once("/setup#").ok_or_else(|| {
        ClientError::Usage("--setup: is not the link that the manager printed".to_owned())
    })
}

/// One line of standard input; a terminal shows `prompt`, and not what is typed.
pub(super) fn read_password(prompt: &str) -> Result<Secret, ClientError> {
    let unreadable = |error| ClientError::Usage(format!("no password can be read: {error}"));
    let no_echo = io::stdin().is_terminal().then(TerminalMode::no_echo);
    let _no_echo = no_echo.transpose().map_err(unreadable)?.inspect(|_| {
        crate::run::say(format_args!("{prompt} (it does not show as you type):"));
    });
    let mut line = String::new();
    io::stdin()
        .lock()
        .read_line(&mut line)
        .map_err(unreadable)?;
    Ok(Secret::new(line.trim_end_matches(['\r', '\n'])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manager_may_be_named_without_a_scheme() {
        for (given, url) in [
            ("127.0.0.1:7424", "http://127.0.0.1:7424"),
            ("localhost:7424", "http://localhost:7424"),
            ("[::1]:7424", "http://[::1]:7424"),
            ("manager.example:7424", "https://manager.example:7424"),
            ("10.0.0.1", "https://10.0.0.1"),
            ("http://10.0.0.1:7424", "http://10.0.0.1:7424"),
        ] {
            assert_eq!(with_scheme(given), url);
        }
    }
}
