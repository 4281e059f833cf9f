#!/usr/bin/env python3
"""Measures the first pull of a large layer from a registry that limits each connection: e2e/bench limited

The layer has 200 MB, and each TCP connection gets 1.5 MB/s: an object store's 75 MB/s, divided by 50 so that waiting
sets the times and not the CPU. The registry is nginx with TLS and tokens, and redirects to its storage. Each row has a
new cluster of two seeds and three mirrors, which knows nothing about the registry yet.
"""

import contextlib
import hashlib
import io
import json
import os
import secrets
import shutil
import socket
import socketserver
import tarfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import rig
from rig import OCI, WORK, write

SIZE, RATE = 200_000_000, 1_500_000
# The registry's ports. Its storage has the next port, and nginx itself listens 1,000 higher.
HTTP1, HTTP2 = 5000, 5002
SEEDS, MIRRORS = (1, 2), (3, 4, 5)
TOOLS = rig.REPOSITORY / "target/tools"
LOGIN = "robot:secret"


class LimitedConnection(socketserver.BaseRequestHandler):
    """Passes a connection on to nginx, and its responses back at `RATE`."""

    sent = 0

    def handle(self) -> None:
        self.request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with socket.create_connection(("127.0.0.1", self.server.server_address[1] + 1000)) as nginx:
            nginx.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=self.pass_requests, args=(nginx,), daemon=True).start()
            due = 0.0
            with contextlib.suppress(OSError):
                while data := nginx.recv(32_768):
                    due = max(due, time.monotonic() - 0.02) + len(data) / RATE
                    time.sleep(max(0, due - time.monotonic()))
                    self.request.sendall(data)
                    LimitedConnection.sent += len(data)

    def pass_requests(self, nginx: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := self.request.recv(32_768):
                nginx.sendall(data)
            nginx.shutdown(socket.SHUT_RDWR)


def make_image() -> str:
    """Writes the image that every repository has, and returns its digest."""

    def blob(content: bytes, kind: str) -> dict:
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        write(f"blobs/{digest}", "").write_bytes(content)
        return {"mediaType": f"{OCI}.{kind}", "digest": digest, "size": len(content)}

    archive, entry = io.BytesIO(), tarfile.TarInfo("weights")
    entry.size = SIZE
    with tarfile.open(fileobj=archive, mode="w") as packed:
        packed.addfile(entry, io.BytesIO(os.urandom(SIZE)))
    layer = blob(archive.getvalue(), "layer.v1.tar")
    config = {"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}}
    manifest = {"schemaVersion": 2, "config": blob(json.dumps(config).encode(), "config.v1+json"), "layers": [layer]}
    return blob(json.dumps(manifest).encode(), "manifest.v1+json")["digest"]


def start_registry(manifest: str) -> None:
    """The repository `private` needs a login."""
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", WORK / "key.pem")
    name = ("-subj", "/CN=registry", "-addext", "subjectAltName=IP:127.0.0.1")
    rig.start("openssl", "openssl", "req", "-x509", *key, *name, "-out", WORK / "ca.pem").wait()
    servers = "".join(
        f"""server {{
            listen 127.0.0.1:{port + 1000} ssl {option}; access_log {WORK}/registry.requests;
            add_header WWW-Authenticate 'Bearer realm="https://127.0.0.1:{port}/token",service="registry"' always;
            if ($is_refused) {{ return 401; }}
            location = /token {{ return 200 '{{"access_token":"$account"}}'; }}
            location ~ /blobs/(.*) {{ return 307 https://127.0.0.1:{port + 1}/$1; }}
            location ~ /manifests/ {{
                default_type {OCI}.manifest.v1+json; add_header Docker-Content-Digest {manifest};
                try_files /{manifest} =404;
            }}
        }}
        server {{ listen 127.0.0.1:{port + 1001} ssl {option}; access_log {WORK}/storage.requests; }}"""
        for port, option in ((HTTP1, ""), (HTTP2, "http2"))
    )
    settings = f"""daemon off; user root; pid {WORK}/nginx.pid; events {{}}
        http {{
            ssl_certificate {WORK}/ca.pem; ssl_certificate_key {WORK}/key.pem; root {WORK}/blobs;
            map $request_method$http_authorization $account {{ GET anonymous; default robot; }}
            map "$uri $http_authorization" $is_refused {{ ~^/token 0; ~robot$ 0; ~^/v2/public.*Bearer 0; default 1; }}
            {servers}
        }}"""
    rig.start("nginx", "nginx", "-e", "stderr", "-c", write("nginx.conf", settings))
    rig.wait_until((WORK / "nginx.pid").exists, "nginx")
    socketserver.ThreadingTCPServer.request_queue_size = 128
    socketserver.ThreadingTCPServer.daemon_threads = True
    for port in range(HTTP1, HTTP2 + 2):
        server = socketserver.ThreadingTCPServer(("127.0.0.1", port), LimitedConnection)
        threading.Thread(target=server.serve_forever, daemon=True).start()


@contextlib.contextmanager
def cluster(port: int) -> Iterator[None]:
    roles = dict.fromkeys(SEEDS, "seed") | dict.fromkeys(MIRRORS, "mirror")
    url = f"https://127.0.0.1:{port}"
    nodes = {
        number: rig.start_member(number, url, f'mirror.role = "{role}"', f', ca_file = "{WORK}/ca.pem"')
        for number, role in roles.items()
    }
    time.sleep(5)
    yield
    for number, node in nodes.items():
        node.kill()
        node.wait()
        shutil.rmtree(WORK / f"node-{number}")


@contextlib.contextmanager
def runtime(number: int, url: str, parts: int) -> Iterator[Callable[[], str]]:
    """Starts a containerd that pulls only from `url`, with that many parts of 8 MiB at once. Yields its pull."""
    home = WORK / f"containerd-{number}"
    write(f"{home.name}/hosts/registry.test/hosts.toml", f'server = "{url}"\nca = "{WORK}/ca.pem"\n')
    settings = f"""version = 3
        root = "{home}/root"
        state = "{home}/state"
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        grpc.address = "/run/{home.name}.sock"
        [plugins]
        "io.containerd.nri.v1.nri".disable = true
        "io.containerd.cri.v1.runtime".cni.conf_dir = "{home}/cni"
        "io.containerd.cri.v1.images".registry.config_path = "{home}/hosts"
        [plugins."io.containerd.transfer.v1.local"]
    """
    if parts:
        settings += f"max_concurrent_downloads = {parts}\nconcurrent_layer_fetch_buffer = {8 << 20}\n"
    program = next(TOOLS.glob("clients-*/forky/usr/bin/containerd"))
    process = rig.start(home.name, program, "--config", write(f"{home.name}/config.toml", settings))
    crictl = (TOOLS / "bin/crictl", "--config=/dev/null", f"--runtime-endpoint=unix:///run/{home.name}.sock")
    rig.wait_until(lambda: rig.start("crictl", *crictl, "images").wait() == 0, "containerd")
    yield lambda: rig.run(*crictl, "pull", f"--creds={LOGIN}", "registry.test/private:1")
    process.terminate()
    process.wait()
    shutil.rmtree(home)


def fetch(name: str) -> None:
    """Downloads an image through a mirror, without unpacking it."""
    login = [f"--user={LOGIN}"] if name == "private" else []
    hosts = rig.hosts_flag("hosts", f"http://127.0.0.{MIRRORS[0]}:7420")
    rig.ctr("content", "fetch", hosts, *login, f"registry.test/{name}:1")


def measure(row: str, pulls: list[Callable[[], object]]) -> None:
    logs = [write(f"{host}.requests", "") for host in ("registry", "storage")]
    LimitedConnection.sent, began = 0, time.monotonic()
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda pull: pull(), pulls))
    seconds = time.monotonic() - began
    requests = " | ".join(str(len(log.read_text().splitlines())) for log in logs)
    print(f"| {row} | {seconds:.1f} | {LimitedConnection.sent / SIZE:.2f} | {requests} |", flush=True)


def measure_runtimes(row: str, urls: list[str], parts: int) -> None:
    with contextlib.ExitStack() as stack:
        pulls = [stack.enter_context(runtime(number, url, parts)) for number, url in enumerate(urls)]
        measure(f"`crictl pull` on three nodes, {row}", pulls)


def main() -> None:
    write("cluster.key", secrets.token_hex(32)).chmod(0o600)
    start_registry(make_image())
    rig.start_containerd()
    print("| | seconds | copies | requests to the registry | to its storage |\n|---|--:|--:|--:|--:|")
    for port, protocol in ((HTTP1, "HTTP/1.1"), (HTTP2, "HTTP/2")):
        for name in ("public", "private"):
            with cluster(port):
                measure(f"{name}, {protocol}", [lambda name=name: fetch(name)])
            rig.ctr("images", "rm", "--sync", f"registry.test/{name}:1")
    for parts in (8, 32):
        measure_runtimes(f"directly in {parts} parts", [f"https://127.0.0.1:{HTTP1}"] * len(MIRRORS), parts)
    with cluster(HTTP1):
        measure_runtimes("through Darner", [f"http://127.0.0.{number}:7420" for number in MIRRORS], 0)


if __name__ == "__main__":
    rig.isolated(main)
