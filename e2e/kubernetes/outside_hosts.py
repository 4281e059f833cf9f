"""The scene of "Beside a cluster" in docs/how-to/hosts.md."""

import json
import os
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from cluster import CONTROL_PLANE, PLACE, REGISTRIES, Cluster, run, start, wait_for
from release import PROGRAM, helm
from starts import TIMEOUT, darner, node_states, uninstall

HOST, ADDRESS, NODE_PORT = "runner", "10.77.0.200", 30423
DIRECTORY = PLACE / HOST
DOCKER_SOCKET = "/run/runner-docker.sock"


def on_host(command: str) -> list[str]:
    """The host knows the registries' names, and no name of the cluster."""
    script = f"mount --bind {PLACE}/settings/hosts /etc/hosts; {command}"
    return ["nsenter", f"--net=/run/netns/{HOST}", "unshare", "--mount", "sh", "-ec", script]


@contextmanager
def outside_host(join: str) -> Iterator[None]:
    """A host with Docker and a mirror, which has routes to the nodes and the registries, but to no pod."""
    run("ip", "netns", "add", HOST)
    run("ip", "link", "add", HOST, "type", "veth", "peer", "name", "eth0", "netns", HOST)
    run("ip", "link", "set", HOST, "master", "nodes", "up")
    for command in ("link set lo up", f"address add {ADDRESS}/24 dev eth0", "link set eth0 up"):
        run("ip", "-netns", HOST, *command.split())
    run("ip", "-netns", HOST, "route", "add", REGISTRIES, "via", CONTROL_PLANE)
    DIRECTORY.mkdir()
    token, command = join.removeprefix("echo ").split(" | darner ")
    (DIRECTORY / "token").write_text(token)
    (DIRECTORY / "daemon.json").write_text("{}")
    settings = f"--data-dir={DIRECTORY}/darner --set=node.id={HOST} --set=store.keep_free=0"
    docker = (
        f"dockerd --config-file={DIRECTORY}/daemon.json --host=unix://{DOCKER_SOCKET} --data-root={DIRECTORY}/docker"
        " --exec-root=/run/runner-docker --pidfile=/run/runner-docker.pid --storage-driver=vfs --bridge=none"
        " --iptables=false --registry-mirror=http://127.0.0.1:7420"
    )
    trusting = os.environ | {"SSL_CERT_FILE": str(PLACE / "settings/registry.pem")}
    mirror = f"exec {shlex.quote(str(PROGRAM))} {command} {settings} <{DIRECTORY}/token"
    processes = [start(HOST, *on_host(mirror), env=trusting), start("dockerd", *on_host(f"exec {docker}"))]
    try:
        yield
    finally:
        for process in processes:
            process.terminate()
            process.wait()
        run("ip", "netns", "delete", HOST)
        run("rm", "-r", DIRECTORY)


def docker(*command: str, **options) -> str:
    return run("docker", f"--host=unix://{DOCKER_SOCKET}", *command, **options)


def hosts_beside(cluster: Cluster) -> None:
    """A host with Docker joins with the printed command, and shares layers with the nodes both ways, with and without a seed."""
    uninstall()
    node = cluster.nodes[0]
    values = [
        "--set=manager.persistence.enabled=false,seed.persistence.enabled=false",
        f"--set=hosts.enabled=true,hosts.address={node.address}:{NODE_PORT}",
        f"--set=hosts.service.type=NodePort,hosts.service.nodePort={NODE_PORT}",
    ]
    helm("install", "--create-namespace", "--set=seed.replicas=0", *values)
    join = darner("token", "join", "create", "--print-join-command", stderr=subprocess.DEVNULL).strip()
    assert join.endswith(f"darner join https://{node.address}:{NODE_PORT}"), join
    with outside_host(join):
        wait_for("the host's mirror", TIMEOUT, lambda: node_states().get(HOST) == "up")
        wait_for("Docker", TIMEOUT, lambda: "Server Version" in docker("info", check=False))
        for seeds in (0, 1):
            helm("upgrade", f"--set=seed.replicas={seeds}", *values)
            wait_for("all members", TIMEOUT, lambda seeds=seeds: [*node_states().values()] == ["up"] * (3 + seeds))
            pulls = {"node": node.pull, "host": lambda image: docker("pull", image)}
            for first, second in (("node", "host"), ("host", "node")):
                image = f"docker.io/team/{first}-first:{seeds}"
                layer = cluster.push(image, 8)
                pulls[first](image)
                pulls[second](image)
                assert cluster.sent(layer) < 1.1 * 8e6, f"{image}: the registry sent {cluster.sent(layer)} bytes"
        records = json.loads(darner("pulls", f"--node={HOST}", "-o", "json", stderr=subprocess.DEVNULL))
        assert records, "the manager lists no pull of the host"
    uninstall()
    run("kubectl", "delete", "namespace", "darner")


SCENES = [hosts_beside]
