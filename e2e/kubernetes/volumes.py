"""The persistent volumes of the test cluster."""

import json

from cluster import Cluster, run
from release import kubectl


def make_volumes(cluster: Cluster) -> None:
    """Creates a default StorageClass, and local volumes in directories of the nodes."""
    storage = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": True,
    }
    items = [storage]
    for node in cluster.nodes:
        for name in "abc":
            (node.disk / "var/lib/volumes" / name).mkdir(parents=True, exist_ok=True)
            host = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}
            items.append(
                {
                    "apiVersion": "v1",
                    "kind": "PersistentVolume",
                    "metadata": {"name": f"{node.name}-{name}"},
                    "spec": {
                        "capacity": {"storage": "200Gi"},
                        "accessModes": ["ReadWriteOnce"],
                        "storageClassName": "local",
                        "local": {"path": f"/var/lib/volumes/{name}"},
                        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}},
                    },
                }
            )
    kubectl("apply", "--filename=-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))


def empty_volumes(cluster: Cluster) -> None:
    """Leaves no namespace, and empty volumes. With the claims of earlier seeds, the next install would get seeds."""
    run("kubectl", "delete", "namespace", "darner", "--ignore-not-found")
    run("kubectl", "delete", "persistentvolumes", "--all")
    for node in cluster.nodes:
        run("find", node.disk / "var/lib/volumes", "-mindepth", "1", "-delete")
    make_volumes(cluster)
