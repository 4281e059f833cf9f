//! A client of the manager's API, with the token of `darner login` or of the environment, or at the
//! manager's local socket.

use std::error::Error;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use darner_api::name::Name;
use darner_api::page::List;
use darner_api::users::LOCAL_SOCKET;
use darner_cli_client::http_clients;
use darner_service::telemetry::certificate_error;
use futures_util::future::BoxFuture;
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::login_variables;
use super::with_json::WithJson;

const UNREACHABLE: u8 = 4;
const DENIED: u8 = 5;
/// The manager responds well within this time, even if its database hangs.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of pages of a list: ten million items.
const MAX_PAGES: usize = 10_000;

/// The filter of a list that has all items.
pub(super) const NO_FILTER: &[(&str, &str); 0] = &[];

/// What `darner login` stores.
#[derive(Serialize, Deserialize)]
pub(super) struct LoginFile {
    /// `http://host:port`
    pub(super) manager: String,
    pub(super) user: String,
    /// The token's id, to revoke it by; empty if the user gave the token.
    pub(super) id: String,
    pub(super) token: String,
}

pub(super) struct ManagerApiClient {
    http: reqwest::Client,
    manager: String,
    token: Option<String>,
    /// What to do if the manager does not accept the token.
    renewal: String,
}

/// The body of a successful response, with the method and the path that decide its schema.
pub(super) struct JsonResponse {
    method: Method,
    path: String,
    json: Value,
}

impl JsonResponse {
    pub(super) fn parse<T: DeserializeOwned>(self) -> Result<WithJson<T>, ClientError> {
        WithJson::parse(&self.method, &self.path, self.json)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The HTTP client cannot be created.
    #[error("the HTTP client cannot be created")]
    Http(#[source] reqwest::Error),
    /// The manager does not respond.
    #[error("the manager at {manager} {}", why_unreachable(cause))]
    Unreachable {
        manager: String,
        cause: reqwest::Error,
    },
    #[error(
        "you are not logged in: run darner login [URL] --user NAME; the first time, darner login --setup, with the link that Darner printed at its start; in a pipeline, set DARNER_API_TOKEN. No manager is running with this user's data directory or with DARNER_DATA_DIR; there, root would need no login"
    )]
    NoLogin,
    #[error("{0}")]
    BadToken(String),
    #[error("{path} cannot be read: {cause}; log in first: darner login [URL] --user NAME")]
    NotLoggedIn { path: PathBuf, cause: io::Error },
    #[error(
        "the mirror at {mirror} cannot be read: {why}; name another with --via, or ask the manager after darner login"
    )]
    MirrorUnreachable { mirror: String, why: String },
    /// Other users can read the login file.
    #[error(
        "{path} can be read by other users (mode {mode:o}): revoke its token, remove it, and run darner login"
    )]
    Exposed { path: PathBuf, mode: u32 },
    #[error("{path} is not a login file: {why}; remove it, and run darner login")]
    BadLogin { path: PathBuf, why: String },
    /// The login file cannot be written.
    #[error("{path} cannot be written")]
    Unwritable {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{detail} ({status})")]
    Refused {
        status: StatusCode,
        /// The manager's reason.
        detail: String,
    },
    /// Only schedulers know the running downloads.
    #[error(
        "the running downloads are not known: {schedulers} schedulers are in the cluster, and none answers; see darner status"
    )]
    NoSchedulerAnswers {
        /// The schedulers in the cluster.
        schedulers: usize,
    },
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    Failed(String),
}

/// Refuses an invalid name as the manager would.
pub(super) fn parse_name(name: &str) -> Result<Name, ClientError> {
    name.parse().map_err(bad_request)
}

pub(super) fn bad_request(why: impl ToString) -> ClientError {
    ClientError::Refused {
        status: StatusCode::BAD_REQUEST,
        detail: why.to_string(),
    }
}

fn why_unreachable(error: &reqwest::Error) -> String {
    let causes = std::iter::successors(Some(error as &dyn Error), |&error| error.source());
    let cause = causes.last().unwrap_or(error);
    if certificate_error(error).is_some() {
        format!(
            "has a certificate that is not trusted here: {cause}; to trust it, set SSL_CERT_FILE to its CA file"
        )
    } else {
        format!("cannot be reached: {cause}; is it running, and is that its API?")
    }
}

impl ClientError {
    /// Whether a retry may succeed.
    pub(super) fn is_transient(&self) -> bool {
        self.exit_status() == UNREACHABLE
    }

    pub(super) fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == StatusCode::NOT_FOUND)
    }

    pub(super) fn exit_status(&self) -> u8 {
        match self {
            Self::Unreachable { .. }
            | Self::MirrorUnreachable { .. }
            | Self::NoSchedulerAnswers { .. } => UNREACHABLE,
            Self::Refused {
                status: StatusCode::SERVICE_UNAVAILABLE,
                ..
            } => UNREACHABLE,
            Self::NoLogin | Self::BadToken(_) | Self::NotLoggedIn { .. } | Self::Exposed { .. } => {
                DENIED
            }
            Self::Refused {
                status: StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN,
                ..
            } => DENIED,
            Self::Usage(_) => 2,
            _ => 1,
        }
    }
}

impl ManagerApiClient {
    pub(super) fn anonymous(manager: &str) -> Result<Self, ClientError> {
        let http = http_clients::for_manager(manager)
            .timeout(REQUEST_TIMEOUT)
            .build();
        Ok(Self {
            http: http.map_err(ClientError::Http)?,
            manager: manager.trim_end_matches('/').to_owned(),
            token: None,
            renewal: "create another with darner token create".to_owned(),
        })
    }

    pub(super) fn with_token(manager: &str, token: String) -> Result<Self, ClientError> {
        Ok(Self {
            token: Some(token),
            ..Self::anonymous(manager)?
        })
    }

    /// A client with the token of the given login file, else of the environment, else of the
    /// default login file. Without any, it uses the socket of a manager on this host.
    pub(super) fn logged_in(file: Option<&Path>) -> Result<Self, ClientError> {
        if file.is_none() && login_variables::are_set() {
            let (manager, token) = login_variables::read().map_err(ClientError::BadToken)?;
            return Ok(Self {
                renewal: "give the DARNER_API_ variables another from darner token create, or unset them and run darner login".to_owned(),
                ..Self::with_token(&manager, token)?
            });
        }
        let login = match login_file(file)
            .map_or(Err(ClientError::NoLogin), |it| LoginFile::read_private(&it))
        {
            Err(ClientError::NoLogin) if file.is_none() => return Self::of_local_socket(),
            login => login?,
        };
        let mut renewal = format!("run darner login {} --user {}", login.manager, login.user);
        renewal.extend(file.map(|file| format!(" --login-file {}", file.display())));
        Ok(Self {
            renewal,
            ..Self::with_token(&login.manager, login.token)?
        })
    }

    fn of_local_socket() -> Result<Self, ClientError> {
        let manager = "http://localhost".to_owned();
        let http = http_clients::for_node(&manager)
            .unix_socket(local_socket().ok_or(ClientError::NoLogin)?)
            .timeout(REQUEST_TIMEOUT)
            .build();
        Ok(Self {
            http: http.map_err(ClientError::Http)?,
            manager,
            token: None,
            renewal: String::new(),
        })
    }

    pub(super) fn has_token(&self) -> bool {
        self.token.is_some()
    }

    pub(super) fn manager(&self) -> &str {
        &self.manager
    }

    pub(super) fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let request = self.http.request(method, format!("{}{path}", self.manager));
        match &self.token {
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }

    /// The response, if it is a success.
    pub(super) fn send(
        &self,
        request: RequestBuilder,
    ) -> BoxFuture<'_, Result<Response, ClientError>> {
        Box::pin(async move {
            let response = request.send().await;
            let response = response.map_err(|error| self.unreachable(error))?;
            let status = response.status();
            if status.is_success() {
                return Ok(response);
            }
            if status == StatusCode::UNAUTHORIZED && self.token.is_some() {
                let detail = format!(
                    "the token has expired, was revoked, or is of another cluster; {}",
                    self.renewal
                );
                return Err(ClientError::Refused { status, detail });
            }
            let problem: Value = response.json().await.unwrap_or_default();
            let detail = problem["detail"]
                .as_str()
                .unwrap_or("the manager refuses")
                .to_owned();
            Err(ClientError::Refused { status, detail })
        })
    }

    pub(super) async fn json<T: DeserializeOwned>(
        &self,
        request: RequestBuilder,
    ) -> Result<WithJson<T>, ClientError> {
        self.fetch(request).await?.parse()
    }

    /// The part of [`Self::json`] that is the same for all types.
    pub(super) fn fetch(
        &self,
        request: RequestBuilder,
    ) -> BoxFuture<'_, Result<JsonResponse, ClientError>> {
        Box::pin(async move {
            let (http, request) = request.build_split();
            let request = request.map_err(|error| self.unreachable(error))?;
            let method = request.method().clone();
            let response = self.send(RequestBuilder::from_parts(http, request)).await?;
            self.read(method, response).await
        })
    }

    pub(super) async fn read(
        &self,
        method: Method,
        response: Response,
    ) -> Result<JsonResponse, ClientError> {
        let path = response.url().path().to_owned();
        let json = response.json().await.map_err(|it| self.unreachable(it))?;
        Ok(JsonResponse { method, path, json })
    }

    fn unreachable(&self, error: reqwest::Error) -> ClientError {
        ClientError::Unreachable {
            manager: self.manager.clone(),
            cause: error.without_url(),
        }
    }

    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<WithJson<T>, ClientError> {
        self.fetch(self.request(Method::GET, path)).await?.parse()
    }

    /// Every item of a list, page by page. `filter` is the query.
    pub(super) async fn list<T: DeserializeOwned>(
        &self,
        path: &str,
        filter: &impl Serialize,
    ) -> Result<Vec<WithJson<T>>, ClientError> {
        let mut items = Vec::new();
        let mut after: Option<String> = None;
        for _ in 0..MAX_PAGES {
            let request = self.request(Method::GET, path).query(filter);
            let page: WithJson<List<T>> = self
                .fetch(request.query(&[("after", &after)]))
                .await?
                .parse()?;
            after.clone_from(&page.next);
            items.extend(page.into_items());
            if after.is_none() {
                break;
            }
        }
        Ok(items)
    }
}

impl LoginFile {
    /// Refuses a file that other users can read.
    fn read_private(path: &Path) -> Result<Self, ClientError> {
        match fs::metadata(path).map(|it| it.mode() & 0o777) {
            Ok(mode) if mode & 0o077 != 0 => Err(ClientError::Exposed {
                path: path.to_owned(),
                mode,
            }),
            _ => Self::read(path),
        }
    }

    pub(super) fn read(path: &Path) -> Result<Self, ClientError> {
        let text = fs::read(path).map_err(|cause| match cause.kind() {
            io::ErrorKind::NotFound => ClientError::NoLogin,
            _ => ClientError::NotLoggedIn {
                path: path.to_owned(),
                cause,
            },
        })?;
        serde_json::from_slice(&text).map_err(|error| ClientError::BadLogin {
            path: path.to_owned(),
            why: error.to_string(),
        })
    }

    /// Writes the file for its owner only, and replaces an older one in one step.
    pub(super) fn write(&self, path: &Path) -> Result<(), ClientError> {
        let write = || -> io::Result<()> {
            if let Some(directory) = path.parent().filter(|path| !path.as_os_str().is_empty()) {
                DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(directory)?;
            }
            let new = path.with_extension("new");
            let _ = fs::remove_file(&new);
            let mut options = OpenOptions::new();
            let mut file = options
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&new)?;
            file.write_all(&serde_json::to_vec_pretty(self)?)?;
            file.sync_all()?;
            fs::rename(&new, path)
        };
        write().map_err(|source| ClientError::Unwritable {
            path: path.to_owned(),
            source,
        })
    }
}

/// The directory in an environment variable. Relative paths are ignored, as the XDG specification
/// demands.
pub(super) fn env_directory(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os(name).map(PathBuf::from);
    path.filter(|path| path.is_absolute())
}

/// The socket of a manager that is running on this host, if this user may open it.
pub fn local_socket() -> Option<PathBuf> {
    let directories = env_directory("DARNER_DATA_DIR")
        .into_iter()
        .chain(default_data_dirs());
    directories
        .map(|it| it.join(LOCAL_SOCKET))
        .find(|it| UnixStream::connect(it).is_ok())
}

/// Those of a user's own processes, and of a service.
pub(super) fn default_data_dirs() -> impl Iterator<Item = PathBuf> {
    let home = || Some(env_directory("HOME")?.join(".local/state"));
    let states = env_directory("XDG_STATE_HOME")
        .or_else(home)
        .into_iter()
        .chain(["/var/lib".into()]);
    states.map(|state| state.join("darner"))
}

/// The given path, or else `darner/login.json` in the user's configuration directory.
pub(super) fn login_file(given: Option<&Path>) -> Result<PathBuf, ClientError> {
    if let Some(path) = given {
        return Ok(path.to_owned());
    }
    let home = || Some(env_directory("HOME")?.join(".config"));
    let directory = env_directory("XDG_CONFIG_HOME").or_else(home);
    let directory = directory.ok_or_else(|| {
        ClientError::Usage("neither XDG_CONFIG_HOME nor HOME is set: give --login-file".to_owned())
    })?;
    Ok(directory.join("darner/login.json"))
}
