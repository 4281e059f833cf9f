//! The fields of watched objects that decisions need. The rest is skipped while parsing, so a large
//! cluster fits in memory, and the environment of containers is never kept.
//!
//! `kube` compiles its whole watcher again for each type. So there are only two: one for pods, and
//! one for all other kinds.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{NodeSelector, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::api::ObjectMeta;
use serde::Deserialize;

use super::objects::Labels;

/// The `spec` of any kind but pods. The fields of other kinds are empty.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SpecFields {
    // Node
    pub(super) taints: Vec<Taint>,
    pub(super) unschedulable: bool,
    // Deployment, StatefulSet and DaemonSet
    pub(super) template: TemplateFields,
    pub(super) paused: bool,
    pub(super) update_strategy: UpdateStrategyFields,
    // ResourceQuota
    pub(super) hard: Labels,
    pub(super) scopes: Vec<String>,
    pub(super) scope_selector: ScopeSelectorFields,
    // PodDisruptionBudget
    pub(super) selector: Option<LabelSelector>,
    pub(super) min_available: Option<IntOrString>,
}

/// The `status` of any kind but pods.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct StatusFields {
    // Node
    pub(super) addresses: Vec<NodeAddressFields>,
    pub(super) allocatable: Labels,
    pub(super) conditions: StatusConditions,
    pub(super) images: Vec<NodeImageFields>,
    // Deployment, StatefulSet and DaemonSet
    #[serde(alias = "currentNumberScheduled")]
    pub(super) replicas: u32,
    #[serde(alias = "updatedNumberScheduled")]
    pub(super) updated_replicas: u32,
    // ResourceQuota
    pub(super) used: Labels,
}

/// Some kinds send `null` for none.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(transparent)]
pub(super) struct StatusConditions(Option<Vec<StatusCondition>>);

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct StatusCondition {
    r#type: String,
    status: String,
    pub(super) message: Option<String>,
    pub(super) last_transition_time: Option<Time>,
}

impl StatusConditions {
    pub(super) fn find(&self, name: &str, status: &str) -> Option<&StatusCondition> {
        let mut all = self.0.as_ref()?.iter();
        all.find(|it| it.r#type == name && it.status == status)
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct NodeImageFields {
    /// `null` for an image without a name.
    pub(super) names: Option<Vec<String>>,
    pub(super) size_bytes: u64,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct NodeAddressFields {
    pub(super) r#type: String,
    pub(super) address: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct TemplateFields {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: PodSpecFields,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct UpdateStrategyFields {
    pub(super) r#type: String,
    pub(super) rolling_update: RollingUpdateFields,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct RollingUpdateFields {
    pub(super) partition: u32,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ScopeSelectorFields {
    pub(super) match_expressions: Vec<ScopeFields>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ScopeFields {
    pub(super) scope_name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodSpecFields {
    pub(super) node_name: String,
    affinity: AffinityFields,
    init_containers: Vec<ContainerFields>,
    containers: Vec<ContainerFields>,
    volumes: Vec<VolumeFields>,
    pub(super) image_pull_secrets: Vec<SecretReferenceFields>,
    pub(super) node_selector: Labels,
    pub(super) service_account_name: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContainerFields {
    #[serde(alias = "reference")]
    pub(super) image: String,
    #[serde(alias = "pullPolicy")]
    pub(super) image_pull_policy: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AffinityFields {
    node_affinity: NodeAffinityFields,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeAffinityFields {
    required_during_scheduling_ignored_during_execution: NodeSelector,
}

#[derive(Debug, Clone, Deserialize)]
struct VolumeFields {
    image: Option<ContainerFields>,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct SecretReferenceFields {
    name: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodStatusFields {
    pub(super) phase: String,
    pub(super) message: String,
    init_container_statuses: Vec<ContainerStatusFields>,
    pub(super) container_statuses: Vec<ContainerStatusFields>,
    pub(super) conditions: StatusConditions,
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

impl ContainerStateFields {
    /// Whether the kubelet has not finished creating the container, or has not said.
    pub(super) fn is_being_created(&self) -> bool {
        matches!(
            self.reason.as_str(),
            "" | "ContainerCreating" | "PodInitializing"
        )
    }
}

impl PodStatusFields {
    fn container_states(&self) -> impl Iterator<Item = (&String, &ContainerStateFields)> {
        let containers = self
            .init_container_statuses
            .iter()
            .chain(&self.container_statuses);
        containers.flat_map(|container| &container.state)
    }

    pub(super) fn container_problem(&self) -> Option<String> {
        let mut states = self.container_states();
        let (_, stuck) =
            states.find(|(_, it)| !it.is_being_created() && it.reason != "Completed")?;
        Some(
            format!("{} {}", stuck.reason, stuck.message)
                .trim_end()
                .to_owned(),
        )
    }

    pub(super) fn is_preparing(&self) -> bool {
        self.container_states().any(|(kind, state)| {
            kind == "running" || (kind == "waiting" && !state.is_being_created())
        })
    }
}

impl PodSpecFields {
    /// A DaemonSet names a pod's node in its affinity, and leaves the rest to the scheduler.
    pub(super) fn intended_node(&self) -> Option<&String> {
        if !self.node_name.is_empty() {
            return Some(&self.node_name);
        }
        let required = &self
            .affinity
            .node_affinity
            .required_during_scheduling_ignored_during_execution;
        let terms = required.node_selector_terms.iter();
        let mut fields = terms.filter_map(|it| it.match_fields.as_ref()).flatten();
        fields
            .find(|it| it.key == "metadata.name")?
            .values
            .as_ref()?
            .last()
    }

    /// The containers and volumes whose images the kubelet may pull, in its order.
    pub(super) fn pulled_containers(&self) -> impl Iterator<Item = &ContainerFields> {
        let volumes = self.volumes.iter().filter_map(|it| it.image.as_ref());
        let all = volumes.chain(&self.init_containers).chain(&self.containers);
        all.filter(|container| container.image_pull_policy != "Never")
    }

    pub(super) fn pull_secrets(&self) -> Vec<String> {
        let secrets = self.image_pull_secrets.iter();
        secrets.filter_map(|secret| secret.name.clone()).collect()
    }
}
