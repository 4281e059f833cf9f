//! The endpoints of a Kubernetes service, from the EndpointSlices of the cluster's API
//! (`discovery.k8s.io/v1`).

use std::net::IpAddr;

use darner_proto::gossip::MAX_MEMBERS;
use reqwest::Method;
use serde::Deserialize;

use crate::kubernetes::{KubernetesApi, KubernetesError, KubernetesRequest, parts};
use crate::settings;

/// Slices per page; a slice has at most a thousand addresses, mostly a hundred.
const PAGE: &str = "100";
/// More than any cluster needs.
const MAX_PAGES: usize = 100;
/// The name of the port to use, if a service has several.
const PORT: &str = "pieces";

/// A service with mirrors as endpoints.
#[derive(Debug, Clone)]
pub struct KubernetesService {
    /// `name`, or `namespace/name`.
    pub(super) name: String,
    pub(super) api: KubernetesApi,
}

impl KubernetesService {
    /// The service named in `settings`, if any.
    pub fn of(settings: &settings::GossipSettings) -> Option<Self> {
        Some(Self {
            name: settings.kubernetes_service.clone()?,
            api: KubernetesApi::of(settings),
        })
    }
}

#[derive(Debug, Deserialize)]
struct EndpointSliceList {
    #[serde(default)]
    metadata: ListMeta,
    #[serde(default)]
    items: Vec<EndpointSlice>,
}

#[derive(Debug, Default, Deserialize)]
struct ListMeta {
    #[serde(rename = "continue")]
    rest: Option<String>,
}

#[derive(Debug, Deserialize)]
struct EndpointSlice {
    #[serde(default)]
    endpoints: Option<Vec<SliceEndpoint>>,
    #[serde(default)]
    ports: Option<Vec<SlicePort>>,
}

#[derive(Debug, Deserialize)]
struct SliceEndpoint {
    addresses: Vec<String>,
    #[serde(default)]
    conditions: EndpointConditions,
}

#[derive(Debug, Default, Deserialize)]
struct EndpointConditions {
    terminating: Option<bool>,
}

#[derive(Debug, Deserialize)]
struct SlicePort {
    name: Option<String>,
    port: Option<u16>,
}

/// `host:port` of every endpoint that is not terminating. Endpoints need not be ready: the first
/// mirrors become ready only after they have found each other.
pub(super) async fn addresses(service: &KubernetesService) -> Result<Vec<String>, KubernetesError> {
    let (namespace, name) = parts(&service.name);
    let namespace = match namespace {
        Some(namespace) => namespace.to_owned(),
        None => service.api.namespace()?,
    };
    let path = [
        "apis",
        "discovery.k8s.io",
        "v1",
        "namespaces",
        &namespace,
        "endpointslices",
    ];
    let selector = format!("kubernetes.io/service-name={name}");
    let (mut found, mut rest) = (Vec::new(), None::<String>);
    for _ in 0..MAX_PAGES {
        let mut query = vec![("labelSelector", selector.as_str()), ("limit", PAGE)];
        query.extend(rest.as_deref().map(|rest| ("continue", rest)));
        let request = KubernetesRequest {
            method: Method::GET,
            path: &path,
            query: &query,
            body: None,
            permission: "list endpointslices",
        };
        let page: EndpointSliceList = serde_json::from_slice(&service.api.call(request).await?)?;
        found.extend(page.items.iter().flat_map(EndpointSlice::addresses));
        found.truncate(MAX_MEMBERS);
        rest = page.metadata.rest.filter(|rest| !rest.is_empty());
        if rest.is_none() || found.len() == MAX_MEMBERS {
            break;
        }
    }
    Ok(found)
}

impl EndpointSlice {
    /// Skips endpoints without an IP address, and slices without the port.
    fn addresses(&self) -> Vec<String> {
        let ports = self.ports.as_deref().unwrap_or_default();
        let named = ports.iter().find(|port| port.name.as_deref() == Some(PORT));
        let only = ports.first().filter(|_| ports.len() == 1);
        let Some(port) = named.or(only).and_then(|port| port.port) else {
            return Vec::new();
        };
        let endpoints = self.endpoints.iter().flatten();
        let staying = endpoints.filter(|one| one.conditions.terminating != Some(true));
        let addresses = staying.flat_map(|one| &one.addresses);
        let addresses = addresses.filter_map(|address| address.parse::<IpAddr>().ok());
        let with_port = addresses.map(|address| std::net::SocketAddr::new(address, port));
        with_port.map(|address| address.to_string()).collect()
    }
}

#[cfg(test)]
mod tests;
