#!/usr/bin/env python3
"""Checks that no random history loses an imported image: e2e/python/import_histories.py SEED [COUNT | STEP...]

An even seed has a manager and two seeds, an odd one no servers. The steps are those of `History`; the seed draws their order
and their details. None of them is an exception to the promise: some holder survives each crash, and some node has room.
`lose_all` and `only_one_mirror_has_room` run only when they are named.
DARNER_PROGRAM names the program, which may be of an earlier version. Needs root.
"""

import contextlib
import json
import os
import random
import shutil
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from closed_site import REGISTRY, Image, Process, Site, bundle, darner, digest_of, request, stop, write_blobs
from rig import OCI, WORK, isolated, run, wait_until

MB = 10**6
DISK = 24 * MB
CAPACITY = 8 * MB
# Imports stay below this, and files below half of a store, so every node has room for all imports.
MAX_IMPORTED = 3 * MB
# A store acts on a shortage that has lasted for five seconds.
SHORTAGE_SECONDS = 9
SERVED: dict[str, bytes] = {}
CORDONED: set[str] = set()
EVENTS: list[str] = []


class Shore(BaseHTTPRequestHandler):
    """A registry of ordinary images, and the little of Kubernetes' API that a mirror uses."""

    def do_GET(self) -> None:
        path = self.path.split("?")[0]
        if path.startswith("/api/v1/nodes/"):
            spec = {"unschedulable": True} if path.split("/")[-1] in CORDONED else {}
            self.respond(json.dumps({"apiVersion": "v1", "kind": "Node", "metadata": {}, "spec": spec}).encode())
        else:
            self.respond(SERVED.get(path), f"{OCI}.manifest.v1+json")

    do_HEAD = do_GET

    def do_POST(self) -> None:
        event = self.rfile.read(int(self.headers["Content-Length"]))
        EVENTS.append(json.loads(event)["message"])
        self.respond(event)

    def respond(self, body: bytes | None, kind: str = "application/json") -> None:
        self.send_response(404 if body is None else 200)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body or b"")))
        self.end_headers()
        if body and self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_) -> None:
        pass


class History:
    def __init__(self, seed: int):
        self.random = random.Random(seed)
        self.site = Site(has_servers=seed % 2 == 0)
        # By repository: the images that must be there. The tag resolves to the last one.
        self.imported: dict[str, list[Image]] = {}
        (WORK / "account").mkdir()
        (WORK / "account/token").write_text("token")
        for role in ["mirror"] * 2 + ["seed" if self.site.manager else "mirror"] * 2:
            self.add_node(role)
        self.site.wait_until_joined()

    def step_import(self) -> None:
        self.must_import({self.new_name(): self.new_image() for _ in range(self.random.randint(1, 3))})

    def step_new_version(self) -> None:
        name = self.some_name()
        self.must_import({name: Image.index(*map(self.new_image, self.imported[name][-1].parts))})

    def step_platforms_one_by_one(self) -> None:
        name = self.new_name()
        index = Image.index(self.new_image("amd64"), self.new_image("arm64"))
        for architecture in index.parts:
            self.must_import({name: index.only(architecture)})

    def step_other_platform_under_the_tag(self) -> None:
        refused = self.some_node().command("import", bundle({self.some_name(): self.new_image("s390x")}))
        assert refused.returncode == 1 and "--replace" in refused.stderr, "a tag has lost its platform"

    def step_import_too_much(self) -> None:
        layers = [self.random.randbytes(2 * MB) for _ in range(4 * len(self.site.nodes))]
        layout = bundle({self.new_name(): Image.of(layers)})
        for node in self.site.nodes:
            assert node.command("import", layout).returncode == 1

    def step_remove(self) -> None:
        self.remove(self.some_name(), ":v1")

    def step_remove_a_twin(self) -> None:
        image = self.imported[self.some_name()][-1]
        twin = self.new_name()
        self.must_import({twin: image})
        self.remove(twin, f"@{digest_of(image.root)}")

    def step_pull_large(self) -> None:
        name, image = self.publish(CAPACITY - MB // 10)
        for node in self.site.nodes:
            wait_until(lambda node=node: node.pulls(name, image, registry="shore.test"), "an ordinary pull")

    def step_put(self) -> None:
        for node in self.site.nodes:
            for size, headers in [(3 * MB, {"Darner-TTL": "20"}), (5 * MB - MB // 10, {})]:
                file = self.random.randbytes(size)
                request(f"{node.url('registry')}/file/{digest_of(file)}", data=file, headers=headers, method="PUT")

    def step_pin(self) -> None:
        if self.site.manager:
            name, _ = self.publish(self.random.randint(MB, CAPACITY))
            pinned = darner("pin", "create", name.split("/")[1], f"shore.test/{name}:v1")
            assert pinned.returncode == 0, pinned.stderr

    def step_runtime_prunes(self) -> None:
        image = self.imported[self.some_name()][-1]
        for node in self.site.nodes:
            write_blobs(WORK / f"runtime-{node.name}", image.blobs())
        # A store gives its copy up for the runtime's after half a minute.
        time.sleep(42)
        self.step_rolling_restart()
        for file in WORK.glob("runtime-*/blobs/sha256/*"):
            file.unlink()

    def step_all_disks_short(self) -> None:
        self.fill(self.site.nodes, 83)
        time.sleep(SHORTAGE_SECONDS)
        self.free()

    def step_disks_full(self) -> None:
        *full, _ = sorted(self.site.nodes, key=lambda node: -len(node.digests() & self.digests()))
        self.fill(full, 99)
        wait_until(lambda: all(self.used_percent(it) < 85 or not it.digests() for it in full), "workloads to win")
        self.free()

    def step_cordon(self) -> None:
        mirrors = [node for node in self.site.nodes if node.settings["mirror.role"] == "mirror"]
        new = [self.add_node("mirror") for _ in mirrors]
        CORDONED.update(node.name for node in mirrors)
        wait_until(lambda: self.digests() <= set().union(*(it.digests() for it in new)), "copies after a cordon")
        self.discard(mirrors, crash=True)

    def step_rolling_restart(self) -> None:
        for node in list(self.site.nodes):
            self.site.leave([node])
            self.start(node)

    def step_node_misses_changes(self) -> None:
        node = self.some_node()
        self.site.leave([node])
        self.step_remove()
        self.step_import()
        self.start(node)

    def step_power_cut(self) -> None:
        nodes = self.site.nodes
        self.site.leave(nodes, crash=True)
        for node in nodes:
            self.start(node)

    def step_two_disks_lost(self) -> None:
        wait_until(lambda: self.site.copies(self.images()) >= 3, "three copies")
        lost = self.random.sample(self.site.nodes, 2)
        self.discard(lost, crash=True)
        for node in lost:
            self.add_node(node.settings["mirror.role"])

    def step_files_deleted(self) -> None:
        wait_until(lambda: self.site.copies(self.images()) >= 3, "three copies")
        for node in self.random.sample(self.site.nodes, 2):
            for digest in self.digests():
                (node.data / "store/blobs" / digest.replace(":", "/")).unlink(missing_ok=True)
        # Stores look for their files every ten seconds.
        time.sleep(12)
        wait_until(lambda: self.site.copies(self.images()) >= 3, "the deleted copies to be replaced")

    def step_pool_replaced(self) -> None:
        old = list(self.site.nodes)
        for node in old:
            self.add_node(node.settings["mirror.role"])
        self.site.wait_until_joined()
        for nodes in self.random.choice([[old], [[node] for node in old]]):
            self.discard(nodes)

    def step_manager_restored(self) -> None:
        if not (manager := self.site.manager):
            return
        darner("manager", "backup", "--config", manager.config, WORK / "backup").check_returncode()
        self.step_new_version()
        self.step_import()
        stop([manager])
        for file in manager.data.glob("manager.db*"):
            file.unlink()
        (WORK / "backup").rename(manager.data / "manager.db")
        manager.start(minutes_off=self.random.choice([0, -20]))
        wait_until(lambda: "images recover" in darner("status").stdout, "status to report the difference")
        self.random.choice([self.step_pool_replaced, self.step_two_disks_lost])()
        newest = self.site.nodes[-1]
        wait_until(lambda: darner("images", "recover", "--unverified") and self.serves_all(newest), "the recovery")

    def only_one_mirror_has_room(self) -> None:
        """All other nodes, also the seeds, pass the image through."""
        small = self.some_node()
        self.site.join(self.site.new_node("mirror", 4 * DISK))
        self.site.wait_until_joined()
        image = Image.of([self.random.randbytes(CAPACITY + MB)])
        imported = small.command("import", bundle({"team/large": image}))
        assert imported.returncode == 3, imported.stderr
        wait_until(lambda: small.pulls("team/large", image), "a pull without room")

    def lose_all(self) -> None:
        """The exception to the promise, which must be reported."""
        nodes = self.site.nodes
        self.site.leave(nodes, crash=True)
        for node in nodes:
            shutil.rmtree(node.data / "store")
            self.start(node)
        name = f"{REGISTRY}/{min(self.imported)}:v1"
        series = f'darner_import_at_risk{{image="{name}",risk="lost"}} 1'.encode()
        wait_until(lambda: f"{name} (lost)" in self.some_node().command("status").stdout, "status to name the image")
        wait_until(lambda: any(series in (request(f"{it.url('admin')}/metrics") or b"") for it in nodes), "the metric")
        wait_until(lambda: any(f"{name} (lost)" in event for event in EVENTS), "the event")
        self.imported.clear()

    def check(self, with_pulls: bool) -> None:
        """Pulls leave cached copies, which could hide a later loss. So most checks only look at the disks."""
        for name, images in self.imported.items():
            assert self.site.copies(images) > 0, f"{name} is lost"
        self.site.wait_until_joined()
        if with_pulls:
            node = self.some_node()
            wait_until(lambda: self.serves_all(node), f"{node.name} to serve all imports")
        while sum(len(blob) for image in self.images() for blob in image.blobs()) > MAX_IMPORTED / 2:
            self.step_remove()

    def serves_all(self, node: Process) -> bool:
        return all(
            node.pulls(name, images[-1]) and all(node.pulls(name, it, digest_of(it.root)) for it in images[:-1])
            for name, images in self.imported.items()
        )

    def images(self) -> list[Image]:
        return [image for images in self.imported.values() for image in images]

    def digests(self) -> set[str]:
        return {digest_of(blob) for image in self.images() for blob in image.blobs()}

    def some_node(self) -> Process:
        return self.random.choice(self.site.nodes)

    def some_name(self) -> str:
        if not self.imported:
            self.step_import()
        return self.random.choice(list(self.imported))

    def new_name(self) -> str:
        return f"team/app-{self.random.randbytes(4).hex()}"

    def new_image(self, architecture: str = "amd64") -> Image:
        own = self.random.randbytes(self.random.randint(MB // 8, MB // 3))
        return Image.of([b"a layer that all images share", own], architecture)

    def publish(self, size: int) -> tuple[str, Image]:
        name = self.new_name()
        image = Image.of([self.random.randbytes(size)])
        SERVED.update({f"/v2/{name}/manifests/{it}": image.root for it in ["v1", digest_of(image.root)]})
        SERVED.update({f"/v2/{name}/blobs/{digest_of(blob)}": blob for blob in image.blobs()})
        return name, image

    def must_import(self, images: dict[str, Image]) -> None:
        imported = self.some_node().command("import", bundle(images))
        assert imported.returncode == 0, imported.stderr
        for name, image in images.items():
            self.imported.setdefault(name, []).append(image)

    def remove(self, name: str, reference: str) -> None:
        removed = self.some_node().command("images", "rm", f"{REGISTRY}/{name}{reference}")
        assert removed.returncode == 0, removed.stderr
        del self.imported[name]

    def add_node(self, role: str) -> Process:
        node = self.site.new_node(role, DISK)
        write_blobs(WORK / f"runtime-{node.name}", [])
        node.settings |= {
            "store.capacity": f"{CAPACITY // MB}MB",
            "store.keep_free": 20,
            "store.runtime_content": str(WORK / f"runtime-{node.name}"),
            "gossip.kubernetes_api": "http://127.0.0.1:5000",
            "gossip.kubernetes_account": str(WORK / "account"),
        }
        # Members without servers refuse each other if their clocks differ by an hour.
        node.minutes_off = self.random.choice([0, 0, -1, 1]) * (400 * 24 * 60 if self.site.manager else 20)
        return self.start(node)

    def start(self, node: Process) -> Process:
        return self.site.join(node, minutes_off=node.minutes_off)

    def discard(self, nodes: list[Process], crash: bool = False) -> None:
        self.site.leave(nodes, crash)
        for node in nodes:
            run("umount", node.data)

    @staticmethod
    def used_percent(node: Process) -> float:
        return 100 * shutil.disk_usage(node.data).used / DISK

    def fill(self, nodes: list[Process], percent: int) -> None:
        for node in nodes:
            with open(node.data / "workload", "wb") as file:
                size = int((percent - self.used_percent(node)) * DISK / 100)
                # A download may take the room first.
                with contextlib.suppress(OSError):
                    os.posix_fallocate(file.fileno(), 0, size)

    def free(self) -> None:
        for file in WORK.glob("*/workload"):
            file.unlink()
        # Stores measure their disks every second.
        time.sleep(3)


def main() -> None:
    shore = ThreadingHTTPServer(("127.0.0.1", 5000), Shore)
    # Mirrors cut requests off.
    shore.handle_error = lambda *_: None
    threading.Thread(target=shore.serve_forever, daemon=True).start()
    history = History(int(sys.argv[1]))
    every = [name.removeprefix("step_") for name in vars(History) if name.startswith("step_")]
    steps = sys.argv[2:] or [str(len(every))]
    if steps[0].isdigit():
        count = int(steps[0])
        steps = history.random.sample(every * (1 + (count - 1) // len(every)), count)
    began = time.monotonic()
    for step in steps:
        history.some_name()
        print(f"{time.monotonic() - began:4.0f} s  {step}", flush=True)
        (getattr(history, f"step_{step}", None) or getattr(history, step))()
        history.check(with_pulls=history.random.random() < 0.25)
    wait_until(lambda: history.site.copies(history.images()) >= 3, "three copies")
    history.check(with_pulls=True)
    print(f"{time.monotonic() - began:4.0f} s  the promise holds")


if __name__ == "__main__":
    isolated(main)
