//! Turns the identity of this pod or machine in its cloud into a login for the cloud's registry (`cloud_identity`).
//!
//! The addresses of identity services come from the environment or are the cloud's fixed ones. No client and no registry
//! has a say in them, so they bypass the address guard; redirects are not followed.

mod aws;
mod azure;
mod google;
#[cfg(test)]
mod tests;

use std::sync::OnceLock;
use std::time::Duration;

use darner_service::cloud::{CloudRegistry, CloudVariables};
use darner_service::secret::Secret;
use darner_service::settings::UpstreamSettings;
use darner_service::telemetry::with_causes;
use reqwest::{Client, ClientBuilder, RequestBuilder, Response, redirect};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::RegistryCredential;
use crate::sources::upstream::error::UpstreamFault;
use crate::sources::upstream::origin::RegistryOrigin;
use crate::sources::upstream::transport::RegistryTransport;

/// For all requests of one login. Short, because a client may be waiting.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A login is renewed after half of its life, and after this time at the latest.
const MAX_AGE: Duration = Duration::from_secs(30 * 60);
/// No cloud's login lasts longer.
const MAX_LIFE: Duration = Duration::from_secs(12 * 3600);
/// Identity services throttle, so they get at most one attempt in this time.
const MIN_INTERVAL: Duration = Duration::from_secs(10);
/// Tokens have some kilobytes.
const MAX_REPLY: usize = 64 << 10;
/// Longer error codes of a service are not shown.
const MAX_ERROR_CODE: usize = 100;

#[derive(Debug)]
pub(super) struct CloudIdentity {
    registry: CloudRegistry,
    /// The registry's host as its cloud knows it.
    host: String,
    variables: CloudVariables,
    clients: OnceLock<IdentityClients>,
    /// Locked during a login, which coalesces them.
    cache: Mutex<CloudLoginCache>,
}

#[derive(Debug, Clone)]
struct CloudLogin {
    username: String,
    password: Secret,
    life: Duration,
}

#[derive(Debug, Clone)]
struct IdentityClients {
    /// For services on the machine's own link. A proxy would answer with its own identity, or see the token.
    direct: Client,
    /// For the cloud's public APIs. It uses the proxy of the environment.
    public: Client,
}

/// The last login and the last failure. Pure.
#[derive(Debug, Default)]
struct CloudLoginCache {
    /// With the time at which it expires.
    login: Option<(CloudLogin, Instant)>,
    failure: Option<String>,
    renew_at: Option<Instant>,
}

impl CloudIdentity {
    /// `None` unless the settings ask for it, and the host or else the name is that of a cloud's registry.
    pub(super) fn new(settings: &UpstreamSettings, origin: &RegistryOrigin) -> Option<Self> {
        let variables = settings.cloud_identity.clone()?;
        let mut hosts = [origin.host_and_port(), settings.name.to_string()].into_iter();
        let (registry, host) = hosts.find_map(|host| Some((CloudRegistry::of(&host)?, host)))?;
        Some(Self {
            registry,
            host: host.trim_end_matches(":443").to_owned(),
            variables,
            clients: OnceLock::new(),
            cache: Mutex::default(),
        })
    }

    pub(super) async fn login(
        &self,
        transport: &RegistryTransport,
    ) -> Result<RegistryCredential, UpstreamFault> {
        let mut cache = self.cache.lock().await;
        if cache.is_due(Instant::now()) {
            let fetched = timeout(LOGIN_TIMEOUT, self.fetch(transport)).await;
            let fetched = fetched.unwrap_or_else(|_| {
                let seconds = LOGIN_TIMEOUT.as_secs();
                Err(format!(
                    "the cloud's identity services did not answer within {seconds} s"
                ))
            });
            if let Err(error) = &fetched {
                tracing::warn!(
                    registry = self.host,
                    error,
                    "cannot log in with the cloud identity; check the role of this pod or machine"
                );
            }
            cache.record(Instant::now(), fetched);
        }
        let login = cache.get(Instant::now());
        let login = login.map_err(UpstreamFault::CloudIdentity)?;
        Ok(RegistryCredential::Password {
            username: login.username,
            password: login.password,
        })
    }

    async fn fetch(&self, transport: &RegistryTransport) -> Result<CloudLogin, String> {
        let (clients, variables) = (self.clients()?, &self.variables);
        match &self.registry {
            CloudRegistry::Aws(ecr) => aws::login(clients, variables, ecr).await,
            CloudRegistry::Google => google::login(clients, variables).await,
            CloudRegistry::Azure => azure::login(clients, variables, transport, &self.host).await,
        }
    }

    fn clients(&self) -> Result<&IdentityClients, String> {
        if let Some(clients) = self.clients.get() {
            return Ok(clients);
        }
        let build = |builder: ClientBuilder| {
            let client = builder.redirect(redirect::Policy::none()).build();
            client.map_err(|error| format!("there is no HTTP client: {}", with_causes(&error)))
        };
        let new = IdentityClients {
            direct: build(Client::builder().no_proxy())?,
            public: build(Client::builder())?,
        };
        Ok(self.clients.get_or_init(|| new))
    }
}

impl CloudLoginCache {
    fn is_due(&self, now: Instant) -> bool {
        self.renew_at.is_none_or(|at| at <= now)
    }

    /// After a failure the last login stays in use until it expires.
    fn record(&mut self, now: Instant, fetched: Result<CloudLogin, String>) {
        let wait = match fetched {
            Ok(login) => {
                // The registry decides about a login that seems to have expired: this machine's clock may be wrong.
                let life = login.life.clamp(2 * MIN_INTERVAL, MAX_LIFE);
                (self.login, self.failure) = (Some((login, now + life)), None);
                MAX_AGE.min(life / 2)
            }
            Err(failure) => {
                self.failure = Some(failure);
                MIN_INTERVAL
            }
        };
        self.renew_at = Some(now + wait);
    }

    fn get(&self, now: Instant) -> Result<CloudLogin, String> {
        match &self.login {
            Some((login, expires)) if now < *expires => Ok(login.clone()),
            _ => Err(self.failure.clone().unwrap_or_default()),
        }
    }
}

/// Sends a request to `service`, and parses the JSON of its response.
async fn ask<T: DeserializeOwned>(service: &str, request: RequestBuilder) -> Result<T, String> {
    let response = request.send().await;
    read(
        service,
        response.map_err(|error| unreachable(service, error))?,
    )
    .await
}

fn unreachable(service: &str, error: reqwest::Error) -> String {
    format!(
        "{service} cannot be reached: {}",
        with_causes(&error.without_url())
    )
}

async fn read<T: DeserializeOwned>(service: &str, mut response: Response) -> Result<T, String> {
    let mut body = Vec::new();
    while let Some(chunk) = response
        .chunk()
        .await
        .map_err(|it| unreachable(service, it))?
    {
        if body.len() + chunk.len() > MAX_REPLY {
            return Err(format!("{service} sent more than {} KiB", MAX_REPLY >> 10));
        }
        body.extend_from_slice(&chunk);
    }
    let status = response.status();
    if !status.is_success() {
        let code = error_code(&body).map(|code| format!(" ({code})"));
        return Err(format!(
            "{service} answered {status}{}",
            code.unwrap_or_default()
        ));
    }
    // Drop the parser's error: it may quote a token.
    serde_json::from_slice(&body).map_err(|_| format!("{service} sent no token"))
}

/// The code in an error of AWS, of OAuth 2 or of a registry. Their messages may quote the request.
fn error_code(body: &[u8]) -> Option<String> {
    let error: Value = serde_json::from_slice(body).ok()?;
    let mut places = ["/__type", "/error", "/errors/0/code"].into_iter();
    let code = places.find_map(|place| error.pointer(place)?.as_str())?;
    let is_word = code
        .bytes()
        .all(|it| it.is_ascii_alphabetic() || b"_.#".contains(&it));
    (is_word && code.len() <= MAX_ERROR_CODE).then(|| code.to_owned())
}
