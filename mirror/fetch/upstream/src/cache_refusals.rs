//! Reports the registry caches (`mirrors`) that refuse this node. Pulls then go to the registry and
//! succeed, so nothing else shows it.
//!
//! A cache without a login refuses private images all day. So a refusal counts only if the request
//! had the cache's login, or if the registry then served it to an anonymous client. It is reported
//! until the cache serves a request.

use std::time::Duration;

use darner_proto::name::RepositoryName;
use darner_service::telemetry::with_causes;
use tokio::time::Instant;

use crate::endpoint::Endpoint;
use crate::error::UpstreamFault;
use crate::{RegistryClient, Upstreams};

/// The operator may have corrected the login, and an idle node would not notice.
const REPORTED_FOR: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Clone, Copy)]
pub(crate) struct CacheRefusal {
    at: Instant,
    had_login: bool,
}

impl Endpoint {
    /// Ignores a fault that is not about credentials.
    pub(crate) fn record_refusal(
        &self,
        repository: &RepositoryName,
        fault: &UpstreamFault,
        had_login: bool,
    ) {
        if !fault.is_about_credentials() && !fault.is_of_own_credentials() {
            return;
        }
        let (before, at) = (self.describe_refusal(), Instant::now());
        *self.refusal.lock() = Some(CacheRefusal { at, had_login });
        if let Some(problem) = self
            .describe_refusal()
            .filter(|it| Some(it) != before.as_ref())
        {
            tracing::warn!(%repository, error = with_causes(fault), "{problem}");
        }
    }

    /// Viewers see the text, so it names no repository.
    fn describe_refusal(&self) -> Option<String> {
        let refusal = self
            .refusal
            .lock()
            .filter(|it| it.at.elapsed() < REPORTED_FOR)?;
        let (registry, host) = (
            self.transport.registry(),
            self.transport.origin.host_and_port(),
        );
        Some(if refusal.had_login {
            format!(
                "the cache {host} of {registry} is skipped, because its login does not work; check that login and what it may read"
            )
        } else {
            format!(
                "the cache {host} of {registry} is skipped, because it demands a login; add one for that host to the upstream's credentials_file, or use credential_helper or cloud_identity"
            )
        })
    }
}

impl RegistryClient {
    pub(crate) fn cache_refusals(&self) -> impl Iterator<Item = String> {
        self.mirrors.iter().filter_map(|it| it.describe_refusal())
    }
}

impl Upstreams {
    /// The check for the node's health.
    pub fn watch_caches(&self) -> impl Fn() -> Option<String> + Send + Sync + 'static {
        let table = self.table.clone();
        move || {
            let table = table.read().clone();
            let clients = table.registries.values();
            let mut refusals = Vec::from_iter(clients.flat_map(|it| it.cache_refusals()));
            refusals.sort();
            (!refusals.is_empty()).then(|| refusals.join(". "))
        }
    }
}
