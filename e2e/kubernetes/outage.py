"""A cluster that grows while its registry is down."""

import json

from cluster import Cluster, Node, run, wait_for
from release import helm, served
from starts import apply, uninstall, workload
from without_registry import add_node_with, export_node_images

NAME = "docker.io/library/shop:1"
LAYER_MEGABYTES = 5
TIMEOUT = 180


def running_on(node: Node) -> list[dict]:
    """The statuses of the containers of the Deployment's pods that run on the node."""
    selector = f"--field-selector=spec.nodeName={node.name},status.phase=Running"
    pods = json.loads(run("kubectl", "get", "pods", "--selector=app=shop", selector, "--output=json"))["items"]
    return [status for pod in pods for status in pod["status"]["containerStatuses"] if status["ready"]]


def place_on(node: Node, images: list[str]) -> None:
    """Gives the Deployment two pods on the node, each with a container of every image. Waits until they run."""
    deployment = workload("Deployment", "shop", "default", None, replicas=2)
    spec = deployment["spec"]["template"]["spec"]
    # With IfNotPresent the kubelet would pull only the first name of an image.
    container = spec["containers"][0] | {"imagePullPolicy": "Always"}
    spec["containers"] = [container | {"name": f"app{index}", "image": image} for index, image in enumerate(images)]
    spec["nodeSelector"] = {"kubernetes.io/hostname": node.name}
    del spec["imagePullSecrets"]
    apply(deployment)
    wait_for(f"the Deployment's pods on {node.name}", TIMEOUT, lambda: len(running_on(node)) == 2 * len(images))


def outage(cluster: Cluster) -> None:
    """While the registry is down, a Deployment's pods start on a new node, by tag and by digest."""
    helm("install", "--create-namespace")
    old = cluster.nodes[0]
    cluster.push(f"registry-1.{NAME}", LAYER_MEGABYTES)
    place_on(old, [NAME])
    by_digest = running_on(old)[0]["imageID"]
    node_images = export_node_images(old)
    cluster.registry.kill()
    cluster.registry.wait()
    try:
        new = add_node_with(cluster, node_images)
        place_on(new, [NAME, by_digest])
        assert {status["imageID"] for status in running_on(new)} == {by_digest}
        assert served(new) > LAYER_MEGABYTES * 1_000_000, "the image has not come through the new node's mirror"
    finally:
        cluster.start_registry()
    run("kubectl", "delete", "deployment/shop")
    cluster.remove_node(new)
    uninstall()
