"""A Kubernetes cluster of plain processes: the control plane, registries, and nodes with containerd and a kubelet.

It runs in the namespaces that `run` creates, and stops when they are removed.
"""

import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import queue
import re
import secrets
import shutil
import socket
import ssl
import struct
import subprocess
import threading
import time
from pathlib import Path

import image

HERE = Path(__file__).parent
REPOSITORY = HERE.parent.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target")).absolute()
TOOLS = TARGET / "tools"
PLACE = TARGET / "kubernetes"

CONTROL_PLANE = "10.77.0.1"
# The name server of pods. Nodes use the one at the control plane's address.
CLUSTER_DNS = "10.77.0.3"
# Looks like a public address to the programs under test.
REGISTRIES = "203.0.113.10"
PUBLIC = ["registry-1.docker.io", "docker.io", "registry.k8s.io", "ghcr.io"]
COMPANY = {"registry.example.com": "10.77.0.2", "private.example.com": "10.77.0.2"}
# A registry that asks for a password, as ECR does; its one account, and the bcrypt hash of that password.
PRIVATE = "private.example.com:5443"
USER, PASSWORD = "robot", "secret"
PASSWORD_HASH = "$2b$04$qtudNsjq6mo1S7YcNArenOOecTVH93exLHc.F0IpLhVBj3Kg5uamG"
CONSOLE = "darner.example.com"
HOSTS = dict.fromkeys(PUBLIC, REGISTRIES) | COMPANY | {CONSOLE: CONTROL_PLANE}

os.environ["PATH"] = f"{TOOLS}/kubernetes/bin:{os.environ['PATH']}"
os.environ["KUBECONFIG"] = str(PLACE / "settings/kubeconfig")


def run(*command, check=True, stderr=subprocess.STDOUT, **options):
    """Runs a command and returns its standard output and error."""
    done = subprocess.run(
        [str(part) for part in command],
        stdout=subprocess.PIPE,
        stderr=stderr,
        text=True,
        check=False,
        **options,
    )
    if check and done.returncode != 0:
        raise RuntimeError(f"{' '.join(map(str, command))}: exit status {done.returncode}\n{done.stdout}")
    return done.stdout


def wait_for(what, seconds, condition):
    """Polls `condition` and returns its first true result."""
    end = time.monotonic() + seconds
    while True:
        result = condition()
        if result:
            return result
        if time.monotonic() > end:
            raise TimeoutError(f"waited {seconds} s for: {what}")
        time.sleep(0.2)


def start(name, *command, **options):
    with open(PLACE / f"logs/{name}.log", "ab") as log:
        return subprocess.Popen(
            [str(part) for part in command], stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options
        )


class Api:
    """A client of the API server, for requests that are too frequent to run kubectl for each."""

    def __init__(self, token):
        self.token = token
        self.tls = ssl.create_default_context()
        self.tls.check_hostname = False
        self.tls.verify_mode = ssl.CERT_NONE
        # A TLS handshake for each DNS query would keep a busy machine from ever catching up.
        self.idle: queue.LifoQueue[http.client.HTTPSConnection] = queue.LifoQueue()

    def get(self, path: str) -> bytes | None:
        """The response body, or None for 404."""
        with contextlib.suppress(queue.Empty, ConnectionError, ssl.SSLError):
            return self.request(self.idle.get_nowait(), path)
        return self.request(http.client.HTTPSConnection(CONTROL_PLANE, 6443, timeout=5, context=self.tls), path)

    def request(self, connection: http.client.HTTPSConnection, path: str) -> bytes | None:
        connection.request("GET", path, headers={"Authorization": f"Bearer {self.token}"})
        response = connection.getresponse()
        body = response.read()
        self.idle.put(connection)
        if response.status not in (200, 404):
            raise OSError(f"GET {path}: status {response.status}")
        return body if response.status == 200 else None


class Dns:
    """A DNS server for services, pods of headless services, and registries. It does not cache."""

    def __init__(self, api, address: str):
        self.api = api
        self.is_down = False
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.bind((address, 53))
        self.workers = concurrent.futures.ThreadPoolExecutor(8)
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self):
        while True:
            query, client = self.socket.recvfrom(4096)
            self.workers.submit(self.answer, query, client, time.monotonic())

    def answer(self, query: bytes, client: tuple[str, int], received: float) -> None:
        # On a busy machine, retries would fill the queue until every answer comes too late.
        if self.is_down or time.monotonic() - received > 1:
            return
        end = query.index(0, 12)
        labels, at = [], 12
        while at < end:
            labels.append(query[at + 1 : at + 1 + query[at]].decode().lower())
            at += 1 + query[at]
        addresses = self.addresses(labels)
        known, kind = addresses is not None, struct.unpack(">H", query[end + 1 : end + 3])[0]
        addresses = addresses if known and kind == 1 else []
        header = struct.pack(">HHHHH", 0x8580 | (0 if known else 3), 1, len(addresses), 0, 0)
        records = b"".join(
            b"\xc0\x0c" + struct.pack(">HHIH", 1, 1, 1, 4) + socket.inet_aton(address) for address in addresses
        )
        self.socket.sendto(query[:2] + header + query[12 : end + 5] + records, client)

    def addresses(self, labels):
        """The addresses of a name, or None if it does not exist."""
        name = ".".join(labels)
        if not name.endswith(".svc.cluster.local"):
            return [HOSTS[name]] if name in HOSTS else None
        *pod, service, namespace = labels[:-3]
        found = self.api.get(f"/api/v1/namespaces/{namespace}/services/{service}")
        if found is None:
            return None
        address = json.loads(found)["spec"].get("clusterIP", "None")
        if address != "None":
            return [address]
        slices = self.api.get(
            f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
            f"?labelSelector=kubernetes.io/service-name={service}"
        )
        return [
            endpoint["addresses"][0]
            for item in json.loads(slices)["items"]
            for endpoint in item["endpoints"] or []
            if endpoint["conditions"].get("ready") and (not pod or pod == [endpoint.get("hostname")])
        ] or None


class Node:
    def __init__(self, number: int, clients: Path, disk_size: str, flags: tuple[str, ...], script: str):
        self.name = f"node{number}"
        self.address = f"10.77.0.1{number}"
        self.pods = f"10.88.{number}.0/24"
        self.disk = PLACE / self.name
        self.clients = clients
        self.flags = flags
        self.settings = self.disk / "settings"
        (self.disk / "root").mkdir(parents=True)
        self.make_data_disk(disk_size)
        shutil.copytree(PLACE / "settings", self.settings)
        (self.settings / "script").write_text(script)
        network = {
            "cniVersion": "0.4.0",
            "name": "pods",
            "plugins": [
                {
                    "type": "bridge",
                    "bridge": "pods",
                    "isGateway": True,
                    "hairpinMode": True,
                    "ipam": {
                        "type": "host-local",
                        "ranges": [[{"subnet": self.pods}]],
                        "routes": [{"dst": "0.0.0.0/0"}],
                    },
                },
                {"type": "portmap", "capabilities": {"portMappings": True}},
            ],
        }
        (self.settings / "cni").mkdir()
        (self.settings / "cni/pods.conflist").write_text(json.dumps(network))
        run("ip", "netns", "add", self.name)
        run("ip", "link", "add", self.name, "type", "veth", "peer", "name", "eth0", "netns", self.name)
        run("ip", "link", "set", self.name, "master", "nodes", "up")
        run("ip", "route", "add", self.pods, "via", self.address, "dev", "nodes", "onlink")
        inside = ["ip", "-netns", self.name]
        run(*inside, "link", "set", "lo", "up")
        run(*inside, "address", "add", f"{self.address}/24", "dev", "eth0")
        run(*inside, "link", "set", "eth0", "up")
        run(*inside, "route", "add", "default", "via", CONTROL_PLANE)
        run("ip", "netns", "exec", self.name, "sysctl", "-qw", "net.ipv4.ip_forward=1")
        self.start()

    def make_data_disk(self, size: str):
        """Gives /var/lib a file system of its own, so that the kubelet and the mirror do not see this machine's."""
        file, self.data = self.disk / "data.ext4", self.disk / "var/lib"
        self.data.mkdir(parents=True)
        run("truncate", f"--size={size}", file)
        run("mkfs.ext4", "-q", "-m0", "-O", "^has_journal", file)
        run("mount", "-o", "loop,nobarrier,noinit_itable", file, self.data)
        file.unlink()

    def space(self):
        """The free and the total bytes of /var/lib."""
        space = os.statvfs(self.data)
        return space.f_bavail * space.f_frsize, space.f_blocks * space.f_frsize

    def fill(self, percent_free):
        """Takes space in /var/lib, as a workload does, until this much is free."""
        free, total = self.space()
        with open(self.data / "filler", "ab") as filler:
            os.posix_fallocate(filler.fileno(), filler.tell(), int(free - total * percent_free / 100))

    def start(self):
        unshare = ["--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child"]
        self.process = start(
            self.name,
            *("nsenter", f"--net=/run/netns/{self.name}", "unshare", *unshare),
            *(HERE / "cgroups", "enter", self.name),
            *(HERE / "node", self.name, self.address, self.clients, *self.flags),
            env=os.environ
            | {"DISK": self.disk, "SETTINGS": self.settings, "KUBERNETES": TOOLS / "kubernetes", "DNS": CONTROL_PLANE}
            | {"CRICTL": TOOLS / "bin/crictl"},
        )

    def cut_power(self):
        """Kills all of the node's processes at once."""
        self.process.kill()
        self.process.wait()

    def run(self, *command, **options):
        """Runs a command on the node."""
        init = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().strip()
        path = "PATH=/opt/kubernetes/bin:/usr/sbin:/usr/bin"
        return run("nsenter", f"--target={init}", "--all", "env", path, *command, **options)

    def listens(self, port: int) -> bool:
        with socket.socket() as probe:
            probe.settimeout(1)
            return probe.connect_ex((self.address, port)) == 0

    def crictl(self, *command, **options):
        endpoint = "--runtime-endpoint=unix:///run/containerd/containerd.sock"
        return self.run("crictl", endpoint, *command, **options)

    def pull(self, reference):
        self.crictl("pull", reference)

    def remove(self, reference):
        self.crictl("rmi", reference, check=False)


def start_network():
    """Sets up this namespace for the control plane, with a bridge for the nodes and no route to the outside."""
    run("mount", "-t", "tmpfs", "run", "/run")
    run("ip", "link", "set", "lo", "up")
    # Without a MAC address of its own, a bridge takes the lowest of its ports. A node that joins or leaves would then
    # cut the others off until their ARP entries expire.
    run("ip", "link", "add", "nodes", "address", "02:00:0a:4d:00:01", "type", "bridge")
    run("ip", "link", "set", "nodes", "up")
    for address in {f"{CONTROL_PLANE}/24", f"{REGISTRIES}/32", *(f"{address}/24" for address in COMPANY.values())}:
        run("ip", "address", "add", address, "dev", "nodes")
    run("ip", "address", "add", f"{CLUSTER_DNS}/24", "dev", "nodes")
    run("sysctl", "-qw", "net.ipv4.ip_forward=1")


def write_settings(token):
    settings = PLACE / "settings"
    settings.mkdir(parents=True)
    run("openssl", "genrsa", "-out", settings / "accounts.key", "2048")
    names = ",".join(f"DNS:{name}" for name in HOSTS)
    # Self-signed, so that trusting one trusts nothing else. Darner's image lacks that of the private registry.
    for name in ("registry", "private"):
        run(
            *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"),
            *("-days", "2", "-subj", f"/CN={name}", "-addext", f"subjectAltName={names}"),
            *("-addext", "basicConstraints=critical,CA:FALSE"),
            *("-keyout", settings / f"{name}.key", "-out", settings / f"{name}.pem"),
        )
    (settings / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    hosts = {"localhost": "127.0.0.1"} | HOSTS
    (settings / "hosts").write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))
    documents = {
        "kubeconfig": {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [
                {
                    "name": "test",
                    "cluster": {"server": f"https://{CONTROL_PLANE}:6443", "insecure-skip-tls-verify": True},
                }
            ],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        },
        "kubelet.yaml": {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "cgroupDriver": "cgroupfs",
            "failCgroupV1": False,
            "clusterDNS": [CLUSTER_DNS],
            "clusterDomain": "cluster.local",
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            "resolvConf": "/etc/resolv.conf",
            "failSwapOn": False,
            "nodeStatusUpdateFrequency": "2s",
            "syncFrequency": "10s",
        },
        "kube-proxy.yaml": {
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "clientConnection": {"kubeconfig": "/etc/node/kubeconfig"},
            "clusterCIDR": "10.88.0.0/16",
            "mode": "iptables",
            "conntrack": {"maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
        },
        "registry.yaml": {
            "version": 0.1,
            "log": {"accesslog": {"disabled": False}},
            "storage": {"filesystem": {"rootdirectory": str(PLACE / "registry")}, "delete": {"enabled": True}},
            "http": {
                "addr": ":443",
                "tls": {"certificate": str(settings / "registry.pem"), "key": str(settings / "registry.key")},
            },
        },
    }
    (settings / "passwords").write_text(f"{USER}:{PASSWORD_HASH}\n")
    documents["private.yaml"] = documents["registry.yaml"] | {
        "storage": {"filesystem": {"rootdirectory": str(PLACE / "private")}},
        "http": {
            "addr": ":5443",
            "tls": {"certificate": str(settings / "private.pem"), "key": str(settings / "private.key")},
        },
        "auth": {"htpasswd": {"realm": "private", "path": str(settings / "passwords")}},
    }
    for name, document in documents.items():
        (settings / name).write_text(json.dumps(document, indent=2))
    (settings / "containerd.toml").write_text(
        """\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "registry.k8s.io/pause:1"
  restrict_oom_score_adj = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
    conf_dir = "/etc/node/cni"
  [plugins."io.containerd.grpc.v1.cri".registry]
    config_path = "/etc/containerd/certs.d"
"""
    )


def start_control_plane(api):
    settings = PLACE / "settings"
    start(
        "etcd",
        *("etcd", "--data-dir", PLACE / "etcd", "--unsafe-no-fsync"),
        *("--listen-peer-urls", "http://127.0.0.1:2380", "--initial-advertise-peer-urls", "http://127.0.0.1:2380"),
        *("--initial-cluster", "default=http://127.0.0.1:2380"),
    )
    start(
        "apiserver",
        "kube-apiserver",
        f"--advertise-address={CONTROL_PLANE}",
        "--allow-privileged=true",
        "--authorization-mode=RBAC",
        f"--cert-dir={PLACE}/apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        "--feature-gates=ImageVolume=true",
        "--kubelet-preferred-address-types=InternalIP",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-account-key-file={settings}/accounts.key",
        f"--service-account-signing-key-file={settings}/accounts.key",
        "--service-cluster-ip-range=10.96.0.0/16",
        f"--token-auth-file={settings}/tokens.csv",
    )

    def ready():
        try:
            return api.get("/readyz")
        except OSError:
            return False

    wait_for("an API server that is ready", 180, ready)
    kubeconfig = f"--kubeconfig={settings}/kubeconfig"
    start(
        "controller-manager",
        "kube-controller-manager",
        kubeconfig,
        "--leader-elect=false",
        f"--root-ca-file={PLACE}/apiserver/apiserver.crt",
        f"--service-account-private-key-file={settings}/accounts.key",
        "--node-monitor-grace-period=20s",
    )
    start("scheduler", "kube-scheduler", kubeconfig, "--leader-elect=false")


def push(name, layers, config):
    """Pushes an image to the reference `name`."""
    layout = PLACE / "image"
    shutil.rmtree(layout, ignore_errors=True)
    writer = image.Layout(layout)
    writer.finish(writer.image(layers, config))
    # skopeo resolves names with /etc/hosts. A bind mount in a namespace leaves the machine's file unchanged.
    hosts = PLACE / "settings/hosts"
    registry = "private" if name.startswith(PRIVATE) else "registry"
    certificates = {"SSL_CERT_FILE": str(PLACE / f"settings/{registry}.pem")}
    login = f"--dest-creds={USER}:{PASSWORD}" if name.startswith(PRIVATE) else ""
    copy = f"mount --bind {hosts} /etc/hosts && skopeo --insecure-policy copy -q {login} oci:{layout} docker://{name}"
    run("unshare", "--mount", "sh", "-c", copy, env=os.environ | certificates)


def push_pause():
    """Pushes the pod sandbox image. Returns its layer, which also serves for idle test containers."""
    root = PLACE / "pause"
    root.mkdir()
    source = "int pause(void); int main(void) { for (;;) pause(); }"
    run("cc", "-static", "-Os", "-s", "-x", "c", "-o", root / "pause", "-", input=source)
    layer = image.layer(root, {})
    push("registry.k8s.io/pause:1", [layer], {"Entrypoint": ["/pause"], "User": "65535:65535"})
    return layer


def push_darner(name, program):
    """Pushes Darner's image, with the test registries' certificate added to its trust store."""
    small = PLACE / "darner"
    run("objcopy", "--strip-debug", program, small)
    authorities = Path("/etc/ssl/certs/ca-certificates.crt").read_text()
    layer, config = image.darner(small, authorities + (PLACE / "settings/registry.pem").read_text())
    push(name, [layer], config)


class Cluster:
    def __init__(self, releases=("trixie", "forky"), disk_size: str = "2G"):
        """Starts one node per Debian release, with that release's containerd."""
        shutil.rmtree(PLACE, ignore_errors=True)
        (PLACE / "logs").mkdir(parents=True)
        token = secrets.token_hex()
        self.api = Api(token)
        start_network()
        write_settings(token)
        self.start_registry()
        self.start_private_registry()
        start_control_plane(self.api)
        self.node_dns, self.dns = Dns(self.api, CONTROL_PLANE), Dns(self.api, CLUSTER_DNS)
        self.pause = push_pause()
        self.disk_size = disk_size
        self.numbers = itertools.count(1)
        self.nodes = []
        for release in releases:
            self.add_node(release=release)

    def add_node(self, *flags: str, release: str = "forky", script: str = "") -> Node:
        """Starts a node whose kubelet has these flags. `script` runs on it before containerd starts."""
        node = Node(next(self.numbers), max(TOOLS.glob("clients-*")) / release, self.disk_size, flags, script)
        for other in self.nodes:
            run("ip", "-netns", node.name, "route", "add", other.pods, "via", other.address)
            run("ip", "-netns", other.name, "route", "add", node.pods, "via", node.address)
        self.nodes.append(node)
        return node

    def remove_node(self, node: Node) -> None:
        self.nodes.remove(node)
        node.cut_power()
        run("kubectl", "delete", "node", node.name)
        run("kubectl", "delete", "pods", "--all-namespaces", "--force", f"--field-selector=spec.nodeName={node.name}")

    def sent(self, digest):
        """The bytes of a blob that the registries have sent, by their access logs."""
        logs = "".join((PLACE / f"logs/{name}.log").read_text() for name in ("registry", "private"))
        return sum(map(int, re.findall(rf'"GET /v2/\S+/blobs/{digest}\S* HTTP/[0-9.]+" 20[06] (\d+)', logs)))

    def start_registry(self):
        self.registry = start("registry", "docker-registry", "serve", PLACE / "settings/registry.yaml")

    def start_private_registry(self) -> None:
        self.private = start("private", "docker-registry", "serve", PLACE / "settings/private.yaml")

    def push(self, name, megabytes=1):
        """Pushes a new idle image with an extra layer of `megabytes` of random data. Returns that layer's digest."""
        noise = PLACE / "noise"
        shutil.rmtree(noise, ignore_errors=True)
        noise.mkdir()
        (noise / "noise").write_bytes(os.urandom(megabytes * 1_000_000))
        push(name, [self.pause, image.layer(noise, {})], {"Entrypoint": ["/pause"], "User": "65535:65535"})
        largest = max((PLACE / "image/blobs/sha256").iterdir(), key=lambda blob: blob.stat().st_size)
        return f"sha256:{largest.name}"
