"""Measures what the features of docs/how-to/start-faster.md gain, as ratios within one run."""

import io
import json
import os
import tarfile
import time
from datetime import datetime

import starts
from cluster import Cluster, Node, push, wait_for
from starts import REGISTRIES, apply, pod, team

# As an image of Python with some packages: 180 MB, which compress to a third.
LAYERS, FILES_PER_LAYER, FILE_BYTES = 5, 2000, 18_000
# All nodes share this machine's processors. The pause lets the second node finish what it would have done in parallel.
MIN_READY_SECONDS = 10


def layer(number: int) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for index in range(FILES_PER_LAYER):
            entry = tarfile.TarInfo(f"{number}/{index // 100}/{index}")
            entry.size = FILE_BYTES
            tar.addfile(entry, io.BytesIO(os.urandom(FILE_BYTES // 3) * 3))
    return archive.getvalue()


def pods_by_node(cluster: Cluster) -> dict[str, dict]:
    found = json.loads(cluster.api.get("/api/v1/namespaces/team/pods?labelSelector=!darner/unpack"))["items"]
    return {it["spec"].get("nodeName"): it for it in found}


def started_at(cluster: Cluster, node: Node) -> float:
    """When the container of the node's pod started. Kubernetes itself keeps only whole seconds."""
    container = pods_by_node(cluster)[node.name]["status"]["containerStatuses"][0]["containerID"].split("//")[1]
    output = node.crictl("inspect", "--output=go-template", "--template={{.status.startedAt}}", container)
    return datetime.fromisoformat(output.split()[-1]).timestamp()


def forget(cluster: Cluster, image: str) -> None:
    """Removes all pods of the namespace, and the image from the runtimes."""
    team("delete", "daemonsets,pods", "--all")
    for node in cluster.nodes:
        containers = ("ps", "--all", "--label=io.kubernetes.pod.namespace=team", "--output=json")
        wait_for("no containers", 180, lambda node=node, command=containers: '"id"' not in node.crictl(*command))
        node.crictl("--timeout=120s", "rmi", image, check=False)
        assert image not in starts.image_ids(node)


def time_to_start(cluster: Cluster, node: Node, image: str) -> float:
    apply(pod("timed", [image], nodeName=node.name))
    created = time.time()
    starts.wait_until_ready("timed")
    seconds = started_at(cluster, node) - created
    forget(cluster, image)
    return seconds


def time_without_pod(cluster: Cluster, image: str, annotation: str | None) -> list[float]:
    """How long each node lacks its pod in a rolling update of a DaemonSet, in the order of the update."""
    apply(starts.workload("DaemonSet", "timed", annotation=annotation, minReadySeconds=MIN_READY_SECONDS))
    team("rollout", "status", "daemonset/timed", "--timeout=120s")
    # Darner skips a node that lists the image, and a kubelet lists a removed one for up to 40 s.
    wait_for("nodes without the image", 60, lambda: not annotation or image not in team("get", "nodes", "-o", "json"))
    old, deleted = pods_by_node(cluster), {}
    team("set", "image", "daemonset/timed", f"app={image}")
    changed, helpers = time.time(), []

    def all_deleted() -> bool:
        present = {it["metadata"]["uid"] for it in pods_by_node(cluster).values()}
        for node in cluster.nodes:
            if old[node.name]["metadata"]["uid"] not in present:
                deleted.setdefault(node, time.time())
        if not helpers and json.loads(cluster.api.get("/api/v1/pods?labelSelector=darner/unpack"))["items"]:
            helpers.append(time.time() - changed)
        return len(deleted) == len(cluster.nodes)

    wait_for("the end of the old pods", 600, all_deleted)
    team("rollout", "status", "daemonset/timed", "--timeout=600s")
    seconds = [started_at(cluster, node) - at for node, at in deleted.items()]
    for began in helpers:
        print(f"{image}: unpacking ahead began {began:.1f} s after the change", flush=True)
    forget(cluster, image)
    return seconds


def report(what: str, seconds: float, baseline: float) -> None:
    print(f"{what}: {seconds / baseline:.2f} ({seconds:.1f} s over {baseline:.1f} s)", flush=True)


def main(cluster: Cluster) -> None:
    node = cluster.nodes[1]
    images = {kind: f"{registry}/team/large:1" for kind, registry in REGISTRIES.items()}
    for image in images.values():
        push(image, [cluster.pause, *map(layer, range(LAYERS))], {"Entrypoint": ["/pause"], "User": "65535:65535"})
    starts.create_team()
    node.pull(starts.PAUSE)
    cold = {kind: time_to_start(cluster, node, image) for kind, image in images.items()}
    starts.install(cluster)
    for kind, image in images.items():
        starts.preheat(image, f"--to=kubernetes.io/hostname={node.name}", "--namespace=team", "--pull-secret=login")
        report(f"{kind}: start after a preheat, over a cold pull", time_to_start(cluster, node, image), cold[kind])
        # In this order, the update without the annotation has the warmer mirrors.
        followed, plain = (time_without_pod(cluster, image, annotation) for annotation in ("true", None))
        for which, seconds, baseline in zip(("first", "second"), followed, plain, strict=True):
            report(f"{kind}: {which} node without its pod, with the annotation over without", seconds, baseline)
    for name, flags in (("untainted", []), ("tainted", [f"--register-with-taints={starts.TAINT}:NoSchedule"])):
        new, copies = starts.join_for_a_pod(cluster, name, *flags)
        for kind, count in copies.items():
            print(f"{kind}: copies from the registry for a new {name} node: {count:.3f}", flush=True)
        cluster.remove_node(new)
    starts.broken_mirror(cluster)
    print("a node with a broken mirror takes pods: yes")
