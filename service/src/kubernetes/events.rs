//! Kubernetes events of the node that a mirror runs on, which `kubectl describe node` shows.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use darner_proto::id::Role;
use reqwest::Method;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use super::{KubernetesApi, KubernetesError, KubernetesRequest};
use crate::settings::Settings;
use crate::telemetry::with_causes;

/// A problem that passes sooner, as during a start, causes no event.
const MIN_DEGRADED_TIME: Duration = Duration::from_secs(30);
/// Events are repeated at this interval, because Kubernetes deletes them after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(50 * 60);
/// The namespace of events about objects without one.
const NAMESPACE: &str = "default";
/// The limit of Kubernetes, in characters.
const MAX_MESSAGE: usize = 1000;

/// Creates an event for each degraded part of a mirror.
#[derive(Debug)]
pub struct NodeEvents {
    api: KubernetesApi,
    node: String,
    /// The degraded parts.
    lasting: BTreeMap<&'static str, DegradedPart>,
    refused: bool,
}

#[derive(Debug)]
struct DegradedPart {
    since: Instant,
    published: Option<Instant>,
}

#[derive(Debug, Deserialize)]
struct NodeObject {
    status: NodeObjectStatus,
}

#[derive(Debug, Deserialize)]
struct NodeObjectStatus {
    #[serde(rename = "nodeInfo")]
    info: KubeletNodeInfo,
    #[serde(default)]
    images: Vec<NodeImage>,
}

#[derive(Debug, Deserialize)]
struct NodeImage {
    #[serde(default)]
    names: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct KubeletNodeInfo {
    #[serde(rename = "containerRuntimeVersion")]
    runtime: String,
}

/// The status of a node, as its kubelet reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStatus {
    /// The container runtime and its version, such as `containerd://1.7.2`.
    pub runtime: String,
    /// Names of images on the node; the kubelet reports the fifty largest.
    pub images: Vec<String>,
}

impl NodeEvents {
    /// For a mirror with a service account, whose node id is the name of the Kubernetes node.
    pub fn of(settings: &Settings) -> Option<Self> {
        let api = KubernetesApi::of(&settings.gossip);
        let is_of_node = settings.mirror.role == Role::Mirror && api.has_account();
        is_of_node.then(|| Self {
            api,
            node: settings.node.id.to_string(),
            lasting: BTreeMap::new(),
            refused: false,
        })
    }

    /// Creates an event for each part that has been degraded for [`MIN_DEGRADED_TIME`].
    pub(crate) async fn publish(&mut self, degraded: &[(&'static str, String)]) {
        let now = Instant::now();
        let is_degraded = |part: &str| degraded.iter().any(|(other, _)| *other == part);
        self.lasting.retain(|part, _| is_degraded(part));
        for (part, reason) in degraded {
            let lasting = self.lasting.entry(*part).or_insert(DegradedPart {
                since: now,
                published: None,
            });
            let is_due = match lasting.published {
                None => now.duration_since(lasting.since) >= MIN_DEGRADED_TIME,
                Some(published) => now.duration_since(published) >= REPEAT_INTERVAL,
            };
            if !is_due {
                continue;
            }
            lasting.published = Some(now);
            if let Err(error) = self.send(part, reason).await {
                let error = with_causes(&error);
                match std::mem::replace(&mut self.refused, true) {
                    true => tracing::debug!(error, "the Kubernetes event could not be created"),
                    false => tracing::warn!(error, "the Kubernetes event could not be created"),
                }
            }
        }
    }

    async fn send(&self, part: &str, reason: &str) -> Result<(), KubernetesError> {
        let now = SystemTime::now();
        let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let (node, time) = (
            &self.node,
            humantime::format_rfc3339_seconds(now).to_string(),
        );
        let message: String = format!("{part}: {reason}")
            .chars()
            .take(MAX_MESSAGE)
            .collect();
        let event = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": { "name": format!("{node}.darner-{:x}", since.as_nanos()), "namespace": NAMESPACE },
            // The kubelet's events of a node have its name as the uid too, and `kubectl describe` looks for that.
            "involvedObject": { "apiVersion": "v1", "kind": "Node", "name": node, "uid": node },
            "type": "Warning",
            "reason": "MirrorDegraded",
            "message": message,
            "source": { "component": "darner", "host": node },
            "firstTimestamp": time,
            "lastTimestamp": time,
            "count": 1,
        });
        let request = KubernetesRequest {
            method: Method::POST,
            path: &["api", "v1", "namespaces", NAMESPACE, "events"],
            query: &[],
            body: Some(event),
            permission: "create events in the namespace default",
        };
        self.api.call(request).await.map(drop)
    }
}

/// Requests the status of a node.
///
/// # Errors
/// The request failed.
pub async fn node_status(api: &KubernetesApi, node: &str) -> Result<NodeStatus, KubernetesError> {
    let request = KubernetesRequest {
        method: Method::GET,
        path: &["api", "v1", "nodes", node],
        // Lets the API server answer from its cache.
        query: &[("resourceVersion", "0")],
        body: None,
        permission: "get nodes",
    };
    let node: NodeObject = serde_json::from_slice(&api.call(request).await?)?;
    let images = node.status.images.into_iter();
    Ok(NodeStatus {
        runtime: node.status.info.runtime,
        images: images.flat_map(|image| image.names).collect(),
    })
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use std::sync::Arc;

    use super::super::testing::serve;
    use super::*;

    #[tokio::test]
    async fn a_lasting_problem_creates_one_node_event() {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let shared = requests.clone();
        let fake = serve(move |request| {
            shared.lock().push(request);
            (201, "{}".to_owned())
        })
        .await;
        let mut events = NodeEvents {
            api: fake.api.clone(),
            node: "node-1".to_owned(),
            lasting: BTreeMap::new(),
            refused: false,
        };
        let degraded = [("runtime", "has no host file".to_owned())];
        let count = || requests.lock().len();
        events.publish(&degraded).await;
        assert_eq!(count(), 0, "it may pass");
        let lasting = events.lasting.get_mut("runtime").expect("is known");
        lasting.since -= MIN_DEGRADED_TIME;
        events.publish(&degraded).await;
        events.publish(&degraded).await;
        assert_eq!(count(), 1);
        {
            let requests = requests.lock();
            assert_eq!(requests[0].path, "api/v1/namespaces/default/events");
            let event = &requests[0].body;
            assert_eq!(event["involvedObject"]["name"], "node-1");
            assert_eq!(event["message"], "runtime: has no host file");
        }
        events.publish(&[]).await;
        assert!(events.lasting.is_empty());
    }

    #[tokio::test]
    async fn the_node_status_comes_from_its_kubelet() {
        let fake = serve(|request| {
            assert_eq!(request.path, "api/v1/nodes/node-1");
            let info =
                r#"{"status": {"nodeInfo": {"containerRuntimeVersion": "containerd://2.1.4"},
                "images": [{"names": ["r.example/a@sha256:0", "r.example/a:1"], "sizeBytes": 9}]}}"#;
            (200, info.to_owned())
        })
        .await;
        let status = node_status(&fake.api, "node-1").await.expect("is known");
        assert_eq!(status.runtime, "containerd://2.1.4");
        assert_eq!(status.images, ["r.example/a@sha256:0", "r.example/a:1"]);
    }
}
