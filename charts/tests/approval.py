"""Compares the tables at the top of docs/security.md with the rendered chart, in both profiles. The argument is Helm's path."""

import itertools
import re
import subprocess
import sys
from pathlib import Path, PurePath

import yaml

ROOT = Path(__file__).parents[2]
CHART = ROOT / "charts/darner"
DEFAULT_ONLY = "†"
# The page names where the init container's links lead on an ordinary node.
LINKS = {
    "/run/darner-mounts/darner/darner/containerd/certs.d": "/etc/containerd/certs.d",
    "/run/darner-mounts/darner/darner/etc/docker/certs.d": "/etc/docker/certs.d",
    "/run/darner-mounts/darner/darner_trust-store/bundle": "/etc/ssl/certs",
}

type Permission = tuple[str, str, str, str]


def tables(is_restricted: bool) -> list[list[list[str]]]:
    """The cells of the first section's tables, without their headings, and without what the profile lacks."""
    section = (ROOT / "docs/security.md").read_text().split("\n## ")[1]
    if is_restricted:
        section = re.sub(rf"(?m)^\|[^|]*{DEFAULT_ONLY} \|.*\n", "", section)
        section = re.sub(f"`[^`]+`{DEFAULT_ONLY}", "", section)
    found = re.findall(r"(?m)(?:^\|.*\n)+", section)
    return [[line.split("|")[1:-1] for line in table.splitlines()[2:]] for table in found]


def names(cell: str) -> list[str]:
    return re.findall("`([^`]+)`", cell)


def check_paths(where: str, patterns: list[str], paths: set[str]) -> None:
    for pattern in patterns:
        assert any(PurePath(it).full_match(pattern) for it in paths), f"{where}: the chart lacks {pattern}"
    for path in map(PurePath, paths):
        is_listed = any(it.full_match(pattern) for it in (path, *path.parents) for pattern in patterns)
        assert is_listed, f"{where}: the page lacks {path}"


def check_containers(rows: list[list[str]], objects: list[dict]) -> None:
    listed = {name: row[1:] for row in rows for name in names(row[0])}
    for pod in (it["spec"]["template"]["spec"] for it in objects if "template" in it.get("spec", {})):
        assert not pod.get("hostPID") and not pod.get("hostIPC")
        assert pod.get("hostNetwork", False) == (pod["containers"][0]["name"] == "mirror")
        paths = {it["name"]: it["hostPath"]["path"] for it in pod["volumes"] if "hostPath" in it}
        for container in pod.get("initContainers", []) + pod["containers"]:
            name, context = container["name"], pod["securityContext"] | container["securityContext"]
            assert name in listed, f"the page lacks the container {name}"
            user, capabilities, writes, reads = listed.pop(name)
            assert int(user) == context["runAsUser"] and not context.get("privileged"), name
            assert context["capabilities"]["drop"] == ["ALL"], name
            assert names(capabilities) == context["capabilities"].get("add", []), name
            mounts = [
                (paths[it["name"]], it.get("readOnly", False))
                for it in container["volumeMounts"]
                if it["name"] in paths
            ]
            for cell, is_read_only in ((writes, False), (reads, True)):
                check_paths(name, names(cell), {LINKS.get(path, path) for path, it in mounts if it == is_read_only})
    assert not listed, f"the chart lacks the containers {[*listed]}"


def listed_permissions(rows: list[list[str]]) -> set[Permission]:
    found = set()
    for account, *cells in rows:
        for kind, cell in zip(("ClusterRole", "Role"), cells, strict=True):
            for rule in cell.split(";"):
                verbs = re.findall(r"\w+", rule.split("`")[0])
                found |= set(itertools.product(names(account), [kind], verbs, names(rule)))
    return found


def granted_permissions(objects: list[dict]) -> set[Permission]:
    roles = {(it["kind"], it["metadata"]["name"]): it["rules"] for it in objects if "rules" in it}
    found = set()
    for binding in (it for it in objects if "roleRef" in it):
        accounts = [it["name"].removeprefix("darner-") for it in binding["subjects"]]
        for rule in roles[binding["roleRef"]["kind"], binding["roleRef"]["name"]]:
            suffixes = [f"/{it}" for it in rule.get("resourceNames", [])] or [""]
            resources = map("".join, itertools.product(rule["resources"], suffixes))
            scope = binding["kind"].removesuffix("Binding")
            found |= set(itertools.product(accounts, [scope], rule["verbs"], resources))
    return found


def main() -> None:
    for flags in ([], [f"--values={CHART}/values-restricted.yaml"]):
        command = [sys.argv[1], "template", "darner", CHART, "--namespace=darner", "--kube-version=1.34.0", *flags]
        objects = [it for it in yaml.safe_load_all(subprocess.check_output(command)) if it]
        containers, permissions = tables(is_restricted=bool(flags))
        check_containers(containers, objects)
        differences = listed_permissions(permissions) ^ granted_permissions(objects)
        assert not differences, f"only the page or only the chart has {differences}, with {flags}"


main()
