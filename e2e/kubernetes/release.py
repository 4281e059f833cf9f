"""Darner's Helm release in the test cluster."""

import json
import os
import shlex
import subprocess
import urllib.request
from pathlib import Path

from cluster import PLACE, REPOSITORY, TARGET, TOOLS, Node, push_darner, run

CHART = REPOSITORY / "charts/darner"
IMAGE = "registry.example.com/darner"
# The tag that the chart asks for.
TAG = (REPOSITORY / "charts/darner/Chart.yaml").read_text().split('appVersion: "')[1].split('"')[0]
VALUES = [f"--set=image.repository={IMAGE}", "--set=test.image=registry.k8s.io/pause:1"]
PROGRAM = os.environ.get("DARNER_PROGRAM", TARGET / "debug/darner")
HELM_3, HELM_4 = TOOLS / "kubernetes/bin/helm", TOOLS / "helm-4/bin/helm"
# The tag of the image for earlier charts. The first one asks for it.
OLD_TAG = "0.1.0"
VERSION_0_6 = "f202e101"
VERSION_0_7 = "2c04e9b3"
RESTRICTED = f"--values={CHART}/values-restricted.yaml"


def kubectl(*command: str, **options) -> str:
    return run("kubectl", "--namespace=darner", *command, **options)


def helm(
    command: str,
    *more: str,
    chart: Path = CHART,
    values: list[str] = VALUES,
    wait: bool = True,
    seconds: int = 180,
    program: Path = HELM_3,
) -> str:
    """Runs a helm command that takes a chart and values, such as `install`."""
    release = [program, command, "darner", chart, "--namespace=darner", *values, *more]
    return run_and_roll_out(*release, seconds=seconds) if wait else run(*release)


def page_commands(path: str) -> list[list[str]]:
    """The lines of a page of the manual that run kubectl or Helm."""
    lines = map(str.strip, (REPOSITORY / path).read_text().splitlines())
    return [shlex.split(line, comments=True) for line in lines if line.startswith(("kubectl ", "helm "))]


def released_chart(commit: str) -> Path:
    """Unpacks an earlier chart. Pushes DARNER_OLD_PROGRAM, or else the tested program, with the tag OLD_TAG."""
    push_darner(f"{IMAGE}:{OLD_TAG}", os.environ.get("DARNER_OLD_PROGRAM", PROGRAM))
    if subprocess.run(["git", "cat-file", "-e", commit], cwd=REPOSITORY, check=False).returncode != 0:
        print(f"SKIPPED an earlier version of the chart: this clone does not go back to {commit}", flush=True)
        return CHART
    released = PLACE / commit
    released.mkdir(exist_ok=True)
    run("git", "archive", f"--output={released}.tar", commit, "charts/darner", cwd=REPOSITORY)
    run("tar", "--extract", f"--file={released}.tar", f"--directory={released}")
    return released / "charts/darner"


def run_and_roll_out(*command: str, seconds: int = 180) -> str:
    """Runs a helm command, and waits until all pods are ready."""
    output = run(*command, "--wait", f"--timeout={seconds}s")
    # Helm counts a DaemonSet as ready while `maxUnavailable` of its pods are still down.
    rolled_out(seconds)
    return output


def pods() -> dict[str, set[tuple[str, str]]]:
    """The pods' names and uids, by component."""
    found = {}
    for pod in json.loads(kubectl("get", "pods", "--output=json"))["items"]:
        component = pod["metadata"]["labels"]["app.kubernetes.io/component"]
        found.setdefault(component, set()).add((pod["metadata"]["name"], pod["metadata"]["uid"]))
    return found


def rolled_out(seconds: int = 180) -> None:
    workloads = kubectl("get", "daemonsets,statefulsets,deployments", "--output=name").split()
    for workload in workloads:
        kubectl("rollout", "status", workload, f"--timeout={seconds}s")


def metric(node: Node, name: str) -> float:
    """A metric of the node's mirror, summed over all labels."""
    with urllib.request.urlopen(f"http://{node.address}:7430/metrics", timeout=5) as metrics:
        lines = metrics.read().decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


def served(node: Node) -> float:
    """The bytes that the mirror on the node has sent to containerd."""
    return metric(node, "darner_served_bytes_total")
