"""What an operator reads in a trial: the waits of pods, a new node's first pulls, `helm test` and a pending mirror."""

import json
import os
import re
import shutil
import time

import image
from cluster import PLACE, Cluster, Node, push, run, wait_for
from endless_pulls import Pulls
from release import HELM_3, HELM_4, IMAGE, OLD_TAG, VERSION_0_6, helm, kubectl, released_chart, run_and_roll_out, served
from starts import (
    TIMEOUT,
    apply,
    create_team,
    darner,
    events,
    pod,
    team,
    uninstall,
    wait_until_healthy,
    wait_until_ready,
)

VALUES = [
    "--set=seed.replicas=2,seed.persistence.temporary=true,manager.persistence.enabled=false",
    # The scene turns it on later, and compares.
    "--set=fastUnpack.enabled=false",
]
KEEP = "--reset-then-reuse-values"


def ask(*command: str) -> dict | list:
    return json.loads(darner(*command, "--output=json"))


def push_many_files(cluster: Cluster, name: str) -> None:
    """Pushes an image that takes longer to unpack than to download."""
    files = PLACE / "files"
    shutil.rmtree(files, ignore_errors=True)
    files.mkdir()
    for number in range(6000):
        (files / str(number)).write_bytes(os.urandom(500))
    push(name, [cluster.pause, image.layer(files, {})], {"Entrypoint": ["/pause"], "User": "65535:65535"})


def kubelet_times(name: str) -> list[int]:
    """The runtime's time and the whole time of the pod's pull, in ms."""
    (event,) = wait_for("the event", TIMEOUT, lambda: events(f"involvedObject.name={name},reason=Pulled"))
    units = {"ms": 1, "s": 1000, "m": 60_000}
    times = re.search(r'" in (\S+) \((\S+) including', event["message"]).groups()
    return [round(sum(float(n) * units[unit] for n, unit in re.findall(r"([\d.]+)(ms|s|m)", it))) for it in times]


def pull_of(name: str) -> dict:
    def find() -> dict | None:
        return next((it for it in ask("pulls") if it.get("pod_wait", {}).get("pod") == name), None)

    return wait_for(f"the wait of {name}", TIMEOUT, find)


def compare_with_kubelets(cluster: Cluster, kind: str) -> None:
    """Each node pulls two images at once, so one waits in the kubelet's queue."""
    images = [f"docker.io/waits/{kind}:{tag}" for tag in "ab"]
    for name in images:
        push_many_files(cluster, name)
    pods = {f"{kind}-{name[-1]}-{node.name}": (name, node) for name in images for node in cluster.nodes}
    apply(*(pod(name, [reference], nodeName=node.name) for name, (reference, node) in pods.items()))
    wait_until_ready(*pods)
    for name, (reference, node) in pods.items():
        (pull_ms, ready_ms), pull = kubelet_times(name), pull_of(name)
        wait = pull["pod_wait"]
        parts = [wait["queued_ms"], wait["download_ms"], wait["after_download_ms"]]
        print(f"    {name}: the kubelet {ready_ms} ms, Darner {parts}, the record {pull['duration_ms']} ms")
        assert (pull["name"], pull["node"], wait["namespace"]) == (reference, node.name, "team"), pull
        assert wait["ready_ms"] == sum(parts) == ready_ms and wait["queued_ms"] >= ready_ms - pull_ms, wait
        assert 0 < wait["download_ms"] <= pull["duration_ms"], pull
        assert bool(pull.get("fast_unpack", {}).get("layers")) == (kind == "fast"), pull
    rollout = darner("rollout", images[0], "--nodes", "--wait", "--timeout=60s")
    assert "is on 2 of 2 nodes" in rollout and "pods waited" in rollout and f"team/{kind}-a-node1" in rollout, rollout
    assert "READY IN" in pulls_in_terminal()
    team("delete", "pods", *pods)


def pulls_in_terminal() -> str:
    ours, theirs = os.openpty()
    with open(ours, "rb"), open(theirs, "rb") as terminal:
        return kubectl("exec", "-it", "deployment/darner-manager", "--", "/darner", "pulls", stdin=terminal)


def forge_events() -> None:
    """Neither a second event for a pull, nor one for a pull that never was, changes any time."""
    (real,) = events("involvedObject.name=plain-a-node1,reason=Pulled")
    # No record can refute a pull from before the mirror was ready, so the invented one must not reach back that far.
    for number, (name, took) in enumerate([("docker.io/waits/plain:a", "30s"), ("docker.io/waits/never:a", "1s")]):
        message = f'Successfully pulled image "{name}" in {took} (1h0m0s including waiting). Image size: 1 bytes.'
        apply(real | {"metadata": {"name": f"forged-{number}", "namespace": "team"}, "message": message})


def check_helm_test(cluster: Cluster, program: os.PathLike) -> None:
    before, started = list(map(served, cluster.nodes)), time.monotonic()
    run(program, "test", "darner", "--namespace=darner", "--timeout=180s")
    print(f"    helm test on {len(cluster.nodes)} nodes: {time.monotonic() - started:.0f} s")
    assert all(served(node) > old for node, old in zip(cluster.nodes, before, strict=True))
    assert "darner-test" not in kubectl("get", "daemonsets,roles,serviceaccounts")


def add_node_with_first_pod(cluster: Cluster) -> Node:
    cluster.push("docker.io/waits/early:1")
    node = cluster.add_node()
    wait_for("the node", TIMEOUT, lambda: node.name in run("kubectl", "get", "nodes"))
    apply(pod("early", ["docker.io/waits/early:1"], nodeName=node.name))
    assert pull_of("early")["pod_wait"]["ready_ms"] == kubelet_times("early")[1]
    bypassed = darner("pulls", "bypassed")
    assert "1 pull bypassed" in bypassed and "docker.io" in bypassed and "startupTaint" in bypassed, bypassed
    kubectl("rollout", "status", "daemonset/darner-mirror", f"--timeout={TIMEOUT}s")
    return node


def check_pending_mirror() -> None:
    helm("upgrade", KEEP, "--set=mirror.resources.requests.cpu=1000", wait=False)
    wait_for("the pending mirror", TIMEOUT, lambda: "Insufficient cpu" in darner("status", check=False))
    status = darner("status", check=False)
    assert "degraded: the mirror's pod is Pending" in status and "mirror.resources" in status, status
    assert " 3/4 " in status and "nodes rm" not in status, status


def pod_waits(cluster: Cluster) -> None:
    """Darner's times are the kubelets'. A new node's first pull is listed, and `helm test` follows the nodes."""
    uninstall()
    create_team()
    helm("install", "--create-namespace", *VALUES)
    compare_with_kubelets(cluster, "plain")
    forge_events()
    node = add_node_with_first_pod(cluster)
    check_helm_test(cluster, HELM_3)
    cluster.remove_node(node)
    check_helm_test(cluster, HELM_4)
    helm("upgrade", KEEP, "--set=fastUnpack.enabled=true,fastUnpack.minCores=0")
    compare_with_kubelets(cluster, "fast")
    waits = ask("savings")["pod_waits"]
    remedies = {it["name"].split("/")[-1]: it["remedy"] for it in waits["items"]}
    assert remedies["early"] == "startup_taint" and "never" not in remedies, waits
    assert remedies["fast"] in ("pre_pull", "parallel_pulls"), waits
    assert waits["total"]["longest_ms"] < TIMEOUT * 2000, waits
    address = kubectl("get", "service", "darner-manager", "--output=jsonpath={.spec.clusterIP}")
    metrics = cluster.nodes[0].run("curl", "--silent", f"http://{address}:7432/metrics")
    assert f'darner_manager_pod_wait_seconds_bucket{{le="+Inf"}} {waits["total"]["pulls"]}\n' in metrics, metrics
    check_pending_mirror()
    uninstall()


def both_helms_upgrade(cluster: Cluster) -> None:
    """Helm 3 and 4 upgrade version 0.6.0 while nodes pull, and keep its values. A rollback keeps the database."""
    uninstall()
    old = released_chart(VERSION_0_6)
    values = ["--set=seed.replicas=1,mirror.capacity=3GiB"]
    for program in (HELM_3, HELM_4):
        helm("install", "--create-namespace", f"--set=image.tag={OLD_TAG}", *values, chart=old, program=program)
        # A manager that lacks the permission for events works as before.
        denied = ["--set=pullEvents.enabled=false,manager.settings.kubernetes.pull_events=true"] * (program == HELM_4)
        with Pulls("helm upgrade", cluster.nodes):
            helm("upgrade", KEEP, "--set=image.tag=", *denied, values=[], program=program)
        assert f"{IMAGE}:{OLD_TAG}" not in kubectl("get", "daemonsets,deployments,statefulsets", "--output=json")
        assert 'capacity = "3GiB"' in kubectl(
            "get", "configmap", "darner-settings", "--output=jsonpath={.data.mirror\\.toml}"
        )
        check_helm_test(cluster, program)
        assert "TOOK" in darner("pulls")
        wait_until_healthy()
        assert ("permission to watch events" in kubectl("logs", "deployment/darner-manager")) == bool(denied)
        account = f"before-rollback-{time.monotonic_ns()}"
        darner("user", "create", account, input="a password for this scene\n")
        with Pulls("helm rollback", cluster.nodes):
            run_and_roll_out(program, "rollback", "darner", "--namespace=darner")
        # Commands in the pod of version 0.6.0 need a login.
        helm("upgrade", KEEP, "--set=image.tag=", values=[], program=program)
        assert account in darner("user", "list")
        uninstall()


SCENES = [pod_waits, both_helms_upgrade]
