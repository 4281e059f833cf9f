//! A registry as a command reads it, with the login of the user who runs it.
//!
//! The guards are those of a mirror, with two differences that follow Docker. The login goes to the
//! token service that the registry names, also on another host. A credential helper has time to ask
//! for a passphrase.

use std::sync::Arc;

use darner_mirror_limits::bandwidth::Bandwidth;
use darner_proto::name::RegistryName;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service_settings::UpstreamSettings;

use super::forward::ForwardedResponse;
use super::metrics::UpstreamMetrics;
use super::table::RegistryClientFactory;
use super::{RuntimeAuthorities, Upstream, UpstreamError, UpstreamSetup};
use crate::Access;
use crate::request::RegistryRequest;

/// Clones share their connections and tokens.
#[derive(Debug, Clone)]
pub struct UpstreamOfUser(Upstream);

impl UpstreamOfUser {
    pub fn new(
        name: &RegistryName,
        settings: &UpstreamSettings,
        authorities: Arc<dyn RuntimeAuthorities>,
    ) -> Result<Self, UpstreamError> {
        let factory = RegistryClientFactory {
            authorities: Some(authorities),
            metrics: UpstreamMetrics::new(&MetricsRegistry::default()),
            shutdown: ProcessShutdown::default(),
            health: Arc::default(),
        };
        let setup = UpstreamSetup {
            is_of_user: true,
            ..settings.into()
        };
        let counts = factory.metrics.of(&settings.name);
        Ok(Self(Upstream {
            storage: Default::default(),
            has_substitute: false,
            budget: None,
            inner: Arc::new(factory.inner(name, setup, None, counts)?),
            bandwidth: Bandwidth::default(),
        }))
    }

    /// Sends a request, and answers the registry's challenges.
    pub async fn send(&self, request: RegistryRequest) -> Result<ForwardedResponse, UpstreamError> {
        self.0.forward(request.by_node(Access::Configured)).await
    }
}
