//! What is kept of the watched objects of Kubernetes.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;

use darner_manager::jobs::kubelet::KubeletOutcome;
use darner_proto::oci::ImageName;
use k8s_openapi::api::core::v1::Taint;
use kube::api::{Object, ObjectMeta};
use serde::de::DeserializeOwned;

use super::fields::{PodSpecFields, PodStatusFields, SpecFields, StatusFields};
use super::limits::{WatchedBudget, WatchedQuota};
use super::mirror_pods::WatchedMirrorPod;
use super::pull::{self, PULL_LABEL};

/// `"true"` opts in, and any other value opts out: on a workload, else on its pod template, else on
/// its namespace.
pub(super) const ANNOTATION: &str = "darner/unpack-ahead";

pub(super) type Labels = BTreeMap<String, String>;
pub(super) type Objects<T> = BTreeMap<ObjectKey, T>;

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct ObjectKey {
    /// Empty for nodes and namespaces.
    pub(super) namespace: String,
    pub(super) name: String,
}

#[derive(Debug, Default)]
pub(super) struct ClusterObjects {
    pub(super) nodes: Objects<WatchedNode>,
    pub(super) namespaces: Objects<WatchedNamespace>,
    pub(super) pods: Objects<WatchedPod>,
    pub(super) mirror_pods: Objects<WatchedMirrorPod>,
    pub(super) quotas: Objects<WatchedQuota>,
    pub(super) budgets: Objects<WatchedBudget>,
    pub(super) deployments: Objects<WatchedWorkload>,
    pub(super) stateful_sets: Objects<WatchedWorkload>,
    pub(super) daemon_sets: Objects<WatchedWorkload>,
}

/// What is kept of one kind of object.
pub(super) trait WatchedObject: Sized + Send + 'static {
    type Spec: Clone + Debug + DeserializeOwned + Send + Sync + 'static;
    type Status: Clone + Debug + Default + DeserializeOwned + Send + Sync + 'static;

    fn new(metadata: ObjectMeta, spec: Self::Spec, status: Self::Status) -> Self;

    fn entry(object: Object<Self::Spec, Self::Status>) -> (ObjectKey, Self) {
        let (metadata, status) = (object.metadata, object.status.unwrap_or_default());
        let key = ObjectKey {
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
        };
        (key, Self::new(metadata, object.spec, status))
    }
}

impl ObjectKey {
    pub(super) fn new(namespace: &str, name: &str) -> Self {
        let (namespace, name) = (namespace.to_owned(), name.to_owned());
        Self { namespace, name }
    }
}

impl ClusterObjects {
    pub(super) fn node(&self, name: &str) -> Option<&WatchedNode> {
        self.nodes.get(&ObjectKey::new("", name))
    }

    pub(super) fn workloads(&self, kind: WorkloadKind) -> &Objects<WatchedWorkload> {
        match kind {
            WorkloadKind::Deployment => &self.deployments,
            WorkloadKind::StatefulSet => &self.stateful_sets,
            WorkloadKind::DaemonSet => &self.daemon_sets,
        }
    }
}

fn annotation(metadata: &ObjectMeta) -> Option<bool> {
    Some(metadata.annotations.as_ref()?.get(ANNOTATION)? == "true")
}

/// A number of pods. The API server writes 2000 as `2k`; larger units are no limit in practice.
pub(super) fn count(quantities: &Labels, resource: &str) -> Option<usize> {
    quantities.get(resource)?.replace('k', "000").parse().ok()
}

/// An image's name, however it was abbreviated. A hash, because each node lists up to fifty images.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ImageKey(u64);

impl ImageKey {
    pub(super) fn of(name: &str) -> Self {
        let full = name
            .parse()
            .map(|name: ImageName| ImageName::new(name.repository, name.reference).to_string());
        let mut hasher = DefaultHasher::new();
        full.as_deref().unwrap_or(name).hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// An image that a node's runtime has. A kubelet lists only the largest, and up to 40 s late.
#[derive(Debug, Clone)]
pub(super) struct ListedImage {
    pub(super) names: Vec<ImageKey>,
    pub(super) bytes: u64,
}

#[derive(Debug, Clone)]
pub(super) struct WatchedNode {
    pub(super) uid: String,
    pub(super) version: String,
    pub(super) labels: Labels,
    pub(super) taints: Vec<Taint>,
    /// The address that its pods see as `status.hostIP`.
    pub(super) address: Option<IpAddr>,
    pub(super) max_pods: usize,
    pub(super) is_ready: bool,
    pub(super) is_cordoned: bool,
    pub(super) has_disk_pressure: bool,
    pub(super) images: Vec<ListedImage>,
}

impl WatchedNode {
    pub(super) fn image(&self, name: ImageKey) -> Option<&ListedImage> {
        self.images.iter().find(|image| image.names.contains(&name))
    }
}

impl WatchedObject for WatchedNode {
    type Spec = SpecFields;
    type Status = StatusFields;

    fn new(metadata: ObjectMeta, spec: Self::Spec, status: Self::Status) -> Self {
        let address = |kind: &str| -> Option<IpAddr> {
            let found = status.addresses.iter().find(|it| it.r#type == kind);
            found?.address.parse().ok()
        };
        let images = status.images.iter().map(|image| ListedImage {
            names: image
                .names
                .iter()
                .flatten()
                .map(|name| ImageKey::of(name))
                .collect(),
            bytes: image.size_bytes,
        });
        Self {
            images: images.collect(),
            uid: metadata.uid.unwrap_or_default(),
            version: metadata.resource_version.unwrap_or_default(),
            labels: metadata.labels.unwrap_or_default(),
            taints: spec.taints,
            address: address("InternalIP").or_else(|| address("ExternalIP")),
            max_pods: count(&status.allocatable, "pods").unwrap_or(usize::MAX),
            is_ready: status.conditions.find("Ready", "True").is_some(),
            is_cordoned: spec.unschedulable,
            has_disk_pressure: status.conditions.find("DiskPressure", "True").is_some(),
        }
    }
}

#[derive(Debug)]
pub(super) struct WatchedNamespace {
    pub(super) opts_in: bool,
}

impl WatchedObject for WatchedNamespace {
    type Spec = SpecFields;
    type Status = StatusFields;

    fn new(metadata: ObjectMeta, _: Self::Spec, _: Self::Status) -> Self {
        let opts_in = annotation(&metadata) == Some(true);
        Self { opts_in }
    }
}

/// Named as in the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WorkloadKind {
    Deployment,
    StatefulSet,
    DaemonSet,
}

#[derive(Debug)]
pub(super) struct WatchedWorkload {
    pub(super) uid: String,
    /// `None` leaves it to the namespace.
    pub(super) opts_in: Option<bool>,
    pub(super) template: PodSpecFields,
    /// By the workload's own count. Images prove nothing: a webhook may rewrite those of the pods.
    pub(super) has_old_pods: bool,
    /// Whether its controller waits for an operator before it replaces pods.
    pub(super) is_paused: bool,
}

impl WatchedObject for WatchedWorkload {
    type Spec = SpecFields;
    type Status = StatusFields;

    fn new(metadata: ObjectMeta, spec: Self::Spec, status: Self::Status) -> Self {
        let strategy = &spec.update_strategy;
        Self {
            opts_in: annotation(&metadata).or(annotation(&spec.template.metadata)),
            uid: metadata.uid.unwrap_or_default(),
            has_old_pods: status.updated_replicas < status.replicas,
            is_paused: spec.paused
                || strategy.r#type == "OnDelete"
                || strategy.rolling_update.partition > 0,
            template: spec.template.spec,
        }
    }
}

#[derive(Debug)]
pub(super) struct WatchedPod {
    /// Empty until it is scheduled.
    pub(super) node: String,
    pub(super) images: Vec<String>,
    /// The architecture that its node selector asks for.
    pub(super) architecture: Option<String>,
    pub(super) workload: Option<(WorkloadKind, ObjectKey)>,
    /// Its service account may have added them.
    pub(super) has_pull_secrets: bool,
    pub(super) state: WatchedPodState,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum WatchedPodState {
    /// The scheduler has found no node for it, or a gate holds it.
    Unschedulable,
    /// It may be waiting for an image.
    Starting,
    /// An init container runs, or the kubelet backs off after a failure.
    Preparing,
    /// Its node has all its images.
    Running,
    Ended,
    /// It is the pod of a pull.
    Pulling,
    Pulled(KubeletOutcome),
}

impl WatchedPodState {
    /// Whether it is a workload's pod that takes a place on its node.
    pub(super) fn is_active(&self) -> bool {
        matches!(self, Self::Starting | Self::Preparing | Self::Running)
    }
}

impl WatchedObject for WatchedPod {
    type Spec = PodSpecFields;
    type Status = PodStatusFields;

    fn new(metadata: ObjectMeta, spec: Self::Spec, status: Self::Status) -> Self {
        let state = if metadata.labels.iter().any(|it| it.contains_key(PULL_LABEL)) {
            pull::outcome(&status).map_or(WatchedPodState::Pulling, WatchedPodState::Pulled)
        } else if matches!(status.phase.as_str(), "Succeeded" | "Failed") {
            WatchedPodState::Ended
        } else if status.conditions.find("PodScheduled", "False").is_some() {
            WatchedPodState::Unschedulable
        } else if status.phase == "Running" {
            WatchedPodState::Running
        } else if status.is_preparing() {
            WatchedPodState::Preparing
        } else {
            WatchedPodState::Starting
        };
        Self {
            has_pull_secrets: !spec.image_pull_secrets.is_empty(),
            images: spec
                .pulled_containers()
                .map(|it| it.image.clone())
                .collect(),
            architecture: spec.node_selector.get("kubernetes.io/arch").cloned(),
            node: spec.node_name,
            workload: workload_of(&metadata),
            state,
        }
    }
}

fn workload_of(pod: &ObjectMeta) -> Option<(WorkloadKind, ObjectKey)> {
    let mut owners = pod.owner_references.iter().flatten();
    let owner = owners.find(|it| it.controller == Some(true) && it.api_version == "apps/v1")?;
    let (kind, name) = match owner.kind.as_str() {
        "DaemonSet" => (WorkloadKind::DaemonSet, owner.name.as_str()),
        "StatefulSet" => (WorkloadKind::StatefulSet, owner.name.as_str()),
        // A Deployment names its ReplicaSets so, which saves a watch of those.
        "ReplicaSet" => {
            let hash = pod.labels.as_ref()?.get("pod-template-hash")?;
            let name = owner.name.strip_suffix(hash.as_str())?.strip_suffix('-')?;
            (WorkloadKind::Deployment, name)
        }
        _ => return None,
    };
    Some((kind, ObjectKey::new(pod.namespace.as_ref()?, name)))
}
