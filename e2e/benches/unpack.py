#!/usr/bin/env python3
"""Measures the time from `crictl pull` to a running container, with and without fast unpacking: e2e/bench unpack [ROW...]

The layers are gzip files of this machine's /usr. Each pull has a new containerd and a new mirror, and the variants take
turns. A tuned containerd has `igzip`, fetches in parallel ranges, and from version 2.2 unpacks layers side by side.
In the row `ten-at-once`, nine small images are pulled just before the measured one. `docker` measures `docker pull`. In
`burst`, four nodes pull at once from a slow registry, until the last has the image.
CONTAINERD_BIN names a directory with another containerd, and ROUNDS the number of rounds. DISK_MB limits the disk's
writes to so many MB a second.

"""

import contextlib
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
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import rig
from rig import WORK, run, write

TOOLS = rig.REPOSITORY / "target/tools"
CONTAINERD_BIN = os.environ.get("CONTAINERD_BIN") or max(TOOLS.glob("clients-*")) / "forky/usr/bin"
ROUNDS = int(os.environ.get("ROUNDS", "3"))
DOCKER_API = ("curl", "--silent", "--fail", "--noproxy", "*", "--unix-socket", "/run/docker.sock")
# Directories of /usr, and the MB that each layer takes from its directory.
LAYERS = {"lib": 190, "bin": 110, "share": 80, "include": 50, "libexec": 12, "sbin": 5}
# For each row: its layers, and the size of its smallest file.
ROWS = {
    "held": (LAYERS, 16_000),
    "small-files": (LAYERS, 0),
    "one-layer": ({"lib": 450}, 16_000),
    "slow-registry": (LAYERS, 16_000),
    "ten-at-once": (LAYERS, 16_000),
    "docker": (LAYERS, 16_000),
    "burst": (LAYERS, 16_000),
}
# The MB of the small images of `ten-at-once`.
SMALL_IMAGES = range(16, 25)
BURST_NODES = 4
SLOW_BYTES_PER_SECOND = 25e6
TUNED = """[plugins."io.containerd.transfer.v1.local"]
    max_concurrent_downloads = 8
    concurrent_layer_fetch_buffer = 8388608"""
numbers = itertools.count(BURST_NODES + 1)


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


def succeeds(*command: str | Path) -> bool:
    return not subprocess.run(command, capture_output=True, check=False).returncode


class Node:
    """A new containerd with its mirror, and with Docker in that row."""

    def __init__(self, row: str, variant: str, registry: str, number: int) -> None:
        self.name, self.mirror = f"node-{number}", f"http://127.0.0.{number}:7420"
        self.root, self.socket = WORK / f"{self.name}-containerd", f"/run/{self.name}/containerd.sock"
        self.crictl = (TOOLS / "bin/crictl", "--config=/dev/null", f"--runtime-endpoint=unix://{self.socket}")
        self.processes = [self.start_containerd(is_tuned=variant == "tuned")]
        if row == "docker":
            self.processes.append(self.start_docker())
        settings = f'store.runtime_content = "{self.root}/io.containerd.content.v1.content"\n'
        if variant == "fast":
            listens = f"/run/{self.name}/fast-unpack.sock"
            flags = [f"--containerd-socket={self.socket}", f"--containerd-config={WORK}/{self.name}-containerd.toml"]
            flags += [f"--socket={listens}", *["--docker"] * (row == "docker")]
            self.processes.append(rig.start("fast-unpack", rig.PROGRAM, "fast-unpack", *flags))
            settings += f'runtimes.fast_unpack = "{listens}"'
        self.processes.append(rig.start_member(number, registry, settings))

    def start_containerd(self, is_tuned: bool) -> subprocess.Popen:
        rig.hosts_flag(f"{self.name}-hosts", self.mirror)
        settings = f"""version = 2
            root = "{self.root}"
            state = "/run/{self.name}"
            grpc.address = "{self.socket}"
            disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.nri.v1.nri"]
            [plugins."io.containerd.grpc.v1.cri"]
            registry.config_path = "{WORK}/{self.name}-hosts"
            cni.conf_dir = "{WORK}/cni"
            {TUNED * is_tuned}"""
        variables = ("CONTAINERD_DISABLE_PIGZ=true", f"CONTAINERD_DISABLE_IGZIP={not is_tuned}")
        config = write(f"{self.name}-containerd.toml", settings)
        process = rig.start("containerd", "env", *variables, "containerd", "--config", config)
        rig.wait_until(lambda: succeeds(*self.crictl, "info"), "the CRI")
        return process

    def start_docker(self) -> subprocess.Popen:
        etc = Path(f"/run/{self.name}/etc-docker")
        shutil.copytree(WORK / f"{self.name}-hosts", etc / "certs.d")
        settings = {"features": {"containerd-snapshotter": True}, "iptables": False, "ip6tables": False}
        (etc / "daemon.json").write_text(json.dumps({**settings, "bridge": "none", "containerd": self.socket}))
        run("mount", "--bind", etc, "/etc/docker")
        newest = TOOLS / "docker-29/dockerd"
        dockerd = newest if newest.exists() else max(TOOLS.glob("clients-*")) / "forky/usr/sbin/dockerd"
        process = rig.start("dockerd", dockerd, f"--data-root={WORK}/{self.name}-docker")
        rig.wait_until(lambda: succeeds(*DOCKER_API, "http://docker/info"), "Docker")
        return process

    def pull(self, name: str) -> None:
        run(*self.crictl, "pull", f"registry.test/{name}:1")

    def ctr(self, *words: str) -> None:
        run("ctr", f"--address={self.socket}", "--namespace=k8s.io", *words)

    def check_unpacked(self, name: str) -> None:
        pulls = json.load(rig.HTTP.open(f"{self.mirror}/darner/pulls"))["items"]
        own = (it for it in pulls if it["repository"] == f"registry.test/{name}")
        record = next(it["fast_unpack"] for it in own if "fast_unpack" in it)
        assert record["layers"] and not record["reason"], record

    def stop(self) -> None:
        for process in reversed(self.processes):
            process.terminate()
            process.wait()


def measure(row: str, variant: str, link: SlowLink | None, small: list[str]) -> tuple[float, float]:
    """Returns the seconds until a container runs or the pulls have ended, and the CPU seconds of the whole machine."""
    registry = f"http://127.0.0.1:{5001 if link else 5000}"
    # Nodes find each other through the first address. In a burst no holder has it.
    chosen = range(1, BURST_NODES + 1) if row == "burst" else [next(numbers)]
    for used in (WORK / f"node-{number}{part}" for number in chosen for part in ("", "-containerd")):
        if used.exists():
            used.rename(WORK / f"node-used-{secrets.token_hex(4)}")
    nodes = [Node(row, variant, registry, number) for number in chosen]
    os.sync()
    time.sleep(2 * len(nodes))
    began, busy = time.monotonic(), busy_seconds()
    with ThreadPoolExecutor(len(small) + len(nodes)) as threads:
        others = threads.map(nodes[0].pull, small)
        if row == "docker":
            url = f"http://docker/images/create?fromImage=registry.test/{row}&tag=1"
            output = run(*DOCKER_API, "--request", "POST", url)
            assert "Downloaded newer image" in output, output
        else:
            list(threads.map(lambda node: node.pull(row), nodes))
        if runs_container := row not in ("docker", "burst"):
            nodes[0].ctr("run", "--detach", "--cgroup=", "--null-io", f"registry.test/{row}:1", "container", "/true")
        result = time.monotonic() - (link.last_byte if row == "slow-registry" else began), busy_seconds() - busy
        list(others)
    if runs_container:
        nodes[0].ctr("tasks", "rm", "--force", "container")
    for node in nodes:
        if variant == "fast":
            node.check_unpacked(row)
        node.stop()
    return result


def hold(name: str) -> None:
    """Makes both holders fetch the image that was pushed last."""
    for number, blob in itertools.product((1, 2), json.loads((WORK / "manifest.json").read_text())["layers"]):
        url = f"http://127.0.0.{number}:7420/v2/{name}/blobs/{blob['digest']}?ns=registry.test"
        run("curl", "--silent", "--fail", "--noproxy", "*", "--output", os.devnull, url)


def measure_row(row: str, variants: list[str], slow_link: SlowLink) -> None:
    layers = [layer(directory, megabytes, ROWS[row][1]) for directory, megabytes in ROWS[row][0].items()]
    small = {f"small-{size}": [layer("lib", size, 16_000)] for size in SMALL_IMAGES if row == "ten-at-once"}
    link = slow_link if row in ("slow-registry", "burst") else None
    holders = [] if link else [rig.start_member(number, "http://127.0.0.1:5000") for number in (1, 2)]
    for name, files in {**small, row: [*layers, command_layer()]}.items():
        rig.push(name, "1", *files)
        if holders:
            hold(name)
    # Docker does not pull with the transfer service, whose settings these are.
    variants = [it for it in variants if (row, it) != ("docker", "tuned")]
    rounds = [{variant: measure(row, variant, link, list(small)) for variant in variants} for _ in range(ROUNDS)]
    for variant in variants:
        seconds, cpu = (statistics.median(it[variant][figure] for it in rounds) for figure in (0, 1))
        ratios = sorted(it[variant][0] / it["default"][0] for it in rounds)
        ratio = f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        print(f"| {row} | {variant} | {seconds:.2f} | {ratio} | {cpu:.1f} |", flush=True)
    for holder in holders:
        holder.terminate()
        holder.wait()


@contextlib.contextmanager
def limited_disk(megabytes: int) -> Iterator[None]:
    """Limits this process and those that it starts. The first version of cgroups limits only the writes of a sync."""
    device = WORK.stat().st_dev
    block = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve()
    disk = ((block.parent if (block / "partition").exists() else block) / "dev").read_text().strip()
    root, file, limit = Path("/sys/fs/cgroup/blkio"), "blkio.throttle.write_bps_device", f"{megabytes * 10**6}"
    if not root.exists():
        root, file, limit = root.parent, "io.max", f"wbps={limit}"
    group = root / "darner-bench-unpack"
    group.mkdir(exist_ok=True)
    (group / file).write_text(f"{disk} {limit}")
    (group / "cgroup.procs").write_text("0")
    try:
        yield
    finally:
        (root / "cgroup.procs").write_text("0")
        with contextlib.suppress(OSError):
            group.rmdir()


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
    slow_link = SlowLink()
    with limited_disk(int(os.environ["DISK_MB"])) if "DISK_MB" in os.environ else contextlib.nullcontext():
        for row in sys.argv[1:] or ROWS:
            measure_row(row, variants, slow_link)

    # Not earlier, since ext4 creates files slowly for a while after it has removed many.
    for directory in (WORK / "registry", *WORK.glob("node-*/")):
        shutil.rmtree(directory)


if __name__ == "__main__":
    rig.isolated(main)
