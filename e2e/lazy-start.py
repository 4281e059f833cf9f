#!/usr/bin/env python3
"""Times the lazy start of a container with soci-snapshotter over a slow link, directly and through Darner.

    e2e/lazy-start.py DARNER [ROUNDS]

Needs root, and on the PATH: soci, soci-snapshotter-grpc, containerd 2.1 or later with ctr and runc, crictl, curl,
docker-registry and skopeo. The image is made of this machine's Python 3.11 and libraries. A veth link of 100 Mbit/s separates the node from the
registry, the scheduler and the seed. Each start has a new containerd, snapshotter and mirror. The arms take turns.
"""

import contextlib
import hashlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

FAR, NEAR, RATE = "10.99.0.1", "10.99.0.2", "100mbit"
REGISTRY = f"{FAR}:5000"
IMAGE = f"{REGISTRY}/lazy:1"
LIB = "usr/lib/x86_64-linux-gnu"
PROGRAM = ["/usr/bin/python3.11", "-c", "import json, ssl, sqlite3, asyncio"]


def run(*command, **options):
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=300, **options)
    if done.returncode:
        sys.exit(f"{' '.join(command)}: {done.stderr}")
    return done.stdout


def until(what, condition):
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(0.05)
    sys.exit(f"timed out waiting for {what}")


def get(url):
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url).read()


def write(path, text):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "w") as file:
        file.write(text)
    return path


def start(stack, log, *command):
    with open(log, "w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT)
    stack.callback(lambda: (process.kill(), process.wait()))
    return process


def make_image(layout):
    """Three layers: common libraries, Python, and large libraries that the program does not read."""
    sized = [
        (entry.stat(follow_symlinks=False), f"{LIB}/{entry.name}")
        for entry in os.scandir(f"/{LIB}")
        if ".so" in entry.name
    ]
    small = sorted(name for stat, name in sized if stat.st_size < 6 << 20)
    large = sorted(name for stat, name in sized if 6 << 20 <= stat.st_size < 40 << 20)[:6]
    os.makedirs(f"{layout}/blobs/sha256")

    def blob(kind, content):
        digest = hashlib.sha256(content).hexdigest()
        with open(f"{layout}/blobs/sha256/{digest}", "wb") as file:
            file.write(content)
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(content)}

    layers, unpacked = [], []
    for names in (["lib", "lib64", "usr/lib64", *small], ["usr/bin/python3.11", "usr/lib/python3.11"], large):
        tar = subprocess.run(["tar", "-C", "/", "-c", *names], capture_output=True, check=True).stdout
        unpacked.append("sha256:" + hashlib.sha256(tar).hexdigest())
        layers.append(
            blob("layer.v1.tar+gzip", subprocess.run(["gzip", "-1"], input=tar, capture_output=True, check=True).stdout)
        )
    config = {"os": "linux", "architecture": "amd64", "config": {}, "rootfs": {"type": "layers", "diff_ids": unpacked}}
    config = blob("config.v1+json", json.dumps(config).encode())
    manifest = {
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config,
        "layers": layers,
    }
    write(
        f"{layout}/index.json",
        json.dumps({"schemaVersion": 2, "manifests": [blob("manifest.v1+json", json.dumps(manifest).encode())]}),
    )
    write(f"{layout}/oci-layout", '{"imageLayoutVersion": "1.0.0"}')
    return layers


def containerd(stack, home, inside=(), settings="", plugins_off=()):
    config = write(
        f"{home}/containerd.toml",
        f'version = 3\ndisabled_plugins = {json.dumps(plugins_off)}\nroot = "{home}/root"\nstate = "{home}/state"\n'
        f'[grpc]\naddress = "{home}/containerd.sock"\n{settings}',
    )
    start(stack, f"{home}/containerd.log", *inside, "containerd", "-c", config)
    until("containerd", lambda: "successfully booted" in Path(f"{home}/containerd.log").read_text())
    return f"{home}/containerd.sock"


def darner(stack, home, name, role, settings, inside=()):
    config = write(
        f"{home}/{name}.toml",
        f'data_dir = "{home}/{name}"\nadmin.listen = "127.0.0.1:0"\nidentity.insecure = true\n{settings}',
    )
    start(stack, f"{home}/{name}.log", *inside, DARNER, role, "--config", config)
    until(name, lambda: '"ready"' in Path(f"{home}/{name}.log").read_text())


def mirror_settings(name, host):
    return (
        f'node.id = "{name}"\npieces.listen = "{host}:7421"\nregistry.listen = "127.0.0.1:7420"\nstore.capacity = "1GiB"\n'
        f'scheduler.addresses = ["http://{FAR}:7422"]\n[[upstream]]\nname = "{REGISTRY}"\nurl = "http://{REGISTRY}"\n'
    )


def lazy_start(stack, home, arm, layers):
    """The seconds from the start of the pull to the program's exit, and the MB that crossed the link."""
    holder = start(stack, f"{home}/holder.log", "unshare", "--net", "--mount", "sleep", "600")
    until("the namespace", lambda: Path(f"/proc/{holder.pid}/comm").read_text() == "sleep\n")
    inside, link = ("nsenter", "-t", str(holder.pid), "--net", "--mount"), f"far{holder.pid}"
    run("ip", "link", "add", link, "type", "veth", "peer", "name", "near", "netns", str(holder.pid))
    stack.callback(run, "ip", "link", "del", link)
    run(
        "sh",
        "-ec",
        f"ip link set {link} up; ip route add {NEAR} dev {link} src {FAR}; "
        f"tc qdisc add dev {link} root tbf rate {RATE} burst 64k latency 20ms",
    )
    run(
        *inside,
        "sh",
        "-ec",
        f"ip link set lo up; ip addr add {NEAR}/24 dev near; ip link set near up; mount -t tmpfs none /run; mount -t tmpfs none /var/lib",
    )
    # The second entry makes soci speak plain HTTP to the registry.
    hosts = [f"http://{REGISTRY}"]
    if arm != "direct":
        hosts.insert(0, f"http://127.0.0.1:7420/v2/{REGISTRY}")
        darner(stack, home, "scheduler", "scheduler", f'scheduler.listen = "{FAR}:7422"\n')
        if arm != "no seed":
            darner(stack, home, "seed", "mirror", 'mirror.role = "seed"\n' + mirror_settings("seed", FAR))
        darner(stack, home, "node", "mirror", mirror_settings("node", NEAR), inside)
        # A new scheduler grants no lease at first.
        time.sleep(3)
        # A node in service has asked the registry before. The first request loads the root certificates.
        run(*inside, "curl", "-s", f"http://127.0.0.1:7420/v2/{REGISTRY}/lazy/manifests/missing")
    if arm == "the seed holds it":
        for layer in layers:
            get(f"http://127.0.0.1:7420/v2/lazy/blobs/{layer['digest']}?ns={REGISTRY}")
    mirrors = "".join(f'[[resolver.host."{REGISTRY}".mirrors]]\nhost = "{host}"\ninsecure = true\n' for host in hosts)
    config = write(
        f"{home}/soci.toml", f'[content_store]\ntype = "soci"\n[pull_modes.soci_v1]\nenable = true\n{mirrors}'
    )
    start(
        stack,
        f"{home}/soci.log",
        *inside,
        "soci-snapshotter-grpc",
        "--address",
        f"{home}/soci.sock",
        "--config",
        config,
        "--root",
        f"{home}/soci",
    )
    until("the snapshotter", lambda: os.path.exists(f"{home}/soci.sock"))
    write(f"{home}/hosts/{REGISTRY}/hosts.toml", f'server = "http://{REGISTRY}"\n')
    socket = containerd(
        stack,
        home,
        inside,
        f'[proxy_plugins.soci]\ntype = "snapshot"\naddress = "{home}/soci.sock"\n'
        '[plugins."io.containerd.cri.v1.images"]\nsnapshotter = "soci"\nuse_local_image_pull = true\ndisable_snapshot_annotations = false\n'
        f'[plugins."io.containerd.cri.v1.images".registry]\nconfig_path = "{home}/hosts"\n',
    )
    sent = lambda: json.loads(run("ip", "-s", "-j", "link", "show", link))[0]["stats64"]["tx"]["bytes"]
    before, started = sent(), time.monotonic()
    run(*inside, "crictl", "-r", f"unix://{socket}", "-i", f"unix://{socket}", "pull", IMAGE)
    run(
        *inside,
        "ctr",
        "-a",
        socket,
        "-n",
        "k8s.io",
        "run",
        "--rm",
        "--snapshotter",
        "soci",
        IMAGE,
        f"lazy{holder.pid}",
        *PROGRAM,
    )
    result = time.monotonic() - started, (sent() - before) / 1e6
    if run(*inside, "cat", "/proc/mounts").count(" fuse.") < len(layers):
        sys.exit(
            "the snapshotter has not mounted every layer lazily:\n"
            + run("tail", f"{home}/soci.log", f"{home}/containerd.log")
        )
    return result


def main(stack, rounds):
    work = stack.enter_context(tempfile.TemporaryDirectory())
    run("sh", "-ec", f"ip link set lo up; ip addr add {FAR}/32 dev lo; mount -t tmpfs none /run")
    config = write(
        f"{work}/registry.yml",
        f"version: 0.1\nstorage: {{filesystem: {{rootdirectory: {work}/registry}}}}\nhttp: {{addr: '{REGISTRY}'}}\n",
    )
    start(stack, f"{work}/registry.log", "docker-registry", "serve", config)
    layers = make_image(f"{work}/image")
    run("skopeo", "copy", "--preserve-digests", "--dest-tls-verify=false", f"oci:{work}/image", f"docker://{IMAGE}")
    with contextlib.ExitStack() as indexing:
        socket = containerd(indexing, f"{work}/index", plugins_off=["io.containerd.grpc.v1.cri"])
        run("ctr", "-a", socket, "content", "fetch", "--plain-http", IMAGE)
        soci = ("soci", "-a", socket, "--root", f"{work}/index/soci")
        run(*soci, "create", IMAGE)
        run(*soci, "push", "--plain-http", IMAGE)
    print("layers of", ", ".join(f"{layer['size'] / 1e6:.0f}" for layer in layers), "MB", flush=True)
    results = {arm: [] for arm in ("direct", "the seed holds it", "no node holds it", "no seed")}
    for _ in range(rounds):
        for arm, times in results.items():
            with contextlib.ExitStack() as one:
                home = tempfile.mkdtemp(dir=work)
                one.callback(shutil.rmtree, home, ignore_errors=True)
                seconds, megabytes = lazy_start(one, home, arm, layers)
            times.append(seconds)
            print(f"{arm}: {seconds:.2f} s, {megabytes:.0f} MB", flush=True)
    for arm, times in results.items():
        ratios = [one / direct for one, direct in zip(times, results["direct"])]
        print(
            f"| {arm} | {statistics.median(times):.1f} s | {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |"
        )


if len(sys.argv) < 2:
    sys.exit(__doc__)
if "LAZY_START_INSIDE" not in os.environ:
    clean = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    os.execvpe(
        "unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv], {**clean, "LAZY_START_INSIDE": "1"}
    )
DARNER = os.path.abspath(sys.argv[1])
with contextlib.ExitStack() as cleanup:
    main(cleanup, int(sys.argv[2]) if len(sys.argv) > 2 else 3)
