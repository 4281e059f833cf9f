//! The ConfigMap in which the manager publishes the cluster's CA certificates. A pod verifies the
//! manager with them before it shows its token. It reads the API, since the kubelet updates a
//! volume only after a minute or two.

use darner_service::telemetry::with_causes;
use darner_service_identity::PublishedAuthorities;
use darner_service_settings::Settings;
use futures_util::future::BoxFuture;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::{KubernetesApi, KubernetesError, call};

const KEY: &str = "ca.crt";

#[derive(Debug)]
pub struct AuthorityConfigMap {
    api: KubernetesApi,
    /// `name`, or `namespace/name`.
    name: String,
}

impl AuthorityConfigMap {
    /// That of `[kubernetes] ca_config_map`.
    pub fn of(settings: &Settings) -> Option<Self> {
        Some(Self {
            api: KubernetesApi::of(&settings.gossip),
            name: settings.kubernetes.ca_config_map.clone()?,
        })
    }

    /// The chart creates the ConfigMap, so that the manager may write no other.
    pub async fn publish(&self, pem: &str) -> Result<(), KubernetesError> {
        if self.get().await?.as_deref() != Some(pem) {
            let (maps, name) = self.api.locate::<ConfigMap>(&self.name)?;
            let (options, data) = (
                PatchParams::default(),
                Patch::Merge(json!({ "data": { KEY: pem } })),
            );
            call("patch configmaps", maps.patch(name, &options, &data)).await?;
        }
        Ok(())
    }

    async fn get(&self) -> Result<Option<String>, KubernetesError> {
        let (maps, name) = self.api.locate::<ConfigMap>(&self.name)?;
        let map = call("get configmaps", maps.get(name)).await?;
        Ok(map.data.and_then(|mut it| it.remove(KEY)))
    }
}

impl PublishedAuthorities for AuthorityConfigMap {
    fn read(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async {
            let name = &self.name;
            let pem = self.get().await.map_err(|error| {
                format!(
                    "the ConfigMap {name} cannot be read: {}",
                    with_causes(&error)
                )
            })?;
            pem.ok_or_else(|| {
                format!("it has not published its CA certificate in the ConfigMap {name} yet")
            })
        })
    }
}
