//! Which images the workloads that opt in will need soon. Pure.
//!
//! A rollout is no event here, but a state: a pod lacks an image of its workload's template. So a
//! paused rollout counts, and so does one that began before this process.

use std::collections::{BTreeSet, HashSet};

use darner_service::kubernetes::KubernetesAccount;
use k8s_openapi::api::core::v1::ObjectReference;

use super::fields::ContainerFields;
use super::objects::{
    ClusterObjects, ImageKey, ObjectKey, WatchedNode, WatchedPod, WatchedPodState, WatchedWorkload,
    WorkloadKind,
};
use super::pull::{ImageFacts, NodePull, PullKind};

/// An image that a pod will need.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct AwaitedImage {
    pub(super) namespace: String,
    pub(super) image: String,
    pub(super) architecture: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SeedProgress {
    Fetching,
    /// With the size of the layers.
    Held(u64),
    /// The seeds lack credentials, or there are none.
    Unable,
    /// The seeds do not hold it, but a mirror holds an image of that name whole, with this size.
    OnMirror(u64),
}

/// What the pulls depend on, beside the cluster's objects.
pub(super) struct RolloutFacts<'a> {
    pub(super) seeds: &'a dyn Fn(&AwaitedImage) -> SeedProgress,
    /// Darner's own namespace and service account.
    pub(super) account: Option<&'a KubernetesAccount>,
    /// The images that a pod of that account could not pull.
    pub(super) refused: &'a BTreeSet<String>,
}

#[derive(Debug)]
pub(super) struct RolloutPull {
    pub(super) pull: NodePull,
    pub(super) workload: ObjectReference,
    /// Whether the workload has credentials that the pull does not use.
    pub(super) has_other_credentials: bool,
}

/// An image of a workload's template that one of its pods lacks.
struct NewImage<'a> {
    kind: WorkloadKind,
    key: &'a ObjectKey,
    workload: &'a WatchedWorkload,
    pod: &'a WatchedPod,
    node: &'a WatchedNode,
    container: &'a ContainerFields,
}

/// The pulls that rollouts want now. Pods on one node give the same pull several times.
///
/// A pull waits until the seeds or a node hold its image. If the seeds cannot fetch it, the
/// workload's first new pod does. Only a paused rollout has none, and needs a pull to go first.
pub(super) fn pulls(cluster: &ClusterObjects, facts: &RolloutFacts<'_>) -> Vec<RolloutPull> {
    let new: Vec<_> = new_images(cluster).collect();
    if new.is_empty() {
        return Vec::new();
    }
    let images_of = |state: WatchedPodState| -> HashSet<_> {
        let pods = cluster
            .pods
            .values()
            .filter(|pod| pod.state == state && !pod.node.is_empty());
        pods.flat_map(|pod| &pod.images).collect()
    };
    let (running, starting) = (
        images_of(WatchedPodState::Running),
        images_of(WatchedPodState::Starting),
    );
    let pulls = new.into_iter().filter_map(|new| {
        let image = &new.container.image;
        let seeds = (facts.seeds)(&new.awaited());
        let is_starting = starting.contains(image);
        let bytes = match seeds {
            SeedProgress::Held(bytes) => Some(bytes),
            // Without a pod that has just pulled it, the tag may have moved since.
            SeedProgress::OnMirror(bytes) if is_starting || running.contains(image) => Some(bytes),
            _ => None,
        };
        let is_held = bytes.is_some() || running.contains(image);
        let goes_first = seeds != SeedProgress::Fetching && new.workload.is_paused && !is_starting;
        let needs_secret = new.has_pull_secrets() && !matches!(seeds, SeedProgress::Held(_));
        let account = facts
            .account
            .filter(|_| !needs_secret && !facts.refused.contains(image));
        let facts = ImageFacts {
            is_held,
            bytes,
            digest: None,
        };
        (is_held || goes_first).then(|| new.pull(facts, account))
    });
    pulls.collect()
}

/// The images of rollouts, and of pods that wait for a node.
pub(super) fn awaited_images(cluster: &ClusterObjects) -> BTreeSet<AwaitedImage> {
    let mut awaited: BTreeSet<_> = new_images(cluster).map(|new| new.awaited()).collect();
    for (key, pod) in followed_pods(cluster, |state| *state == WatchedPodState::Unschedulable) {
        awaited.extend(pod.images.iter().map(|image| AwaitedImage {
            namespace: key.namespace.clone(),
            image: image.clone(),
            architecture: pod.architecture.clone(),
        }));
    }
    awaited
}

fn followed_pods(
    cluster: &ClusterObjects,
    is_meant: fn(&WatchedPodState) -> bool,
) -> impl Iterator<Item = (&ObjectKey, &WatchedPod)> {
    let namespaces = cluster.namespaces.iter().filter(|(_, it)| it.opts_in);
    let namespaces: HashSet<_> = namespaces.map(|(key, _)| &key.name).collect();
    let pods = cluster
        .pods
        .iter()
        .filter(move |(_, pod)| is_meant(&pod.state));
    pods.filter(move |(key, pod)| {
        let workload = pod.workload.as_ref();
        let opts_in = workload.and_then(|(kind, key)| cluster.workloads(*kind).get(key)?.opts_in);
        opts_in.unwrap_or_else(|| namespaces.contains(&key.namespace))
    })
}

fn new_images(cluster: &ClusterObjects) -> impl Iterator<Item = NewImage<'_>> {
    let pods = followed_pods(cluster, WatchedPodState::is_active);
    let of_pulls = cluster.pods.values().filter(|pod| {
        matches!(
            pod.state,
            WatchedPodState::Pulling | WatchedPodState::Pulled(_)
        )
    });
    let pulled: HashSet<_> = of_pulls
        .map(|pod| (&pod.node, pod.images.first()))
        .collect();
    let new = pods.filter_map(|(_, pod)| images_of_successor(cluster, pod));
    // A node may list the image before the pull's pod shows its outcome, which the workload's event
    // needs.
    new.flatten().filter(
        move |NewImage {
                  pod,
                  node,
                  container,
                  ..
              }| {
            node.image(ImageKey::of(&container.image)).is_none()
                || pulled.contains(&(&pod.node, Some(&container.image)))
        },
    )
}

/// A pod's successor is expected on the same node. For a Deployment that is a guess, which the
/// scheduler helps to come true: it prefers nodes that have the image.
fn images_of_successor<'a>(
    cluster: &'a ClusterObjects,
    pod: &'a WatchedPod,
) -> Option<impl Iterator<Item = NewImage<'a>>> {
    let (kind, key) = pod.workload.as_ref()?;
    let workload = cluster
        .workloads(*kind)
        .get(key)
        .filter(|it| it.has_old_pods)?;
    let (template, node) = (&workload.template, cluster.node(&pod.node)?);
    let mut selector = template.node_selector.iter();
    let is_selected = selector.all(|(label, value)| node.labels.get(label) == Some(value));
    if !is_selected || (node.is_cordoned && *kind != WorkloadKind::DaemonSet) {
        return None;
    }
    let new = template
        .pulled_containers()
        .filter(move |it| !pod.images.contains(&it.image));
    Some(new.map(move |container| NewImage {
        kind: *kind,
        key,
        workload,
        pod,
        node,
        container,
    }))
}

impl NewImage<'_> {
    fn awaited(&self) -> AwaitedImage {
        AwaitedImage {
            namespace: self.key.namespace.clone(),
            image: self.container.image.clone(),
            architecture: self.node.labels.get("kubernetes.io/arch").cloned(),
        }
    }

    fn has_pull_secrets(&self) -> bool {
        self.pod.has_pull_secrets || !self.workload.template.pull_secrets().is_empty()
    }

    /// Without `account`, the pull runs in the workload's namespace, with its credentials.
    fn pull(&self, facts: ImageFacts, account: Option<&KubernetesAccount>) -> RolloutPull {
        let (kind, key, template) = (self.kind, self.key, &self.workload.template);
        let (namespace, service_account, pull_secrets) = match account.cloned() {
            Some(KubernetesAccount { namespace, name }) => (namespace, Some(name), Vec::new()),
            None => (
                key.namespace.clone(),
                template.service_account_name.clone(),
                template.pull_secrets(),
            ),
        };
        let pull = NodePull {
            purpose: format!("{kind:?} {}/{}", key.namespace, key.name),
            kind: PullKind::Rollout,
            node: self.pod.node.clone(),
            image: self.container.image.clone(),
            facts,
            pull_policy: self.container.image_pull_policy.clone(),
            namespace,
            pull_secrets,
            service_account,
        };
        let workload = ObjectReference {
            api_version: Some("apps/v1".to_owned()),
            kind: Some(format!("{kind:?}")),
            namespace: Some(key.namespace.clone()),
            name: Some(key.name.clone()),
            uid: Some(self.workload.uid.clone()),
            ..ObjectReference::default()
        };
        // A kubelet's credential provider may use the service account.
        let has_credentials = self.has_pull_secrets() || template.service_account_name.is_some();
        RolloutPull {
            pull,
            workload,
            has_other_credentials: has_credentials && account.is_some(),
        }
    }
}
