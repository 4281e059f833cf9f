//! The zone and region of a process, from its Node. Kubernetes copies them to pods only from 1.35
//! on.

use std::collections::BTreeMap;
use std::time::Duration;

use darner_proto::gossip::labels_fit;
use darner_service::telemetry::with_causes;
use darner_service_settings::Settings;
use tokio::time::{Instant, sleep};

use super::events::read_node;
use super::{KubernetesApi, KubernetesError};

/// A new node has this taint until the cloud's controller has labelled it. Mirrors tolerate it, so
/// they may start sooner.
const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";
/// How long a start waits for those labels, or for the route to the API server, which a new node
/// may lack too.
const TIMEOUT: Duration = Duration::from_secs(15);
const RETRY: Duration = Duration::from_millis(500);

/// Adds the labels `zone` and `region` of `[kubernetes] node`. A failure stops no start.
pub async fn add_topology_labels(settings: &mut Settings) {
    let Some(node) = &settings.kubernetes.node else {
        return;
    };
    let api = KubernetesApi::of(&settings.gossip);
    let error = match with_topology(&api, node, &settings.node.labels).await {
        Ok(labels) if labels_fit(&labels) => {
            settings.node.labels = labels;
            return;
        }
        Ok(_) => "[node] labels leave no room for more".to_owned(),
        Err(error) => with_causes(&error),
    };
    tracing::warn!(error, node, "the process starts without its node's zone");
}

async fn with_topology(
    api: &KubernetesApi,
    node: &str,
    own: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, KubernetesError> {
    let deadline = Instant::now() + TIMEOUT;
    let of_node = loop {
        let read = read_node(api, node).await;
        let is_early = match &read {
            Ok(node) => {
                let mut taints = node.spec.iter().flat_map(|spec| &spec.taints).flatten();
                taints.any(|taint| taint.key == UNINITIALIZED)
            }
            Err(error) => matches!(error, KubernetesError::Request(_)),
        };
        if !is_early || Instant::now() >= deadline {
            break read?.metadata.labels.unwrap_or_default();
        }
        sleep(RETRY).await;
    };
    let mut labels = own.clone();
    for key in ["zone", "region"] {
        let value = of_node.get(&format!("topology.kubernetes.io/{key}"));
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            labels.entry(key.to_owned()).or_insert(value.clone());
        }
    }
    Ok(labels)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use serde_json::json;

    use super::super::testing::serve;
    use super::*;

    #[tokio::test]
    async fn the_zone_is_read_once_the_cloud_has_set_it_and_own_labels_win() {
        let is_labelled = AtomicBool::new(false);
        let fake = serve(move |_| {
            let labels = json!({ "topology.kubernetes.io/zone": "a", "topology.kubernetes.io/region": "b", "c": "d" });
            let taint = json!({ "key": UNINITIALIZED, "effect": "NoSchedule" });
            let node = if is_labelled.swap(true, Ordering::Relaxed) {
                json!({ "metadata": { "labels": labels } })
            } else {
                json!({ "spec": { "taints": [taint] } })
            };
            (200, node.to_string())
        })
        .await;
        let own = [("region".to_owned(), "own".to_owned())].into();
        let labels = with_topology(&fake.api, "node-1", &own).await.unwrap();
        assert_eq!(json!(labels), json!({ "zone": "a", "region": "own" }));
    }
}
