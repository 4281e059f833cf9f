//! Creates and deletes the pods of pulls.

use darner_service::telemetry::with_causes;
use darner_service_kubernetes::{KubernetesError, call};
use darner_service_settings::KubernetesSettings;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::rbac::v1::{ClusterRole, Role};
use kube::Api;
use kube::api::{ApiResource, DeleteParams, DynamicObject, PostParams};
use serde_json::{Value, json};

use super::ControllerStartError;
use super::mirrors::MirrorPages;
use super::objects::ObjectKey;
use super::pull::{NodePull, PullKind, PullPodOptions};
use super::room::{ImageSize, RuntimeDisk};
use super::watch::{ClusterWatch, resource};

pub(super) struct PullPods {
    watch: ClusterWatch,
    mirrors: MirrorPages,
    settings: KubernetesSettings,
}

impl PullPods {
    pub(super) fn new(
        watch: ClusterWatch,
        settings: &KubernetesSettings,
    ) -> Result<Self, ControllerStartError> {
        Ok(Self {
            watch,
            mirrors: MirrorPages::new(settings)?,
            settings: settings.clone(),
        })
    }

    /// Creates the pod if the image fits on the node. Fails with the reason.
    pub(super) async fn create(&self, pull: &NodePull) -> Result<(), String> {
        self.check_room(pull).await?;
        let created = async {
            let owners = self.owners(pull).await?;
            let pod = pull.pod(&PullPodOptions::of(&self.settings), &owners);
            let request = async {
                let pod = serde_json::from_value(pod).map_err(kube::Error::SerdeError)?;
                let pods = self.api(&resource::<Pod>(), Some(&pull.namespace));
                match pods.create(&PostParams::default(), &pod).await {
                    Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => Ok(Ok(())),
                    // Only the message names the quota, the policy or the missing service account.
                    Err(kube::Error::Api(status)) => Ok(Err(status.message.clone())),
                    created => created.map(|_| Ok(())),
                }
            };
            call("create pods", request).await
        };
        let created = created
            .await
            .unwrap_or_else(|error| Err(with_causes(&error)));
        created.map_err(|why| {
            format!(
                "the pull's pod cannot be created in the namespace {}: {why}",
                pull.namespace
            )
        })
    }

    pub(super) async fn delete(&self, key: ObjectKey) {
        let (pods, pod) = (
            self.api(&resource::<Pod>(), Some(&key.namespace)),
            &key.name,
        );
        match call("delete pods", pods.delete(pod, &DeleteParams::default())).await {
            Ok(_) | Err(KubernetesError::NotFound) => {}
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!(error, pod, "the pod of a pull cannot be deleted; retrying");
            }
        }
    }

    /// A user's job goes on without a measurement.
    async fn check_room(&self, pull: &NodePull) -> Result<(), String> {
        let (address, size) = {
            let cluster = self.watch.objects.lock();
            let address = cluster.node(&pull.node).and_then(|node| node.address);
            (address, ImageSize::of(&cluster, pull))
        };
        let disk = self
            .mirrors
            .get(address, "/metrics")
            .await
            .and_then(|metrics| {
                let disk = RuntimeDisk::of(&String::from_utf8_lossy(&metrics));
                disk.ok_or_else(|| {
                    "its mirror has not measured it; upgrade the mirror if that lasts".to_owned()
                })
            });
        match disk {
            Ok(disk) => disk.check(size),
            Err(_) if pull.kind == PullKind::Job => Ok(()),
            Err(why) => Err(format!("the room on the node's disk is unknown: {why}")),
        }
    }

    /// The controller is the role that lets Darner create the pod. So Kubernetes deletes the pod
    /// when Darner no longer may. Without a controller, the pod would stop `kubectl drain`.
    async fn owners(&self, pull: &NodePull) -> Result<Vec<Value>, KubernetesError> {
        let KubernetesSettings {
            rollouts_role,
            unpack_role,
            mirror_daemon_set,
            ..
        } = &self.settings;
        let namespace = Some(pull.namespace.as_str());
        let mut controller = match (pull.kind, rollouts_role, unpack_role) {
            (PullKind::Rollout, Some(role), _) => {
                self.reference(&resource::<ClusterRole>(), None, role)
                    .await?
            }
            (PullKind::Job | PullKind::Pin, _, Some(role)) => {
                self.reference(&resource::<Role>(), namespace, role).await?
            }
            _ => {
                let uid = self
                    .watch
                    .objects
                    .lock()
                    .node(&pull.node)
                    .map(|node| node.uid.clone());
                owner(&resource::<Node>(), &pull.node, uid)
            }
        };
        controller["controller"] = true.into();
        let mut owners = vec![controller];
        // Karpenter keeps a node for longer after each pod that no DaemonSet owns, and pins create
        // pods for ever.
        let is_beside_mirrors = self.settings.unpack_namespaces.first() == Some(&pull.namespace);
        if let Some(mirrors) = mirror_daemon_set
            .as_ref()
            .filter(|_| pull.kind == PullKind::Pin && is_beside_mirrors)
        {
            let name = mirrors.rsplit('/').next().unwrap_or(mirrors);
            owners.extend(
                self.reference(&resource::<DaemonSet>(), namespace, name)
                    .await
                    .ok(),
            );
        }
        Ok(owners)
    }

    async fn reference(
        &self,
        kind: &ApiResource,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<Value, KubernetesError> {
        let objects = self.api(kind, namespace);
        let found = call(
            "read its own role there, which `helm upgrade` creates",
            objects.get(name),
        )
        .await?;
        Ok(owner(kind, name, found.metadata.uid))
    }

    fn api(&self, kind: &ApiResource, namespace: Option<&str>) -> Api<DynamicObject> {
        let client = self.watch.client.clone();
        match namespace {
            Some(namespace) => Api::namespaced_with(client, namespace, kind),
            None => Api::all_with(client, kind),
        }
    }
}

fn owner(kind: &ApiResource, name: &str, uid: Option<String>) -> Value {
    json!({ "apiVersion": kind.api_version, "kind": kind.kind, "name": name, "uid": uid.unwrap_or_default() })
}
