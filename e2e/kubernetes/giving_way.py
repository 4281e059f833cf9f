"""The scenes in which unpacking must stay out of the workloads' way. They use the release of starts.py."""

import json
import re
import signal
import time

from cluster import PASSWORD, PRIVATE, USER, Cluster, run, wait_for
from release import helm, kubectl, rolled_out
from starts import (
    PAUSE,
    PINNED,
    REGISTRIES,
    TAINT,
    TIMEOUT,
    VALUES_FILE,
    apply,
    darner,
    event,
    events,
    image_ids,
    install,
    node_states,
    pod,
    preheat,
    team,
    workload,
)
from webhook import rewriting

HELD = {"updateStrategy": {"type": "OnDelete"}}


def unpack_pods(namespace: str) -> list[dict]:
    found = run("kubectl", "get", "pods", f"--namespace={namespace}", "--selector=darner/unpack", "--output=json")
    return json.loads(found)["items"]


def wait_for_no_pulls(namespace: str) -> None:
    wait_for(f"no pods of pulls in {namespace}", 60, lambda: not unpack_pods(namespace))


def roll_out(cluster: Cluster, namespace: str, name: str, registry: str, **spec) -> str:
    """Starts a DaemonSet, and gives it a new image. Returns the image."""
    image, there = f"{registry}/team/{name}:2", ("kubectl", f"--namespace={namespace}")
    apply(workload("DaemonSet", name, namespace, **spec))
    pods = (*there, "get", "pods", f"--selector=app={name}")
    wait_for(f"the pods of {name}", TIMEOUT, lambda: run(*pods).count("Running") == len(cluster.nodes))
    run(*there, "set", "image", f"daemonset/{name}", f"app={image}")
    return image


def no_room(cluster: Cluster) -> None:
    """A node unpacks no image that would take its disk near the kubelet's thresholds."""
    install(cluster)
    node = cluster.nodes[0]
    images = [f"{registry}/team/large:1" for registry in REGISTRIES.values()]
    for image in images:
        cluster.push(image, 60)
    node.fill(25)
    to = f"--to=kubernetes.io/hostname={node.name}"
    refused = " ".join(preheat(*images, to, "--namespace=team", "--pull-secret=login", check=False).split())
    (node.data / "filler").unlink()
    assert "the image takes about" in refused and "an image of unknown size" in refused, refused
    assert not set(images) & image_ids(node).keys()


def quotas_and_budgets(cluster: Cluster) -> None:
    """Darner creates no pod where a quota is tight or a budget would select it. Public images are unpacked all the same."""
    install(cluster)
    budget = {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "spec": {"maxUnavailable": 1, "selector": {}}}
    quota = {"apiVersion": "v1", "kind": "ResourceQuota", "spec": {"hard": {"pods": "2"}, "scopes": ["Terminating"]}}
    login = [f"--docker-server={PRIVATE}", f"--docker-username={USER}", f"--docker-password={PASSWORD}"]
    for namespace, limit in (("budget", budget), ("quota", quota)):
        run("kubectl", "create", "namespace", namespace)
        run("kubectl", f"--namespace={namespace}", "create", "secret", "docker-registry", "login", *login)
        apply(limit | {"metadata": {"name": "all", "namespace": namespace}})
        for kind, registry in REGISTRIES.items():
            cluster.push(f"{registry}/team/{namespace}-{kind}:2")
            roll_out(cluster, namespace, f"{namespace}-{kind}", registry, **HELD)
        event(f"{namespace}-public", "UnpackedAhead")
        assert f"{namespace}/all" in event(f"{namespace}-private", "UnpackFailed")
        about = {it["involvedObject"]["name"] for it in events(f"involvedObject.namespace={namespace}")}
        assert not any(name.startswith("darner-unpack-") for name in about), about
        run("kubectl", "delete", "namespace", namespace, "--wait=false")


def pin_of_a_private_image(cluster: Cluster) -> None:
    """The mirrors' DaemonSet owns a pin's pod in Darner's namespace, so that Karpenter ignores the pod."""
    install(cluster)
    wait_for_no_pulls("darner")
    darner("pin", "create", "owned", f"{PRIVATE}/team/pinned:1", "--unpack", "--to=nodes")
    seen: list[dict] = []
    wait_for("the pin's pod", TIMEOUT, lambda: seen.extend(unpack_pods("darner")) or seen)
    darner("pin", "remove", "owned")
    assert [owner["kind"] for owner in seen[0]["metadata"]["ownerReferences"]] == ["Role", "DaemonSet"], seen


def slow_registry(cluster: Cluster) -> None:
    """While a rollout's first pod waits for the registry, no other node pulls."""
    install(cluster)
    wait_for_no_pulls("darner")
    cluster.push(f"{PRIVATE}/team/rolling:2")
    cluster.private.send_signal(signal.SIGSTOP)
    try:
        roll_out(cluster, "team", "rolling", PRIVATE)
        time.sleep(10)
        assert not unpack_pods("team") and not unpack_pods("darner")
    finally:
        cluster.private.send_signal(signal.SIGCONT)
    team("rollout", "status", "daemonset/rolling", f"--timeout={TIMEOUT}s")
    team("delete", "daemonset/rolling")


def rewritten_images(cluster: Cluster) -> None:
    """A workload whose pods a webhook gives other images is in no rollout."""
    install(cluster)
    old, new = "registry.k8s.io/", "ghcr.io/"
    cluster.push(PAUSE.replace(old, new))
    named = f"{old}team/rewritten:1"
    for image in (named, named.replace(old, new)):
        cluster.push(image)
    with rewriting("team", old, new):
        probe = ("create", "--dry-run=server", "--filename=-", "--output=json")
        wait_for("the webhook", TIMEOUT, lambda: new in team(*probe, input=json.dumps(pod("probe", [PAUSE]))))
        daemon_set = workload("DaemonSet", "rewritten")
        daemon_set["spec"]["template"]["spec"]["containers"][0]["image"] = named
        apply(daemon_set)
        team("rollout", "status", "daemonset/rewritten", f"--timeout={TIMEOUT}s")
        # A real rollout that began later shows that Darner has looked at the first workload.
        cluster.push("docker.io/team/later:2")
        roll_out(cluster, "team", "later", "docker.io", **HELD)
        event("later", "UnpackedAhead")
    assert not events("involvedObject.name=rewritten,reason=UnpackedAhead")
    assert not any(named in image_ids(node) for node in cluster.nodes)
    team("delete", "daemonsets", "rewritten", "later")


def image_volume(cluster: Cluster) -> None:
    """The image of a volume that a template gains is unpacked ahead, with the workload's pull secret."""
    install(cluster)
    image = f"{PRIVATE}/team/weights:1"
    cluster.push(image)
    apply(workload("DaemonSet", "volume", **HELD))
    pods = ("get", "pods", "--selector=app=volume")
    wait_for("the pods", TIMEOUT, lambda: team(*pods).count("Running") == len(cluster.nodes))
    volumes = [{"name": "weights", "image": {"reference": image}}]
    team("patch", "daemonset/volume", "--patch", json.dumps({"spec": {"template": {"spec": {"volumes": volumes}}}}))
    wait_for("the image on all nodes", TIMEOUT, lambda: all(image in image_ids(node) for node in cluster.nodes))
    team("delete", "daemonset/volume")


def silent_watch(cluster: Cluster) -> None:
    """The startup taint is removed in time although the controllers' connections to the API server have gone silent."""
    install(cluster)
    controllers = ("get", "pods", "--selector=app.kubernetes.io/component=controller")
    addresses = kubectl(*controllers, "--output=jsonpath={.items[*].status.podIP}").split()
    peers = re.findall(
        r"([\d.]+)\]?:(\d+) *$", run("ss", "-Htn", "state", "established", "( sport = :6443 )"), re.MULTILINE
    )
    rules = [
        f"to {address} ipproto tcp sport 6443 dport {port} blackhole" for address, port in peers if address in addresses
    ]
    assert len(rules) >= len(addresses), peers
    for rule in rules:
        run("ip", "rule", "add", *rule.split())
    node = cluster.nodes[0].name
    run("kubectl", "taint", "node", node, f"{TAINT}:NoSchedule")
    wait_for(
        "the taint to go", 60, lambda: TAINT not in run("kubectl", "get", "node", node, "--output=jsonpath={.spec}")
    )
    for rule in rules:
        run("ip", "rule", "del", *rule.split())


def turned_off(cluster: Cluster) -> None:
    """A pod that Darner has left goes when rollouts are turned off. Jobs go on after one of their namespaces is deleted."""
    install(cluster)
    for namespace in ("left", "preview"):
        run("kubectl", "create", "namespace", namespace)
    roll_out(cluster, "left", "missing", PRIVATE, **HELD)
    wait_for("a pull", TIMEOUT, lambda: unpack_pods("left"))
    # Darner loses the right to delete the pod, as it does in the upgrade.
    run("kubectl", "delete", "clusterrolebinding", "darner-darner-rollouts")
    time.sleep(5)
    assert unpack_pods("left")
    changes = ("--set=rollouts.enabled=false", "--set=unpack.namespaces={team,preview}")
    helm("upgrade", f"--values={VALUES_FILE}", *changes, seconds=TIMEOUT)
    wait_for_no_pulls("left")
    run("kubectl", "delete", "namespace", "preview")
    kubectl("delete", "pods", "--selector=app.kubernetes.io/component=manager")
    rolled_out(TIMEOUT)
    wait_for("all nodes", TIMEOUT, lambda: list(node_states().values()) == ["up"] * (len(cluster.nodes) + 1))
    preheat(PINNED[0], "--to=nodes")
    helm("upgrade", f"--values={VALUES_FILE}", seconds=TIMEOUT)
    run("kubectl", "delete", "namespace", "left", "--wait=false")


SCENES = [
    no_room,
    quotas_and_budgets,
    pin_of_a_private_image,
    slow_registry,
    rewritten_images,
    image_volume,
    silent_watch,
    turned_off,
]
