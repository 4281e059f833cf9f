"""What the tests and benchmarks in Python share: processes, a registry, and namespaces that end with the script."""

import gzip
import hashlib
import json
import os
import shutil
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
PROGRAM = os.environ.get("DARNER_PROGRAM", REPOSITORY / "target/release/darner")
WORK = REPOSITORY / "target/bench" / "-".join([Path(sys.argv[0]).stem, *sys.argv[1:]])
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
OCI = "application/vnd.oci.image"


def isolated(main: Callable[[], None]) -> None:
    """Runs `main` in a network that leads nowhere. All its processes end with it."""
    if os.getpid() != 1:
        namespaces = ("--net", "--mount", "--pid", "--kill-child", "--mount-proc")
        os.execvp("unshare", ["unshare", *namespaces, "--", sys.executable, "-B", *sys.argv])
    shutil.rmtree(WORK, ignore_errors=True)
    WORK.mkdir(parents=True)
    run("mount", "-t", "tmpfs", "run", "/run")
    run("ip", "link", "set", "lo", "up")
    main()


def run(*words: str | Path) -> str:
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout


def start(name: str, *words: str | Path) -> subprocess.Popen:
    with open(WORK / f"{name}.log", "ab") as log:
        return subprocess.Popen(words, stdout=log, stderr=log)


def write(name: str, text: str) -> Path:
    (WORK / name).parent.mkdir(parents=True, exist_ok=True)
    (WORK / name).write_text(text)
    return WORK / name


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, f"waited too long for {what}; see {WORK}"
        time.sleep(0.1)


def answers(url: str) -> bool:
    command = ["curl", "--silent", "--fail", "--noproxy", "*", url]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def peak_memory(process: subprocess.Popen) -> int:
    """In MiB."""
    return int(Path(f"/proc/{process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


def cpu_seconds(processes: list[subprocess.Popen]) -> float:
    fields = [Path(f"/proc/{it.pid}/stat").read_text().split()[13:15] for it in processes]
    return sum(int(ticks) for pair in fields for ticks in pair) / os.sysconf("SC_CLK_TCK")


def start_registry(port: int, **more: dict) -> None:
    """All registries have the same images."""
    storage = {"filesystem": {"rootdirectory": f"{WORK}/registry"}}
    settings = {"version": 0.1, "http": {"addr": f":{port}"}, "storage": storage, **more}
    start(f"registry-{port}", "docker-registry", "serve", write(f"registry-{port}.yml", json.dumps(settings)))
    wait_until(lambda: answers(f"http://127.0.0.1:{port}/"), "the registry")


def start_member(number: int, registry: str, more: str = "", of_registry: str = "") -> subprocess.Popen:
    """A node of a cluster without servers, whose key is in `cluster.key`."""
    address = f"127.0.0.{number}"
    settings = f"""data_dir = "{WORK}/node-{number}"
        node.id = "node-{number}"
        registry.listen = "{address}:7420"
        pieces.listen = "{address}:7421"
        scheduler.listen = "{address}:7422"
        admin.listen = "{address}:7430"
        identity.cluster_key_file = "{WORK}/cluster.key"
        gossip = {{ enabled = true, join = ["127.0.0.1:7421"] }}
        upstream = [{{ name = "registry.test", url = "{registry}"{of_registry} }}]
        store.keep_free = 5
        {more}"""
    process = start(f"node-{number}", PROGRAM, "mirror", "--config", write(f"node-{number}.toml", settings))
    wait_until(lambda: answers(f"http://{address}:7430/readyz"), "a mirror")
    return process


def start_containerd(*prefix: str, name: str = "containerd") -> subprocess.Popen:
    socket = WORK / f"{name}.sock"
    socket.unlink(missing_ok=True)
    settings = f"""version = 2
        root = "{WORK}/{name}"
        state = "/run/{name}"
        disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
        grpc.address = "{socket}"
    """
    process = start(name, *prefix, "containerd", "--config", write(f"{name}.toml", settings))
    wait_until(socket.exists, "containerd")
    return process


def hosts_flag(name: str, url: str) -> str:
    """The flag with which `ctr` pulls from registry.test only at this URL."""
    write(f"{name}/registry.test/hosts.toml", f'server = "{url}"\n[host."{url}"]\n')
    return f"--hosts-dir={WORK / name}"


def ctr(*words: str, prefix: tuple[str, ...] = (), name: str = "containerd") -> None:
    run(*prefix, "ctr", f"--address={WORK}/{name}.sock", *words)


def push(name: str, tag: str, *layers: Path, can_unpack: bool = True) -> None:
    """Pushes an image with these layers to the registry at port 5000."""
    base = f"http://127.0.0.1:5000/v2/{name}"

    def send(method: str, url: str, file: Path, kind: str = "application/octet-stream") -> str:
        headers = {"Content-Type": kind, "Content-Length": str(file.stat().st_size)}
        with open(file, "rb") as body, HTTP.open(urllib.request.Request(url, body, headers, method=method)) as response:
            return response.headers["Location"]

    def digest_of(file: Path, opener: Callable = open) -> str:
        with opener(file, "rb") as content:
            return f"sha256:{hashlib.file_digest(content, 'sha256').hexdigest()}"

    def blob(file: Path, kind: str) -> dict:
        digest = digest_of(file)
        send("PUT", f"{send('POST', f'{base}/blobs/uploads/', write('empty', ''))}&digest={digest}", file)
        return {"mediaType": f"{OCI}.{kind}", "digest": digest, "size": file.stat().st_size}

    packed = [blob(layer, "layer.v1.tar+gzip") for layer in layers]
    rootfs = {"type": "layers", "diff_ids": [digest_of(layer, gzip.open if can_unpack else open) for layer in layers]}
    config = write("config.json", json.dumps({"architecture": "amd64", "os": "linux", "rootfs": rootfs}))
    manifest = {"schemaVersion": 2, "config": blob(config, "config.v1+json"), "layers": packed}
    send("PUT", f"{base}/manifests/{tag}", write("manifest.json", json.dumps(manifest)), f"{OCI}.manifest.v1+json")
