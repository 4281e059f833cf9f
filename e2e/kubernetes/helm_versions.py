"""Changes of values that client-side apply (Helm 3) and server-side apply (Helm 4) treat differently."""

import json
import re
from pathlib import Path

from cluster import Cluster, run
from release import CHART, HELM_3, HELM_4

ROLES = ("manager", "scheduler", "controller", "seed", "mirror")
# Only the API server's verdict matters, so no pod starts.
IDLE = [f"--set={role}.nodeSelector.pool=none" for role in ROLES] + [
    "--set=manager.persistence.enabled=false,seed.persistence.enabled=false,startupTaint.enabled=true",
    "--set=seed.replicas=2",
]
TWO_MANAGERS = ["--set=manager.replicas=2"] + [
    f"--set=manager.files.manager.{file}.{field}=database"
    for file in ("postgres_url_file", "seal_key_file")
    for field in ("secret", "key")
]
NO_ROLLING = [
    "--set=scheduler.updateStrategy.type=Recreate,controller.updateStrategy.type=Recreate",
    "--set=seed.updateStrategy.type=OnDelete,mirror.updateStrategy.type=OnDelete",
]
DUPLICATES = f"--values={CHART.parent}/tests/duplicate-keys.yaml"


def check_lists(place: str) -> None:
    """The scheduler's lists mean to the kubelet what those in DUPLICATES mean."""
    pod = json.loads(
        run("kubectl", "get", place, "deployment/darner-scheduler", "--output=jsonpath={.spec.template.spec}")
    )
    assert {it["name"] for it in pod["imagePullSecrets"]} == {"login", "other"}, pod
    assert [name for it in pod["hostAliases"] for name in it["hostnames"]] == ["a.example.com", "b.example.com"], pod
    variables = {}
    for it in pod["containers"][0]["env"]:
        variables[it["name"]] = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], it.get("value", ""))
    assert variables["LIST"] == variables["COPY"] == "a,b", variables


def there_and_back(helm: Path, other: Path, namespace: str) -> None:
    place = f"--namespace={namespace}"
    release = ["darner", CHART, place, *IDLE, DUPLICATES]
    run(helm, "install", *release, "--create-namespace", *NO_ROLLING)
    run(helm, "upgrade", *release, *TWO_MANAGERS)
    run(helm, "rollback", "darner", "1", place)
    check_lists(place)
    run(other, "upgrade", *release)
    check_lists(place)
    run(other, "uninstall", "darner", place)


def helm_versions(_: Cluster) -> None:
    """Helm 3 and 4 take duplicate keys, roll back to one manager and other strategies, and upgrade each other's release."""
    there_and_back(HELM_3, HELM_4, "helm-3")
    there_and_back(HELM_4, HELM_3, "helm-4")
