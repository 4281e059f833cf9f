//! The endpoints of a Kubernetes service, from the EndpointSlices of the cluster's API
//! (`discovery.k8s.io/v1`).

use std::net::SocketAddr;

use darner_proto::gossip::MAX_MEMBERS;
use darner_service::telemetry::with_causes;
use darner_service_gossip::MemberSource;
use darner_service_settings::GossipSettings;
use futures_util::future::BoxFuture;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kube::api::ListParams;

use crate::{KubernetesApi, KubernetesError, call};

/// Slices per page; a slice has at most a thousand addresses, mostly a hundred.
const PAGE: u32 = 100;
/// More than any cluster needs.
const MAX_PAGES: usize = 100;
/// The name of the port to use, if a service has several.
const PORT: &str = "pieces";

/// A service with mirrors as endpoints.
#[derive(Debug, Clone)]
pub struct KubernetesService {
    /// `name`, or `namespace/name`.
    name: String,
    api: KubernetesApi,
}

impl KubernetesService {
    /// The service named in `settings`, if any.
    pub fn of(settings: &GossipSettings) -> Option<Self> {
        Some(Self {
            name: settings.kubernetes_service.clone()?,
            api: KubernetesApi::of(settings),
        })
    }
}

impl MemberSource for KubernetesService {
    fn addresses(&self) -> BoxFuture<'_, Result<Vec<String>, String>> {
        Box::pin(async {
            addresses(self).await.map_err(|error| {
                let error = with_causes(&error);
                tracing::warn!(service = %self.name, %error, "the endpoints of the Kubernetes service cannot be listed");
                format!("service {}: {error}", self.name)
            })
        })
    }
}

/// `host:port` of every endpoint that is not terminating. Endpoints need not be ready: the first
/// mirrors become ready only after they have found each other.
async fn addresses(service: &KubernetesService) -> Result<Vec<String>, KubernetesError> {
    let (slices, name) = service.api.locate::<EndpointSlice>(&service.name)?;
    let selector = format!("kubernetes.io/service-name={name}");
    let mut next = ListParams::default().labels(&selector).limit(PAGE);
    let mut found = Vec::new();
    for _ in 0..MAX_PAGES {
        let page = call("list endpointslices", slices.list(&next)).await?;
        found.extend(page.items.iter().flat_map(addresses_in));
        found.truncate(MAX_MEMBERS);
        next.continue_token = page.metadata.continue_.filter(|rest| !rest.is_empty());
        if next.continue_token.is_none() || found.len() == MAX_MEMBERS {
            break;
        }
    }
    Ok(found)
}

/// Skips endpoints without an IP address, and slices without the port.
fn addresses_in(slice: &EndpointSlice) -> Vec<String> {
    let ports = slice.ports.as_deref().unwrap_or_default();
    let named = ports.iter().find(|port| port.name.as_deref() == Some(PORT));
    let only = ports.first().filter(|_| ports.len() == 1);
    let Some(port) = named.or(only).and_then(|port| port.port?.try_into().ok()) else {
        return Vec::new();
    };
    let stays =
        |one: &&Endpoint| one.conditions.as_ref().and_then(|is| is.terminating) != Some(true);
    let staying = slice.endpoints.iter().filter(stays);
    let addresses = staying.flat_map(|one| &one.addresses);
    let addresses = addresses.filter_map(|address| address.parse().ok());
    let with_port = addresses.map(|address| SocketAddr::new(address, port));
    with_port.map(|address| address.to_string()).collect()
}

#[cfg(test)]
mod tests;
