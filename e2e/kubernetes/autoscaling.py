"""Measures the seconds from a new node's Ready until a waiting pod is ready, for docs/how-to/autoscaling.md.

Two nodes hold the image. The registries reach each new node at 200 Mbit/s. ROUNDS is the number of rounds.
"""

import io
import json
import os
import statistics
import tarfile
import time
from dataclasses import dataclass

from cluster import COMPANY, REGISTRIES, Cluster, Node, push, run
from release import IMAGE, TAG, helm
from starts import PAUSE, PRIVATE, TAINT, apply, create_team, pod, team, wait_until_ready

ROUNDS = int(os.environ.get("ROUNDS", "3"))
# 450 MB, which compress to a third.
LAYERS, FILES_PER_LAYER, BLOCKS_PER_FILE, BLOCK_BYTES = 5, 500, 10, 6000
PUBLIC_IMAGE, PRIVATE_IMAGE = "docker.io/team/large:1", f"{PRIVATE}/team/large:1"
WITH_MIRROR, TAINTED = "--node-labels=mirror=yes", f"--register-with-taints={TAINT}:NoSchedule"
# The node's script replaces the command `kubelet`.
PRELOAD = f"""kubelet() {{
    for image in {IMAGE}:{TAG} {PAUSE}; do until crictl -r unix:///run/containerd/containerd.sock pull $image; do :; done; done
    command kubelet "$@"
}}\n"""


@dataclass(frozen=True)
class Variant:
    name: str
    flags: tuple[str, ...]
    image: str = PUBLIC_IMAGE
    script: str = ""


VARIANTS = [
    Variant("without Darner", ()),
    Variant("without the taint", (WITH_MIRROR,)),
    Variant("with the taint", (WITH_MIRROR, TAINTED)),
    Variant("with the taint, private image", (WITH_MIRROR, TAINTED), PRIVATE_IMAGE),
    Variant("with the taint, and Darner's image on the node", (WITH_MIRROR, TAINTED), script=PRELOAD),
]


def layer(number: int) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for index in range(FILES_PER_LAYER):
            entry = tarfile.TarInfo(f"{number}/{index // 100}/{index}")
            entry.size = 3 * BLOCK_BYTES * BLOCKS_PER_FILE
            tar.addfile(entry, io.BytesIO(b"".join(os.urandom(BLOCK_BYTES) * 3 for _ in range(BLOCKS_PER_FILE))))
    return archive.getvalue()


def limit_registries(node: Node) -> None:
    device = ("dev", node.name)
    run("tc", "qdisc", "add", *device, "root", "handle", "1:", "htb")
    run("tc", "class", "add", *device, "parent", "1:", "classid", "1:1", "htb", "rate", "200mbit", "burst", "128k")
    for address in {REGISTRIES, *COMPANY.values()}:
        run("tc", "filter", "add", *device, "parent", "1:", "u32", "match", "ip", "src", address, "flowid", "1:1")


def is_ready(item: dict) -> bool:
    conditions = item.get("status", {}).get("conditions", [])
    return any((it["type"], it["status"]) == ("Ready", "True") for it in conditions)


def measure(cluster: Cluster, variant: Variant, name: str) -> tuple[float, float]:
    """Returns the seconds until the pod is ready, and those until the node's mirror responds."""
    apply(pod(name, [variant.image], nodeSelector={"for": name}))
    node = cluster.add_node(f"--node-labels=for={name}", *variant.flags, script=variant.script)
    limit_registries(node)
    paths = {"node": f"/api/v1/nodes/{node.name}", "pod": f"/api/v1/namespaces/team/pods/{name}"}
    seen, end = {}, time.monotonic() + 180
    while "pod" not in seen:
        assert time.monotonic() < end, f"{variant.name}: no ready pod"
        for what, path in paths.items():
            if what not in seen and is_ready(json.loads(cluster.api.get(path) or "{}")):
                seen[what] = time.monotonic()
        if "mirror" not in seen and node.listens(7430):
            seen["mirror"] = time.monotonic()
        time.sleep(0.1)
    cluster.remove_node(node)
    run("umount", "--lazy", node.data)
    # The kernel frees the node's files meanwhile.
    time.sleep(3)
    return seen["pod"] - seen["node"], seen.get("mirror", float("nan")) - seen["node"]


def main(cluster: Cluster) -> None:
    create_team()
    run("kubectl", "label", "nodes", "--all", "mirror=yes")
    values = "startupTaint.enabled=true,controller.replicas=1"
    helm("install", "--create-namespace", f"--set={values}", "--set-string=mirror.nodeSelector.mirror=yes")
    for image in (PUBLIC_IMAGE, PRIVATE_IMAGE):
        push(image, [cluster.pause, *map(layer, range(LAYERS))], {"Entrypoint": ["/pause"], "User": "65535:65535"})
    holders = [pod(node.name, [PUBLIC_IMAGE, PRIVATE_IMAGE], nodeName=node.name) for node in cluster.nodes]
    apply(*holders)
    wait_until_ready(*(node.name for node in cluster.nodes))
    os.sync()
    results = {variant: [] for variant in VARIANTS}
    for number in range(ROUNDS):
        for index, variant in enumerate(VARIANTS):
            results[variant].append(measure(cluster, variant, f"first-{number}-{index}"))
            print(f"{variant.name}: pod and mirror after", *(f"{it:.1f}" for it in results[variant][-1]), flush=True)
    team("delete", "pods", "--all")
    baseline = statistics.median(it[0] for it in results[VARIANTS[0]])
    print("| | pod ready, seconds | over the time without Darner | mirror listens, seconds |\n|---|--:|--:|--:|")
    for variant, rounds in results.items():
        seconds, mirror = (statistics.median(it[figure] for it in rounds) for figure in (0, 1))
        print(f"| {variant.name} | {seconds:.1f} | {seconds / baseline:.2f} | {mirror:.1f} |")
