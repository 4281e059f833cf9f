"""A pod on each node loads a gated model with `huggingface_hub`, through the chart's Service."""

import hashlib
import json
import os
import shutil
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from cluster import CONTROL_PLANE, TOOLS, Cluster, Node, run, wait_for

PORT = 8099
# The release's second upstream.
VALUES = ("--set=upstreams[0].name=huggingface.co", f"--set=upstreams[0].url=http://{CONTROL_PLANE}:{PORT}")
MODEL, COMMIT, TOKEN = "Team/Gated", "1" * 40, "hf_user"
WEIGHTS = os.urandom(8 << 20)
HASH = hashlib.sha256(WEIGHTS).hexdigest()
LOAD = f"""
import hashlib, pathlib, huggingface_hub as hub
weights = pathlib.Path(hub.snapshot_download("{MODEL}"), "weights")
print(hashlib.sha256(weights.read_bytes()).hexdigest())
try:
    hub.get_hf_file_metadata(hub.hf_hub_url("{MODEL}", "weights"), token=False)
except hub.errors.GatedRepoError:
    print("refused without a token")
"""

sent: list[int] = []


class Hub(BaseHTTPRequestHandler):
    """The part of the Hub that one gated file needs. e2e/src/origins/hub has the whole mock."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        has_access, size = self.headers["Authorization"] == f"Bearer {TOKEN}", len(WEIGHTS)
        if self.path == "/storage":
            first, last = self.headers.get("Range", "bytes=0-").removeprefix("bytes=").split("-")
            part = WEIGHTS[int(first) : int(last or size) + 1]
            sent.append(len(part))
            place = {"Content-Range": f"bytes {first}-{int(first) + len(part) - 1}/{size}"}
            self.reply(*((206, place) if "Range" in self.headers else (200, {})), part)
        elif "/revision/" in self.path:
            info = {"id": MODEL, "sha": COMMIT, "gated": "manual", "siblings": [{"rfilename": "weights"}]}
            self.reply(200, {}, json.dumps(info).encode())
        elif "/tree/" in self.path:
            large = {"oid": HASH if has_access else "*" * 64, "size": size, "pointerSize": 134}
            entry = {"type": "file", "path": "weights", "oid": "2" * 40, "size": size, "lfs": large}
            self.reply(200, {}, json.dumps([entry]).encode())
        elif not has_access:
            self.reply(401, {"X-Error-Code": "GatedRepo"})
        elif self.path.endswith("/auth-check"):
            self.reply(200, {})
        else:
            described = {"X-Repo-Commit": COMMIT, "X-Linked-ETag": f'"{HASH}"', "X-Linked-Size": str(size)}
            self.reply(302, described | {"Location": "/storage"})

    do_HEAD = do_GET

    def reply(self, status: int, headers: dict[str, str], body: bytes = b"") -> None:
        self.send_response_only(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)


def start_pod(node: Node) -> str:
    """Starts a pod that borrows the node's Python, which spares an image. Returns its name."""
    client = max(TOOLS.glob("huggingface_hub-*"))
    python = (client / "bin/python").resolve()
    shutil.copytree(next(client.glob("lib/*/site-packages")), node.data / "volumes/client")
    paths = {"/usr", "/lib", "/lib64", "/etc/ssl", str(python.parents[1])}
    paths = [*sorted(path for path in paths if Path(path).exists()), "/var/lib/volumes/client"]
    variables = {
        "HF_ENDPOINT": "http://darner-models.darner/hf",
        "HF_TOKEN": TOKEN,
        "HF_HOME": "/models",
        "PYTHONPATH": paths[-1],
    }
    container = {
        "name": "load",
        "image": "registry.k8s.io/pause:1",
        "command": [str(python), "-c", LOAD],
        "env": [{"name": name, "value": value} for name, value in variables.items()],
        "securityContext": {"runAsUser": 0},
        "volumeMounts": [{"name": f"v{n}", "mountPath": path, "readOnly": True} for n, path in enumerate(paths)],
    }
    volumes = [{"name": f"v{n}", "hostPath": {"path": path}} for n, path in enumerate(paths)]
    spec = {"nodeName": node.name, "restartPolicy": "Never", "containers": [container], "volumes": volumes}
    name = f"model-{node.name}"
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
    run("kubectl", "apply", "--filename=-", input=json.dumps(pod))
    return name


def has_ended(pod: str) -> bool:
    return run("kubectl", "get", "pod", pod, "--output=jsonpath={.status.phase}") in ("Succeeded", "Failed")


def load(cluster: Cluster) -> None:
    """Needs a release with `models.enabled` and `VALUES`."""
    with ThreadingHTTPServer((CONTROL_PLANE, PORT), Hub) as hub:
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        for node in cluster.nodes:
            pod = start_pod(node)
            wait_for(f"the end of {pod}", 120, lambda pod=pod: has_ended(pod))
            log = run("kubectl", "logs", pod)
            assert HASH in log and "refused without a token" in log, log
            run("kubectl", "delete", "pod", pod)
            shutil.rmtree(node.data / "volumes/client")
            assert any((node.data / "darner").rglob(f"*{HASH[8:]}*")), f"the pod did not use the mirror of {node.name}"
        hub.shutdown()
    copies = sum(sent) / len(WEIGHTS)
    print(f"    a gated model on {len(cluster.nodes)} nodes: the Hub sent {copies:.3f} copies")
    assert copies < 1.5, sent
