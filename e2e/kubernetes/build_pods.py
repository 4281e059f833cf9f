"""The chart's value of docs/how-to/builds.md."""

import json
from pathlib import Path

from cluster import Cluster, Node, run, wait_for
from model_pods import has_ended
from release import helm
from starts import uninstall

REPOSITORY = "library/base"


def get_in_pod(node: Node, *paths: str) -> str:
    """The statuses at the chart's Service. The pod borrows the node's curl, which spares an image."""
    command = ["/usr/bin/curl", "--silent", "--retry", "5", "--retry-all-errors", "--write-out", "%{http_code} "]
    for path in paths:
        command += ["--output", "/dev/null", f"http://darner-images.darner{path}"]
    borrowed = [name for name in ("usr", "lib", "lib64") if Path("/", name).exists()]
    container = {
        "name": "get",
        "image": "registry.k8s.io/pause:1",
        "command": command,
        "volumeMounts": [{"name": name, "mountPath": f"/{name}", "readOnly": True} for name in borrowed],
    }
    volumes = [{"name": name, "hostPath": {"path": f"/{name}"}} for name in borrowed]
    spec = {"nodeName": node.name, "restartPolicy": "Never", "containers": [container], "volumes": volumes}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "build"}, "spec": spec}
    run("kubectl", "apply", "--filename=-", input=json.dumps(pod))
    wait_for("the end of the pod", 120, lambda: has_ended("build"))
    log = run("kubectl", "logs", "build")
    run("kubectl", "delete", "pod", "build")
    return log.strip()


def build_pods(cluster: Cluster) -> None:
    """Pods of a named network get public images from their node's mirror, and other pods get nothing."""
    named, other = cluster.nodes[:2]
    layer = cluster.push(f"docker.io/{REPOSITORY}:1")
    helm(
        "install",
        "--create-namespace",
        "--set=manager.persistence.enabled=false",
        f"--set=pods.networks={{{named.pods}}}",
    )
    paths = (f"/v2/{REPOSITORY}/manifests/1", f"/v2/{REPOSITORY}/blobs/{layer}", "/darner/pulls")
    for node, expected in ((named, "200 200 404"), (other, "403 403 403")):
        statuses = get_in_pod(node, *paths)
        assert statuses == expected, f"{node.name}: {statuses}"
    assert any((named.data / "darner").rglob(f"*{layer[-48:]}*")), "the pod did not use its node's mirror"
    uninstall()
