"""Nodes whose disks are as full as the kubelet usually keeps them. The scene uses the release of starts.py."""

from concurrent.futures import ThreadPoolExecutor

from cluster import PASSWORD, PRIVATE, USER, Cluster, Node, run, wait_for
from release import metric
from starts import TIMEOUT, darner, install

# Longer than a window. With its unpacked files it takes 4 % of a node's disk.
MEGABYTES = 38


def fill(node: Node) -> bool:
    """Takes the space that the store has given up. Returns whether the store is empty."""
    is_empty = metric(node, "darner_store_bytes") == 0
    free, total = node.space()
    if free / total > 0.196:
        node.fill(19.5)
    return is_empty


def pull(node: Node, image: str) -> None:
    node.crictl("pull", f"--creds={USER}:{PASSWORD}", image)


def together(nodes: list[Node], image: str) -> None:
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda node: pull(node, image), nodes))


def in_turn(nodes: list[Node], image: str) -> None:
    for node in nodes:
        pull(node, image)


def full_disks(cluster: Cluster) -> None:
    """With disks between 80 and 85 % full, a private image leaves its registry once, and no pod is evicted."""
    install(cluster)
    nodes = cluster.nodes
    for roll_out in (together, in_turn):
        image = f"{PRIVATE}/team/{roll_out.__name__}:1"
        layer = cluster.push(image, MEGABYTES)
        for node in nodes:
            wait_for("an empty store", TIMEOUT, lambda node=node: fill(node))
        wait_for("full disks", TIMEOUT, lambda: "still shares" in " ".join(darner("status", check=False).split()))
        roll_out(nodes, image)
        copies = cluster.sent(layer) / MEGABYTES / 1e6
        assert 0.99 < copies < 1.1, f"{image}: {copies:.2f} copies"
        for node in nodes:
            free, total = node.space()
            assert 0.15 < free / total < 0.2, f"{node.name}: {free / total:.1%} free"
            (node.data / "filler").unlink()
    events = run("kubectl", "get", "events", "--all-namespaces", "--field-selector=reason=Evicted")
    assert "Evicted" not in events, events


SCENES = [full_disks]
