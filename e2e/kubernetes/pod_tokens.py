"""A compromised node has its mirror's service account token, and tries to join as a further member."""

import json
import shutil

from cluster import Cluster
from release import PROGRAM, kubectl


def check(cluster: Cluster) -> None:
    """The token is refused for another node's name and for the role of a seed."""
    node = cluster.nodes[0]
    mirrors = ["--selector=app.kubernetes.io/component=mirror", f"--field-selector=spec.nodeName={node.name}"]
    (pod,) = json.loads(kubectl("get", "pods", *mirrors, "--output=json"))["items"]
    assert not any("secret" in volume for volume in pod["spec"]["volumes"]), pod["spec"]["volumes"]
    bound = ["--bound-object-kind=Pod", f"--bound-object-name={pod['metadata']['name']}"]
    manager = kubectl("get", "service", "darner-manager", "--output=jsonpath={.spec.clusterIP}")
    # The node may not see the build directory.
    inside = "/var/log/stolen"
    outside = node.disk / "var/log/stolen"
    outside.mkdir()
    shutil.copy(PROGRAM, outside / "darner")
    (outside / "ca.crt").write_text(kubectl("get", "configmap", "darner-ca", r"--output=jsonpath={.data.ca\.crt}"))
    for audience, role, name, refusal in [
        (["--audience=darner"], "mirror", "node9", f"may join only as {node.name}"),
        (["--audience=darner"], "seed", "darner-seed-9", "nor the valid token of a seed's pod"),
        ([], "mirror", "node9", "nor the valid token of a mirror's pod"),
    ]:
        (outside / "token").write_text(kubectl("create", "token", "darner-mirror", *audience, *bound))
        settings = {
            "data_dir": f"{inside}/data",
            "node.id": name,
            "mirror.role": role,
            "manager.address": f"https://{manager}:7423",
            "identity.pod_token_file": f"{inside}/token",
            "identity.ca": f"{inside}/ca.crt",
            **{f"{it}.listen": "127.0.0.1:0" for it in ("registry", "pieces", "admin")},
        }
        flags = [f"--set={key}={value}" for key, value in settings.items()]
        output = node.run("timeout", "30", f"{inside}/darner", "mirror", *flags, check=False)
        assert refusal in output, output
    shutil.rmtree(outside)
