#!/usr/bin/env python3
"""Measures a mirror's CPU time, memory and wake-ups before, during and after pulls: e2e/bench weight [MB]

Four nodes form a cluster without servers. Three pull a new image of three layers at once, and then the fourth pulls it from
them. The layers are random bytes, and containerd does not unpack them. Memory is anonymous memory, without the binary's pages.
"""

import os
import re
import secrets
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import rig
from rig import WORK, write

MEGABYTES = int(sys.argv[1]) if sys.argv[1:] else 150
LAYERS = 3
NODES = (1, 2, 3, 4)
IDLE_SECONDS = 20
# By then a mirror has replaced a copy of its own with containerd's file, and has closed its idle connections.
LATER_SECONDS = 60


def status(path: Path, name: str) -> int:
    """Zero for a thread that has ended."""
    try:
        found = re.search(rf"^{name}:\s*(\d+)", path.read_text(), re.MULTILINE)
    except OSError:
        return 0
    return int(found[1]) if found else 0


def report(phase: str, mirrors: list[subprocess.Popen], action: Callable[[], object], copies: int = 0) -> None:
    """Prints a row for the time of `action`, in which the nodes receive that many `copies` of the image."""
    folders = [Path(f"/proc/{mirror.pid}") for mirror in mirrors]

    def sleeps() -> dict[Path, int]:
        threads = (thread for folder in folders for thread in folder.glob("task/*/status"))
        return {thread: status(thread, "voluntary_ctxt_switches") for thread in threads}

    began, cpu, first, last, peak = time.monotonic(), rig.cpu_seconds(mirrors), sleeps(), {}, 0
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(action)
        while not running.done():
            peak = max(peak, *(status(folder / "status", "RssAnon") for folder in folders))
            last.update((thread, count) for thread, count in sleeps().items() if count)
            time.sleep(0.05)
        running.result()
    seconds, cpu = time.monotonic() - began, rig.cpu_seconds(mirrors) - cpu
    wake_ups = sum(count - first.get(thread, 0) for thread, count in last.items()) / seconds / len(mirrors)
    per_gb = f"{cpu / (copies * MEGABYTES / 1e3):.1f}" if copies else ""
    cells = (f"{seconds:.1f}", f"{100 * cpu / seconds / len(mirrors):.1f}", per_gb, f"{wake_ups:.0f}", peak // 1024)
    print(f"| {phase} | {' | '.join(map(str, cells))} |", flush=True)


def fetch(node: int, image: str) -> None:
    hosts = rig.hosts_flag(f"hosts-{node}", f"http://127.0.0.{node}:7420")
    rig.ctr("content", "fetch", hosts, f"registry.test/{image}:1", name=f"containerd-{node}")


def fetch_at_once(nodes: tuple[int, ...], image: str) -> None:
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(lambda node: fetch(node, image), nodes))


def main() -> None:
    write("cluster.key", secrets.token_hex(32)).chmod(0o600)
    rig.start_registry(5000)
    layers = [WORK / f"layer-{number}" for number in range(LAYERS)]
    for layer in layers:
        layer.write_bytes(os.urandom(MEGABYTES * 1_000_000 // LAYERS))
    rig.push("app", "1", *layers, can_unpack=False)
    mirrors = []
    for node in NODES:
        rig.start_containerd(name=f"containerd-{node}")
        content = f'store.runtime_content = "{WORK}/containerd-{node}/io.containerd.content.v1.content"'
        mirrors.append(rig.start_member(node, "http://127.0.0.1:5000", content))
    time.sleep(10)
    columns = ("seconds", "% of a core", "CPU seconds per GB", "wake-ups per second", "peak MiB")
    print(f"| a mirror, {MEGABYTES} MB | {' | '.join(columns)} |\n|---|--:|--:|--:|--:|--:|")
    report("before", mirrors, lambda: time.sleep(IDLE_SECONDS))
    report("a rollout", mirrors[:-1], lambda: fetch_at_once(NODES[:-1], "app"), copies=len(NODES) - 1)
    time.sleep(IDLE_SECONDS)
    report("a pull from peers", mirrors, lambda: fetch(NODES[-1], "app"), copies=1)
    time.sleep(LATER_SECONDS)
    report("a minute later", mirrors, lambda: time.sleep(IDLE_SECONDS))


if __name__ == "__main__":
    rig.isolated(main)
