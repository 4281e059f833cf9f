//! Kubernetes Secrets that this process creates if they are missing, so that installation tools
//! need not generate any, and a new installation changes none.

use std::collections::BTreeMap;
use std::sync::Arc;

use darner_service::secret::{Secret, is_key};
use darner_service::telemetry::with_causes;
use darner_service_identity::ClusterKeyStore;
use darner_service_settings::Settings;
use futures_util::future::BoxFuture;
use http::StatusCode;
use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Secret as SecretObject;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use serde_json::json;

use super::{KubernetesApi, KubernetesError, call};

/// Attempts if other processes change the same Secret at the same time; the second one mostly
/// succeeds.
const MAX_ATTEMPTS: usize = 5;
const PERMISSION: &str = "get, create and patch secrets";
/// The key in the Secret with the cluster key.
const CLUSTER_KEY: &str = "cluster.key";

/// A Secret that this process reads and completes.
#[derive(Debug, Clone)]
pub struct KubernetesSecret {
    api: KubernetesApi,
    /// `name`, or `namespace/name`.
    name: String,
}

impl KubernetesSecret {
    /// The Secret `name` in the pod's namespace, or `namespace/name`.
    pub fn new(api: KubernetesApi, name: impl Into<String>) -> Self {
        let name = name.into();
        Self { api, name }
    }

    /// The name, as given to [`Self::new`].
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Reads the Secret, after adding those keys of `wanted` that it lacks, with values from
    /// `make`.
    ///
    /// # Errors
    /// A request failed.
    pub async fn with(
        &self,
        wanted: &[&str],
        make: impl Fn(&str) -> Result<String, KubernetesError>,
    ) -> Result<BTreeMap<String, Secret>, KubernetesError> {
        let mut tries = 1;
        loop {
            let (version, mut held) = self.read().await?;
            let missing = wanted.iter().filter(|key| !held.contains_key(**key));
            let generated = missing.map(|key| Ok(((*key).to_owned(), make(key)?)));
            let generated: BTreeMap<_, _> = generated.collect::<Result<_, KubernetesError>>()?;
            if generated.is_empty() {
                return Ok(held);
            }
            match self.add(version, &generated).await {
                Ok(()) => {
                    let keys: Vec<_> = generated.keys().collect();
                    tracing::info!(secret = self.name, ?keys, "added to a Kubernetes Secret");
                    held.extend(
                        generated
                            .into_iter()
                            .map(|(key, text)| (key, Secret::new(text))),
                    );
                    return Ok(held);
                }
                // Another process changed it meanwhile.
                Err(KubernetesError::Status(StatusCode::CONFLICT)) if tries < MAX_ATTEMPTS => {
                    tries += 1;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads the Secret, but empties it once no pod of the DaemonSet mounts it any more.
    ///
    /// # Errors
    /// A request failed.
    pub async fn until_rolled_out(
        &self,
        daemon_set: &str,
    ) -> Result<BTreeMap<String, Secret>, KubernetesError> {
        let (_, held) = self.read().await?;
        if held.is_empty() {
            return Ok(held);
        }
        let (sets, set) = self.api.locate::<DaemonSet>(daemon_set)?;
        let set = call("get daemonsets", sets.get(set)).await?;
        let (secrets, name) = self.api.locate::<SecretObject>(&self.name)?;
        let is_rolled_out = set.status.is_some_and(|it| {
            it.observed_generation == set.metadata.generation
                && it.updated_number_scheduled.unwrap_or(0) >= it.desired_number_scheduled
        });
        let volumes = set.spec.and_then(|it| it.template.spec?.volumes);
        let mut mounted = volumes
            .into_iter()
            .flatten()
            .filter_map(|it| it.secret?.secret_name);
        if !is_rolled_out || mounted.any(|it| it == name) {
            return Ok(held);
        }
        let (options, empty) = (
            PatchParams::default(),
            Patch::Merge(json!({ "data": null })),
        );
        call(PERMISSION, secrets.patch(name, &options, &empty)).await?;
        tracing::info!(
            secret = self.name,
            "emptied a Kubernetes Secret that no pod needs any more"
        );
        Ok(BTreeMap::new())
    }

    /// The version of the Secret, `None` if it does not exist, and its data.
    async fn read(&self) -> Result<(Option<String>, BTreeMap<String, Secret>), KubernetesError> {
        let (secrets, name) = self.api.locate::<SecretObject>(&self.name)?;
        let object = match call(PERMISSION, secrets.get(name)).await {
            Err(KubernetesError::NotFound) => return Ok((None, BTreeMap::new())),
            read => read?,
        };
        let decode = |(key, ByteString(bytes)): (String, _)| match String::from_utf8(bytes) {
            Ok(text) => Ok((key, Secret::new(text))),
            Err(_) => Err(self.bad(key, "is not text")),
        };
        let held = object.data.unwrap_or_default().into_iter().map(decode);
        let version = object.metadata.resource_version.unwrap_or_default();
        Ok((Some(version), held.collect::<Result<_, _>>()?))
    }

    /// Adds keys to this version of the Secret, or creates it.
    async fn add(
        &self,
        version: Option<String>,
        generated: &BTreeMap<String, String>,
    ) -> Result<(), KubernetesError> {
        let (secrets, name) = self.api.locate::<SecretObject>(&self.name)?;
        if let Some(version) = version {
            let keys =
                json!({ "metadata": { "resourceVersion": version }, "stringData": generated });
            let (options, keys) = (PatchParams::default(), Patch::Merge(keys));
            return call(PERMISSION, secrets.patch(name, &options, &keys))
                .await
                .map(drop);
        }
        let label = ("app.kubernetes.io/managed-by".into(), "darner".into());
        let secret = SecretObject {
            metadata: ObjectMeta {
                name: Some(name.to_owned()),
                labels: Some([label].into()),
                ..ObjectMeta::default()
            },
            string_data: Some(generated.clone()),
            ..SecretObject::default()
        };
        call(PERMISSION, secrets.create(&PostParams::default(), &secret)).await?;
        Ok(())
    }

    /// An error about a key of this Secret.
    pub fn bad(&self, key: impl Into<String>, why: impl ToString) -> KubernetesError {
        KubernetesError::Content {
            name: self.name.clone(),
            key: key.into(),
            why: why.to_string(),
        }
    }
}

/// The Secret of `[identity] cluster_key_secret`, which is created if it is missing.
pub fn cluster_key_store(settings: &Settings) -> Option<Arc<dyn ClusterKeyStore>> {
    let name = settings.identity.cluster_key_secret.as_ref()?;
    let api = KubernetesApi::of(&settings.gossip);
    Some(Arc::new(KubernetesSecret::new(api, name)))
}

impl ClusterKeyStore for KubernetesSecret {
    fn read(&self) -> BoxFuture<'_, Result<Secret, String>> {
        Box::pin(async { key_in(self).await.map_err(|error| with_causes(&error)) })
    }
}

async fn key_in(secret: &KubernetesSecret) -> Result<Secret, KubernetesError> {
    let make = |key: &str| {
        let mut random = [0; 32];
        let filled = aws_lc_rs::rand::fill(&mut random);
        filled.map_err(|_| secret.bad(key, "the system gives no random numbers"))?;
        Ok(hex::encode(random))
    };
    let held = secret.with(&[CLUSTER_KEY], make).await?;
    let key = held.get(CLUSTER_KEY).map(|key| key.reveal().trim());
    let key = key.filter(|key| is_key(key));
    let key = key.ok_or_else(|| secret.bad(CLUSTER_KEY, "it is not 64 hexadecimal digits"))?;
    Ok(Secret::new(key))
}

#[cfg(test)]
mod tests;
