#!/usr/bin/env python3
"""Measures the periodic work of a node that holds many images: e2e/bench months [IMAGES]

A mirror has pulled the images, twenty of each repository, and a folder like containerd's has them too. Each has a config, a layer
of its own and a shared one. The mirror then idles, pulls one more image, and idles again after its names have become due for renewal.
"""

import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import ClassVar

from closed_site import Image, Process, Site, digest_of, stop
from rig import OCI, WORK, cpu_seconds, isolated, wait_until

COUNT = int(sys.argv[1]) if sys.argv[1:] else 10_000
TAGS_PER_REPOSITORY = 20
REGISTRY = "shore.test"
IDLE_SECONDS = 60
# By then the mirror has replaced its own copies with containerd's files.
SETTLE_SECONDS = 60
CONTENT = WORK / "content"


class Registry(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    content: ClassVar[dict[str, bytes]] = {}
    requests = 0

    def do_HEAD(self) -> bytes:
        Registry.requests += 1
        body = self.content.get(self.path.split("?")[0].rsplit("/", 1)[1])
        self.send_response(404 if body is None else 200)
        self.send_header("Content-Type", f"{OCI}.manifest.v1+json")
        self.send_header("Content-Length", str(len(body or b"")))
        self.send_header("Docker-Content-Digest", digest_of(body or b""))
        self.end_headers()
        return body or b""

    def do_GET(self) -> None:
        self.wfile.write(self.do_HEAD())

    def log_message(self, *_: object) -> None:
        pass


class CountingProxy:
    """Forwards connections to an address, and counts the bytes that its clients send."""

    def __init__(self, to: str):
        self.sent = 0
        host, port = to.split(":")
        self.server = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self.accept, args=[(host, int(port))], daemon=True).start()

    def accept(self, to: tuple[str, int]) -> None:
        while True:
            client, server = self.server.accept()[0], socket.create_connection(to)
            for ends in ((client, server, True), (server, client, False)):
                threading.Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, source: socket.socket, sink: socket.socket, is_counted: bool) -> None:
        try:
            while data := source.recv(65536):
                self.sent += len(data) * is_counted
                sink.sendall(data)
        except OSError:
            pass
        sink.close()


def pull(node: Process, number: int) -> None:
    image, tag = Image.of([b"base" * 250, os.urandom(1000)]), f"{number:040x}"
    Registry.content.update({digest_of(blob): blob for blob in image.blobs()} | {tag: image.root})
    repository = f"team/app-{number // TAGS_PER_REPOSITORY}"
    wait_until(lambda: node.pulls(repository, image, tag, REGISTRY), "a pull")
    for blob in image.blobs():
        path = CONTENT / "blobs" / digest_of(blob).replace(":", "/")
        if not path.exists():
            (CONTENT / f"ingest/{number}").write_bytes(blob)
            (CONTENT / f"ingest/{number}").rename(path)


def report(phase: str, node: Process, proxy: CountingProxy, action: Callable[[], object]) -> None:
    began, cpu, sent, requests = time.monotonic(), cpu_seconds([node.process]), proxy.sent, Registry.requests
    action()
    seconds, cpu = time.monotonic() - began, cpu_seconds([node.process]) - cpu
    memory = int(Path(f"/proc/{node.process.pid}/status").read_text().split("RssAnon:")[1].split()[0]) // 1024
    cells = (phase, f"{seconds:.0f}", f"{100 * cpu / seconds:.1f}", memory, f"{(proxy.sent - sent) / 1e3:.1f}")
    print(f"| {' | '.join(map(str, cells))} | {Registry.requests - requests} |", flush=True)


def main() -> None:
    for folder in ("blobs/sha256", "ingest"):
        (CONTENT / folder).mkdir(parents=True)
    threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", 5000), Registry).serve_forever, daemon=True).start()
    site = Site(has_servers=True)
    assert site.manager
    proxy, node = CountingProxy(site.manager.settings["manager.listen"]), site.new_node("mirror")
    address = f"http://127.0.0.1:{proxy.server.getsockname()[1]}"
    node.settings |= {"manager.address": address, "store.runtime_content": str(CONTENT), "store.keep_free": 0}
    node.start()
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda number: pull(node, number), range(COUNT)))
    time.sleep(SETTLE_SECONDS)
    columns = ("seconds", "% of a core", "MiB", "kB to the manager", "requests to the registry")
    print(f"| a node with {COUNT:,} images | {' | '.join(columns)} |\n|---|--:|--:|--:|--:|--:|")
    report("idle", node, proxy, lambda: time.sleep(IDLE_SECONDS))
    report("one more pull", node, proxy, lambda: (pull(node, COUNT), time.sleep(10)))
    stop([node])
    node.start(minutes_off=7 * 60)
    report("a restart, with all names due", node, proxy, lambda: time.sleep(2 * IDLE_SECONDS))


if __name__ == "__main__":
    isolated(main)
