"""A cluster of real processes on loopback that gets its images from layouts, for the scripts on `darner import`."""

import functools
import hashlib
import itertools
import json
import os
import re
import shutil
import subprocess
import urllib.request
from collections.abc import Iterable
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

from rig import HTTP, OCI, PROGRAM, WORK, run, start, wait_until, write

REGISTRY = "ship.test"
ADDRESSES = (f"127.0.0.1:{port}" for port in itertools.count(10000))
# The variables of the tests would be taken for settings.
CLEAN = ("env", "-i", f"HOME={WORK}")


def digest_of(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def descriptor(kind: str, content: bytes) -> dict:
    return {"mediaType": f"{OCI}.{kind}", "digest": digest_of(content), "size": len(content)}


@dataclass(frozen=True)
class Image:
    kind: str
    root: bytes
    # By architecture: the manifest, the configuration and the layers.
    parts: dict[str, list[bytes]]

    @staticmethod
    def of(layers: list[bytes], architecture: str = "amd64") -> Image:
        rootfs = {"type": "layers", "diff_ids": [digest_of(layer) for layer in layers]}
        config = json.dumps({"os": "linux", "architecture": architecture, "rootfs": rootfs}).encode()
        manifest = {"schemaVersion": 2, "mediaType": f"{OCI}.manifest.v1+json"}
        manifest["config"] = descriptor("config.v1+json", config)
        manifest["layers"] = [descriptor("layer.v1.tar", layer) for layer in layers]
        root = json.dumps(manifest).encode()
        return Image("manifest.v1+json", root, {architecture: [root, config, *layers]})

    @staticmethod
    def index(*images: Image) -> Image:
        parts = {architecture: part for image in images for architecture, part in image.parts.items()}
        entries = [
            descriptor("manifest.v1+json", part[0]) | {"platform": {"os": "linux", "architecture": architecture}}
            for architecture, part in parts.items()
        ]
        index = {"schemaVersion": 2, "mediaType": f"{OCI}.index.v1+json", "manifests": entries}
        return Image("index.v1+json", json.dumps(index).encode(), parts)

    def only(self, architecture: str) -> Image:
        return Image(self.kind, self.root, {architecture: self.parts[architecture]})

    def blobs(self) -> set[bytes]:
        return {self.root}.union(*self.parts.values())


def write_blobs(folder: Path, blobs: Iterable[bytes]) -> None:
    (folder / "blobs/sha256").mkdir(parents=True, exist_ok=True)
    for blob in blobs:
        (folder / "new").write_bytes(blob)
        (folder / "new").rename(folder / "blobs" / digest_of(blob).replace(":", "/"))


def bundle(images: dict[str, Image]) -> Path:
    """A layout with each image as the tag v1 of its repository."""
    shutil.rmtree(WORK / "bundle", ignore_errors=True)
    entries = []
    for repository, image in images.items():
        write_blobs(WORK / "bundle", image.blobs())
        name = {"org.opencontainers.image.ref.name": f"{REGISTRY}/{repository}:v1"}
        entries.append(descriptor(image.kind, image.root) | {"annotations": name})
    return write("bundle/index.json", json.dumps({"schemaVersion": 2, "manifests": entries})).parent


def request(url: str, **options) -> bytes | None:
    try:
        with HTTP.open(urllib.request.Request(url, **options), timeout=60) as response:
            return response.read()
    except OSError, HTTPException:
        return None


def darner(*words: str | Path, **options) -> subprocess.CompletedProcess:
    return subprocess.run([*CLEAN, PROGRAM, *words], capture_output=True, text=True, check=False, **options)


class Process:
    def __init__(self, name: str, role: str, listeners: list[str], settings: dict, disk: int | None = None):
        self.name = name
        self.role = role
        self.data = WORK / name
        self.data.mkdir(mode=0o700)
        if disk:
            run("mount", "-t", "tmpfs", "-o", f"size={disk},mode=700", name, self.data)
        self.settings = {f"{listener}.listen": next(ADDRESSES) for listener in ["admin", *listeners]}
        self.settings |= {"data_dir": str(self.data), "node.id": name, "identity.insecure": True} | settings

    def url(self, listener: str) -> str:
        return f"http://{self.settings[f'{listener}.listen']}"

    def start(self, minutes_off: int = 0, program: str | Path = PROGRAM) -> Process:
        lines = [f"{key} = {json.dumps(value)}" for key, value in self.settings.items()]
        if self.role == "mirror":
            lines += ["[[upstream]]", 'name = "shore.test"', 'url = "http://127.0.0.1:5000"']
        self.config = write(f"{self.name}.toml", "\n".join(lines))
        clock = []
        if minutes_off:
            library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
            clock = [f"LD_PRELOAD={library}", f"FAKETIME={minutes_off:+}m", "FAKETIME_DONT_FAKE_MONOTONIC=1"]
        self.process = start(self.name, *CLEAN, *clock, program, self.role, "--config", self.config)
        wait_until(lambda: request(f"{self.url('admin')}/readyz") is not None, self.name)
        return self

    def command(self, *words: str | Path) -> subprocess.CompletedProcess:
        return darner(*words, "--via", self.url("registry"), "--data-dir", self.data)

    def digests(self) -> set[str]:
        """The files of its own store."""
        return {f"sha256:{name}" for name in os.listdir(self.data / "store/blobs/sha256")}

    def get(self, path: str, registry: str = REGISTRY) -> bytes | None:
        accept = {"Accept": f"{OCI}.manifest.v1+json, {OCI}.index.v1+json"}
        return request(f"{self.url('registry')}/v2/{path}?ns={registry}", headers=accept)

    def pulls(self, repository: str, image: Image, reference: str = "v1", registry: str = REGISTRY) -> bool:
        wanted = {f"manifests/{reference}": image.root}
        for manifest, *blobs in image.parts.values():
            wanted[f"manifests/{digest_of(manifest)}"] = manifest
            wanted |= {f"blobs/{digest_of(blob)}": blob for blob in blobs}
        return all(self.get(f"{repository}/{path}", registry) == content for path, content in wanted.items())


def stop(processes: list[Process], crash: bool = False) -> None:
    """All at the same moment."""
    for it in processes:
        it.process.kill() if crash else it.process.terminate()
    for it in processes:
        it.process.wait()


class Site:
    """`nodes` are the mirrors and seeds that run. With servers, an administrator is logged in."""

    def __init__(self, has_servers: bool):
        self.nodes: list[Process] = []
        self.numbers = itertools.count(1)
        self.manager = None
        if has_servers:
            self.manager = Process("manager", "manager", ["manager"], {"manager.api_listen": next(ADDRESSES)}).start()
            Process("scheduler", "scheduler", ["scheduler"], {"manager.address": self.manager.url("manager")}).start()
            self.log_in()

    def log_in(self) -> None:
        link = re.findall(r"http://\S+/setup#\w+", (WORK / "manager.log").read_text())[-1]
        darner("login", "--setup", link, "--user", "admin", input="a long password\n").check_returncode()

    def new_node(self, role: str, disk: int | None = None) -> Process:
        listeners = ["registry", "pieces"] + ([] if self.manager else ["scheduler"])
        return Process(f"{role}-{next(self.numbers)}", "mirror", listeners, {"mirror.role": role}, disk)

    def join(self, node: Process, **options) -> Process:
        if self.manager:
            node.settings["manager.address"] = self.manager.url("manager")
        else:
            node.settings |= {
                "gossip.enabled": True,
                "gossip.join": [it.settings["pieces.listen"] for it in self.nodes],
            }
        self.nodes.append(node.start(**options))
        return node

    def leave(self, nodes: list[Process], crash: bool = False) -> None:
        stop(nodes, crash)
        self.nodes = [node for node in self.nodes if node not in nodes]

    def wait_until_joined(self) -> None:
        """Until the first node finds a new file of each other one."""

        def has_joined(node: Process, content: bytes) -> bool:
            # A full store may refuse the file, or evict it before the next attempt.
            path = f"/file/{digest_of(content)}"
            if request(node.url("registry") + path, data=content, method="PUT") is None:
                return True
            return request(self.nodes[0].url("registry") + path, method="HEAD") is not None

        for node in self.nodes:
            wait_until(functools.partial(has_joined, node, os.urandom(16)), f"{node.name} to join")

    def copies(self, images: Iterable[Image]) -> int:
        """Of the rarest blob."""
        stores = [node.digests() for node in self.nodes]
        digests = {digest_of(blob) for image in images for blob in image.blobs()}
        return min((sum(digest in store for store in stores) for digest in digests), default=len(stores))
