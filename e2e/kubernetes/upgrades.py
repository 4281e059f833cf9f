"""Upgrades keep what is installed: the seeds and their claims, fast unpacking, the profile, and the nodes' paths."""

import json
from dataclasses import dataclass
from pathlib import Path

from cluster import Cluster, run
from endless_pulls import Pulls
from helm_versions import ROLES
from release import (
    CHART,
    HELM_3,
    HELM_4,
    OLD_TAG,
    RESTRICTED,
    VERSION_0_7,
    helm,
    kubectl,
    released_chart,
    run_and_roll_out,
)
from starts import darner, uninstall, wait_until_healthy
from volumes import empty_volumes
from without_registry import import_last_image, remove_imports

ONE_VALUE = "--set=startupTaint.enabled=true"
# A plain upgrade drops all values that it does not name.
ROUTES = ([], ["--reuse-values"], ["--reset-then-reuse-values"])
# Where only the objects matter, no pod starts.
IDLE = [f"--set={role}.nodeSelector.pool=none" for role in ROLES]


@dataclass(frozen=True)
class Install:
    seeds: int = 0
    unpacks: bool = False
    # The verbs of all roles.
    events: tuple[str, ...] = ("create", "watch")
    distributions: tuple[str, ...] = ()


# The values of 0.7.0's default install and of its recommended one, and what an upgrade must leave.
INSTALLS_OF_0_7 = (
    ([], Install(seeds=2)),
    (["--set=seed.replicas=0,fastUnpack.enabled=true"], Install(unpacks=True)),
)


def items(*kinds: str) -> list[dict]:
    return json.loads(kubectl("get", *kinds, "--selector=app.kubernetes.io/name=darner", "--output=json"))["items"]


def mirror_pod() -> dict:
    return json.loads(kubectl("get", "daemonset/darner-mirror", "--output=jsonpath={.spec.template.spec}"))


def host_paths() -> list[str]:
    return [it["hostPath"]["path"] for it in mirror_pod()["volumes"] if "hostPath" in it]


def installed() -> Install:
    """The release in the cluster. Its mirrors must gossip unless it has seeds."""
    objects = items("statefulsets,services,roles,clusterroles")
    seeds = sum(it["spec"]["replicas"] for it in objects if it["kind"] == "StatefulSet")
    assert any(it["metadata"]["name"] == "darner-mirrors" for it in objects) == (seeds == 0)
    rules = [rule for it in objects for rule in it.get("rules", []) if "events" in rule["resources"]]
    pod = mirror_pod()
    volumes = [it["name"] for it in pod["volumes"]]
    return Install(
        seeds=seeds,
        unpacks=any(it["name"] == "fast-unpack" for it in pod["containers"]),
        events=tuple(sorted({verb for rule in rules for verb in rule["verbs"]})),
        distributions=tuple(it for it in ("k0s", "k3s", "rke2") if f"{it}-content" in volumes),
    )


def claims() -> set[str]:
    return {it["metadata"]["uid"] for it in items("pvc") if "deletionTimestamp" not in it["metadata"]}


@dataclass
class IdleRelease:
    program: Path

    def run(self, command: str, *flags: str, chart: Path = CHART) -> None:
        helm(command, *IDLE, *flags, chart=chart, wait=False, program=self.program)

    def expect(self, expected: Install, command: str, *flags: str) -> None:
        before = claims()
        self.run(command, *flags)
        assert installed() == expected, (self.program, command, flags, installed())
        assert before <= claims(), (self.program, command, flags)

    def remove(self, *, with_claims: bool = True) -> None:
        run(self.program, "uninstall", "darner", "--namespace=darner")
        if with_claims:
            kubectl("delete", "pvc", "--all")


def check_releases_of_0_7(release: IdleRelease, old: Path) -> None:
    for values, expected in INSTALLS_OF_0_7:
        for route in ROUTES:
            release.run("install", *values, chart=old)
            release.expect(expected, "upgrade", *route, ONE_VALUE)
            assert len(host_paths()) <= 15, host_paths()
            release.remove()


def check_seeds(release: IdleRelease) -> None:
    default, with_seeds = Install(unpacks=True), Install(seeds=3, unpacks=True)
    release.expect(default, "install")
    for route in ROUTES:
        release.expect(default, "upgrade", *route, ONE_VALUE)
    release.expect(with_seeds, "upgrade", "--set=seed.replicas=3")
    # The chart's README asks for this before seeds get volumes.
    kubectl("delete", "statefulset/darner-seed")
    release.expect(with_seeds, "upgrade", ONE_VALUE)
    release.remove(with_claims=False)
    release.expect(with_seeds, "install")
    # Seeds that an operator has removed do not return because of their claims.
    release.expect(Install(), "upgrade", "--set=seed.replicas=0,fastUnpack.enabled=false")
    release.expect(Install(), "upgrade", ONE_VALUE)
    release.remove()


def check_profile(release: IdleRelease) -> None:
    restricted = Install(events=())
    release.expect(Install(unpacks=True), "install")
    release.expect(restricted, "upgrade", "--reset-then-reuse-values", RESTRICTED)
    for route in (*reversed(ROUTES), *ROUTES):
        release.expect(restricted, "upgrade", *route, ONE_VALUE)
        assert len(host_paths()) <= 7, host_paths()
    release.expect(Install(), "upgrade", "--set=profile=default")
    release.remove()


def check_distributions(release: IdleRelease, old: Path) -> None:
    def add_node(name: str, version: str) -> None:
        node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}}
        kubectl(
            "create", "--filename=-", input=json.dumps(node | {"status": {"nodeInfo": {"kubeletVersion": version}}})
        )

    add_node("rke2", "v1.34.1+rke2r1")
    for route in ROUTES:
        release.run("install", chart=old)
        release.expect(Install(seeds=2, distributions=("rke2",)), "upgrade", *route, ONE_VALUE)
        release.remove()
    release.expect(Install(events=()), "install", RESTRICTED)
    release.remove()
    release.expect(Install(unpacks=True, distributions=("rke2",)), "install")
    add_node("k0s", "v1.34.1+k0s")
    everything = Install(unpacks=True, distributions=("k0s", "k3s", "rke2"))
    release.expect(everything, "upgrade", f"--values={CHART}/platforms/k3s.yaml")
    kubectl("delete", "nodes", "rke2", "k0s")
    release.expect(everything, "upgrade", ONE_VALUE)
    without_k0s = Install(unpacks=True, distributions=("k3s", "rke2"))
    release.expect(without_k0s, "upgrade", "--set=mirror.containerd.distributions.k0s=false")
    release.remove()


def kept_values(cluster: Cluster) -> None:
    """With Helm 3 and 4, an upgrade that names one value changes nothing else, and a reinstall finds its seeds."""
    old = released_chart(VERSION_0_7)
    empty_volumes(cluster)
    run("kubectl", "create", "namespace", "darner")
    for release in map(IdleRelease, (HELM_3, HELM_4)):
        check_releases_of_0_7(release, old)
        check_seeds(release)
        check_profile(release)
        check_distributions(release, old)
    empty_volumes(cluster)


def check_import(cluster: Cluster, name: str) -> None:
    wait_until_healthy()
    assert name in darner("images", "--imported")
    for node in cluster.nodes:
        node.pull(name)
        node.remove(name)


def upgrade_from_0_7(cluster: Cluster) -> None:
    """No route from the default or the recommended install of version 0.7.0 fails a pull or loses an import."""
    old = released_chart(VERSION_0_7)
    for (values, expected), program in zip(INSTALLS_OF_0_7, (HELM_3, HELM_4), strict=True):
        helm("install", "--create-namespace", f"--set=image.tag={OLD_TAG}", *values, chart=old, program=program)
        name, before = f"ship.example/team/seeds:{expected.seeds}", claims()
        cluster.push("registry.example.com/scratch:1", 5)
        import_last_image("daemonset/darner-mirror", name)
        for route in ROUTES:
            with Pulls(f"{expected.seeds} seeds, {' '.join(['helm upgrade', *route])}", cluster.nodes):
                helm("upgrade", *route, "--set=image.tag=", program=program)
            assert (installed(), claims()) == (expected, before), installed()
            check_import(cluster, name)
            if route != ROUTES[-1]:
                with Pulls("helm rollback", cluster.nodes):
                    run_and_roll_out(program, "rollback", "darner", "1", "--namespace=darner")
        uninstall()
        helm("install", program=program)
        assert (installed().seeds, claims()) == (expected.seeds, before)
        check_import(cluster, name)
        uninstall()
        remove_imports(cluster)
        empty_volumes(cluster)


SCENES = [kept_values, upgrade_from_0_7]
