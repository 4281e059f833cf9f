//! Requests to a single mirror, with the token from its data directory.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use darner_cli_client::http_clients::is_loopback;
use darner_cli_client::mirror_connection::{LOCAL_MIRROR, MirrorConnection, parse_mirror};
use darner_proto_reports::pulls::TOKEN_FILE;
use darner_service::telemetry::with_causes;
use reqwest::{Method, RequestBuilder, Response, Url};
use serde::de::DeserializeOwned;

use super::cells::printable;
use super::client::{ClientError, default_data_dirs, env_directory};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(super) struct MirrorFlags {
    /// The mirror to use [default: http://127.0.0.1:7420]
    #[arg(long, global = true, display_order = 98, value_name = "URL", value_parser = parse_mirror)]
    via: Option<Box<Url>>,
    /// That mirror's data_dir, whose token shows private names and allows imports [default:
    /// /var/lib/darner or ~/.local/state/darner]
    #[arg(long, global = true, display_order = 99, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

#[derive(Clone)]
pub(super) struct MirrorClient {
    connection: MirrorConnection,
    /// The token, and the data directory that it is from.
    token: Option<(String, PathBuf)>,
}

impl MirrorFlags {
    pub(super) fn names_a_mirror(&self) -> bool {
        self.via.is_some() || self.data_dir.is_some()
    }

    pub(super) fn client(&self) -> Result<MirrorClient, ClientError> {
        let token = match &self.data_dir {
            Some(directory) => {
                let path = directory.join(TOKEN_FILE);
                let unreadable = |error| {
                    ClientError::Usage(format!(
                        "--data-dir: {} cannot be read: {error}",
                        path.display()
                    ))
                };
                Some((
                    fs::read_to_string(&path).map_err(unreadable)?,
                    directory.clone(),
                ))
            }
            // This host's token goes to no other host unasked.
            None if self.via.as_deref().is_none_or(is_loopback) => default_token(),
            None => None,
        };
        let local = parse_mirror(LOCAL_MIRROR).map_err(ClientError::Usage)?;
        let via = self.via.as_ref().unwrap_or(&local);
        let connection =
            MirrorConnection::with_options(via, None, |http| http.connect_timeout(REQUEST_TIMEOUT))
                .map_err(ClientError::Http)?;
        Ok(MirrorClient { connection, token })
    }
}

/// The newest token in the default data directories: each start of a mirror writes one.
fn default_token() -> Option<(String, PathBuf)> {
    let tokens = default_data_dirs().filter_map(|directory| {
        let path = directory.join(TOKEN_FILE);
        let written = fs::metadata(&path).ok()?.modified().ok()?;
        Some((written, (fs::read_to_string(path).ok()?, directory)))
    });
    tokens.max().map(|(_, token)| token)
}

impl MirrorClient {
    /// A place for large temporary files. In a pod, only the data directory is writable.
    pub(super) fn spool_directory(&self) -> PathBuf {
        let own = self
            .token
            .as_ref()
            .filter(|_| env_directory("TMPDIR").is_none());
        own.map_or_else(std::env::temp_dir, |(_, directory)| directory.clone())
    }

    /// It has no timeout.
    pub(super) fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let request = self.connection.request(method, path);
        match &self.token {
            Some((token, _)) => request.bearer_auth(token.trim()),
            None => request,
        }
    }

    /// The response, if it is a success.
    pub(super) async fn send(&self, request: RequestBuilder) -> Result<Response, ClientError> {
        let response = request.send().await.map_err(|it| self.unreachable(it))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let reason = response.text().await.unwrap_or_default();
        let reason: String = reason.trim().chars().take(500).collect();
        let detail = format!(
            "the mirror at {} refuses: {}",
            self.connection.url(),
            printable(&reason)
        );
        Err(ClientError::Refused { status, detail })
    }

    pub(super) async fn json<T: DeserializeOwned>(
        &self,
        request: RequestBuilder,
    ) -> Result<T, ClientError> {
        let json = self.send(request).await?.json().await;
        json.map_err(|error| self.unreachable(error))
    }

    /// Reads one of the mirror's lists.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        let request = self.request(Method::GET, path).timeout(REQUEST_TIMEOUT);
        self.json(request).await.map_err(|error| match error {
            ClientError::Refused { status, .. } => ClientError::Refused {
                status,
                detail: format!(
                    "the mirror at {} shows no records; it must run this version, and other hosts need --data-dir",
                    self.connection.url()
                ),
            },
            error => error,
        })
    }

    fn unreachable(&self, error: reqwest::Error) -> ClientError {
        ClientError::MirrorUnreachable {
            mirror: self.connection.url().to_owned(),
            why: with_causes(&error.without_url()),
        }
    }
}
