#!/usr/bin/env python3
"""Measures pulls of sites behind 10 Mbit/s through a relay: e2e/bench relay [IMAGE... | large]

Each site gets the old releases over a fast link. Then the link is limited, and all nodes of the site pull each new release at
once. A share is the bytes that came down the link, with headers, over the size of the changed layers. containerd verifies the
layers, but does not unpack them. Times are compared with one containerd that reads the registry over such a link.

With `large`, one machine gets a patch for a layer of 2 GB instead, which shows the memory that this takes.

DARNER_PROGRAM names the program. The first run makes the layers, for which histories.py lists the tools. Each site is a network
namespace with its own link to the registry and the relay. All is below a namespace that leads nowhere, and ends with this script.
"""

import base64
import itertools
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import time
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import rig
from histories import IMAGES, image_layers
from rig import PROGRAM, WORK, push, run, start, wait_until, write

CENTRE = "10.78.0.1"
REGISTRY = f"http://{CENTRE}:5000"
SUBNETS = (f"10.78.{number}" for number in itertools.count(1))
SHAPE = ("root", "tbf", "rate", "10mbit", "burst", "16kb", "latency", "50ms")
RENO = "echo reno >/proc/sys/net/ipv4/tcp_congestion_control"
# The variables of this script would be taken for settings.
DARNER = ("env", "-i", f"HOME={WORK}", PROGRAM)
BOTH_ENDS = f"""store.keep_free = 5
    upstream = [{{ name = "registry.test", url = "{REGISTRY}" }}]
    relay.key_file = "{WORK}/relay.key"
"""
THROUGH_RELAY = f'{BOTH_ENDS}relay.address = "{CENTRE}:7427"\n'
MIRRORS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
SEEDS = ("127.0.0.4", "127.0.0.5")
MANAGER, SCHEDULER = "127.0.0.6", "127.0.0.7"


@dataclass(frozen=True)
class Pull:
    seconds: float
    share: float


def secret(name: str, text: str) -> Path:
    file = write(name, text)
    file.chmod(0o600)
    return file


class Site:
    """Its processes have addresses on the loopback device of one namespace."""

    def __init__(self, name: str):
        self.name = name
        self.inside = ("ip", "netns", "exec", name)
        self.processes: list[subprocess.Popen] = []
        # The mirrors and seeds among the processes.
        self.nodes: list[subprocess.Popen] = []
        self.pull_commands: list[tuple[str, ...]] = []
        subnet = next(SUBNETS)
        run("ip", "netns", "add", name)
        run("ip", "link", "add", "name", name, "type", "veth", "peer", "name", "uplink", "netns", name)
        for prefix, device, host in (((), name, 1), (self.inside, "uplink", 2)):
            run(*prefix, "ip", "address", "add", f"{subnet}.{host}/24", "dev", device)
            run(*prefix, "ip", "link", "set", "dev", device, "up")
        run(*self.inside, "sh", "-ec", f"ip link set lo up; ip route add {CENTRE} via {subnet}.1; {RENO}")

    def start(self, name: str, *command: str | Path) -> subprocess.Popen:
        self.processes.append(start(f"{self.name}-{name}", *self.inside, *command))
        return self.processes[-1]

    def start_containerd(self, address: str, source: str) -> Path:
        """Returns its content folder. It pulls only from `source`, so a failing mirror fails the benchmark."""
        name = f"{self.name}-containerd-{address}"
        root, socket = WORK / self.name / f"containerd-{address}", Path(f"/run/{name}.sock")
        settings = f"""version = 2
            root = "{root}"
            state = "/run/{name}"
            grpc.address = "{socket}"
            disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]"""
        self.start(f"containerd-{address}", "containerd", "--config", write(f"{name}.toml", settings))
        wait_until(socket.exists, name)
        self.pull_commands.append(("ctr", f"--address={socket}", "content", "fetch", rig.hosts_flag(name, source)))
        return root / "io.containerd.content.v1.content"

    def configure(self, address: str, more: str) -> Path:
        settings = f"""data_dir = "{WORK / self.name / address}"
            node.id = "{self.name}-{address.split(".")[-1]}"
            admin.listen = "{address}:7430"
            {more}"""
        return write(f"{self.name}-{address}.toml", settings)

    def start_darner(self, command: str, address: str, settings: str) -> subprocess.Popen:
        process = self.start(address, *DARNER, command, "--config", self.configure(address, settings))
        wait_until(lambda: process.poll() is not None or self.get(address, "readyz") is not None, address)
        assert process.poll() is None, f"darner {command} has ended; see {WORK}/{self.name}-{address}.log"
        return process

    def start_member(self, address: str, membership: str) -> None:
        settings = f"""{THROUGH_RELAY}{membership}
            registry.listen = "{address}:7420"
            pieces.listen = "{address}:7421"
        """
        if address in SEEDS:
            settings += 'mirror.role = "seed"'
        else:
            content = self.start_containerd(address, f"http://{address}:7420")
            settings += f'store.runtime_content = "{content}"'
        self.nodes.append(self.start_darner("mirror", address, settings))

    def get(self, address: str, path: str) -> str | None:
        try:
            return run(*self.inside, "curl", "--silent", "--fail", "--noproxy", "*", f"http://{address}:7430/{path}")
        except subprocess.CalledProcessError:
            return None

    def wait_for_metric(self, address: str, name: str, least: float) -> None:
        def is_reached() -> bool:
            values = re.findall(rf"(?m)^{name}\b.* (\S+)$", self.get(address, "metrics") or "")
            return sum(map(float, values)) >= least

        wait_until(is_reached, f"{name} to reach {least} at {self.name}-{address}")

    def pull(self, image: str) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda command: run(*self.inside, *command, f"registry.test/{image}"), self.pull_commands))

    def on_link(self) -> int:
        """Waits until the link is quiet, so that bytes count even if they arrive after their pull."""

        # The device's own counter omits the headers of offloaded segments.
        def count() -> int:
            return json.loads(run("tc", "-json", "-stats", "qdisc", "show", "dev", self.name))[0]["bytes"]

        def is_quiet() -> bool:
            before = count()
            time.sleep(0.5)
            return count() - before < 1500

        wait_until(is_quiet, "a quiet link")
        return count()

    def measure(self, changed_bytes: dict[str, int]) -> list[Pull]:
        """Limits the link, and pulls the new release of each image."""
        run("tc", "qdisc", "add", "dev", self.name, *SHAPE)
        run(*self.inside, "tc", "qdisc", "add", "dev", "uplink", *SHAPE)
        pulls, carried = [], self.on_link()
        for name, size in changed_bytes.items():
            before, began = carried, time.monotonic()
            self.pull(f"{name}:1")
            seconds, carried = time.monotonic() - began, self.on_link()
            pulls.append(Pull(seconds, (carried - before) / size))
            print(f"{self.name}, {name}: share {pulls[-1].share:.3f} in {seconds:.1f} s", file=sys.stderr)
        return pulls

    def peak_memory(self) -> int:
        return max(map(rig.peak_memory, self.nodes))

    def remove(self) -> None:
        for process in reversed(self.processes):
            process.kill()
            process.wait()
        shutil.rmtree(WORK / self.name)


def without_darner() -> Site:
    site = Site("direct")
    site.start_containerd(MIRRORS[0], REGISTRY)
    return site


def one_machine(name: str) -> Site:
    site = Site(name)
    site.start_containerd(MIRRORS[0], f"http://{MIRRORS[0]}:7420")
    site.nodes.append(site.start_darner("up", MIRRORS[0], THROUGH_RELAY))
    return site


def as_the_chart() -> Site:
    site = Site("chart")
    manager = 'manager.listen = "0.0.0.0:7423"'
    create_token = (*site.inside, *DARNER, "manager", "token", "create", "--config", site.configure(MANAGER, manager))
    membership = {}
    for role in ("scheduler", "seed", "mirror"):
        token = secret(f"{role}.token", run(*create_token, f"--role={role}", f"--uses={len(MIRRORS)}"))
        membership[role] = f'manager.address = "https://{MANAGER}:7423"\nidentity.token_file = "{token}"\n'
    site.start_darner("manager", MANAGER, manager)
    site.start_darner("scheduler", SCHEDULER, f'{membership["scheduler"]}scheduler.listen = "{SCHEDULER}:7422"')
    for address in SEEDS + MIRRORS:
        site.start_member(address, membership["seed" if address in SEEDS else "mirror"])
    site.wait_for_metric(SCHEDULER, "darner_scheduler_hosts", len(site.nodes))
    return site


def without_servers() -> Site:
    site = Site("gossip")
    key = secret("cluster.key", secrets.token_hex(32))
    for address in MIRRORS:
        membership = f"""identity.cluster_key_file = "{key}"
            scheduler.listen = "{address}:7422"
            gossip = {{ enabled = true, join = ["{MIRRORS[0]}:7421"] }}"""
        site.start_member(address, membership)
    for address in MIRRORS:
        site.wait_for_metric(address, "darner_gossip_members", len(MIRRORS))
    return site


def print_table(header: list[str], rows: list[list[str]]) -> None:
    for cells in (header, ["---"] + ["--:"] * (len(header) - 1), *rows):
        print(f"| {' | '.join(cells)} |")
    print()


def report(changed: dict[str, int], pulls: dict[str, list[Pull]], direct: list[Pull], memory: dict[str, int]) -> None:
    columns = {"a direct pull": direct} | pulls
    rows = [
        [name, f"{size / 1e6:.0f}", *(f"{it.share:.3f}" for it in each)]
        for (name, size), *each in zip(changed.items(), *columns.values(), strict=True)
    ]
    print_table(["share on the link", "changed MB", *columns], rows)
    rows, alone = [], pulls["a later site"]
    for title, own in pulls.items():
        share = median(it.share for it in own)
        ratios = (
            share / median(it.share for it in alone),
            max(it.share / other.share for it, other in zip(own, alone, strict=True)),
            median(it.seconds / other.seconds for it, other in zip(own, direct, strict=True)),
        )
        rows.append([title, f"{share:.3f}", *(f"{it:.2f}" for it in ratios), str(memory[title])])
    shares = ["median share", "over a later site of one machine", "the same, worst image"]
    print_table(["", *shares, "median time over a direct pull", "peak MiB of a node"], rows)


def releases(images: dict[str, list[list[Path]]]) -> None:
    changed = {name: sum(it.stat().st_size for it in new if it not in old) for name, (old, new) in images.items()}
    old_bytes = sum(it.stat().st_size for it in {layer for old, _ in images.values() for layer in old})
    clusters = {"three nodes, as the chart": as_the_chart(), "three nodes without servers": without_servers()}
    sites = {"the first site": one_machine("first"), "a later site": one_machine("later")} | clusters
    control = without_darner()
    for name, (old, new) in images.items():
        push(name, "0", *old)
        for site in (control, *sites.values()):
            site.pull(f"{name}:0")
        push(name, "1", *new)
    pulls, memory = {}, {}
    with ThreadPoolExecutor() as pool:
        # Direct pulls mostly wait for their own link, so they can run beside the others.
        direct = pool.submit(control.measure, changed)
        for title, site in sites.items():
            if title in clusters:
                # Between real releases, a mirror has the time to replace its copies with containerd's files.
                for address in MIRRORS:
                    site.wait_for_metric(address, "darner_store_shared_bytes", 0.9 * old_bytes)
            pulls[title], memory[title] = site.measure(changed), site.peak_memory()
            site.remove()
    control.remove()
    report(changed, pulls, direct.result(), memory)


def large() -> None:
    """The layers are random text in 200 members of gzip, of which one differs."""
    with open(WORK / "0", "wb") as old, open(WORK / "1", "wb") as new:
        for number in range(201):
            member = zlib.compressobj(wbits=31, strategy=zlib.Z_HUFFMAN_ONLY)
            packed = member.compress(base64.b64encode(os.urandom(10_000_000))) + member.flush()
            for file in {100: [old], 101: [new]}.get(number, [old, new]):
                file.write(packed)
    size = (WORK / "1").stat().st_size
    for release in "01":
        push("large", release, WORK / release, can_unpack=False)
        (WORK / release).unlink()
    site = one_machine("first")
    site.pull("large:0")
    [pull] = site.measure({"large": size})
    print(f"{size / 1e9:.1f} GB: share {pull.share:.3f} in {pull.seconds:.0f} s")
    print(f"Peak memory of the site: {site.peak_memory()} MiB")
    site.remove()


def with_relay(scenario: Callable[[], None]) -> None:
    run("sh", "-ec", f"ip address add {CENTRE}/32 dev lo; {RENO}")
    rig.start_registry(5000)
    secret("relay.key", secrets.token_hex(32))
    settings = f'{BOTH_ENDS}relay.listen = "{CENTRE}:7427"\ndata_dir = "{WORK}/relay"'
    relay = start("relay", *DARNER, "up", "--config", write("relay.toml", settings))
    wait_until(lambda: rig.answers("http://127.0.0.1:7430/readyz"), "the relay")
    scenario()
    print(f"Peak memory of the relay: {rig.peak_memory(relay)} MiB")


def main() -> None:
    names = sys.argv[1:] or list(IMAGES)
    if names == ["large"]:
        rig.isolated(lambda: with_relay(large))
    elif set(names) <= set(IMAGES):
        # Making a layer needs the network, so this comes before the isolation.
        images = {name: [image_layers(name, release) for release in (0, 1)] for name in names}
        rig.isolated(lambda: with_relay(lambda: releases(images)))
    else:
        sys.exit(f"{__doc__}\nImages: {', '.join(IMAGES)}")


if __name__ == "__main__":
    main()
