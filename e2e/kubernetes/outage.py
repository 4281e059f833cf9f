"""The scene of docs/how-to/outages.md: a cluster that grows while its registries are down."""

import json

from cluster import PRIVATE, Cluster, Node, wait_for
from release import helm, metric, served
from starts import apply, create_team, darner, log_in, team, uninstall, workload
from without_registry import add_node_with, export_node_images

PUBLIC_NAME = "docker.io/library/shop:1"
PRIVATE_NAME = f"{PRIVATE}/team/orders:1"
LAYER_MEGABYTES = 5
TIMEOUT = 180
# For `darner login` in the manager's pod.
VALUES = [
    '--set-json=manager.env=[{"name":"HOME","value":"/var/lib/darner"}]',
    "--set=manager.persistence.enabled=false",
]


def running_on(node: Node) -> list[dict]:
    """The statuses of the containers of the Deployment's pods that run on the node."""
    selector = f"--field-selector=spec.nodeName={node.name},status.phase=Running"
    pods = json.loads(team("get", "pods", "--selector=app=shop", selector, "--output=json"))["items"]
    return [status for pod in pods for status in pod["status"]["containerStatuses"] if status["ready"]]


def place_on(node: Node, images: list[str]) -> None:
    """Gives the Deployment two pods on the node, each with a container of every image. Waits until they run."""
    deployment = workload("Deployment", "shop", "team", None, replicas=2)
    spec = deployment["spec"]["template"]["spec"]
    # With IfNotPresent the kubelet would pull only the first name of an image.
    container = spec["containers"][0] | {"imagePullPolicy": "Always"}
    spec["containers"] = [container | {"name": f"app{index}", "image": image} for index, image in enumerate(images)]
    spec["nodeSelector"] = {"kubernetes.io/hostname": node.name}
    apply(deployment)
    wait_for(f"the Deployment's pods on {node.name}", TIMEOUT, lambda: len(running_on(node)) == 2 * len(images))


def forecast(name: str) -> tuple[str, str | None] | None:
    """The verdict for an image and its cause; None until a node has reported the image."""
    output = darner("images", "--outage", name, "--output=json", check=False)
    items = json.JSONDecoder().raw_decode(output, output.index("{"))[0]["items"]
    return next(((it["verdict"], it.get("cause")) for it in items if it["image"] == name), None)


def outage(cluster: Cluster) -> None:
    """While the registries are down, pods with a public and a private image start on a new node, by tag and by digest."""
    create_team()
    helm("install", "--create-namespace", *VALUES)
    log_in()
    old = cluster.nodes[0]
    names = [PUBLIC_NAME, PRIVATE_NAME]
    cluster.push(f"registry-1.{PUBLIC_NAME}", LAYER_MEGABYTES)
    cluster.push(PRIVATE_NAME, LAYER_MEGABYTES)
    place_on(old, names)
    by_digest = sorted({status["imageID"] for status in running_on(old)})
    wait_for("the forecast of the public image", TIMEOUT, lambda: forecast(PUBLIC_NAME) == ("yes", None))
    wait_for("the forecast of the private image", TIMEOUT, lambda: forecast(PRIVATE_NAME) == ("no", "not_listed"))
    node_images = export_node_images(old)
    for registry in (cluster.registry, cluster.private):
        registry.kill()
        registry.wait()
    try:
        # The operator turns the setting on only now, which restarts every mirror.
        helm("upgrade", *VALUES, f"--set=openInOutage={{{PRIVATE}/team/*}}")
        wait_for("the forecast of the listed image", TIMEOUT, lambda: forecast(PRIVATE_NAME) == ("yes", None))
        new = add_node_with(cluster, node_images)
        place_on(new, names + by_digest)
        assert sorted({status["imageID"] for status in running_on(new)}) == by_digest
        assert served(new) > 2 * LAYER_MEGABYTES * 1_000_000, "the images have not come through the new node's mirror"
        assert metric(new, "darner_private_opened_in_outage_total") > 0
    finally:
        cluster.start_registry()
        cluster.start_private_registry()
    team("delete", "deployment/shop")
    cluster.remove_node(new)
    uninstall()
