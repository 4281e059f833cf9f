"""The two profiles on running nodes, a node whose runtime is not mounted, and a manager that has lost its volume."""

import outage
import platforms
from cluster import PRIVATE, Cluster, run, wait_for
from fast_unpack import record
from release import RESTRICTED, helm, kubectl, served
from starts import TIMEOUT, create_team, darner, node_states, team, uninstall, wait_until_healthy
from upgrades import ONE_VALUE, Install, host_paths, installed
from volumes import empty_volumes

NO_VOLUME = "--set=manager.persistence.enabled=false"


def check_sharing(cluster: Cluster, tag: str) -> None:
    """A public and a private image leave their registries once."""
    layers = {it: cluster.push(it, 8) for it in (f"docker.io/library/shared:{tag}", f"{PRIVATE}/team/shared:{tag}")}
    wait_until_healthy()
    for node in cluster.nodes:
        before = served(node)
        outage.run_on(node, [*layers])
        assert served(node) - before > 16e6, f"{node.name} pulled from the registry"
    for image, layer in layers.items():
        assert cluster.sent(layer) < 1.01 * 8e6, f"{image}: the registry sent {cluster.sent(layer)} bytes"
    team("delete", "deployment/shop", "--cascade=foreground")


def default_profile(cluster: Cluster) -> None:
    """The defaults share images and unpack them, and leave no directory of another distribution on a node."""
    create_team()
    # The nodes share two cores, on which fast unpacking would give way.
    helm("install", "--create-namespace", NO_VOLUME, "--set=fastUnpack.minCores=0")
    assert installed() == Install(unpacks=True) and len(host_paths()) <= 15, (installed(), host_paths())
    node = cluster.add_node()
    platforms.wait_for_sidecar(node)
    check_sharing(cluster, "default")
    assert record(node, "docker.io/library/shared:default")["layers"] == 1
    assert not {"k0s", "rancher"} & set(node.run("ls", "/var/lib").split())
    cluster.remove_node(node)
    uninstall()


def restricted_profile(cluster: Cluster) -> None:
    """The restricted profile outlasts an upgrade without its file, shares images, and covers an outage."""
    create_team()
    helm("install", "--create-namespace", NO_VOLUME, RESTRICTED)
    helm("upgrade", NO_VOLUME, ONE_VALUE)
    assert installed() == Install(events=()) and len(host_paths()) <= 7, (installed(), host_paths())
    check_sharing(cluster, "restricted")
    assert "Succeeded" in platforms.helm_test()
    # The controller cannot create its events, and must remove the taint nevertheless.
    node = cluster.add_node("--register-with-taints=startup-taint.cluster-autoscaler.kubernetes.io/darner=:NoSchedule")
    platforms.wait_for_sidecar(node)
    wait_for("no taint", 60, lambda: not run("kubectl", "get", "node", node.name, "--output=jsonpath={.spec.taints}"))
    cluster.remove_node(node)
    outage.check_outage(cluster, "restricted")
    uninstall()


def unmounted_runtime(cluster: Cluster) -> None:
    """`darner status` names a k3s node that has joined after the install, until an upgrade has mounted its runtime."""
    helm("install", "--create-namespace", NO_VOLUME)
    node = platforms.add_replica(cluster, platforms.K3S)
    warning = "the node runs k3s, whose containerd is not mounted"
    wait_for("the warning", 300, lambda: warning in darner("status", check=False))
    status = darner("status", check=False)
    assert any(node.name in line and warning in line for line in status.splitlines()), status
    helm("upgrade", "--reset-then-reuse-values")
    # The replica's containerd does not report k3s's version, so its mirror doubts the settings until the first pull.
    platforms.check_pulls(cluster, node, platforms.K3S)
    wait_until_healthy()
    cluster.remove_node(node)
    uninstall()


def lost_volume(cluster: Cluster) -> None:
    """After the manager's claim is deleted, the manual's upgrade gives it a new one, and all nodes join again."""
    helm("install", "--create-namespace")
    wait_until_healthy()
    volume = kubectl("get", "pvc/data-darner-manager-0", "--output=jsonpath={.spec.volumeName}")
    kubectl("delete", "pvc/data-darner-manager-0", "--wait=false")
    kubectl("delete", "pod", "--selector=app.kubernetes.io/component=manager")
    kubectl("wait", "--for=delete", "pvc/data-darner-manager-0", f"--timeout={TIMEOUT}s")
    helm("upgrade", "--reset-then-reuse-values")
    assert kubectl("get", "pvc/data-darner-manager-0", "--output=jsonpath={.spec.volumeName}") != volume
    wait_for("all nodes", TIMEOUT, lambda: node_states() == {node.name: "up" for node in cluster.nodes})
    wait_until_healthy()
    uninstall()
    empty_volumes(cluster)


SCENES = [default_profile, restricted_profile, unmounted_runtime, lost_volume]
