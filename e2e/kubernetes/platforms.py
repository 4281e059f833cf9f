"""The chart's defaults on replicas of platforms: nodes with their paths, labels and settings of containerd."""

import json
import time
import urllib.request
from dataclasses import dataclass

from cluster import Cluster, Node, run, wait_for
from release import helm, kubectl, served

CERTS = "/etc/containerd/certs.d"
SETTINGS = "/etc/containerd/config.toml"


def config_path(path: str) -> str:
    return f"""sed -i 's|config_path = .*|config_path = "{path}"|' {SETTINGS}\n"""


def moved(file: str, root: str = "/var/lib/containerd") -> str:
    # The node's other directories cannot hold snapshots.
    data = f"mkdir -p {root}; mount --bind /var/lib/volumes {root}"
    flags = f"containerd_flags=(--config {file} --root {root})"
    return f"{data}; mkdir -p $(dirname {file}); mv {SETTINGS} {file}; {flags}\n"


def of_rancher(name: str) -> str:
    agent = f"/var/lib/rancher/{name}/agent"
    directory = f"{agent}/etc/containerd"
    return config_path(f"{directory}/certs.d") + moved(f"{directory}/config.toml", f"{agent}/containerd")


DISCARDS = f"""printf '[plugins."io.containerd.cri.v1.images"]\\ndiscard_unpacked_layers = true\\n' >>{SETTINGS}\n"""
HUB_FILE = f"""mkdir -p {CERTS}/docker.io
echo 'server = "https://registry-1.docker.io"' >{CERTS}/docker.io/hosts.toml\n"""
READ_ONLY = "mount -o remount,bind,ro /etc/containerd\n"


@dataclass
class Replica:
    name: str
    # Runs on the node before containerd starts.
    script: str
    # A part of the mirror's warning, on a platform where pulls bypass it.
    warning: str = ""
    label: str = "replica"


REPLICAS = [
    Replica("EKS", config_path(f"{CERTS}:/etc/docker/certs.d") + DISCARDS),
    Replica("minikube", HUB_FILE + DISCARDS),
    Replica("k3s", of_rancher("k3s")),
    Replica("RKE2", of_rancher("rke2")),
    Replica("k0s", moved("/etc/k0s/containerd.toml", "/var/lib/k0s/containerd")),
    Replica("GKE", config_path("") + DISCARDS, "On GKE", "cloud.google.com/gke-nodepool"),
    Replica(
        "Talos",
        config_path("/etc/cri/conf.d/hosts") + moved("/etc/cri/containerd.toml") + READ_ONLY,
        "not pulled through the mirror",
    ),
]


def runtime_warning(node: Node) -> str | None:
    """The warnings about the runtime and its content. Empty if the mirror has none, and None while it is not ready."""
    try:
        with urllib.request.urlopen(f"http://{node.address}:7430/readyz", timeout=5) as response:
            return " ".join(why for part, why in json.load(response)["degraded"].items() if "runtime" in part + why)
    except OSError:
        return None


def wait_for_sidecar(node: Node) -> None:
    """Waits until the node's mirror is ready, and its sidecar has tried to write the host file."""
    wait_for(f"the mirror of {node.name}", 300, lambda: runtime_warning(node) is not None)
    mirror = ["--selector=app.kubernetes.io/component=mirror", f"--field-selector=spec.nodeName={node.name}"]
    pod = kubectl("get", "pods", *mirror, "--output=name").strip()
    wait_for("the sidecar", 120, lambda: "hosts.toml" in kubectl("logs", pod, "--container=containerd", check=False))


def is_mirrored(cluster: Cluster, node: Node) -> bool:
    image = f"library/new:{time.monotonic_ns()}"
    cluster.push(f"registry-1.docker.io/{image}")
    before = served(node)
    node.pull(f"docker.io/{image}")
    return served(node) - before > 1_000_000


def helm_test() -> str:
    return run("helm", "test", "darner", "--namespace=darner", "--timeout=180s", check=False)


def uninstall() -> None:
    run("helm", "uninstall", "darner", "--namespace=darner", "--wait", "--cascade=foreground")


def check_replica(cluster: Cluster, replica: Replica) -> None:
    node = cluster.add_node(f"--node-labels={replica.label}=true", script=replica.script)
    wait_for_sidecar(node)
    assert is_mirrored(cluster, node) != bool(replica.warning), replica.name
    if replica.warning:
        wait_for(f"the warning on {replica.name}", 60, lambda: replica.warning in (runtime_warning(node) or ""))
    else:
        wait_for(f"no warning on {replica.name}", 60, lambda: runtime_warning(node) == "")
    cluster.remove_node(node)
    print(f"    {replica.name}", flush=True)


def platforms(cluster: Cluster) -> None:
    """With the defaults, a node either pulls through its mirror and gives no warning, or starts its mirror and warns."""
    helm("install", "--create-namespace")
    for replica in REPLICAS:
        check_replica(cluster, replica)
    uninstall()


def unseen_bypass(cluster: Cluster) -> None:
    """Where no settings can be read, a bypass fails `helm test`, and the node's next image gets it reported."""
    helm("install", "--create-namespace", "--set=withoutServers.enabled=true,mirror.containerd.configure=false")
    node = cluster.nodes[0]
    assert "Phase:          Failed" in helm_test()
    assert "has not asked the mirror" in kubectl("logs", f"darner-test-{node.name}", "--container=second")
    kubectl("delete", "pods", "--selector=app.kubernetes.io/component=test")
    assert runtime_warning(node) == ""
    # Pulls of a mirror's first seconds do not count.
    time.sleep(15)
    assert not is_mirrored(cluster, node)
    wait_for("the warning", 240, lambda: "docker.io without asking" in (runtime_warning(node) or ""))
    assert runtime_warning(cluster.nodes[1]) == ""
    uninstall()


def nodes_without_mirrors(cluster: Cluster) -> None:
    """A virtual node gets no mirror, and a full one stops no upgrade."""
    alone = "--set=withoutServers.enabled=true"
    helm("install", "--create-namespace", alone)
    nodes = {"virtual": {"eks.amazonaws.com/compute-type": "fargate"}, "full-1": {}, "full-2": {}}
    for name, labels in nodes.items():
        metadata = {"name": name, "labels": labels | {"kubernetes.io/os": "linux"}}
        node = {"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": {"capacity": {"pods": 0}}}
        kubectl("create", "--filename=-", input=json.dumps(node))

    def count(*selectors: str) -> int:
        return len(kubectl("get", "pods", *selectors, "--output=name").split())

    wait_for("two waiting mirrors", 60, lambda: count("--field-selector=spec.nodeName=") == 2)
    kubectl("wait", "daemonset/darner-mirror", "--for=jsonpath={.status.numberUnavailable}=2")
    helm("upgrade", alone, "--set=mirror.podLabels.round=second", wait=False)
    renewed = ("--selector=round=second", "--field-selector=status.phase=Running")
    wait_for("new mirrors on the other nodes", 300, lambda: count(*renewed) == len(cluster.nodes))
    kubectl("delete", "nodes", *nodes)
    uninstall()


SCENES = [platforms, unseen_bypass, nodes_without_mirrors]
