//! The progress of `helm test`: a DaemonSet whose pods test their nodes' mirrors in init
//! containers, and then become ready.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use kube::api::ListParams;

use super::{KubernetesApi, KubernetesError, call};

/// The kubelet starts the third attempt after about ten seconds, which gives a mirror that is
/// starting some time.
const MAX_ATTEMPTS: i32 = 3;
/// Enough to name nodes that fail, and few enough for one response.
const MAX_PODS: u32 = 500;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TestProgress {
    /// With the number of nodes.
    Passed(i32),
    /// A line for each node that has failed.
    Failed(Vec<String>),
    /// A line for each node that has yet to pass.
    Waiting(Vec<String>),
}

/// # Errors
/// A request failed.
pub async fn test_progress(
    api: &KubernetesApi,
    daemon_set: &str,
) -> Result<TestProgress, KubernetesError> {
    let (sets, name) = api.locate::<DaemonSet>(daemon_set)?;
    let set = call("get daemonsets", sets.get(name)).await?;
    let labels = set
        .spec
        .iter()
        .flat_map(|it| it.selector.match_labels.iter().flatten());
    let selector = Vec::from_iter(labels.map(|(key, value)| format!("{key}={value}"))).join(",");
    let unfinished = ListParams::default()
        .labels(&selector)
        .fields("status.phase=Pending")
        .limit(MAX_PODS);
    let (pods, _) = api.locate::<Pod>(daemon_set)?;
    Ok(judge(
        &set,
        &call("list pods", pods.list(&unfinished)).await?.items,
    ))
}

/// Success comes from the DaemonSet's counts, which leave out the pods of deleted nodes.
fn judge(set: &DaemonSet, pods: &[Pod]) -> TestProgress {
    let status = set.status.clone().unwrap_or_default();
    if status.observed_generation.is_some()
        && status.number_ready >= status.desired_number_scheduled
    {
        return match status.desired_number_scheduled {
            0 => TestProgress::Failed(vec![
                "no node runs a mirror; check mirror.nodeSelector and mirror.tolerations"
                    .to_owned(),
            ]),
            nodes => TestProgress::Passed(nodes),
        };
    }
    // The pods of an earlier test may still be ending.
    let is_own = |pod: &&Pod| {
        let mut owners = pod.metadata.owner_references.iter().flatten();
        owners.any(|owner| Some(&owner.uid) == set.metadata.uid.as_ref())
    };
    let states = Vec::from_iter(pods.iter().filter(is_own).map(state));
    let failed = Vec::from_iter(states.iter().filter(|it| it.0).map(|it| it.1.clone()));
    if failed.is_empty() {
        TestProgress::Waiting(states.into_iter().map(|it| it.1).collect())
    } else {
        TestProgress::Failed(failed)
    }
}

/// Whether the pod has failed for good, and a line about it.
fn state(pod: &Pod) -> (bool, String) {
    let status = pod.status.clone().unwrap_or_default();
    let containers = status.init_container_statuses.unwrap_or_default();
    let current = containers.iter().find(|it| !it.ready);
    let failure = current.and_then(last_failure);
    let waiting = || {
        let waiting = current?.state.as_ref()?.waiting.clone()?;
        waiting.message.or(waiting.reason)
    };
    let unmet = || {
        status
            .conditions
            .iter()
            .flatten()
            .find_map(|it| it.message.clone())
    };
    let has_failed = failure.as_ref().is_some_and(|it| it.0 >= MAX_ATTEMPTS);
    let why = failure.map(|it| it.1).or_else(waiting).or_else(unmet);
    let why = why
        .as_deref()
        .unwrap_or("its kubelet has not started the test");
    let node = pod.spec.as_ref().and_then(|it| it.node_name.as_deref());
    let name = node.or(pod.metadata.name.as_deref()).unwrap_or_default();
    (has_failed, format!("{name}: {}", why.trim()))
}

/// The number of attempts that have failed, and the output of the last.
fn last_failure(container: &ContainerStatus) -> Option<(i32, String)> {
    let states = [&container.state, &container.last_state];
    let ended = states
        .into_iter()
        .find_map(|it| it.as_ref()?.terminated.as_ref())?;
    let is_running = container
        .state
        .as_ref()
        .is_some_and(|it| it.running.is_some());
    let output = ended
        .message
        .clone()
        .unwrap_or_else(|| format!("exit status {}", ended.exit_code));
    (ended.exit_code != 0).then_some((container.restart_count + i32::from(!is_running), output))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::TestProgress::{Failed, Passed, Waiting};
    use super::*;

    fn set(observed: Option<u8>, ready: u8, desired: u8) -> DaemonSet {
        let status = json!({ "observedGeneration": observed, "numberReady": ready, "desiredNumberScheduled": desired });
        from_value(json!({ "metadata": { "uid": "new" }, "status": status })).unwrap()
    }

    fn pod(owner: &str, restarts: u8, state: &Value) -> Pod {
        let failed = json!({ "terminated": { "exitCode": 1, "message": "bypassed\n" } });
        let container = json!({ "name": "second", "restartCount": restarts, "state": state, "lastState": failed });
        let status =
            json!({ "initContainerStatuses": [{ "name": "first", "ready": true }, container] });
        let metadata = json!({ "ownerReferences": [{ "uid": owner }] });
        from_value(json!({ "metadata": metadata, "spec": { "nodeName": "n" }, "status": status }))
            .unwrap()
    }

    #[test]
    fn a_test_passes_only_when_some_nodes_are_tested_and_all_are_ready() {
        assert_eq!(judge(&set(None, 0, 0), &[]), Waiting(Vec::new()));
        assert_eq!(judge(&set(Some(1), 1, 2), &[]), Waiting(Vec::new()));
        assert_eq!(judge(&set(Some(1), 2, 2), &[]), Passed(2));
        assert!(matches!(judge(&set(Some(1), 0, 0), &[]), Failed(_)));
    }

    #[test]
    fn the_third_failure_of_a_node_fails_the_test() {
        let (waiting, running) = (json!({ "waiting": {} }), json!({ "running": {} }));
        let after =
            |owner, restarts, state| judge(&set(Some(1), 1, 2), &[pod(owner, restarts, state)]);
        let lines = || vec!["n: bypassed".to_owned()];
        assert_eq!(after("new", 1, &waiting), Waiting(lines()));
        assert_eq!(after("new", 2, &running), Waiting(lines()));
        assert_eq!(after("new", 2, &waiting), Failed(lines()));
        assert_eq!(after("earlier", 2, &waiting), Waiting(Vec::new()));
    }
}
