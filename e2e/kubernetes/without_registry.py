"""The steps of docs/how-to/air-gapped.md."""

import json
import re
import shutil
import socket
import subprocess

from cluster import PLACE, Cluster, Node, run, start, wait_for
from release import IMAGE, TAG, helm, kubectl
from starts import PAUSE, apply, uninstall, workload

NAME = "ship.example/team/app:1"
TIMEOUT = 180


def forward(target: str, port: int) -> subprocess.Popen:
    process = start(f"forward-{port}", "kubectl", "--namespace=darner", "port-forward", target, str(port))

    def is_open() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_for(f"the port {port}", 30, is_open)
    return process


def darner(*command: str, **options) -> str:
    return run(PLACE / "darner", *command, f"--login-file={PLACE}/login.json", **options)


def import_last_image(mirror: str, name: str) -> None:
    """Imports the image that was pushed last. The manager must have no account yet."""
    forwards = [forward("deployment/darner-manager", 7424), forward(mirror, 7420)]
    link = re.search(r"http://\S+/setup#\w+", kubectl("logs", "deployment/darner-manager"))[0]
    darner("login", "--setup", link, input="a long password\n")
    assert name in darner("import", PLACE / "image", "--name", name)
    for process in forwards:
        process.terminate()
        process.wait()


def remove_imports(cluster: Cluster) -> None:
    """Empties the nodes after an uninstall, as later scenes expect."""
    for directory in (node.disk / "var/lib/darner" for node in cluster.nodes):
        (directory / "imports.json").unlink(missing_ok=True)
        shutil.rmtree(directory / "store", ignore_errors=True)


def ctr(node: Node, *command: str) -> None:
    node.run("ctr", "--namespace=k8s.io", "images", *command)


def export_node_images(node: Node) -> bytes:
    """An archive of the images that a node needs before its mirror runs."""
    ctr(node, "export", "/var/log/own.tar", f"{IMAGE}:{TAG}", PAUSE)
    return (node.disk / "var/log/own.tar").read_bytes()


def add_node_with(cluster: Cluster, archive: bytes) -> Node:
    """Adds a node, and gives its containerd the images of the archive."""
    node = cluster.add_node()
    (node.disk / "var/log").mkdir(parents=True, exist_ok=True)
    (node.disk / "var/log/own.tar").write_bytes(archive)
    wait_for("the new node", TIMEOUT, lambda: node.name in run("kubectl", "get", "nodes"))
    ctr(node, "import", "/var/log/own.tar")
    return node


def started_on(cluster: Cluster) -> bool:
    pods = json.loads(run("kubectl", "get", "pods", "--selector=app=imported", "--output=json"))["items"]
    running = {it["spec"]["nodeName"] for it in pods if it["status"]["phase"] == "Running"}
    return running >= {node.name for node in cluster.nodes}


def imports(cluster: Cluster) -> None:
    """With no registry, a DaemonSet of an imported image starts on all nodes, and on a new one after the importer has left."""
    # Without the volumes of earlier scenes, the manager has no account yet.
    values = "--set=manager.persistence.enabled=false,seed.replicas=2,seed.persistence.enabled=false"
    helm("install", "--create-namespace", values)
    importer = cluster.add_node()
    mirror = ("get", "pods", "--selector=app.kubernetes.io/component=mirror", "--output=name")
    mirror += (f"--field-selector=spec.nodeName={importer.name}",)
    pod = wait_for("the importer's mirror", TIMEOUT, lambda: kubectl(*mirror).strip())
    kubectl("wait", pod, "--for=condition=Ready", f"--timeout={TIMEOUT}s")
    own = export_node_images(importer)
    # This leaves the image's layout in PLACE.
    cluster.push("registry.example.com/scratch:1", 20)
    cluster.registry.kill()
    cluster.registry.wait()
    try:
        import_last_image(pod, NAME)
        daemon_set = workload("DaemonSet", "imported", "default", None)
        daemon_set["spec"]["template"]["spec"]["containers"][0]["image"] = NAME
        apply(daemon_set)
        wait_for("the imported image on all nodes", TIMEOUT, lambda: started_on(cluster))

        cluster.remove_node(importer)
        new = add_node_with(cluster, own)
        wait_for("the imported image on the new node", TIMEOUT, lambda: started_on(cluster))
    finally:
        cluster.start_registry()
    run("kubectl", "delete", "daemonset/imported")
    cluster.remove_node(new)
    uninstall()
    directories = [node.disk / "var/lib/darner" for node in cluster.nodes]
    assert any(any(it.glob("store/blobs/sha256/*")) for it in directories), "the uninstall has deleted the import"
    remove_imports(cluster)
