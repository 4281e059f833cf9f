"""The chart's defaults on replicas of platforms: nodes with their paths, labels and settings of containerd."""

import json
import subprocess
import time
import urllib.request
from dataclasses import dataclass
from pathlib import Path

from cluster import Cluster, Node, run, wait_for
from release import CHART, HELM_4, OLD_TAG, RESTRICTED, VERSION_0_6, helm, kubectl, released_chart, rolled_out, served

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
READ_ONLY = "mount --rbind /etc /etc; mount -o remount,bind,ro /etc; mount -o remount,bind,ro /etc/containerd\n"
OTHER_SOCKET = """containerd_flags=(--address /run/other/containerd.sock)
mkdir -p /run/containerd; ln -s /run/other/containerd.sock /run/containerd/containerd.sock\n"""
ONLY_REPLICAS = "--set=withoutServers.enabled=true,mirror.nodeSelector.pool=replicas,fastUnpack.enabled=true"


@dataclass
class Replica:
    name: str
    # Runs on the node before containerd starts.
    script: str
    # A part of the mirror's warning, on a platform where pulls bypass it.
    warning: str = ""
    label: str = "replica"
    # A part of the note on a node where fast unpacking cannot work.
    note: str = ""
    # What a distribution with directories of its own appends to the kubelet's version.
    version: str = ""


K3S = Replica("k3s", of_rancher("k3s"), version="+k3s1")
REPLICAS = [
    Replica("EKS", config_path(f"{CERTS}:/etc/docker/certs.d") + DISCARDS),
    Replica("minikube", HUB_FILE + DISCARDS),
    K3S,
    Replica("RKE2", of_rancher("rke2"), version="+rke2r1"),
    Replica("k0s", moved("/etc/k0s/containerd.toml", "/var/lib/k0s/containerd"), version="+k0s"),
    Replica("GKE", config_path("") + DISCARDS, "On GKE", "cloud.google.com/gke-nodepool"),
    Replica(
        "Talos",
        config_path("/etc/cri/conf.d/hosts") + moved("/etc/cri/containerd.toml") + READ_ONLY,
        f"has no {SETTINGS}, and hosts.toml cannot be written: read-only",
    ),
    Replica("another directory", config_path("/etc/containerd/hosts")),
    Replica("another socket", OTHER_SOCKET, note="not in its usual place"),
]


def is_of_runtime(part: str, why: str) -> bool:
    return part == "hosts_toml" or "runtime" in part + why


def runtime_warning(node: Node) -> str | None:
    """The warnings about the runtime and its content. Empty if the mirror has none, and None while it is not ready."""
    try:
        with urllib.request.urlopen(f"http://{node.address}:7430/readyz", timeout=5) as response:
            return " ".join(why for part, why in json.load(response)["degraded"].items() if is_of_runtime(part, why))
    except OSError:
        return None


def wait_for_sidecar(node: Node) -> None:
    """Waits until the node's mirror is ready, and its sidecar has tried to write the hosts.toml."""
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


def container_root(node: Node, name: str) -> str:
    (container,) = wait_for(
        f"the container {name}",
        60,
        lambda: node.crictl("ps", "--quiet", f"--name=^{name}$", stderr=subprocess.DEVNULL).split(),
    )
    return f"/proc/{json.loads(node.crictl('inspect', container, stderr=subprocess.DEVNULL))['info']['pid']}/root"


def check_confinement(node: Node) -> None:
    """The mirror has nothing of the node's /etc. The sidecar has only containerd's part, and cannot change its config."""
    mirror, sidecar = (container_root(node, name) for name in ("mirror", "containerd"))
    assert node.run("ls", f"{mirror}/host").split() == ["containerd"]
    assert node.run("ls", f"{sidecar}/host/etc").split() == ["containerd", "docker"]
    assert "Read-only" in node.run("touch", f"{sidecar}/host{SETTINGS}", check=False)


def check_pulls(cluster: Cluster, node: Node, replica: Replica) -> None:
    wait_for_sidecar(node)
    assert is_mirrored(cluster, node) != bool(replica.warning), replica.name
    if replica.warning:
        wait_for(f"the warning on {replica.name}", 60, lambda: replica.warning in (runtime_warning(node) or ""))
    else:
        wait_for(f"no warning on {replica.name}", 60, lambda: runtime_warning(node) == "")
    check_confinement(node)
    if replica.note:
        readiness = ("curl", "--silent", f"http://{node.address}:7430/readyz")
        wait_for("the note", 60, lambda: replica.note in str(json.loads(run(*readiness)).get("notes")))
    rolled_out()


def add_replica(cluster: Cluster, replica: Replica) -> Node:
    version = run("kubelet", "--version").split()[-1] + replica.version
    labels = f"--node-labels={replica.label}=true,pool=replicas"
    return cluster.add_node(labels, f"--version={version}", script=replica.script)


def check_replica(cluster: Cluster, replica: Replica, old_chart: Path) -> None:
    node = add_replica(cluster, replica)
    if replica.version:
        advice = f"Upgrade the chart with platforms/{replica.name.lower()}.yaml"
        wait_for(f"the warning on {replica.name}", 300, lambda: advice in (runtime_warning(node) or ""))
        helm("upgrade", ONLY_REPLICAS, program=HELM_4)
    check_pulls(cluster, node, replica)
    helm("upgrade", ONLY_REPLICAS, f"--set=image.tag={OLD_TAG}", chart=old_chart, program=HELM_4)
    wait_for_sidecar(node)
    helm("upgrade", ONLY_REPLICAS, program=HELM_4)
    check_pulls(cluster, node, replica)
    cluster.remove_node(node)
    print(f"    {replica.name}", flush=True)


def platforms(cluster: Cluster) -> None:
    """A node either pulls through its mirror, or starts it and warns: when it is new, and after an upgrade."""
    old_chart = released_chart(VERSION_0_6)
    helm("install", "--create-namespace", ONLY_REPLICAS, program=HELM_4)
    for replica in REPLICAS:
        check_replica(cluster, replica, old_chart)
    uninstall()


def platform_values(cluster: Cluster) -> None:
    """Each platform's values file starts a mirror. On k3s, that file is enough without `lookup`, in both profiles."""
    alone = "--set=withoutServers.enabled=true,mirror.nodeSelector.pool=replicas"
    node = add_replica(cluster, K3S)
    wait_for("the node", 120, lambda: f"{node.name}   Ready" in run("kubectl", "get", "nodes"))
    for file in sorted((CHART / "platforms").iterdir()):
        helm("install", "--create-namespace", alone, f"--values={file}", program=HELM_4)
        wait_for(f"the mirror with {file.name}", 60, lambda: runtime_warning(node) is not None)
        uninstall()
    for profile in ([], [RESTRICTED]):
        manifest = helm("template", alone, f"--values={CHART}/platforms/k3s.yaml", *profile, wait=False)
        kubectl("apply", "--filename=-", input=manifest)
        rolled_out()
        wait_for_sidecar(node)
        assert is_mirrored(cluster, node), profile
        wait_for("no warning", 60, lambda: runtime_warning(node) == "")
    kubectl("delete", "--filename=-", "--cascade=foreground", input=manifest)
    run("kubectl", "delete", "priorityclass/darner-darner-mirror")
    cluster.remove_node(node)


def changing_node(cluster: Cluster) -> None:
    """The pod follows changes of the node's files through its narrow mounts, with and without certsDir."""
    node = cluster.add_node("--node-labels=pool=replicas", script=REPLICAS[0].script)

    def wait_for_mirror_in(registry: str) -> None:
        file = f"{CERTS}/{registry}/hosts.toml"
        wait_for(file, 120, lambda: "127.0.0.1:7420" in node.run("cat", file, check=False))

    def add_certificate(registry: str) -> None:
        node.run("install", "-D", "/etc/node/private.pem", f"/etc/docker/certs.d/{registry}/ca.crt")

    def wait_for_certificate_of(registry: str) -> None:
        file = f"{container_root(node, 'mirror')}/run/darner-node/authorities.json"
        wait_for(f"the CA of {registry}", 60, lambda: "BEGIN" in str(json.loads(node.run("cat", file)).get(registry)))

    helm("install", "--create-namespace", ONLY_REPLICAS)
    wait_for_sidecar(node)
    node.run("rm", "-r", CERTS, "/etc/docker/certs.d")
    wait_for_mirror_in("_default")
    node.run(
        "sh", "-c", f"""mkdir {CERTS}/own.test; echo 'ca = "/etc/node/private.pem"' >{CERTS}/own.test/hosts.toml"""
    )
    # With a path in certsDir, the sidecar has only a copy of Docker's directory.
    add_certificate("first.test")
    for directory, registry in ((CERTS, "first.test"), ("auto", "second.test")):
        helm("upgrade", ONLY_REPLICAS, f"--set=mirror.containerd.certsDir={directory}")
        if directory == "auto":
            add_certificate(registry)
        wait_for_mirror_in(registry)
        wait_for_certificate_of(registry)
        wait_for_certificate_of("own.test")
        assert is_mirrored(cluster, node)
    node.run("sh", "-c", config_path(""))
    wait_for("the warning", 60, lambda: "has no `config_path`" in (runtime_warning(node) or ""))
    uninstall()
    cluster.remove_node(node)


def unseen_bypass(cluster: Cluster) -> None:
    """Where no settings can be read, a bypass fails `helm test`, and the node's next image gets it reported."""
    helm("install", "--create-namespace", "--set=withoutServers.enabled=true,mirror.containerd.configure=false")
    node = cluster.nodes[0]
    assert "Phase:          Failed" in helm_test()
    # Every node fails, and the test ends with the first that does.
    log = kubectl("logs", "darner-test")
    assert any(f"{it.name}: error: the container runtime has not asked the mirror" in log for it in cluster.nodes), log
    assert "darner-test" not in kubectl("get", "daemonsets")
    kubectl("delete", "pod", "darner-test")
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


SCENES = [platforms, platform_values, changing_node, unseen_bypass, nodes_without_mirrors]
