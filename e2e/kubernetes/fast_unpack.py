"""The scene of docs/how-to/fast-unpack.md, with containerd 1.7 on one node and 2.1 on the other."""

import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from cluster import PRIVATE, Cluster, Node, run, wait_for
from platforms import container_root
from release import helm, kubectl
from starts import TIMEOUT, apply, create_team, pod, team, uninstall

VALUES = [
    # The unoptimised mirror and the control plane share the CPUs with it.
    "--set=fastUnpack.minCores=0,withoutServers.enabled=true",
    "--set=fastUnpack.resources.requests.cpu=500m",
    # Keeps pulls running for long enough to interrupt them.
    "--set=mirror.settings.limits\\.upstream=4MiB/s",
]


def ctr(node: Node, *command: str) -> str:
    return node.run("ctr", "--namespace=k8s.io", *command)


def record(node: Node, image: str) -> dict:
    token = (node.data / "darner/records.token").read_text().strip()
    pulls = node.run("curl", "--silent", "--oauth2-bearer", token, "http://127.0.0.1:7420/darner/pulls")
    items = [it for it in json.loads(pulls)["items"] if f"{it['repository']}:{it['tag']}" == image]
    return next(it["fast_unpack"] for it in items if "fast_unpack" in it)


def wait_for_ingests(node: Node, count: int) -> None:
    wait_for("unpacking", TIMEOUT, lambda: ctr(node, "content", "active").count("layer-sha256") >= count)


def start_pod(name: str, node: Node, image: str, policy: str = "IfNotPresent") -> None:
    document = pod(name, [image], nodeName=node.name)
    document["metadata"]["labels"] = {"scene": "fast-unpack"}
    document["spec"]["containers"][0]["imagePullPolicy"] = policy
    apply(document)
    team("wait", "--for=condition=Ready", f"pod/{name}", f"--timeout={TIMEOUT}s")


def small_pull_passes(cluster: Cluster, old: Node, new: Node) -> None:
    images = [f"docker.io/fast/large:{number}" for number in range(6)]
    for image in images:
        cluster.push(image, 20)
    # In containerd 2, any three slow downloads block the node. So there the two ordinary pulls are of images on a peer.
    for node, large, slow in ((old, images[:4], 4), (new, images[4:] + images[:2], 2)):
        small = f"docker.io/fast/small:{node.name}"
        cluster.push(small)
        with ThreadPoolExecutor(4) as threads:
            pulls = [threads.submit(node.pull, image) for image in large[:2]]
            wait_for_ingests(node, 2)
            pulls += [threads.submit(node.pull, image) for image in large[2:]]
            node.pull(small)
            assert not any(pull.done() for pull in pulls[:slow]), f"{node.name}: the small pull has waited"
            for pull in pulls:
                pull.result()
        assert [record(node, image)["layers"] for image in large] == ([1, 1, 1, 1] if node is old else [1, 1, 0, 0])


def killed_in_a_pull(cluster: Cluster, node: Node) -> None:
    image = "docker.io/fast/killed:1"
    cluster.push(image, 30)
    process = container_root(node, "fast-unpack").split("/")[2]
    with ThreadPoolExecutor() as threads:
        pull = threads.submit(node.pull, image)
        wait_for_ingests(node, 1)
        node.run("kill", "-KILL", process)
        pull.result()
    assert "has failed" in record(node, image)["reason"]
    wait_for("the removal of staged files", TIMEOUT, lambda: "darner" not in ctr(node, "snapshots", "ls"))


def frozen_in_a_pull(cluster: Cluster, node: Node) -> None:
    """The frozen process has locked the layer, so the pull ends only after the liveness probe has failed."""
    image = "docker.io/fast/frozen:1"
    cluster.push(image, 30)
    process = container_root(node, "fast-unpack").split("/")[2]
    with ThreadPoolExecutor() as threads:
        pull = threads.submit(node.pull, image)
        wait_for_ingests(node, 1)
        node.run("kill", "-STOP", process)
        began = time.monotonic()
        try:
            wait_for("the end of the frozen process", 30, lambda: process not in node.run("ls", "/proc").split())
        finally:
            node.run("kill", "-CONT", process, check=False)
        print(f"        the kubelet has ended the frozen process after {time.monotonic() - began:.0f} s", flush=True)
        pull.result()
    assert "does not respond" in record(node, image)["reason"]
    assert "fast-unpack failed liveness probe" in kubectl("get", "events")
    wait_for("the removal of staged files", TIMEOUT, lambda: "darner" not in ctr(node, "snapshots", "ls"))


def garbage_collected(node: Node, image: str) -> None:
    """The kubelet counts and removes images with these two calls."""

    def used() -> int:
        status = json.loads(node.crictl("imagefsinfo", stderr=subprocess.DEVNULL))["status"]
        return int(status["imageFilesystems"][0]["usedBytes"]["value"])

    before, (free, _) = used(), node.space()
    node.crictl("rmi", image)
    wait_for("the space of the layer and its snapshot", TIMEOUT, lambda: node.space()[0] > free + 37e6)
    wait_for("a lower usage", TIMEOUT, lambda: used() < before - 18e6)


def fast_unpack(cluster: Cluster) -> None:
    """Pods start from layers that Darner has unpacked, and then need nothing of Darner."""
    uninstall()
    create_team()
    helm("install", "--create-namespace", *VALUES)
    images = {"public": "docker.io/fast/app:1", "private": f"{PRIVATE}/fast/app:1"}
    for kind, image in images.items():
        cluster.push(image, 3)
        for node in cluster.nodes:
            start_pod(f"fast-{kind}-{node.name}", node, image)
            assert (record(node, image)["layers"], record(node, image)["reason"]) == (1, ""), record(node, image)
            ctr(node, "images", "export", "/dev/null", image)
    logs = kubectl("logs", "--selector=app.kubernetes.io/component=mirror", "--container=fast-unpack", "--tail=-1")
    assert "unpacked 1 of" in logs and "through gRPC" not in logs, logs
    old, new = cluster.nodes[:2]
    root = container_root(new, "fast-unpack")
    assert "eth0" not in new.run("cat", root.replace("/root", "/net/dev"))
    assert "token" not in new.run("ls", f"{root}/var/run/secrets/kubernetes.io/serviceaccount")
    small_pull_passes(cluster, old, new)
    killed_in_a_pull(cluster, old)
    garbage_collected(new, "docker.io/fast/large:4")
    frozen_in_a_pull(cluster, new)
    uninstall()
    for node in cluster.nodes:
        start_pod(f"fast-later-{node.name}", node, images["public"], policy="Never")
        assert "darner" not in ctr(node, "leases", "ls")
    for item in json.loads(team("get", "pods", "--selector=scene=fast-unpack", "--output=json"))["items"]:
        (status,) = item["status"]["containerStatuses"]
        assert status["ready"] and not status["restartCount"], status
    team("delete", "pods", "--selector=scene=fast-unpack")
    for node in cluster.nodes:
        node.crictl("rmi", "--prune")
    run("kubectl", "delete", "namespace", "darner")


SCENES = [fast_unpack]
