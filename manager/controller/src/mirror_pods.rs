//! What Kubernetes knows about mirrors that have not joined: since when their pods exist, and why
//! they do not start.

use std::collections::{BTreeSet, HashMap};
use std::fmt;

use darner_manager::pending_mirrors::{PendingMirror, PendingMirrors};
use darner_proto::id::HostId;
use darner_proto_reports::pulls::bounded_text;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::ObjectMeta;

use super::fields::{PodSpecFields, PodStatusFields};
use super::objects::WatchedObject;
use super::watch::ClusterWatch;

/// The scheduler may yet make room.
const SCHEDULING_MS: u64 = 10_000;
/// The time that a new node needs for Darner's image and the init container.
const START_MS: u64 = 120_000;

/// Clones share the watch.
#[derive(Clone)]
pub(crate) struct MirrorPods {
    pub(super) watch: ClusterWatch,
    /// The name without its namespace.
    pub(super) daemon_set: String,
}

/// Unix times in ms, rounded down to seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MirrorStart {
    pub(super) created_ms: u64,
    /// `None` while the pod is not ready.
    pub(super) ready_ms: Option<u64>,
}

/// Any pod in the mirrors' namespace.
#[derive(Debug)]
pub(super) struct WatchedMirrorPod {
    daemon_set: Option<String>,
    node: Option<HostId>,
    start: MirrorStart,
    pending: Option<PendingMirror>,
}

fn unix_ms(time: &Time) -> u64 {
    time.0.as_millisecond().try_into().unwrap_or(0)
}

impl WatchedObject for WatchedMirrorPod {
    type Spec = PodSpecFields;
    type Status = PodStatusFields;

    fn new(metadata: ObjectMeta, spec: Self::Spec, status: Self::Status) -> Self {
        let node: Option<HostId> = spec.intended_node().and_then(|name| name.parse().ok());
        let unscheduled = status.conditions.find("PodScheduled", "False");
        let why = unscheduled
            .and_then(|it| it.message.clone())
            .or_else(|| status.container_problem());
        let is_pending = status.phase == "Pending" && metadata.deletion_timestamp.is_none();
        let ready = status.conditions.find("Ready", "True");
        let mut owners = metadata.owner_references.into_iter().flatten();
        Self {
            daemon_set: owners.find(|it| it.kind == "DaemonSet").map(|it| it.name),
            start: MirrorStart {
                created_ms: metadata.creation_timestamp.as_ref().map_or(0, unix_ms),
                ready_ms: ready
                    .and_then(|it| it.last_transition_time.as_ref())
                    .map(unix_ms),
            },
            pending: node
                .clone()
                .filter(|_| is_pending)
                .map(|node| PendingMirror {
                    node,
                    pod: metadata.name.unwrap_or_default(),
                    is_unschedulable: unscheduled.is_some(),
                    why: bounded_text(why.as_deref().unwrap_or("its containers have not started")),
                }),
            node,
        }
    }
}

impl WatchedMirrorPod {
    /// `None` unless the pod has been pending for longer than a start takes.
    fn stuck(&self, now_ms: u64) -> Option<PendingMirror> {
        let pending = self.pending.as_ref()?;
        let usual_ms = if pending.is_unschedulable {
            SCHEDULING_MS
        } else {
            START_MS
        };
        (now_ms >= self.start.created_ms + usual_ms).then(|| pending.clone())
    }
}

impl PendingMirrors for MirrorPods {
    fn pending(&self, now_ms: u64) -> Vec<PendingMirror> {
        self.collect(|pod| pod.stuck(now_ms))
    }
}

impl MirrorPods {
    pub(super) fn starts(&self, nodes: &BTreeSet<&HostId>) -> HashMap<HostId, MirrorStart> {
        self.collect(|pod| Some(((*nodes.get(pod.node.as_ref()?)?).clone(), pod.start)))
    }

    /// Empty while the watch fails, since its pods may be stale.
    fn collect<T, All: FromIterator<T>>(
        &self,
        read: impl FnMut(&WatchedMirrorPod) -> Option<T>,
    ) -> All {
        let is_current = self.watch.problem().is_none();
        let objects = self.watch.objects.lock();
        let pods = objects.mirror_pods.values();
        pods.filter(|pod| is_current && pod.daemon_set.as_ref() == Some(&self.daemon_set))
            .filter_map(read)
            .collect()
    }
}

impl fmt::Debug for MirrorPods {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MirrorPods").field(&self.daemon_set).finish()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn pod(spec: &Value, status: &Value) -> WatchedMirrorPod {
        let metadata =
            json!({ "name": "darner-mirror-x", "creationTimestamp": "1970-01-01T00:00:01Z" });
        let object = json!({ "metadata": metadata, "spec": spec, "status": status });
        WatchedMirrorPod::entry(from_value(object).unwrap()).1
    }

    #[test]
    fn an_unschedulable_pod_names_its_node_in_its_affinity() {
        let field = json!({ "key": "metadata.name", "operator": "In", "values": ["node2"] });
        let required = json!({ "nodeSelectorTerms": [{ "matchFields": [field] }] });
        let spec = json!({ "affinity": { "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": required } } });
        let condition =
            json!({ "type": "PodScheduled", "status": "False", "message": "1 Insufficient cpu" });
        let pod = pod(
            &spec,
            &json!({ "phase": "Pending", "conditions": [condition] }),
        );
        assert_eq!(pod.stuck(SCHEDULING_MS), None);
        let stuck = pod.stuck(SCHEDULING_MS + 1000).unwrap();
        assert_eq!(
            (stuck.node.as_str(), &*stuck.why),
            ("node2", "1 Insufficient cpu")
        );
    }

    #[test]
    fn a_scheduled_pod_has_time_to_start() {
        let waiting = json!([{ "state": { "waiting": { "reason": "CrashLoopBackOff" } } }]);
        let status = json!({ "phase": "Pending", "initContainerStatuses": waiting });
        let pod = pod(&json!({ "nodeName": "node2" }), &status);
        assert_eq!(pod.stuck(START_MS), None);
        assert_eq!(pod.stuck(START_MS + 1000).unwrap().why, "CrashLoopBackOff");
    }
}
