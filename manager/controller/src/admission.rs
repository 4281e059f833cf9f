//! Whether a pull may begin now, without getting in a workload's way. Pure.
//!
//! A kubelet pulls one image at a time, and does not cancel a pull. So a pull begins only on a node
//! where no pod waits, and only for an image that the cluster holds. One node goes first with an
//! image that only a kubelet can fetch.

use std::collections::{BTreeSet, HashMap};

use darner_service_settings::KubernetesSettings;

use super::objects::{ClusterObjects, ObjectKey, WatchedNode, WatchedPodState};
use super::pull::{NodePull, PullPodOptions};

/// The scheduler learns late of a pod that it has not placed, so the last places of a node are left
/// to it.
const SPARE_PODS: usize = 2;
/// A quota must keep this many pods free, and as many as it has counted, so that its workloads can
/// double.
pub(super) const SPARE_QUOTA: usize = 100;
/// The same in a namespace that the operator has named for Darner's pods.
pub(super) const SPARE_QUOTA_IF_NAMED: usize = 10;
/// How the taints begin with which a new node waits for its first pods.
const STARTUP_TAINTS: [&str; 3] = [
    "startup-taint.cluster-autoscaler.kubernetes.io/",
    "node.cloudprovider.kubernetes.io/uninitialized",
    "karpenter.sh/unregistered",
];

#[derive(Debug, Default)]
pub(super) struct AdmissionRules {
    pub(super) pod: PullPodOptions,
    pub(super) named_namespaces: Vec<String>,
    pub(super) startup_taint: Option<String>,
}

impl AdmissionRules {
    pub(super) fn of(settings: &KubernetesSettings) -> Self {
        let own = settings.rollouts_account.iter().map(|it| &it.namespace);
        Self {
            pod: PullPodOptions::of(settings),
            named_namespaces: own.chain(&settings.unpack_namespaces).cloned().collect(),
            startup_taint: settings.startup_taint.clone(),
        }
    }

    fn is_starting(&self, node: &WatchedNode) -> bool {
        let mut keys = node.taints.iter().map(|taint| &taint.key);
        keys.any(|key| {
            self.startup_taint.as_ref() == Some(key)
                || STARTUP_TAINTS.iter().any(|it| key.starts_with(it))
        })
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum PullAdmission {
    Now,
    /// Other pulls are in the way. They have a timeout, so this wait needs none.
    Queued,
    /// A workload's pod may be waiting for an image, or be stuck for another reason.
    GivesWay(String),
    /// It waits for some time, and then fails.
    Blocked(String),
    /// It fails, and may be repeated later.
    Declined(String),
    Refused(&'static str),
}

/// What pods take of nodes and namespaces.
#[derive(Debug)]
pub(super) struct PodLoad<'a> {
    cluster: &'a ClusterObjects,
    rules: &'a AdmissionRules,
    pods_by_node: HashMap<&'a str, usize>,
    /// One for each node that has any.
    starting_pods: HashMap<&'a str, &'a ObjectKey>,
    pulling_nodes: BTreeSet<String>,
    /// What kubelets are pulling, for any pod.
    pulled_images: BTreeSet<String>,
    pulls_by_namespace: HashMap<String, usize>,
}

impl<'a> PodLoad<'a> {
    pub(super) fn of(cluster: &'a ClusterObjects, rules: &'a AdmissionRules) -> Self {
        let mut load = Self {
            cluster,
            rules,
            pods_by_node: HashMap::new(),
            starting_pods: HashMap::new(),
            pulling_nodes: BTreeSet::new(),
            pulled_images: BTreeSet::new(),
            pulls_by_namespace: HashMap::new(),
        };
        for (key, pod) in cluster.pods.iter().filter(|(_, pod)| !pod.node.is_empty()) {
            *load.pods_by_node.entry(&pod.node).or_default() += usize::from(pod.state.is_active());
            match (&pod.state, pod.images.first()) {
                (WatchedPodState::Pulling, Some(image)) => load.add_pull(key, &pod.node, image),
                (WatchedPodState::Starting, _) => drop(load.starting_pods.insert(&pod.node, key)),
                _ => {}
            }
        }
        load
    }

    pub(super) fn add_pull(&mut self, key: &ObjectKey, node: &str, image: &str) {
        self.pulling_nodes.insert(node.to_owned());
        self.pulled_images.insert(image.to_owned());
        *self
            .pulls_by_namespace
            .entry(key.namespace.clone())
            .or_default() += 1;
    }

    pub(super) fn admit(&self, pull: &NodePull, is_held: bool) -> PullAdmission {
        let Some(node) = self.cluster.node(&pull.node) else {
            return PullAdmission::Refused("Kubernetes has no node of that name");
        };
        let pods = self.pods_by_node.get(pull.node.as_str()).unwrap_or(&0);
        let blocked = |why: &str| PullAdmission::Blocked(why.to_owned());
        if node
            .labels
            .get("kubernetes.io/os")
            .is_some_and(|os| os != "linux")
        {
            PullAdmission::Refused("the node does not run Linux")
        } else if node.has_disk_pressure {
            PullAdmission::Refused("the node is under disk pressure")
        } else if !node.is_ready {
            blocked("the node is not ready")
        } else if self.rules.is_starting(node) {
            blocked("the node still has a startup taint")
        } else if self.pulling_nodes.contains(&pull.node)
            || (!is_held && self.pulled_images.contains(&pull.image))
        {
            PullAdmission::Queued
        } else if let Some(obstacle) = self.obstacle_in(&pull.namespace) {
            obstacle
        } else if pods + SPARE_PODS >= node.max_pods {
            blocked("the node has no pods to spare")
        } else if let Some(ObjectKey { namespace, name }) =
            self.starting_pods.get(pull.node.as_str())
        {
            PullAdmission::GivesWay(format!(
                "the pod {namespace}/{name} is still starting there"
            ))
        } else {
            PullAdmission::Now
        }
    }

    /// A budget that a pull's pod would stop, or a quota that the workloads may need.
    fn obstacle_in(&self, namespace: &str) -> Option<PullAdmission> {
        let (pod, first) = (&self.rules.pod, ObjectKey::new(namespace, ""));
        let budgets = self.cluster.budgets.range(&first..);
        let mut budgets = budgets.take_while(|(key, _)| key.namespace == namespace);
        if let Some((key, _)) = budgets.find(|(_, budget)| budget.is_stopped_by(pod)) {
            return Some(PullAdmission::Declined(format!(
                "the PodDisruptionBudget {namespace}/{} would select Darner's pod, and allow no eviction meanwhile; \
                 give it a selector that leaves out the label darner/unpack",
                key.name
            )));
        }
        let is_named = self.rules.named_namespaces.iter().any(|it| it == namespace);
        let spare = if is_named {
            SPARE_QUOTA_IF_NAMED
        } else {
            SPARE_QUOTA
        };
        let pulls = *self.pulls_by_namespace.get(namespace).unwrap_or(&0);
        let quotas = self.cluster.quotas.range(&first..);
        let quotas = quotas.take_while(|(key, _)| key.namespace == namespace);
        let (key, _) = quotas
            .filter(|(_, quota)| quota.applies_to(pod))
            .find(|(_, quota)| {
                quota
                    .pods
                    .is_some_and(|pods| pods.free <= pulls + spare.max(pods.used))
                    || (quota.has_resources && pod.has_requests() && !is_named)
            })?;
        Some(match pulls {
            0 => PullAdmission::Declined(format!(
                "the workloads may need all of the quota {namespace}/{}",
                key.name
            )),
            _ => PullAdmission::Queued,
        })
    }
}
