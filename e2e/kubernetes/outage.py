"""The scenes of docs/how-to/outages.md: a cluster that grows while its registries are down."""

import json
import subprocess
import time

from cluster import PRIVATE, Cluster, Node, run, wait_for
from release import helm, kubectl, metric, page_commands, rolled_out, served
from starts import apply, create_team, darner, team, uninstall, workload
from volumes import empty_volumes
from without_registry import add_node_with, export_node_images

# The company's registries. Only the second is in the chart's `upstreams`.
UNNAMED, NAMED = "registry.example.com", "private.example.com"
LAYER_MEGABYTES = 5
TIMEOUT = 180
# The guide's promise for both commands.
SECONDS_UNTIL_EFFECT = 120
# For `darner login` in the manager's pod.
VALUES = [
    "--set=manager.persistence.enabled=false",
]


def running_on(node: Node) -> list[dict]:
    """The statuses of the containers of the Deployment's pods that run on the node."""
    selector = f"--field-selector=spec.nodeName={node.name},status.phase=Running"
    pods = json.loads(team("get", "pods", "--selector=app=shop", selector, "--output=json"))["items"]
    return [status for pod in pods for status in pod["status"]["containerStatuses"] if status["ready"]]


def place_on(node: Node, images: list[str]) -> None:
    """Gives the Deployment two pods on the node, each with a container of every image."""
    deployment = workload("Deployment", "shop", "team", None, replicas=2)
    spec = deployment["spec"]["template"]["spec"]
    # With IfNotPresent the kubelet would pull only the first name of an image.
    container = spec["containers"][0] | {"imagePullPolicy": "Always"}
    spec["containers"] = [container | {"name": f"app{index}", "image": image} for index, image in enumerate(images)]
    spec["nodeSelector"] = {"kubernetes.io/hostname": node.name}
    apply(deployment)


def run_on(node: Node, images: list[str]) -> None:
    place_on(node, images)
    wait_for(f"the Deployment's pods on {node.name}", TIMEOUT, lambda: len(running_on(node)) == 2 * len(images))


def forecast(name: str) -> tuple[str, str | None] | None:
    """The verdict for an image and its cause; None until a node has reported the image."""
    output = darner("images", "--outage", name, "--output=json", check=False)
    items = json.JSONDecoder().raw_decode(output, output.index("{"))[0]["items"]
    return next(((it["verdict"], it.get("cause")) for it in items if it["image"] == name), None)


def add_mirrored_node(cluster: Cluster, archive: bytes) -> Node:
    node = add_node_with(cluster, archive)
    ready = ("get", "daemonset/darner-mirror", "--output=jsonpath={.status.numberReady}")
    wait_for("the new node's mirror", TIMEOUT, lambda: kubectl(*ready) == str(len(cluster.nodes)))
    return node


def apply_and_wait(cluster: Cluster, command: list[str], has_entries: bool) -> None:
    began = time.monotonic()
    run(*(word.replace("harbor.example", PRIVATE) for word in command))
    for node in cluster.nodes:
        wait_for(
            f"the files on {node.name}",
            SECONDS_UNTIL_EFFECT - (time.monotonic() - began),
            lambda node=node: bool(metric(node, 'darner_degraded{part="outage_files"}')) == has_entries,
        )
    print(f"    {command[3]} configmap: in effect after {time.monotonic() - began:.0f} s", flush=True)


def outage(cluster: Cluster) -> None:
    """With the default install, one command lets a new node run a private image in an outage, and one ends that."""
    create_team()
    empty_volumes(cluster)
    helm("install", "--create-namespace", *VALUES)
    check_outage(cluster, "1")
    uninstall()


def check_outage(cluster: Cluster, tag: str) -> None:
    """Follows the guide on an installed release. No node may know the tag yet."""
    public_name, private_name = f"docker.io/library/shop:{tag}", f"{PRIVATE}/team/orders:{tag}"
    status, opening, closing = (it for it in page_commands("docs/how-to/outages.md") if it[0] == "kubectl")
    old = cluster.nodes[0]
    names = [public_name, private_name]
    cluster.push(f"registry-1.{public_name}", LAYER_MEGABYTES)
    cluster.push(private_name, LAYER_MEGABYTES)
    run_on(old, names)
    by_digest = sorted({status["imageID"] for status in running_on(old)})
    wait_for("the forecast of the public image", TIMEOUT, lambda: forecast(public_name) == ("yes", None))
    wait_for("the forecast of the private image", TIMEOUT, lambda: forecast(private_name) == ("no", "not_listed"))
    assert not kubectl("get", "statefulsets", "--output=name") and "no seed" not in run(*status, check=False)
    node_images = export_node_images(old)
    for registry in (cluster.registry, cluster.private):
        registry.kill()
        registry.wait()
    try:
        kubectl("scale", "deployment/darner-scheduler", "--replicas=0")
        rolled_out()
        new = add_mirrored_node(cluster, node_images)
        apply_and_wait(cluster, opening, has_entries=True)
        wait_for("the forecast of the listed image", TIMEOUT, lambda: forecast(private_name) == ("yes", None))
        run_on(new, names + by_digest)
        assert sorted({status["imageID"] for status in running_on(new)}) == by_digest
        assert served(new) > 2 * LAYER_MEGABYTES * 1_000_000, "the images have not come through the new node's mirror"
        assert metric(new, "darner_private_opened_in_outage_total") > 0

        apply_and_wait(cluster, closing, has_entries=False)
        further = add_mirrored_node(cluster, node_images)
        place_on(further, names)
        failures = ("get", "events", "--field-selector=reason=Failed", "--output=jsonpath={.items[*].message}")
        wait_for("the refusal of the private image", TIMEOUT, lambda: private_name in team(*failures))
        wait_for("the public image", TIMEOUT, lambda: "library/shop" in further.crictl("images"))
        assert "team/orders" not in further.crictl("images")
    finally:
        cluster.start_registry()
        cluster.start_private_registry()
    team("delete", "deployment/shop")
    cluster.remove_node(new)
    cluster.remove_node(further)


def directories(node: Node) -> set[str]:
    return {it.parent.name for it in (node.disk / "etc/containerd/certs.d").glob("*/hosts.toml")}


def company_outage(cluster: Cluster) -> None:
    """In an outage, a new node gets a company's tag: at the first attempt if the chart names its registry, or later."""
    create_team()
    upstream = f"--set=upstreams[0].name={NAMED},upstreams[0].url=https://{NAMED}"
    helm("install", "--create-namespace", upstream, *VALUES)
    unnamed, named = f"{UNNAMED}/team/billing:1", f"{NAMED}/team/search:1"
    for name in (unnamed, named):
        cluster.push(name, LAYER_MEGABYTES)
    for node in cluster.nodes:
        wait_for(f"the sidecar on {node.name}", TIMEOUT, lambda node=node: "_default" in directories(node))
        node.pull(unnamed)
        node.pull(named)
        assert directories(node) & {"docker.io", NAMED, UNNAMED} == {"docker.io", NAMED}

    def image_id(node: Node) -> str:
        return json.loads(node.crictl("inspecti", unnamed, stderr=subprocess.DEVNULL))["status"]["id"]

    old = cluster.nodes[0]
    node_images = export_node_images(old)
    cluster.registry.kill()
    cluster.registry.wait()
    try:
        new = add_mirrored_node(cluster, node_images)
        wait_for("the new node's sidecar", TIMEOUT, lambda: "_default" in directories(new))
        new.pull(named)
        assert UNNAMED not in directories(new)
        run_on(new, [unnamed])
        assert image_id(new) == image_id(old)
        assert UNNAMED in directories(new) and UNNAMED not in directories(old)
        assert served(new) > 2 * LAYER_MEGABYTES * 1_000_000, "the images have not come through the new node's mirror"
        assert metric(new, 'darner_degraded{part="hosts_toml"}') == metric(new, 'darner_degraded{part="runtime"}') == 0
    finally:
        cluster.start_registry()
    team("delete", "deployment/shop")
    is_back = ("curl", "--silent", "--cacert", "/etc/node/registry.pem", f"https://{UNNAMED}/v2/")
    wait_for("the registry", TIMEOUT, lambda: "{}" in new.run(*is_back, check=False))
    cluster.push(unnamed)
    new.pull(unnamed)
    assert image_id(new) != image_id(old), "the held image while the registry works"
    cluster.remove_node(new)
    uninstall()


SCENES = [outage, company_outage]
