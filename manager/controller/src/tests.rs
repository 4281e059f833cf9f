//! The decisions. `e2e/kubernetes` tests the drivers, with real kubelets.

use std::collections::BTreeSet;
use std::time::Duration;

use darner_manager::jobs::kubelet::KubeletOutcome;
use darner_service::kubernetes::KubernetesAccount;
use serde_json::{Value, json};

use super::objects::*;
use super::pull::{self, ImageFacts, NodePull, PullKind, PullPodOptions, failure};
use super::queue::*;
use super::rollouts::{self, RolloutFacts, SeedProgress};
use super::taint::{HeldNodes, check_readiness};

mod giving_way;

const START: Duration = Duration::ZERO;

fn add<T: WatchedObject>(objects: &mut Objects<T>, metadata: Value, spec: Value, status: Value) {
    let object = json!({ "metadata": metadata, "spec": spec, "status": status });
    objects.extend([T::entry(serde_json::from_value(object).unwrap())]);
}

fn named(name: &str) -> Value {
    json!({ "name": name, "namespace": "team" })
}

/// Ready nodes `a`, `b` and `c`.
fn cluster() -> ClusterObjects {
    let mut cluster = ClusterObjects::default();
    for name in ["a", "b", "c"] {
        let metadata = json!({ "name": name, "uid": name, "labels": { "pool": "web" } });
        let spec = json!({ "taints": [{ "key": name, "effect": "NoSchedule" }] });
        let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
        add(&mut cluster.nodes, metadata, spec, status);
    }
    cluster
}

fn node<'a>(cluster: &'a mut ClusterObjects, name: &str) -> &'a mut WatchedNode {
    cluster.nodes.get_mut(&ObjectKey::new("", name)).unwrap()
}

fn wanted(node: &str, image: &str) -> (ObjectKey, NodePull) {
    let pull = NodePull {
        purpose: "Deployment team/web".to_owned(),
        kind: PullKind::Rollout,
        facts: ImageFacts {
            is_held: true,
            ..ImageFacts::default()
        },
        node: node.to_owned(),
        image: image.to_owned(),
        pull_policy: "IfNotPresent".to_owned(),
        namespace: "team".to_owned(),
        pull_secrets: vec!["login".to_owned()],
        service_account: Some("web".to_owned()),
    };
    (pull.key(), pull)
}

fn show_pod(cluster: &mut ClusterObjects, pull: &NodePull, status: Value) {
    let mut pod = pull.pod(&PullPodOptions::default(), &[]);
    pod["metadata"]["namespace"] = json!("team");
    add(
        &mut cluster.pods,
        pod["metadata"].take(),
        pod["spec"].take(),
        status,
    );
}

fn waiting(reason: &str, message: &str) -> Value {
    json!({ "containerStatuses": [{ "state": { "waiting": { "reason": reason, "message": message } } }] })
}

fn unpacked() -> Value {
    json!({ "phase": "Failed", "containerStatuses": [{ "imageID": "r.example/web@sha256:1" }] })
}

fn created(actions: &PullActions) -> Vec<&ObjectKey> {
    actions.create.iter().collect()
}

/// The pulls that rollouts want, if Darner's own account could not pull `refused`.
fn pulls_of(cluster: &ClusterObjects, seeds: SeedProgress, refused: &[&str]) -> Vec<NodePull> {
    let (namespace, name) = ("darner".to_owned(), "unpack".to_owned());
    let facts = RolloutFacts {
        seeds: &|_| seeds,
        account: Some(&KubernetesAccount { namespace, name }),
        refused: &BTreeSet::from_iter(refused.iter().map(|it| it.to_string())),
    };
    rollouts::pulls(cluster, &facts)
        .into_iter()
        .map(|it| it.pull)
        .collect()
}

/// A Deployment whose template has `web:2`, with pods of `web:1` on all nodes and one that waits
/// for a node.
fn rollout(on_namespace: Option<&str>, on_workload: Option<&str>) -> ClusterObjects {
    let mut cluster = cluster();
    let annotations = |value: Option<&str>| json!(value.map(|it| json!({ ANNOTATION: it })));
    let namespace = json!({ "name": "team", "annotations": annotations(on_namespace) });
    add(&mut cluster.namespaces, namespace, json!({}), json!({}));
    let spec = json!({
        "containers": [
            { "image": "web:2", "imagePullPolicy": "IfNotPresent" },
            { "image": "local:2", "imagePullPolicy": "Never" },
            { "image": "proxy:1" },
        ],
        "imagePullSecrets": [{ "name": "login" }],
        "serviceAccountName": "web",
        "nodeSelector": { "pool": "web" },
    });
    let mut metadata = named("web");
    metadata["annotations"] = annotations(on_workload);
    add(
        &mut cluster.deployments,
        metadata,
        json!({ "template": { "spec": spec } }),
        json!({ "replicas": 4 }),
    );
    for (node, scheduled) in [("a", "True"), ("b", "True"), ("c", "True"), ("", "False")] {
        let mut metadata = named(&format!("web-{node}"));
        metadata["labels"] = json!({ "pod-template-hash": "5d" });
        metadata["ownerReferences"] = json!([{ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-5d", "uid": "1", "controller": true }]);
        let spec = json!({ "nodeName": node, "containers": [{ "image": "web:1" }, { "image": "proxy:1" }] });
        let status = json!({ "phase": "Running", "conditions": [{ "type": "PodScheduled", "status": scheduled }] });
        add(&mut cluster.pods, metadata, spec, status);
    }
    cluster
}

#[test]
fn the_annotation_of_a_workload_outranks_that_of_its_namespace() {
    for (namespace, workload, expected) in [
        (None, None, (0, 0)),
        (Some("true"), None, (3, 3)),
        (Some("false"), Some("true"), (3, 3)),
        (Some("true"), Some("false"), (0, 0)),
    ] {
        let cluster = rollout(namespace, workload);
        let found = (
            pulls_of(&cluster, SeedProgress::Held(1), &[]).len(),
            rollouts::awaited_images(&cluster).len(),
        );
        assert_eq!(found, expected, "{namespace:?} {workload:?}");
    }
}

#[test]
fn a_rollout_pulls_new_images_with_its_credentials_where_its_pods_can_return() {
    let mut cluster = rollout(None, Some("true"));
    node(&mut cluster, "b").is_cordoned = true;
    node(&mut cluster, "c").labels.clear();
    let mut expected = wanted("a", "web:2").1;
    expected.facts.bytes = Some(1);
    assert_eq!(
        pulls_of(&cluster, SeedProgress::Held(1), &["web:2"]),
        [expected]
    );
}

#[test]
fn a_pull_is_followed_to_its_end_although_its_node_lists_the_image() {
    let mut cluster = rollout(None, Some("true"));
    let wanted_on_a = |cluster: &ClusterObjects| {
        let mut pulls = pulls_of(cluster, SeedProgress::Held(1), &["web:2"]).into_iter();
        pulls.find(|pull| pull.node == "a")
    };
    let pull = wanted_on_a(&cluster).unwrap();
    let names = vec![ImageKey::of("web:2")];
    node(&mut cluster, "a").images = vec![ListedImage { names, bytes: 1 }];
    assert_eq!(wanted_on_a(&cluster), None);
    for status in [waiting("ContainerCreating", ""), unpacked()] {
        show_pod(&mut cluster, &pull, status);
        assert_eq!(wanted_on_a(&cluster).as_ref(), Some(&pull));
    }
}

#[test]
fn a_node_runs_one_pull_at_a_time_and_each_only_once() {
    let (mut cluster, mut queue) = (cluster(), PullQueue::default());
    let all = [
        wanted("a", "1"),
        wanted("a", "2"),
        wanted("b", "1"),
        wanted("b", "1"),
    ];
    assert_eq!(
        created(&queue.plan(START, &cluster, &all)),
        [&all[0].0, &all[2].0]
    );
    assert!(
        queue.plan(START, &cluster, &all).create.is_empty(),
        "the watch is late"
    );
    show_pod(&mut cluster, &all[0].1, unpacked());
    let actions = queue.plan(START, &cluster, &all);
    let digest = Some("sha256:1".to_owned());
    assert_eq!(
        actions.ended,
        [(all[0].0.clone(), KubeletOutcome::Unpacked { digest })]
    );
    assert_eq!(
        (created(&actions), actions.delete.len()),
        (vec![&all[1].0], 0)
    );
    assert_eq!(queue.plan(LINGER, &cluster, &all).delete, [all[0].1.key()]);
    cluster.pods.clear();
    assert!(queue.plan(RETRY * 9, &cluster, &all[..1]).create.is_empty());
}

#[test]
fn the_pod_of_another_process_is_adopted_and_its_loss_fails_the_pull() {
    let (mut cluster, mut queue, all) = (cluster(), PullQueue::default(), [wanted("a", "1")]);
    show_pod(&mut cluster, &all[0].1, waiting("ContainerCreating", ""));
    queue.plan(START, &cluster, &[]);
    let actions = queue.plan(LINGER, &cluster, &all);
    assert!(actions.create.is_empty() && actions.delete.is_empty() && actions.ended.is_empty());
    cluster.pods.clear();
    assert_eq!(
        queue.plan(LINGER + WATCH_DELAY, &cluster, &all).ended.len(),
        1
    );
}

#[test]
fn a_failed_pull_backs_off() {
    let (cluster, mut queue, all) = (cluster(), PullQueue::default(), [wanted("a", "1")]);
    let mut attempts = Vec::new();
    for step in 0..10 {
        for key in queue.plan(RETRY * step, &cluster, &all).create {
            queue.end(RETRY * step, &key, &failure("refused", false));
            attempts.push(step);
        }
    }
    assert_eq!(attempts, [0, 1, 3, 7]);
}

#[test]
fn pulls_keep_away_from_nodes_in_trouble_and_end_in_time() {
    let (mut cluster, mut queue) = (rollout(None, None), PullQueue::default());
    let pressure = json!({ "conditions": [{ "type": "DiskPressure", "status": "True" }] });
    add(
        &mut cluster.nodes,
        json!({ "name": "a" }),
        json!({}),
        pressure,
    );
    node(&mut cluster, "b").is_ready = false;
    node(&mut cluster, "c").max_pods = 3;
    let all = ["a", "b", "c", "d"].map(|node| wanted(node, "1"));
    let outcomes =
        |actions: PullActions| -> Vec<_> { actions.ended.into_iter().map(|(_, it)| it).collect() };
    let refused = [
        "the node is under disk pressure",
        "Kubernetes has no node of that name",
    ];
    assert_eq!(
        outcomes(queue.plan(START, &cluster, &all)),
        refused.map(|why| failure(why, true))
    );
    let blocked = ["the node is not ready", "the node has no pods to spare"];
    assert_eq!(
        outcomes(queue.plan(WAIT_TIMEOUT, &cluster, &all[1..3])),
        blocked.map(|why| failure(why, false))
    );
}

#[test]
fn only_a_container_that_lacks_nothing_but_its_command_proves_an_image() {
    let missing = "stat /proc/darner-only-unpacks-this-image: no such file or directory";
    for (status, expected) in [
        (json!({ "phase": "Pending" }), None),
        (waiting("CreateContainerError", missing), Some(true)),
        (
            waiting("CreateContainerError", "no space left"),
            Some(false),
        ),
        (waiting("ImagePullBackOff", ""), Some(false)),
        (
            json!({ "phase": "Failed", "reason": "Evicted" }),
            Some(false),
        ),
    ] {
        let outcome = pull::outcome(&serde_json::from_value(status.clone()).unwrap());
        let is_unpacked = outcome.map(|it| matches!(it, KubeletOutcome::Unpacked { .. }));
        assert_eq!(is_unpacked, expected, "{status}");
    }
}

#[test]
fn the_timeout_of_a_taint_runs_from_when_the_node_was_first_ready() {
    let (mut cluster, mut held) = (cluster(), HeldNodes::default());
    for (now, is_ready, expected) in [
        (0, false, 0),
        (50, true, 0),
        (60, false, 10),
        (70, true, 20),
    ] {
        node(&mut cluster, "b").is_ready = is_ready;
        let nodes = held.update(Duration::from_secs(now), &cluster.nodes, "b");
        assert_eq!(nodes, [("b".to_owned(), Duration::from_secs(expected))]);
    }
}

#[test]
fn a_taint_waits_for_the_mirror_and_the_runtime_and_for_nothing_else() {
    for (body, is_ready) in [
        (r#"{"waiting_for": {}, "degraded": {"disk": "full"}}"#, true),
        (
            r#"{"waiting_for": {}, "degraded": {"runtime": "x"}}"#,
            false,
        ),
        (r#"{"waiting_for": {"start": "x"}, "degraded": {}}"#, false),
        ("{}", false),
    ] {
        assert_eq!(check_readiness(body.as_bytes()).is_ok(), is_ready, "{body}");
    }
}
