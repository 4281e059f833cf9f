#!/usr/bin/env python3
"""Measures what pulls of twelve small layers cost at a registry with tokens that is 100 ms away: e2e/bench distant

The cluster has a seed and two mirrors. Each figure is the median of several repositories that no node has seen.
"""

import json
import os
import secrets
import statistics
import tarfile
import threading
import time
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import rig
from rig import WORK, write

ROUND_TRIP, LAYERS, ROUNDS = 0.1, 12, 5
REGISTRY = "http://127.0.0.1:5001"
requests: list[str] = []


class DistantRegistry(BaseHTTPRequestHandler):
    """Adds the distance and tokens to the registry at port 5000. Repositories called `private…` need a login."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def setup(self) -> None:
        """A new connection costs a round trip for TCP, and one for TLS."""
        time.sleep(2 * ROUND_TRIP)
        super().setup()

    def reply(self, status: int, headers: dict[str, str], body: bytes = b"") -> None:
        self.send_response_only(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        requests.append(self.path)
        time.sleep(ROUND_TRIP)
        sent = self.headers.get("Authorization", "")
        if self.path.startswith("/token"):
            form = self.rfile.read(int(self.headers.get("Content-Length", "0")))
            token = f"{'account' if sent or form else 'anonymous'}-{len(requests)}"
            self.reply(200, {}, json.dumps({"access_token": token, "expires_in": 300}).encode())
        elif sent.startswith("Bearer account" if "/private" in self.path else "Bearer"):
            registry = HTTPConnection("127.0.0.1", 5000)
            registry.request(self.command, self.path, headers=dict(self.headers))
            response = registry.getresponse()
            self.reply(response.status, dict(response.headers), response.read())
        else:
            self.reply(401, {"WWW-Authenticate": f'Bearer realm="{REGISTRY}/token",service="registry"'})

    do_HEAD = do_POST = do_GET


def node(number: int, role: str) -> str:
    rig.start_member(number, REGISTRY, f'mirror.role = "{role}"')
    return f"http://127.0.0.{number}:7420"


def push(name: str) -> None:
    layers = [WORK / f"layer-{number}" for number in range(LAYERS)]
    for layer in layers:
        (WORK / "file").write_bytes(os.urandom(100_000))
        with tarfile.open(layer, "w:gz") as archive:
            archive.add(WORK / "file", layer.name)
    rig.push(name, "1", *layers)


def pull(name: str, url: str) -> tuple[float, int]:
    """The seconds and the registry's requests. Three layers at a time are the default of the CRI."""
    login = ["--user=robot:secret"] if name.startswith("private") else []
    flags = ["--max-concurrent-downloads=3", rig.hosts_flag("hosts", url), *login]
    began, before = time.monotonic(), len(requests)
    rig.ctr("images", "pull", *flags, f"registry.test/{name}:1")
    return time.monotonic() - began, len(requests) - before


def main() -> None:
    write("cluster.key", secrets.token_hex(32)).chmod(0o600)
    rig.start_registry(5000)
    ThreadingHTTPServer.request_queue_size = 128
    server = ThreadingHTTPServer(("127.0.0.1", 5001), DistantRegistry)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    rig.start_containerd()
    node(1, "seed")
    hosts = {"direct": REGISTRY, "first node": node(2, "mirror"), "next node": node(3, "mirror")}
    time.sleep(5)
    results: dict[str, dict[str, list[tuple[float, int]]]] = {}
    for kind, number in ((kind, number) for kind in ("public", "private") for number in range(ROUNDS)):
        name = f"{kind}-{number}"
        push(name)
        for host, url in hosts.items():
            for row in (f"{kind} image", f"{kind} tag, checked again"):
                results.setdefault(row, {}).setdefault(host, []).append(pull(name, url))
            rig.ctr("images", "rm", "--sync", f"registry.test/{name}:1")
    print(f"| time over the direct pull; requests | {' | '.join(hosts)} |\n|---|--:|--:|--:|")
    for row, by_host in results.items():
        medians = [[statistics.median(values) for values in zip(*pulls)] for pulls in by_host.values()]
        print(f"| {row} | {' | '.join(f'{seconds / medians[0][0]:.2f}; {count}' for seconds, count in medians)} |")


if __name__ == "__main__":
    rig.isolated(main)
