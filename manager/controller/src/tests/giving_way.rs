//! No pod is evicted, refused, delayed or kept on its node because of a pull.

use super::super::room::{ASSUMED_SIZE, ImageSize, RuntimeDisk};
use super::*;

const DIGEST: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

fn add_pod(cluster: &mut ClusterObjects, node: &str, image: &str, status: Value) {
    let spec = json!({ "nodeName": node, "containers": [{ "image": image }] });
    add(&mut cluster.pods, named("other"), spec, status);
}

fn list_image(cluster: &mut ClusterObjects, name: &str, names: &[&str]) {
    let images = json!([{ "names": null }, { "names": names, "sizeBytes": 5 }]);
    let status = json!({ "images": images, "conditions": [{ "type": "Ready", "status": "True" }] });
    add(
        &mut cluster.nodes,
        json!({ "name": name, "labels": { "pool": "web" } }),
        json!({}),
        status,
    );
}

fn deployment(cluster: &mut ClusterObjects) -> &mut WatchedWorkload {
    cluster.deployments.values_mut().next().unwrap()
}

fn namespaces(pulls: &[NodePull]) -> Vec<&str> {
    pulls.iter().map(|pull| pull.namespace.as_str()).collect()
}

#[test]
fn a_rollout_waits_until_the_seeds_or_a_pod_have_its_image() {
    let mut cluster = rollout(None, Some("true"));
    add_pod(&mut cluster, "a", "web:2", waiting("ContainerCreating", ""));
    for seeds in [SeedProgress::Fetching, SeedProgress::Unable] {
        assert_eq!(pulls_of(&cluster, seeds, &[]), []);
    }
    assert_eq!(
        namespaces(&pulls_of(&cluster, SeedProgress::Held(1), &[])),
        ["darner"; 3]
    );
    add_pod(&mut cluster, "a", "web:2", json!({ "phase": "Running" }));
    assert_eq!(
        namespaces(&pulls_of(&cluster, SeedProgress::Unable, &[])),
        ["team"; 3]
    );
}

#[test]
fn a_private_rollout_begins_when_the_first_pods_mirror_has_the_image() {
    let mut cluster = rollout(None, Some("true"));
    assert_eq!(pulls_of(&cluster, SeedProgress::OnMirror(7), &[]), []);
    add_pod(&mut cluster, "a", "web:2", waiting("ContainerCreating", ""));
    let pulls = pulls_of(&cluster, SeedProgress::OnMirror(7), &[]);
    assert_eq!(namespaces(&pulls), ["team"; 3]);
    assert!(pulls[0].facts.is_held && pulls[0].facts.bytes == Some(7));
}

#[test]
fn one_node_goes_first_with_the_private_image_of_a_paused_rollout() {
    let (mut cluster, mut queue) = (rollout(None, Some("true")), PullQueue::default());
    assert_eq!(pulls_of(&cluster, SeedProgress::Unable, &[]), []);
    deployment(&mut cluster).is_paused = true;
    let pulls = pulls_of(&cluster, SeedProgress::Unable, &[]);
    let all: Vec<_> = pulls.into_iter().map(|pull| (pull.key(), pull)).collect();
    assert_eq!(created(&queue.plan(START, &cluster, &all)), [&all[0].0]);
    show_pod(&mut cluster, &all[0].1, waiting("ContainerCreating", ""));
    assert!(
        queue
            .plan(WAIT_TIMEOUT * 2, &cluster, &all)
            .create
            .is_empty()
    );
    show_pod(&mut cluster, &all[0].1, unpacked());
    assert_eq!(queue.plan(WAIT_TIMEOUT * 2, &cluster, &all).create.len(), 2);
}

#[test]
fn a_rollout_is_what_the_workload_counts_and_skips_nodes_that_have_the_image() {
    let mut cluster = rollout(None, Some("true"));
    list_image(&mut cluster, "a", &["docker.io/library/web:2"]);
    assert_eq!(pulls_of(&cluster, SeedProgress::Held(1), &[]).len(), 2);
    deployment(&mut cluster).has_old_pods = false;
    assert_eq!(pulls_of(&cluster, SeedProgress::Held(1), &[]), []);
}

#[test]
fn a_template_opts_in_and_names_images_in_volumes() {
    let volumes = json!([{ "emptyDir": {} }, { "image": { "reference": "model:2", "pullPolicy": "Always" } }]);
    let template = json!({ "metadata": { "annotations": { ANNOTATION: "true" } }, "spec": { "volumes": volumes } });
    let spec = json!({ "template": template, "updateStrategy": { "type": "OnDelete" } });
    let status = json!({ "currentNumberScheduled": 3, "updatedNumberScheduled": 2 });
    let mut sets = Objects::<WatchedWorkload>::new();
    add(&mut sets, named("agent"), spec, status);
    let set = sets.values().next().unwrap();
    assert!(set.opts_in == Some(true) && set.has_old_pods && set.is_paused);
    let images: Vec<_> = set
        .template
        .pulled_containers()
        .map(|it| &it.image)
        .collect();
    assert_eq!(images, ["model:2"]);
}

#[test]
fn no_pull_begins_while_a_pod_may_wait_for_its_image() {
    let preparing = json!({ "initContainerStatuses": [{ "state": { "running": {} } }] });
    for (status, pulls) in [
        (json!({}), 0),
        (waiting("ContainerCreating", ""), 0),
        (waiting("ImagePullBackOff", ""), 1),
        (preparing, 1),
    ] {
        let mut cluster = cluster();
        add_pod(&mut cluster, "a", "other", status.clone());
        let actions = PullQueue::default().plan(START, &cluster, &[wanted("a", "1")]);
        assert_eq!(actions.create.len(), pulls, "{status}");
    }
}

#[test]
fn only_a_job_goes_past_a_pod_that_is_stuck() {
    for (kind, expected) in [(PullKind::Job, (1, 0)), (PullKind::Pin, (0, 1))] {
        let (mut cluster, mut queue, mut all) =
            (cluster(), PullQueue::default(), [wanted("a", "1")]);
        all[0].1.kind = kind;
        add_pod(&mut cluster, "a", "other", json!({}));
        queue.plan(START, &cluster, &all);
        let actions = queue.plan(WAIT_TIMEOUT, &cluster, &all);
        assert_eq!((actions.create.len(), actions.ended.len()), expected);
    }
}

#[test]
fn a_new_node_is_left_to_its_first_pods() {
    let (mut cluster, mut queue, all) = (cluster(), PullQueue::default(), [wanted("a", "1")]);
    queue.rules.startup_taint = Some("a".to_owned());
    assert!(queue.plan(START, &cluster, &all).create.is_empty());
    node(&mut cluster, "a").taints.clear();
    assert!(queue.plan(RETRY, &cluster, &all).create.is_empty());
    assert_eq!(
        queue.plan(RETRY + FIRST_PODS, &cluster, &all).create.len(),
        1
    );
}

#[test]
fn pulls_use_only_quotas_with_room_for_the_workloads_to_double() {
    let all = ["a", "b", "c"].map(|node| wanted(node, "1"));
    let selector =
        json!({ "matchExpressions": [{ "scopeName": "Terminating", "operator": "Exists" }] });
    for (spec, used, is_named, pulls) in [
        (json!({ "hard": { "pods": "5" } }), "3", true, 0),
        (json!({ "hard": { "pods": "15" } }), "3", true, 2),
        (json!({ "hard": { "pods": "50" } }), "3", false, 0),
        (json!({ "hard": { "pods": "1k" } }), "3", false, 3),
        (json!({ "hard": { "pods": "1k" } }), "500", false, 0),
        (json!({ "hard": { "count/pods": "2" } }), "0", true, 0),
        (
            json!({ "hard": { "pods": "2" }, "scopes": ["Terminating"] }),
            "0",
            true,
            0,
        ),
        (
            json!({ "hard": { "pods": "2" }, "scopeSelector": selector }),
            "0",
            true,
            0,
        ),
        (
            json!({ "hard": { "pods": "2" }, "scopes": ["NotTerminating"] }),
            "0",
            false,
            3,
        ),
        (json!({ "hard": { "limits.memory": "1Gi" } }), "0", false, 3),
    ] {
        let (mut cluster, mut queue) = (cluster(), PullQueue::default());
        queue
            .rules
            .named_namespaces
            .extend(is_named.then(|| "team".to_owned()));
        add(
            &mut cluster.quotas,
            named("quota"),
            spec.clone(),
            json!({ "used": { "pods": used } }),
        );
        let actions = queue.plan(START, &cluster, &all);
        assert_eq!(actions.create.len(), pulls, "{spec} {used}");
        assert_eq!(actions.ended.is_empty(), pulls > 0, "{spec} {used}");
    }
}

#[test]
fn pods_with_requests_stay_out_of_a_quota_of_memory() {
    let (mut cluster, mut queue) = (cluster(), PullQueue::default());
    queue.rules.pod.memory = Some("32Mi".to_owned());
    add(
        &mut cluster.quotas,
        named("quota"),
        json!({ "hard": { "limits.memory": "1Gi" } }),
        json!({}),
    );
    assert!(
        queue
            .plan(START, &cluster, &[wanted("a", "1")])
            .create
            .is_empty()
    );
}

#[test]
fn pulls_stay_out_of_budgets_that_they_would_stop() {
    let others = |key| json!({ "matchExpressions": [{ "key": key, "operator": "DoesNotExist" }] });
    for (spec, pulls) in [
        (json!({ "maxUnavailable": 1, "selector": {} }), 0),
        (
            json!({ "minAvailable": "50%", "selector": others("batch") }),
            0,
        ),
        (
            json!({ "maxUnavailable": 1, "selector": others("darner/unpack") }),
            1,
        ),
        (
            json!({ "maxUnavailable": 1, "selector": { "matchLabels": { "app": "web" } } }),
            1,
        ),
        (json!({ "minAvailable": 2, "selector": {} }), 1),
        (json!({ "maxUnavailable": 1 }), 1),
    ] {
        let mut cluster = cluster();
        add(
            &mut cluster.budgets,
            named("budget"),
            spec.clone(),
            json!({}),
        );
        let actions = PullQueue::default().plan(START, &cluster, &[wanted("a", "1")]);
        assert_eq!(actions.create.len(), pulls, "{spec}");
    }
}

#[test]
fn a_pin_needs_no_pod_on_a_node_that_lists_its_digest() {
    let mut cluster = cluster();
    list_image(
        &mut cluster,
        "a",
        &["r.example/web:1", &format!("r.example/web@{DIGEST}")],
    );
    list_image(&mut cluster, "b", &["r.example/web:1"]);
    let mut all = ["a", "b"].map(|node| wanted(node, "r.example/web:1"));
    for (_, pull) in &mut all {
        (pull.kind, pull.facts.digest) = (PullKind::Pin, Some(DIGEST.to_owned()));
    }
    let actions = PullQueue::default().plan(START, &cluster, &all);
    assert_eq!(created(&actions), [&all[1].0]);
    let digest = Some(DIGEST.to_owned());
    assert_eq!(
        actions.ended,
        [(all[0].0.clone(), KubeletOutcome::Unpacked { digest })]
    );
}

#[test]
fn an_image_must_fit_unpacked_above_the_reserve() {
    let metrics = "# HELP darner_runtime_disk_bytes Size\ndarner_runtime_disk_bytes 1000\ndarner_runtime_disk_room_bytes 200\n";
    let disk = RuntimeDisk::of(metrics).unwrap();
    assert!(disk.check(ImageSize::Known(50)).is_ok());
    assert!(disk.check(ImageSize::Known(51)).is_err());
    let (mut cluster, (_, pull)) = (cluster(), wanted("a", "web:2"));
    let assumed = ImageSize::of(&cluster, &pull);
    assert_eq!(assumed, ImageSize::Assumed(ASSUMED_SIZE));
    assert!(disk.check(assumed).is_err());
    assert!(RuntimeDisk { room: 250, ..disk }.check(assumed).is_ok());
    list_image(&mut cluster, "b", &["docker.io/library/web:2"]);
    assert_eq!(ImageSize::of(&cluster, &pull), ImageSize::Known(5));
    assert_eq!(RuntimeDisk::of("darner_store_bytes 1\n"), None);
}
