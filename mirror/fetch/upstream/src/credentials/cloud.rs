//! Turns the identity of this pod or machine in its cloud into a login for the cloud's registry
//! (`cloud_identity`).
//!
//! The addresses of identity services come from the environment or are the cloud's fixed ones. No
//! client and no registry has a say in them, so they bypass the address guard; redirects are not
//! followed.
//!
//! The login is renewed every half hour, and goes only to a host that is a registry of that cloud,
//! never to `public.ecr.aws`. The SDKs' variables for endpoints and `AWS_CA_BUNDLE` apply. `~/.aws`
//! and Google's key and federation files are not read. The identity of an ECS task is untested.

mod aws;
mod azure;
mod google;
mod request;
#[cfg(test)]
mod tests;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use darner_service::secret::Secret;
use darner_service_settings::cloud::{CloudRegistry, CloudVariables};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::RegistryCredential;
use crate::error::UpstreamFault;
use crate::metrics::PerRegistryMetrics;
use crate::origin::RegistryOrigin;
use crate::setup::UpstreamSetup;
use crate::transport::RegistryTransport;
pub use aws::keys::AwsKeys;
use request::IdentityClients;

/// For all requests of one login, with their retries.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(100);
/// How long a client waits for a login after the previous one has failed. This one will probably
/// fail too.
const WAIT_AFTER_FAILURE: Duration = Duration::from_secs(5);
/// A login is renewed after half of its life, and after this time at the latest.
const MAX_AGE: Duration = Duration::from_secs(30 * 60);
/// No cloud's login lasts longer.
const MAX_LIFE: Duration = Duration::from_secs(12 * 3600);
/// Identity services throttle, so a failed login is not repeated within this time.
const MIN_INTERVAL: Duration = Duration::from_secs(10);

/// The identity for one registry.
#[derive(Debug)]
pub(super) struct CloudIdentity {
    state: Arc<CloudIdentityState>,
    /// The latest renewal. It ends with the registry's client.
    renewal: Mutex<JoinSet<()>>,
}

#[derive(Debug)]
struct CloudIdentityState {
    registry: CloudRegistry,
    /// The registry's host as its cloud knows it.
    host: String,
    setup: UpstreamSetup,
    variables: CloudVariables,
    clients: OnceLock<IdentityClients>,
    cache: watch::Sender<CloudLoginCache>,
}

#[derive(Debug, Clone)]
struct CloudLogin {
    username: String,
    password: Secret,
    life: Duration,
}

/// The last login and the last failure. Pure.
#[derive(Debug, Default)]
struct CloudLoginCache {
    /// With the time at which it expires.
    login: Option<(CloudLogin, Instant)>,
    failure: Option<String>,
    renew_at: Option<Instant>,
    is_renewing: bool,
}

impl CloudIdentity {
    /// `None` unless the settings ask for it, and the host that is contacted is a registry of a
    /// cloud.
    pub(super) fn new(setup: &UpstreamSetup, origin: &RegistryOrigin) -> Option<Self> {
        Self::of_host(setup, &origin.host_and_port())
    }

    fn of_host(setup: &UpstreamSetup, host: &str) -> Option<Self> {
        let state = Arc::new(CloudIdentityState {
            variables: setup.settings.cloud_identity.clone()?,
            registry: CloudRegistry::of(host)?,
            host: host.trim_end_matches(":443").to_owned(),
            setup: setup.clone(),
            clients: OnceLock::new(),
            cache: watch::Sender::default(),
        });
        let renewal = Mutex::default();
        Some(Self { state, renewal })
    }

    /// The current login. A renewal runs in a task of its own: it delays no caller while the last
    /// login is valid, and a caller that gives up does not cancel it.
    pub(super) async fn login(
        &self,
        transport: &RegistryTransport,
    ) -> Result<RegistryCredential, UpstreamFault> {
        let cache = &self.state.cache;
        if cache.send_if_modified(|cache| cache.begin_renewal(Instant::now())) {
            let mut renewal = JoinSet::new();
            renewal.spawn(self.state.clone().renew(transport.counts.clone()));
            *self.renewal.lock() = renewal;
        }
        let wait = cache.borrow().longest_wait(Instant::now());
        if let Some(wait) = wait {
            let mut changes = cache.subscribe();
            let _ = timeout(wait, changes.wait_for(|cache| !cache.is_renewing)).await;
        }
        let login = cache.borrow().get(Instant::now());
        let login = login.map_err(UpstreamFault::CloudIdentity)?;
        Ok(RegistryCredential::Password {
            username: login.username,
            password: login.password,
        })
    }
}

impl CloudIdentityState {
    async fn renew(self: Arc<Self>, counts: PerRegistryMetrics) {
        let fetched = timeout(LOGIN_TIMEOUT, self.fetch(counts)).await;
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
        self.cache
            .send_modify(|cache| cache.record(Instant::now(), fetched));
    }

    async fn fetch(&self, counts: PerRegistryMetrics) -> Result<CloudLogin, String> {
        let (clients, variables) = (self.clients()?, &self.variables);
        match &self.registry {
            CloudRegistry::Aws(ecr) => aws::login(clients, variables, ecr).await,
            CloudRegistry::Google => google::login(clients, variables).await,
            CloudRegistry::Azure => {
                let transport = RegistryTransport::new(&self.setup, None, counts);
                let transport = transport.map_err(|fault| format!("the registry {fault}"))?;
                azure::login(clients, variables, &transport, &self.host).await
            }
        }
    }

    fn clients(&self) -> Result<&IdentityClients, String> {
        if let Some(clients) = self.clients.get() {
            return Ok(clients);
        }
        let authorities = match self.registry {
            CloudRegistry::Aws(_) => aws::authorities(&self.variables)?,
            CloudRegistry::Google | CloudRegistry::Azure => None,
        };
        let new = IdentityClients::new(authorities)?;
        Ok(self.clients.get_or_init(|| new))
    }
}

impl CloudLoginCache {
    /// Returns whether the caller has to renew the login.
    fn begin_renewal(&mut self, now: Instant) -> bool {
        let is_due = !self.is_renewing && self.renew_at.is_none_or(|at| at <= now);
        self.is_renewing |= is_due;
        is_due
    }

    /// How long a caller waits for the renewal; `None` if it need not.
    fn longest_wait(&self, now: Instant) -> Option<Duration> {
        let wait = match self.failure {
            Some(_) => WAIT_AFTER_FAILURE,
            // The renewal's own timeout comes first.
            None => 2 * LOGIN_TIMEOUT,
        };
        (self.is_renewing && self.get(now).is_err()).then_some(wait)
    }

    /// After a failure the last login stays in use until it expires.
    fn record(&mut self, now: Instant, fetched: Result<CloudLogin, String>) {
        let wait = match fetched {
            Ok(login) => {
                // The registry decides about a login that seems to have expired: this machine's
                // clock may be wrong.
                let life = login.life.clamp(2 * MIN_INTERVAL, MAX_LIFE);
                (self.login, self.failure) = (Some((login, now + life)), None);
                MAX_AGE.min(life / 2)
            }
            Err(failure) => {
                self.failure = Some(failure);
                MIN_INTERVAL
            }
        };
        (self.renew_at, self.is_renewing) = (Some(now + wait), false);
    }

    fn get(&self, now: Instant) -> Result<CloudLogin, String> {
        match &self.login {
            Some((login, expires)) if now < *expires => Ok(login.clone()),
            _ => Err(self.failure.clone().unwrap_or_default()),
        }
    }
}
