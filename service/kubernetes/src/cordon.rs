//! Whether Kubernetes is about to drain or remove the node that this process runs on.

use darner_proto::id::Role;
use darner_service_settings::Settings;

use super::events::read_node;
use super::{KubernetesApi, KubernetesError};

/// Autoscalers mark a node with these in place of a cordon.
const REMOVAL_TAINTS: [&str; 2] = ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted"];

#[derive(Debug, Clone)]
pub struct NodeCordon {
    api: KubernetesApi,
    node: String,
}

impl NodeCordon {
    /// `None` outside Kubernetes, and for a seed that is not told its node. A mirror's id is the
    /// name of its node.
    pub fn of(settings: &Settings) -> Option<Self> {
        let api = KubernetesApi::of(&settings.gossip);
        let own = (settings.mirror.role == Role::Mirror).then(|| settings.node.id.to_string());
        let node = settings.kubernetes.node.clone().or(own)?;
        api.has_account().then_some(Self { api, node })
    }

    /// # Errors
    /// The request failed.
    pub async fn is_set(&self) -> Result<bool, KubernetesError> {
        let spec = read_node(&self.api, &self.node)
            .await?
            .spec
            .unwrap_or_default();
        let mut taints = spec.taints.iter().flatten();
        Ok(spec.unschedulable == Some(true)
            || taints.any(|it| REMOVAL_TAINTS.contains(&it.key.as_str())))
    }
}
