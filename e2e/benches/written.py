#!/usr/bin/env python3
"""Measures what a node writes to its disk when containerd pulls a layer that two others hold: e2e/bench written [MB]

The layer is random bytes, and is not unpacked, so containerd alone writes one copy.
"""

import os
import secrets
import shutil
import subprocess
import sys
import time
from pathlib import Path

import rig
from rig import WORK, run, write

MEGABYTES = int(sys.argv[1]) if sys.argv[1:] else 200
# The password is "secret".
ACCOUNT = "robot:$2b$04$qtudNsjq6mo1S7YcNArenOOecTVH93exLHc.F0IpLhVBj3Kg5uamG"
# By then a mirror has replaced a copy of its own with containerd's file.
LATER_SECONDS = 40


def written(process: subprocess.Popen) -> int:
    return int(Path(f"/proc/{process.pid}/io").read_text().split("write_bytes:")[1].split()[0])


def measure(kind: str, registry_port: int, *login: str) -> None:
    containerd = rig.start_containerd()
    content = f'store.runtime_content = "{WORK}/containerd/io.containerd.content.v1.content"'
    registry = f"http://127.0.0.1:{registry_port}"
    mirrors = [rig.start_member(1, registry), rig.start_member(2, registry), rig.start_member(3, registry, content)]
    time.sleep(5)
    digest = (WORK / "manifest.json").read_text().split('"digest": "')[-1].split('"')[0]
    for holder in (1, 2):
        url = f"http://127.0.0.{holder}:7420/v2/layer/blobs/{digest}?ns=registry.test"
        run("curl", "--silent", "--fail", "--noproxy", "*", "--output", os.devnull, *login, url)
    time.sleep(5)
    own, ours, theirs = written(mirrors[2]), rig.cpu_seconds(mirrors), rig.cpu_seconds([containerd])
    began = time.monotonic()
    rig.ctr("content", "fetch", *login, rig.hosts_flag("hosts", "http://127.0.0.3:7420"), "registry.test/layer:1")
    seconds = time.monotonic() - began
    time.sleep(LATER_SECONDS)
    copies = [count / (MEGABYTES * 1e6) for count in (written(mirrors[2]) - own, written(containerd))]
    ratio = (rig.cpu_seconds(mirrors) - ours) / (rig.cpu_seconds([containerd]) - theirs)
    memory = rig.peak_memory(mirrors[2])
    print(f"| {kind} | {copies[0]:.3f} | {copies[1]:.3f} | {seconds:.1f} | {ratio:.2f} | {memory} |", flush=True)
    for process in (*mirrors, containerd):
        process.terminate()
        process.wait()
    for name in ("containerd", "node-1", "node-2", "node-3"):
        shutil.rmtree(WORK / name)


def main() -> None:
    write("cluster.key", secrets.token_hex(32)).chmod(0o600)
    rig.start_registry(5000)
    rig.start_registry(5001, auth={"htpasswd": {"realm": "registry", "path": str(write("accounts", ACCOUNT))}})
    with open(WORK / "layer", "wb") as layer:
        layer.writelines(os.urandom(1_000_000) for _ in range(MEGABYTES))
    rig.push("layer", "1", WORK / "layer", can_unpack=False)
    (WORK / "layer").unlink()
    columns = ["copies that the mirror writes", "that containerd writes", "seconds", "CPU time of all mirrors"]
    print(f"| {MEGABYTES} MB | {' | '.join(columns)} over containerd's | peak MiB |\n|---|--:|--:|--:|--:|--:|")
    measure("public", 5000)
    measure("private", 5001, "--user", "robot:secret")
    shutil.rmtree(WORK / "registry")


if __name__ == "__main__":
    rig.isolated(main)
