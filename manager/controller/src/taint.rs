//! Removes the startup taint from a node once its runtime pulls through a ready mirror, or after a
//! timeout.
//!
//! The controller asks each mirror's `/readyz`. So mirrors need no right to edit nodes, and a
//! mirror that never starts is no special case.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use darner_service::telemetry::with_causes;
use darner_service_kubernetes::{KubernetesError, KubernetesEvent, call, node_reference};
use darner_service_settings::KubernetesSettings;
use http::StatusCode;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::{DynamicObject, Patch, PatchParams};
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::mirrors::MirrorPages;
use super::objects::{Objects, WatchedNode};
use super::watch::{ClusterWatch, resource};
use super::{ControllerStartError, concurrently, publish};

const TICK: Duration = Duration::from_millis(500);

pub(super) struct TaintRemover {
    watch: ClusterWatch,
    mirrors: MirrorPages,
    key: String,
    timeout: Duration,
}

/// When this process first saw each tainted node ready, by uid. A node that is not ready takes no
/// pods anyway.
#[derive(Debug, Default)]
pub(super) struct HeldNodes(HashMap<String, Duration>);

/// The body of `/readyz`.
#[derive(Debug, Deserialize)]
struct MirrorReadiness {
    waiting_for: BTreeMap<String, String>,
    degraded: BTreeMap<String, String>,
}

impl HeldNodes {
    /// The names of the nodes with the taint, and how long it has held each back.
    pub(super) fn update(
        &mut self,
        now: Duration,
        nodes: &Objects<WatchedNode>,
        taint: &str,
    ) -> Vec<(String, Duration)> {
        let (before, mut held) = (std::mem::take(&mut self.0), Vec::new());
        for (key, node) in nodes {
            if node.taints.iter().any(|it| it.key == taint) {
                let since = before
                    .get(&node.uid)
                    .copied()
                    .or(node.is_ready.then_some(now));
                self.0.extend(since.map(|since| (node.uid.clone(), since)));
                held.push((key.name.clone(), now - since.unwrap_or(now)));
            }
        }
        held
    }
}

/// Fails with the reason if, by its `/readyz`, pulls would bypass a mirror.
pub(super) fn check_readiness(body: &[u8]) -> Result<(), String> {
    let state: MirrorReadiness = serde_json::from_slice(body)
        .map_err(|_| "another program than the mirror responds at its port".to_owned())?;
    match state
        .waiting_for
        .first_key_value()
        .or(state.degraded.get_key_value("runtime"))
    {
        Some((part, reason)) => Err(format!("{part}: {reason}")),
        None => Ok(()),
    }
}

impl TaintRemover {
    pub(super) fn new(
        watch: ClusterWatch,
        key: &str,
        settings: &KubernetesSettings,
    ) -> Result<Self, ControllerStartError> {
        Ok(Self {
            watch,
            mirrors: MirrorPages::new(settings)?,
            key: key.to_owned(),
            timeout: settings.startup_timeout,
        })
    }

    pub(super) async fn run(self) {
        let (started, mut held) = (Instant::now(), HeldNodes::default());
        loop {
            sleep(TICK).await;
            let nodes = held.update(
                started.elapsed(),
                &self.watch.objects.lock().nodes,
                &self.key,
            );
            let releases = nodes
                .into_iter()
                .map(|(node, time)| self.release(node, time))
                .collect();
            concurrently(releases).await;
        }
    }

    fn node(&self, name: &str) -> Option<WatchedNode> {
        self.watch.objects.lock().node(name).cloned()
    }

    async fn release(&self, node: String, held: Duration) {
        let removed = format!("the startup taint was removed after {} s", held.as_secs());
        let (is_warning, reason, message) = match self.check_mirror(&node).await {
            Ok(()) => (false, "MirrorReady", removed),
            Err(_) if held < self.timeout => return,
            Err(why) => (
                true,
                "MirrorTimedOut",
                format!("{removed}, so pods may pull directly from the registries: {why}"),
            ),
        };
        match self.remove_taint(&node).await {
            Ok(()) => {
                let about = node_reference(&node);
                let event = KubernetesEvent {
                    about,
                    is_warning,
                    reason,
                    message,
                };
                publish(&self.watch.client, event).await;
            }
            Err(KubernetesError::NotFound | KubernetesError::Status(StatusCode::CONFLICT)) => {}
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!(error, node, "the startup taint cannot be removed; retrying");
            }
        }
    }

    async fn check_mirror(&self, node: &str) -> Result<(), String> {
        let address = self.node(node).and_then(|node| node.address);
        check_readiness(&self.mirrors.get(address, "/readyz").await?)
    }

    async fn remove_taint(&self, name: &str) -> Result<(), KubernetesError> {
        let node = self.node(name).ok_or(KubernetesError::NotFound)?;
        let others: Vec<_> = node.taints.iter().filter(|it| it.key != self.key).collect();
        if others.len() == node.taints.len() {
            return Err(KubernetesError::NotFound);
        }
        // The list is replaced whole. The version turns another controller's change into a
        // conflict, and not into a loss.
        let patch = json!({ "metadata": { "resourceVersion": node.version }, "spec": { "taints": others } });
        let nodes = Api::<DynamicObject>::all_with(self.watch.client.clone(), &resource::<Node>());
        call(
            "patch nodes",
            nodes.patch(name, &PatchParams::default(), &Patch::Merge(patch)),
        )
        .await?;
        Ok(())
    }
}
