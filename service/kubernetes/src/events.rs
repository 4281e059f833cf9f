//! Kubernetes events, which `kubectl describe` shows, and the status of the node that a mirror runs
//! on.

use std::collections::BTreeMap;
use std::time::Duration;

use darner_proto::id::Role;
use darner_service::kubernetes::NodeStatus;
use darner_service::telemetry::with_causes;
use darner_service_settings::Settings;
use k8s_openapi::api::core::v1::{Event, EventSource, Node, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{GetParams, ObjectMeta, PostParams};
use kube::{Api, Client};
use tokio::time::Instant;

use super::{KubernetesApi, KubernetesError, call};

/// A problem that passes sooner, as during a start, causes no event.
const MIN_DEGRADED_TIME: Duration = Duration::from_secs(30);
/// Events are repeated at this interval, because Kubernetes deletes them after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(50 * 60);
/// The namespace of events about objects without one.
const NAMESPACE: &str = "default";
/// The limit of Kubernetes, in characters.
const MAX_MESSAGE: usize = 1000;

#[derive(Debug)]
pub struct KubernetesEvent {
    pub about: ObjectReference,
    pub is_warning: bool,
    /// One word in camel case, by which people filter.
    pub reason: &'static str,
    pub message: String,
}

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
    pub async fn publish(&mut self, degraded: &[(&'static str, String)]) {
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
                if std::mem::replace(&mut self.refused, true) {
                    tracing::debug!(error, "the Kubernetes event could not be created")
                } else {
                    tracing::warn!(error, "the Kubernetes event could not be created")
                }
            }
        }
    }

    async fn send(&self, part: &str, reason: &str) -> Result<(), KubernetesError> {
        let event = KubernetesEvent {
            about: node_reference(&self.node),
            is_warning: true,
            reason: "MirrorDegraded",
            message: format!("{part}: {reason}"),
        };
        event.create(self.api.client()?).await
    }
}

impl KubernetesEvent {
    /// # Errors
    /// The request failed.
    pub async fn create(self, client: Client) -> Result<(), KubernetesError> {
        let (about, now) = (self.about, Timestamp::now());
        let events = Api::namespaced(client, about.namespace.as_deref().unwrap_or(NAMESPACE));
        let name = about.name.clone().unwrap_or_default();
        let event = Event {
            metadata: ObjectMeta {
                name: Some(format!("{name}.darner-{:x}", now.as_nanosecond())),
                ..ObjectMeta::default()
            },
            type_: Some(if self.is_warning { "Warning" } else { "Normal" }.to_owned()),
            reason: Some(self.reason.to_owned()),
            message: Some(self.message.chars().take(MAX_MESSAGE).collect()),
            source: Some(EventSource {
                component: Some("darner".to_owned()),
                host: (about.kind.as_deref() == Some("Node")).then_some(name),
            }),
            involved_object: about,
            first_timestamp: Some(Time(now)),
            last_timestamp: Some(Time(now)),
            count: Some(1),
            ..Event::default()
        };
        call(
            "create events",
            events.create(&PostParams::default(), &event),
        )
        .await?;
        Ok(())
    }
}

/// A node as the subject of an event.
pub fn node_reference(node: &str) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Node".to_owned()),
        name: Some(node.to_owned()),
        // The kubelet's events of a node have its name as the uid too, and `kubectl describe` looks
        // for that.
        uid: Some(node.to_owned()),
        ..ObjectReference::default()
    }
}

pub(super) async fn read_node(api: &KubernetesApi, node: &str) -> Result<Node, KubernetesError> {
    let nodes = Api::<Node>::all(api.client()?);
    // Lets the API server answer from its cache.
    call("get nodes", nodes.get_with(node, &GetParams::any())).await
}

/// Requests the status of a node.
///
/// # Errors
/// The request failed.
pub async fn node_status(api: &KubernetesApi, node: &str) -> Result<NodeStatus, KubernetesError> {
    let node = read_node(api, node).await?;
    let status = node.status.unwrap_or_default();
    let info = status.node_info.unwrap_or_default();
    let images = status.images.into_iter().flatten();
    Ok(NodeStatus {
        runtime: info.container_runtime_version,
        kubelet: info.kubelet_version,
        system: info.os_image,
        labels: node.metadata.labels.unwrap_or_default(),
        images: images.map(|it| it.names.unwrap_or_default()).collect(),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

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
        let degraded = [("runtime", "has no hosts.toml".to_owned())];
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
            assert_eq!(event["message"], "runtime: has no hosts.toml");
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
        assert_eq!(
            status.images.concat(),
            ["r.example/a@sha256:0", "r.example/a:1"]
        );
    }
}
