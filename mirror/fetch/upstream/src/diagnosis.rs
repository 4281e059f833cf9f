//! Describes and checks the registries for `darner doctor` and `darner setup`.
//!
//! A check has the registry's current settings, address guard and authorities, but tokens, counts
//! and health of its own. So it tries the credentials anew, and a failed check of a registry that
//! no pull needs does not degrade the node.

use std::sync::Arc;
use std::time::Duration;

use darner_proto::name::{Reference, RegistryName, RepositoryName};
use darner_proto::oci::ImageName;
use darner_service::clock::system_time;
use darner_service::metrics::MetricsRegistry;
use darner_service::telemetry::with_causes;
use http::Method;
use http::header::DATE;
use reqwest::{Request, Response};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::metrics::{UpstreamMetrics, UpstreamRequestKind};
use super::table::RegistryClientFactory;
use super::{Access, RegistryClient, Upstream, UpstreamError, UpstreamErrorKind, Upstreams};

/// Longer than clients of the mirror are kept waiting.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// The settings that apply to a registry now. They contain no secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryDescription {
    pub name: String,
    pub url: String,
    /// The URLs that repositories' names are appended to, in the order in which they are asked.
    pub endpoints: Vec<String>,
    pub has_credentials: bool,
    /// `public_registry`.
    #[serde(default)]
    pub is_same_for_all: bool,
}

/// What a registry answers this node for one image.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct RegistryCheck {
    pub registry: RegistryDescription,
    pub used_credentials: bool,
    /// Why the image's manifest cannot be read.
    pub fault: Option<CheckFault>,
    /// Why the credentials do not work. Reading a public image would not reveal it.
    pub credentials_fault: Option<String>,
    /// A sentence for each cache in `mirrors` that refuses what the registry serves.
    #[serde(default)]
    pub cache_refusals: Vec<String>,
    /// The status of `/v2/`.
    pub ping_status: Option<u16>,
    /// How far the registry's clock is from this node's.
    pub skew_seconds: Option<u64>,
    pub requests_left: Option<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CheckFault {
    pub kind: CheckFaultKind,
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckFaultKind {
    NotFound,
    /// The registry wants credentials, or other ones.
    Denied,
    Unreachable,
    /// The registry responds, but not as its settings imply.
    #[serde(other)]
    Misconfigured,
}

impl From<UpstreamError> for CheckFault {
    fn from(error: UpstreamError) -> Self {
        let kind = match error.kind() {
            UpstreamErrorKind::NotFound => CheckFaultKind::NotFound,
            UpstreamErrorKind::Denied if error.is_about_credentials() => CheckFaultKind::Denied,
            UpstreamErrorKind::Unavailable if !error.is_of_own_credentials() => {
                CheckFaultKind::Unreachable
            }
            _ => CheckFaultKind::Misconfigured,
        };
        let message = with_causes(&error);
        Self { kind, message }
    }
}

impl Upstreams {
    /// The registries that have an entry of their own, by name.
    pub fn describe(&self) -> Vec<RegistryDescription> {
        let table = self.table();
        let mut all: Vec<_> = table.registries.values().map(|it| it.describe()).collect();
        all.sort_by(|one, other| one.name.cmp(&other.name));
        all
    }

    /// Asks the image's registry for a program of this machine; `None` if the mirror does not serve
    /// that registry.
    pub async fn check(&self, image: &ImageName, access: Access) -> Option<RegistryCheck> {
        let name = &image.repository.registry;
        self.admit_local(name);
        let serving = self.get(name)?;
        Some(match self.apart(name, &serving) {
            Ok(apart) => {
                apart
                    .check(&image.repository.name, &image.reference, access)
                    .await
            }
            Err(error) => RegistryCheck {
                registry: serving.inner.describe(),
                fault: Some(error.into()),
                ..RegistryCheck::default()
            },
        })
    }

    /// A client like `serving`, whose requests leave no trace in that one.
    fn apart(&self, name: &RegistryName, serving: &Upstream) -> Result<Upstream, UpstreamError> {
        let factory = RegistryClientFactory {
            metrics: UpstreamMetrics::new(&MetricsRegistry::default()),
            ..self.factory.clone()
        };
        let RegistryClient {
            setup,
            registry,
            mirrors,
            ..
        } = &*serving.inner;
        // Caches have address guards of their own, and only a registry with an entry has caches.
        let pool = mirrors.is_empty().then_some(&registry.transport.pool);
        let counts = factory.metrics.of(&setup.settings.name);
        Ok(Upstream {
            storage: Default::default(),
            inner: Arc::new(factory.inner(name, setup.clone(), pool, counts)?),
            ..serving.clone()
        })
    }
}

impl RegistryClient {
    fn describe(&self) -> RegistryDescription {
        let endpoints = self.mirrors.iter().chain([&self.registry]);
        RegistryDescription {
            name: self.name.to_string(),
            url: self.setup.settings.url.clone(),
            endpoints: endpoints.map(|it| it.transport.origin.root()).collect(),
            has_credentials: self.setup.settings.has_credentials() || self.setup.login.is_some(),
            is_same_for_all: self.setup.settings.public_registry,
        }
    }
}

impl Upstream {
    async fn check(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        access: Access,
    ) -> RegistryCheck {
        let registry = self.inner.describe();
        let used_credentials = registry.has_credentials && access == Access::Configured;
        let transport = &self.inner.registry.transport;
        let ping = async {
            let request = Request::new(Method::GET, transport.origin.ping());
            let response = transport.exchange(request, (UpstreamRequestKind::Token, None));
            let response = timeout(CHECK_TIMEOUT, response).await.ok()?.ok()?;
            Some((response.status().as_u16(), skew(&response)))
        };
        let sign_in = async {
            let credential = used_credentials.then(|| self.operator_sign_in(repository))?;
            timeout(CHECK_TIMEOUT, credential).await.ok()?.err()
        };
        let head = timeout(
            CHECK_TIMEOUT,
            self.head_manifest(repository, reference, access),
        );
        // Only an anonymous request shows that a cache lacks a login.
        let anonymous = async {
            if access == Access::Configured && !self.inner.mirrors.is_empty() {
                let head = self.head_manifest(repository, reference, Access::Anonymous);
                drop(timeout(CHECK_TIMEOUT, head).await);
            }
        };
        let (head, refused, ping, ()) = tokio::join!(head, sign_in, ping, anonymous);
        let fault = match head {
            Ok(head) => head.err().map(CheckFault::from),
            Err(_) => Some(CheckFault {
                kind: CheckFaultKind::Unreachable,
                message: format!("did not answer within {} s", CHECK_TIMEOUT.as_secs()),
            }),
        };
        RegistryCheck {
            registry,
            used_credentials,
            fault,
            credentials_fault: refused.map(|fault| with_causes(&self.inner.to_error(fault))),
            cache_refusals: self.inner.cache_refusals().collect(),
            ping_status: ping.map(|(status, _)| status),
            skew_seconds: ping.and_then(|(_, skew)| Some(skew?.as_secs())),
            requests_left: transport.counts.remaining(),
        }
    }
}

fn skew(response: &Response) -> Option<Duration> {
    let reported = httpdate::parse_http_date(response.headers().get(DATE)?.to_str().ok()?).ok()?;
    let ahead = system_time().duration_since(reported);
    Some(ahead.unwrap_or_else(|behind| behind.duration()))
}
