//! The pod that makes a kubelet pull and unpack an image without running it.
//!
//! Its command is below `/proc`, where neither an image nor a volume can put a file. So the
//! container fails before its first instruction, and the pod ends by itself. The chart's admission
//! policy allows Darner no other pod.

use std::time::Duration;

use darner_manager::jobs::kubelet::KubeletOutcome;
use darner_manager::users::hash_of;
use darner_service_settings::KubernetesSettings;
use serde_json::{Value, json};

use super::fields::PodStatusFields;
use super::objects::{Labels, ObjectKey};

pub(super) const PULL_LABEL: &str = "darner/unpack";
pub(super) const POD_PREFIX: &str = "darner-unpack-";
const COMMAND: &str = "/proc/darner-only-unpacks-this-image";
pub(super) const PULL_TIMEOUT: Duration = Duration::from_secs(3600);

/// What the operator adds to each pod.
#[derive(Debug, Clone, Default)]
pub(super) struct PullPodOptions {
    pub(super) labels: Labels,
    pub(super) cpu: Option<String>,
    pub(super) memory: Option<String>,
}

impl PullPodOptions {
    pub(super) fn of(settings: &KubernetesSettings) -> Self {
        Self {
            labels: settings.pod_labels.clone(),
            cpu: settings.pod_cpu.clone(),
            memory: settings.pod_memory.clone(),
        }
    }

    pub(super) fn has_requests(&self) -> bool {
        self.cpu.iter().chain(&self.memory).any(|it| it != "0")
    }

    /// With Darner's own.
    pub(super) fn labels(&self) -> Labels {
        let own = [(PULL_LABEL, "true"), ("sidecar.istio.io/inject", "false")];
        let own = own.map(|(key, value)| (key.to_owned(), value.to_owned()));
        self.labels.clone().into_iter().chain(own).collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PullKind {
    /// A user waits for it.
    Job,
    Pin,
    Rollout,
}

/// What is known of an image before a kubelet pulls it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ImageFacts {
    /// Whether the cluster holds it whole, so that its pull takes no longer than the unpacking.
    pub(super) is_held: bool,
    /// The size of its compressed layers.
    pub(super) bytes: Option<u64>,
    pub(super) digest: Option<String>,
}

/// One image on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodePull {
    /// Tells apart pulls that are otherwise equal: the workload, or the attempt of a job.
    pub(super) purpose: String,
    pub(super) kind: PullKind,
    pub(super) node: String,
    pub(super) image: String,
    pub(super) facts: ImageFacts,
    pub(super) pull_policy: String,
    pub(super) namespace: String,
    pub(super) pull_secrets: Vec<String>,
    pub(super) service_account: Option<String>,
}

impl NodePull {
    /// The name of its pod.
    pub(super) fn key(&self) -> ObjectKey {
        let Self {
            purpose,
            node,
            image,
            ..
        } = self;
        let account = self.service_account.as_deref().unwrap_or_default();
        let secrets = self.pull_secrets.join(",");
        let hash = hash_of(&format!("{purpose} {node} {image} {account} {secrets}"));
        let name = format!("{POD_PREFIX}{}", hex::encode(&hash[..8]));
        ObjectKey::new(&self.namespace, &name)
    }

    /// The pod, which meets the Pod Security level `restricted`.
    pub(super) fn pod(&self, options: &PullPodOptions, owners: &[Value]) -> Value {
        // Written out, because a quota demands them and a LimitRange would fill in its defaults.
        let [cpu, memory] = [&options.cpu, &options.memory].map(|it| it.as_deref().unwrap_or("0"));
        let resources = json!({ "cpu": cpu, "memory": memory });
        let container = json!({
            "name": "unpack",
            "image": self.image,
            "imagePullPolicy": self.pull_policy,
            "command": [COMMAND],
            // NVIDIA's runtime would otherwise run its hooks on the image.
            "env": [{ "name": "NVIDIA_VISIBLE_DEVICES", "value": "void" }],
            "resources": { "requests": resources, "limits": resources },
            "securityContext": {
                "runAsNonRoot": true,
                "runAsUser": 65532,
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": { "drop": ["ALL"] },
                "seccompProfile": { "type": "RuntimeDefault" },
            },
        });
        let secrets = self.pull_secrets.iter().map(|name| json!({ "name": name }));
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": self.key().name,
                "labels": options.labels(),
                "annotations": {
                    "darner/for": self.purpose,
                    "cluster-autoscaler.kubernetes.io/safe-to-evict": "true",
                    "linkerd.io/inject": "disabled",
                },
                "ownerReferences": owners,
            },
            "spec": {
                "nodeName": self.node,
                "os": { "name": "linux" },
                "containers": [container],
                "imagePullSecrets": secrets.collect::<Vec<_>>(),
                "serviceAccountName": self.service_account,
                "automountServiceAccountToken": false,
                "enableServiceLinks": false,
                "restartPolicy": "Never",
                "activeDeadlineSeconds": PULL_TIMEOUT.as_secs(),
                "terminationGracePeriodSeconds": 0,
                "tolerations": [{ "operator": "Exists", "effect": "NoExecute" }],
            },
        })
    }
}

pub(super) fn failure(why: impl Into<String>, permanent: bool) -> KubeletOutcome {
    let why = why.into();
    KubeletOutcome::Failed { why, permanent }
}

/// The outcome that the status of a pull's pod shows; `None` while the kubelet is at work.
pub(super) fn outcome(status: &PodStatusFields) -> Option<KubeletOutcome> {
    let container = status
        .container_statuses
        .first()
        .cloned()
        .unwrap_or_default();
    let state = container.state.into_values().next().unwrap_or_default();
    // containerd creates the container and cannot start it. CRI-O already looks for the command
    // when it creates one.
    if !container.image_id.is_empty() || state.message.contains(COMMAND) {
        let digest = container.image_id.split_once('@');
        let digest = digest.map(|(_, digest)| digest.to_owned());
        return Some(KubeletOutcome::Unpacked { digest });
    }
    if status.phase == "Failed" {
        let why = format!("the kubelet ended the pull's pod: {}", status.message);
        return Some(failure(why, false));
    }
    let reason = state.reason.as_str();
    let why = format!("the kubelet reports {reason}: {}", state.message);
    (!state.is_being_created()).then(|| failure(why, reason == "InvalidImageName"))
}

/// Whether the kubelet has tried to pull, and could not. Other credentials may succeed.
pub(super) fn is_pull_error(outcome: &KubeletOutcome) -> bool {
    let is_named = |why: &str| {
        ["ErrImagePull", "ImagePullBackOff"]
            .iter()
            .any(|it| why.contains(it))
    };
    matches!(outcome, KubeletOutcome::Failed { why, .. } if is_named(why))
}
