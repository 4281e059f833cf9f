//! Finds the absent nodes that Kubernetes no longer wants, so that scaling down is no failure. It
//! sends requests only while a node is absent, and a failed request removes no node.

use std::time::Duration;

use darner_manager::members::Members;
use darner_proto::id::{HostId, Role};
use darner_service::telemetry::with_causes;
use darner_service_kubernetes::{KubernetesApi, KubernetesError, call};
use darner_service_settings::Settings;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use kube::api::Object;
use kube::{Api, Resource};
use serde::Deserialize;
use tokio::time::sleep;

use super::objects::WatchedNode;
use super::watch::{ClusterWatch, resource};

const INTERVAL: Duration = Duration::from_secs(3);
/// The Cluster Autoscaler and Karpenter set these before they end a machine. Its Node may outlast
/// it by minutes.
const REMOVAL_TAINTS: [&str; 2] = ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted"];

type ScaledWorkload = Object<ScaleSpec, ScaleStatus>;

/// Of a StatefulSet.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct ScaleSpec {
    replicas: u64,
    ordinals: ScaleOrdinals,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct ScaleOrdinals {
    start: u64,
}

/// Of a DaemonSet.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ScaleStatus {
    observed_generation: Option<i64>,
    desired_number_scheduled: usize,
    number_ready: usize,
}

pub(super) async fn run(settings: Settings, members: Members, watch: Option<ClusterWatch>) {
    let mut last_error = None;
    loop {
        sleep(INTERVAL).await;
        let mirrors = check_mirrors(&settings, &members, watch.as_ref()).await;
        let checked = mirrors.and(check_seeds(&settings, &members).await);
        let error = checked.err().map(|error| with_causes(&error));
        if error.is_some() && error != last_error {
            tracing::warn!(
                error,
                "nodes that were scaled down may count as absent; retrying"
            );
        }
        last_error = error;
    }
}

async fn check_mirrors(
    settings: &Settings,
    members: &Members,
    watch: Option<&ClusterWatch>,
) -> Result<(), KubernetesError> {
    let (Some(name), Some(absent)) = (
        &settings.kubernetes.mirror_daemon_set,
        absent(members, Role::Mirror),
    ) else {
        return Ok(());
    };
    // Counted before the request, so that a mirror that returns meanwhile is not both absent and
    // up.
    let up = members.with_state(|it| it.count(Role::Mirror));
    let set = read::<DaemonSet>(settings, name).await?;
    let watch = watch.filter(|watch| watch.is_complete() && watch.problem().is_none());
    for id in absent {
        if watch.is_some_and(|watch| is_removed(watch.objects.lock().node(id.as_str()))) {
            members.leave(id, "its Node is removed");
        } else if !set.as_ref().is_some_and(|set| lacks_mirrors(set, up)) {
            members.leave(id, "the DaemonSet wants no further mirror");
        }
    }
    Ok(())
}

async fn check_seeds(settings: &Settings, members: &Members) -> Result<(), KubernetesError> {
    let (Some(name), Some(absent)) = (
        &settings.kubernetes.seed_stateful_set,
        absent(members, Role::Seed),
    ) else {
        return Ok(());
    };
    let set = read::<StatefulSet>(settings, name).await?;
    let spec = set.map(|set| set.spec).unwrap_or_default();
    for id in absent {
        if is_surplus_seed(name, &spec, id.as_str()) {
            members.leave(id, "the StatefulSet has fewer replicas");
        }
    }
    Ok(())
}

/// `None` if all are up.
fn absent(members: &Members, role: Role) -> Option<Vec<HostId>> {
    let ids: Vec<_> = members.with_state(|membership| {
        let hosts = membership.absent_nodes().map(|(record, _)| &record.host);
        hosts
            .filter(|host| host.role == role)
            .map(|host| host.id.clone())
            .collect()
    });
    (!ids.is_empty()).then_some(ids)
}

/// `None` if the workload is deleted.
async fn read<K>(settings: &Settings, name: &str) -> Result<Option<ScaledWorkload>, KubernetesError>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
{
    let (located, name) = KubernetesApi::of(&settings.gossip).locate::<K>(name)?;
    let namespace = located.namespace().unwrap_or_default().to_owned();
    let api: Api<ScaledWorkload> =
        Api::namespaced_with(located.into_client(), &namespace, &resource::<K>());
    match call("get daemonsets and statefulsets", api.get(name)).await {
        Ok(set) => Ok(set.metadata.deletion_timestamp.is_none().then_some(set)),
        Err(KubernetesError::NotFound) => Ok(None),
        Err(error) => Err(error),
    }
}

fn is_removed(node: Option<&WatchedNode>) -> bool {
    node.is_none_or(|node| {
        node.taints
            .iter()
            .any(|it| REMOVAL_TAINTS.contains(&it.key.as_str()))
    })
}

/// False only if Kubernetes and this manager both count as many mirrors as the DaemonSet wants.
fn lacks_mirrors(set: &ScaledWorkload, up: usize) -> bool {
    set.status.as_ref().is_none_or(|status| {
        status.observed_generation != set.metadata.generation
            || status.number_ready.min(up) < status.desired_number_scheduled
    })
}

fn is_surplus_seed(set: &str, spec: &ScaleSpec, id: &str) -> bool {
    let wanted = spec.ordinals.start..spec.ordinals.start.saturating_add(spec.replicas);
    id.rsplit_once('-').is_some_and(|(name, ordinal)| {
        set.rsplit('/').next() == Some(name)
            && ordinal.parse::<u64>().is_ok_and(|it| !wanted.contains(&it))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_pods_beyond_the_replicas_are_surplus() {
        let spec = from_value(json!({ "replicas": 2 })).unwrap();
        let ids = ["a-seed-1", "a-seed-2", "other-2", "a-seed-x"];
        let surplus = ids.map(|id| is_surplus_seed("darner/a-seed", &spec, id));
        assert_eq!(surplus, [false, true, false, false]);
    }

    #[test]
    fn a_daemon_set_lacks_mirrors_unless_all_counts_agree() {
        for (observed, ready, up, lacks) in [
            (2, 3, 3, false),
            (1, 3, 3, true),
            (2, 2, 3, true),
            (2, 3, 2, true),
        ] {
            let status = json!({ "observedGeneration": observed, "desiredNumberScheduled": 3, "numberReady": ready });
            let set = json!({ "metadata": { "generation": 2 }, "spec": {}, "status": status });
            assert_eq!(lacks_mirrors(&from_value(set).unwrap(), up), lacks);
        }
    }
}
