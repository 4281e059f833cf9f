//! The pod that makes a kubelet pull and unpack an image without running it.
//!
//! Its command is below `/proc`, where neither an image nor a volume can put a file. So the container fails before its
//! first instruction, and the pod ends by itself. The chart's admission policy allows Darner no other pod.

use std::time::Duration;

use serde_json::{Value, json};

use super::objects::{ObjectKey, PodStatusFields};
use crate::jobs::kubelet::KubeletOutcome;
use crate::random;
use crate::users::hash_of;

pub(super) const PULL_LABEL: &str = "darner/unpack";
const COMMAND: &str = "/proc/darner-only-unpacks-this-image";
pub(super) const PULL_TIMEOUT: Duration = Duration::from_secs(3600);

/// One image on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodePull {
    /// Tells apart pulls that are otherwise equal: the workload, or the attempt of a job.
    pub(super) purpose: String,
    pub(super) node: String,
    pub(super) image: String,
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
        let name = format!("darner-unpack-{}", random::hex(&hash[..8]));
        ObjectKey::new(&self.namespace, &name)
    }

    /// The pod, which meets the Pod Security level `restricted`.
    pub(super) fn pod(&self, node_uid: &str) -> Value {
        // Written out, because a quota demands them and a LimitRange would fill in its defaults.
        let nothing = json!({ "cpu": "0", "memory": "0" });
        let container = json!({
            "name": "unpack",
            "image": self.image,
            "imagePullPolicy": self.pull_policy,
            "command": [COMMAND],
            // NVIDIA's runtime would otherwise run its hooks on the image.
            "env": [{ "name": "NVIDIA_VISIBLE_DEVICES", "value": "void" }],
            "resources": { "requests": nothing, "limits": nothing },
            "securityContext": {
                "runAsNonRoot": true,
                "runAsUser": 65532,
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": { "drop": ["ALL"] },
                "seccompProfile": { "type": "RuntimeDefault" },
            },
        });
        // Without a controller, the pod would stop `kubectl drain`.
        let owner = json!({ "apiVersion": "v1", "kind": "Node", "name": self.node, "uid": node_uid, "controller": true });
        let secrets = self.pull_secrets.iter().map(|name| json!({ "name": name }));
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": self.key().name,
                "labels": { PULL_LABEL: "true", "sidecar.istio.io/inject": "false" },
                "annotations": {
                    "darner/for": self.purpose,
                    "cluster-autoscaler.kubernetes.io/safe-to-evict": "true",
                    "linkerd.io/inject": "disabled",
                },
                "ownerReferences": [owner],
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
    // containerd creates the container and cannot start it. CRI-O already looks for the command when it creates one.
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
    let is_at_work = matches!(reason, "" | "ContainerCreating" | "PodInitializing");
    let why = format!("the kubelet reports {reason}: {}", state.message);
    (!is_at_work).then(|| failure(why, reason == "InvalidImageName"))
}
