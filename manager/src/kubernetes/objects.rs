//! The fields of Kubernetes objects that decisions need. The rest is skipped while parsing, so a large cluster fits in
//! memory, and the environment of containers is never kept.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Taint;
use kube::api::{NotUsed, Object, ObjectMeta};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::pull::{self, PULL_LABEL};
use crate::jobs::kubelet::KubeletOutcome;

/// `"true"` on a workload or its namespace opts in; any other value on a workload opts out.
pub(super) const ANNOTATION: &str = "darner/unpack-ahead";

pub(super) type Labels = BTreeMap<String, String>;
pub(super) type Objects<T> = BTreeMap<ObjectKey, T>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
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
    pub(super) quotas: Objects<WatchedQuota>,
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
fn count(quantities: &Labels, resource: &str) -> Option<usize> {
    quantities.get(resource)?.replace('k', "000").parse().ok()
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct StatusCondition {
    r#type: String,
    status: String,
}

fn has_condition(conditions: &[StatusCondition], name: &str, status: &str) -> bool {
    conditions
        .iter()
        .any(|it| it.r#type == name && it.status == status)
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
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct NodeSpecFields {
    taints: Vec<Taint>,
    unschedulable: bool,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct NodeStatusFields {
    addresses: Vec<NodeAddressFields>,
    allocatable: Labels,
    conditions: Vec<StatusCondition>,
}

#[derive(Debug, Clone, Deserialize)]
struct NodeAddressFields {
    r#type: String,
    address: String,
}

impl WatchedObject for WatchedNode {
    type Spec = NodeSpecFields;
    type Status = NodeStatusFields;

    fn new(metadata: ObjectMeta, spec: Self::Spec, status: Self::Status) -> Self {
        let address = |kind: &str| -> Option<IpAddr> {
            let found = status.addresses.iter().find(|it| it.r#type == kind);
            found?.address.parse().ok()
        };
        Self {
            uid: metadata.uid.unwrap_or_default(),
            version: metadata.resource_version.unwrap_or_default(),
            labels: metadata.labels.unwrap_or_default(),
            taints: spec.taints,
            address: address("InternalIP").or_else(|| address("ExternalIP")),
            max_pods: count(&status.allocatable, "pods").unwrap_or(usize::MAX),
            is_ready: has_condition(&status.conditions, "Ready", "True"),
            is_cordoned: spec.unschedulable,
            has_disk_pressure: has_condition(&status.conditions, "DiskPressure", "True"),
        }
    }
}

#[derive(Debug)]
pub(super) struct WatchedNamespace {
    pub(super) opts_in: bool,
}

impl WatchedObject for WatchedNamespace {
    type Spec = NotUsed;
    type Status = NotUsed;

    fn new(metadata: ObjectMeta, _: NotUsed, _: NotUsed) -> Self {
        let opts_in = annotation(&metadata) == Some(true);
        Self { opts_in }
    }
}

#[derive(Debug)]
pub(super) struct WatchedQuota {
    /// How many more pods it allows; `None` if it does not count all pods.
    pub(super) free_pods: Option<usize>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct QuotaSpecFields {
    scopes: Vec<String>,
    scope_selector: Option<NotUsed>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct QuotaStatusFields {
    hard: Labels,
    used: Labels,
}

impl WatchedObject for WatchedQuota {
    type Spec = QuotaSpecFields;
    type Status = QuotaStatusFields;

    fn new(_: ObjectMeta, spec: Self::Spec, status: Self::Status) -> Self {
        let free =
            |name| Some(count(&status.hard, name)?.saturating_sub(count(&status.used, name)?));
        let free = ["pods", "count/pods"].into_iter().filter_map(free).min();
        Self {
            free_pods: free.filter(|_| spec.scopes.is_empty() && spec.scope_selector.is_none()),
        }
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
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct WorkloadSpecFields {
    template: TemplateFields,
}

#[derive(Debug, Clone, Deserialize)]
struct TemplateFields {
    spec: PodSpecFields,
}

impl WatchedObject for WatchedWorkload {
    type Spec = WorkloadSpecFields;
    type Status = NotUsed;

    fn new(metadata: ObjectMeta, spec: Self::Spec, _: NotUsed) -> Self {
        Self {
            opts_in: annotation(&metadata),
            uid: metadata.uid.unwrap_or_default(),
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
    pub(super) state: WatchedPodState,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum WatchedPodState {
    /// The scheduler has found no node for it, or a gate holds it.
    Unschedulable,
    Active,
    Ended,
    /// It is the pod of a pull.
    Pulling,
    Pulled(KubeletOutcome),
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodSpecFields {
    node_name: String,
    init_containers: Vec<ContainerFields>,
    containers: Vec<ContainerFields>,
    image_pull_secrets: Vec<SecretReferenceFields>,
    pub(super) node_selector: Labels,
    pub(super) service_account_name: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContainerFields {
    pub(super) image: String,
    pub(super) image_pull_policy: String,
}

#[derive(Debug, Clone, Deserialize)]
struct SecretReferenceFields {
    name: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodStatusFields {
    pub(super) phase: String,
    pub(super) message: String,
    pub(super) container_statuses: Vec<ContainerStatusFields>,
    conditions: Vec<StatusCondition>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct ContainerStatusFields {
    #[serde(rename = "imageID")]
    pub(super) image_id: String,
    /// One entry: `waiting`, `running` or `terminated`.
    pub(super) state: BTreeMap<String, ContainerStateFields>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct ContainerStateFields {
    pub(super) reason: String,
    pub(super) message: String,
}

impl PodSpecFields {
    /// The containers whose images the kubelet may pull, in the order in which they start.
    pub(super) fn pulled_containers(&self) -> impl Iterator<Item = &ContainerFields> {
        let all = self.init_containers.iter().chain(&self.containers);
        all.filter(|container| container.image_pull_policy != "Never")
    }

    pub(super) fn pull_secrets(&self) -> Vec<String> {
        let secrets = self.image_pull_secrets.iter();
        secrets.filter_map(|secret| secret.name.clone()).collect()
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
        } else if has_condition(&status.conditions, "PodScheduled", "False") {
            WatchedPodState::Unschedulable
        } else {
            WatchedPodState::Active
        };
        Self {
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
