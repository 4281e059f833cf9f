#!/usr/bin/env python3
"""Measures the time from `crictl pull` to a running container, with and without fast unpacking: e2e/bench unpack [ROW...]

The layers are gzip files of this machine's /usr. Each pull has a new containerd and a new mirror, and the variants take
turns. A tuned containerd has `igzip`, fetches in parallel ranges, and from version 2.2 unpacks layers side by side.
CONTAINERD_BIN names a directory with another containerd, and ROUNDS the number of rounds.
"""

import itertools
import json
import os
import secrets
import shutil
import socket
import statistics
import subprocess
import sys
import tarfile
import threading
import time
from pathlib import Path

import rig
from rig import WORK, run, write

TOOLS = rig.REPOSITORY / "target/tools"
CONTAINERD_BIN = os.environ.get("CONTAINERD_BIN") or max(TOOLS.glob("clients-*")) / "forky/usr/bin"
ROUNDS = int(os.environ.get("ROUNDS", "3"))
SOCKET, UNPACK_SOCKET = "/run/containerd/containerd.sock", "/run/fast-unpack.sock"
CRICTL = (TOOLS / "bin/crictl", "--config=/dev/null", f"--runtime-endpoint=unix://{SOCKET}")
# Directories of /usr, and the MB that each layer takes from its directory.
LAYERS = {"lib": 190, "bin": 110, "share": 80, "include": 50, "libexec": 12, "sbin": 5}
# For each row: its layers, and the size of its smallest file.
ROWS = {
    "held": (LAYERS, 16_000),
    "small-files": (LAYERS, 0),
    "one-layer": ({"lib": 450}, 16_000),
    "slow-registry": (LAYERS, 16_000),
}
SLOW_BYTES_PER_SECOND = 25e6
TUNED = """[plugins."io.containerd.transfer.v1.local"]
    max_concurrent_downloads = 8
    concurrent_layer_fetch_buffer = 8388608
    max_concurrent_unpacks = 4"""
numbers = itertools.count(3)


class SlowLink:
    """Forwards port 5001 to the registry at a limited rate, and notes when the last byte passed."""

    def __init__(self) -> None:
        self.last_byte = 0.0
        self.lock = threading.Lock()
        threading.Thread(target=self.accept, args=(socket.create_server(("127.0.0.1", 5001)),), daemon=True).start()

    def accept(self, listener: socket.socket) -> None:
        while True:
            ends = listener.accept()[0], socket.create_connection(("127.0.0.1", 5000))
            for direction in (ends, ends[::-1]):
                threading.Thread(target=self.forward, args=direction, daemon=True).start()

    def forward(self, source: socket.socket, target: socket.socket) -> None:
        try:
            while data := source.recv(1 << 18):
                with self.lock:
                    due = self.last_byte = max(self.last_byte, time.monotonic()) + len(data) / SLOW_BYTES_PER_SECOND
                time.sleep(max(0, due - time.monotonic()))
                target.sendall(data)
        except OSError:
            pass
        target.close()


def layer(directory: str, megabytes: int, smallest: int) -> Path:
    file = WORK.parent / f"layers-of-usr/{directory}-{megabytes}-{smallest}.tar.gz"
    if not file.exists():
        file.parent.mkdir(exist_ok=True)
        with tarfile.open(WORK / "layer", "w:gz", compresslevel=6) as archive:
            for path in sorted(Path("/usr", directory).rglob("*")):
                if archive.offset > megabytes * 1e6:
                    break
                if not path.is_symlink() and path.is_file() and smallest <= path.stat().st_size < megabytes * 2e5:
                    archive.add(path)
        (WORK / "layer").rename(file)
    return file


def command_layer() -> Path:
    run("cc", "-static", "-Os", "-s", "-o", WORK / "true", write("true.c", "int main(void) { return 0; }"))
    run("tar", "--create", "--gzip", f"--file={WORK}/true.tar.gz", f"--directory={WORK}", "true")
    return WORK / "true.tar.gz"


def busy_seconds() -> float:
    user, nice, system, _, _, hard, soft = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + hard + soft) / os.sysconf("SC_CLK_TCK")


def start_containerd(root: Path, mirror: str, more: str, has_igzip: bool) -> subprocess.Popen:
    rig.hosts_flag("hosts", mirror)
    settings = f"""version = 2
        root = "{root}"
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        registry.config_path = "{WORK}/hosts"
        cni.conf_dir = "{WORK}/cni"
        {more}"""
    variables = ("CONTAINERD_DISABLE_PIGZ=true", f"CONTAINERD_DISABLE_IGZIP={not has_igzip}")
    process = rig.start("containerd", "env", *variables, "containerd", "--config", write("containerd.toml", settings))
    rig.wait_until(
        lambda: not subprocess.run([*CRICTL, "info"], capture_output=True, check=False).returncode, "the CRI"
    )
    return process


def measure(row: str, variant: str, link: SlowLink | None) -> tuple[float, float]:
    """Returns the seconds until a container runs, and the CPU seconds of the whole machine."""
    number, image = next(numbers), f"registry.test/{row}:1"
    root, mirror = WORK / f"node-{number}-containerd", f"http://127.0.0.{number}:7420"
    processes = [start_containerd(root, mirror, TUNED * (variant == "tuned"), has_igzip=variant == "tuned")]
    settings = f'store.runtime_content = "{root}/io.containerd.content.v1.content"\n'
    if variant == "fast":
        flags = (f"--socket={UNPACK_SOCKET}", f"--containerd-config={WORK}/containerd.toml")
        processes.append(rig.start("fast-unpack", rig.PROGRAM, "fast-unpack", *flags))
        settings += f'runtimes.fast_unpack = "{UNPACK_SOCKET}"'
    processes.append(rig.start_member(number, f"http://127.0.0.1:{5001 if link else 5000}", settings))
    os.sync()
    time.sleep(2)
    began, busy = time.monotonic(), busy_seconds()
    run(*CRICTL, "pull", image)
    run("ctr", "--namespace=k8s.io", "run", "--detach", "--cgroup=", "--null-io", image, "container", "/true")
    result = time.monotonic() - (link.last_byte if link else began), busy_seconds() - busy
    run("ctr", "--namespace=k8s.io", "tasks", "rm", "--force", "container")
    if variant == "fast":
        record = json.load(rig.HTTP.open(f"{mirror}/darner/pulls"))["items"][0]["fast_unpack"]
        assert record["layers"] and not record["reason"], record
    for process in processes:
        process.terminate()
        process.wait()
    return result


def start_holders(row: str) -> list[subprocess.Popen]:
    holders = [rig.start_member(number, "http://127.0.0.1:5000") for number in (1, 2)]
    for number, blob in itertools.product((1, 2), json.loads((WORK / "manifest.json").read_text())["layers"]):
        url = f"http://127.0.0.{number}:7420/v2/{row}/blobs/{blob['digest']}?ns=registry.test"
        run("curl", "--silent", "--fail", "--noproxy", "*", "--output", os.devnull, url)
    return holders


def measure_row(row: str, variants: list[str]) -> None:
    layers = [layer(directory, megabytes, ROWS[row][1]) for directory, megabytes in ROWS[row][0].items()]
    rig.push(row, "1", *layers, command_layer())
    link = SlowLink() if row == "slow-registry" else None
    holders = [] if link else start_holders(row)
    rounds = [{variant: measure(row, variant, link) for variant in variants} for _ in range(ROUNDS)]
    for variant in variants:
        seconds, cpu = (statistics.median(it[variant][figure] for it in rounds) for figure in (0, 1))
        ratios = sorted(it[variant][0] / it["default"][0] for it in rounds)
        ratio = f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        print(f"| {row} | {variant} | {seconds:.2f} | {ratio} | {cpu:.1f} |", flush=True)
    for holder in holders:
        holder.terminate()
        holder.wait()


def main() -> None:
    # That directory's other programs may need a newer C library.
    (WORK / "bin").mkdir()
    for name in ("containerd", "containerd-shim-runc-v2", "ctr"):
        (WORK / "bin" / name).symlink_to(Path(CONTAINERD_BIN, name).absolute())
    os.environ["PATH"] = f"{WORK}/bin:{os.environ['PATH']}"
    write("cluster.key", secrets.token_hex(32)).chmod(0o600)
    rig.start_registry(5000)
    variants = ["default", "tuned", "fast"]
    if not shutil.which("igzip"):
        print("SKIPPED the tuned containerd: needs igzip, which Debian has in the package isal")
        variants.remove("tuned")
    print(run("containerd", "--version"))
    print("| image | containerd | seconds | over the default | CPU seconds |\n|---|---|--:|--:|--:|")
    for row in sys.argv[1:] or ROWS:
        measure_row(row, variants)
    # Not earlier, since ext4 creates files slowly for a while after it has removed many.
    for directory in (WORK / "registry", *WORK.glob("node-*/")):
        shutil.rmtree(directory)


if __name__ == "__main__":
    rig.isolated(main)
