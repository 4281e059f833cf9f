//! Reads registries without a mirror: with the mirror's guarded client, and with Docker's
//! credentials and certificates.

use std::collections::HashMap;
use std::env::{home_dir, var_os};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use darner_cli_client::transfer::MAX_RETRIES;
use darner_mirror_upstream::{RegistryRequest, RuntimeAuthorities, UpstreamError, UpstreamOfUser};
use darner_proto::name::RegistryName;
use darner_service::pem;
use darner_service_settings::UpstreamSettings;
use darner_service_settings::config::known_url;
use reqwest::{Body, Response, StatusCode, Url};
use tokio::time::sleep;

use super::PullError;
use super::connection::detail;

/// More than the requests that a pull sends at once.
const MAX_CONNECTIONS: usize = 16;
/// Longer than a mirror's, since the command has nothing to fall back to.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const DOCKER_CERTIFICATES: &str = "/etc/docker/certs.d";

#[derive(Debug)]
pub(super) struct DirectRegistries {
    /// Docker's `config.json`.
    logins: Option<PathBuf>,
    plain_http: Vec<RegistryName>,
    clients: HashMap<RegistryName, UpstreamOfUser>,
}

/// The authorities in Docker's directory for one registry, in PEM.
#[derive(Debug)]
struct DockerAuthorities(String);

/// The file of `docker login`, if this user has one.
pub fn docker_config() -> Option<PathBuf> {
    let directory = var_os("DOCKER_CONFIG").filter(|it| !it.is_empty());
    let directory = directory
        .map(PathBuf::from)
        .or_else(|| Some(home_dir()?.join(".docker")));
    Some(directory?.join("config.json")).filter(|file| file.exists())
}

impl DirectRegistries {
    pub(super) fn new(logins: Option<PathBuf>, plain_http: Vec<RegistryName>) -> Self {
        Self {
            logins,
            plain_http,
            clients: HashMap::new(),
        }
    }

    pub(super) fn get(&mut self, name: &RegistryName) -> Result<UpstreamOfUser, PullError> {
        if let Some(client) = self.clients.get(name) {
            return Ok(client.clone());
        }
        let pattern = name.clone().into();
        let url = if self.plain_http.contains(name) {
            format!("http://{name}")
        } else {
            known_url(&pattern).unwrap_or_else(|| format!("https://{name}"))
        };
        let certificate = docker_files(name, "cert").min();
        let settings = UpstreamSettings {
            credentials_file: self.logins.clone(),
            client_key_file: certificate.as_ref().map(|it| it.with_extension("key")),
            client_cert_file: certificate,
            connect_timeout: CONNECT_TIMEOUT,
            ..UpstreamSettings::new(pattern, url, MAX_CONNECTIONS)
        };
        let authorities = docker_files(name, "crt").filter_map(|file| pem::read(&file).ok());
        let authorities = Arc::new(DockerAuthorities(authorities.collect()));
        let client = UpstreamOfUser::new(name, &settings, authorities);
        let client = client.map_err(|error| failed(name.as_str(), error))?;
        self.clients.insert(name.clone(), client.clone());
        Ok(client)
    }
}

fn docker_files(registry: &RegistryName, extension: &str) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(Path::new(DOCKER_CERTIFICATES).join(registry.as_str()));
    let files = entries
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    files.filter(move |file| file.extension().is_some_and(|it| it == extension))
}

impl RuntimeAuthorities for DockerAuthorities {
    fn of(&self, _: &RegistryName, _: &Url) -> Option<String> {
        (!self.0.is_empty()).then(|| self.0.clone())
    }
}

/// The successful response. Waits out short rate limits.
pub(super) async fn send(
    registry: &UpstreamOfUser,
    subject: &str,
    request: &RegistryRequest,
) -> Result<Response, PullError> {
    let mut sent = registry.send(request.clone()).await;
    for _ in 0..MAX_RETRIES {
        let Some(wait) = sent.as_ref().err().and_then(UpstreamError::short_limit) else {
            break;
        };
        sleep(wait).await;
        sent = registry.send(request.clone()).await;
    }
    let forwarded = sent.map_err(|error| failed(subject, error))?;
    let status = StatusCode::from_u16(forwarded.status).unwrap_or(StatusCode::BAD_GATEWAY);
    let mut response = axum::http::Response::new(Body::wrap_stream(forwarded.body));
    *response.status_mut() = status;
    *response.headers_mut() = forwarded.headers;
    if status.is_success() {
        return Ok(response.into());
    }
    Err(PullError::RegistryRefusal {
        subject: subject.to_owned(),
        status,
        detail: detail(subject, response.into()).await,
    })
}

fn failed(subject: &str, error: UpstreamError) -> PullError {
    PullError::Registry {
        subject: subject.to_owned(),
        source: Box::new(error),
    }
}
