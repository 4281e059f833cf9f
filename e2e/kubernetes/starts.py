"""The scenes of docs/how-to/start-faster.md. They share one release, and each also runs alone."""

import functools
import json
import re

from cluster import PASSWORD, PLACE, PRIVATE, USER, Cluster, Node, run, wait_for
from release import IMAGE, helm, kubectl, rolled_out

PAUSE = "registry.k8s.io/pause:1"
REGISTRIES = {"public": "docker.io", "private": PRIVATE}
TAINT = "startup-taint.cluster-autoscaler.kubernetes.io/darner"
ANNOTATION = "darner/unpack-ahead"
TIMEOUT = 120
PINNED = [f"{registry}/team/pinned:1" for registry in REGISTRIES.values()]
RELEASE_VALUES = {
    "rollouts": {"enabled": True},
    "unpack": {"enabled": True, "namespaces": ["team"]},
    "unpackPods": {"labels": {"example.com/app": "darner"}, "resources": {"cpu": "1m"}},
    "startupTaint": {"enabled": True},
    "pins": [
        {"name": "base", "images": PINNED, "nodeSelector": {"example.com/pinned": "yes"}, "checkEvery": "5s"}
        | {"unpack": True, "namespace": "team", "pullSecrets": ["login"]}
    ],
    # Seeds read this one. The private registry has no entry, and only the nodes trust its certificate.
    "upstreams": [{"name": "registry.example.com", "url": "https://registry.example.com"}],
    "manager": {"persistence": {"enabled": False}},
    "seed": {"persistence": {"enabled": False}, "replicas": 1},
    # These scenes count the kubelets' own pulls and the room on nodes.
    "fastUnpack": {"enabled": False},
}
VALUES_FILE = PLACE / "starts.yaml"


def team(*command: str, **options) -> str:
    return run("kubectl", "--namespace=team", *command, **options)


def apply(*documents: dict) -> None:
    run("kubectl", "apply", "--filename=-", input="\n".join(map(json.dumps, documents)))


def darner(*command: str, **options) -> str:
    """Runs a command in the manager's pod."""
    stdin = f"--stdin={'input' in options}"
    return kubectl("exec", stdin, "deployment/darner-manager", "--", "/darner", *command, **options)


@functools.cache
def create_team() -> None:
    """Creates a namespace as strict as a tenant's. Only it has the password of the private registry."""
    # An earlier scene may have left it, with its workloads.
    run("kubectl", "delete", "namespace", "team", "--ignore-not-found")
    run("kubectl", "create", "namespace", "team")
    run("kubectl", "label", "namespace", "team", "pod-security.kubernetes.io/enforce=restricted")
    login = [f"--docker-server={PRIVATE}", f"--docker-username={USER}", f"--docker-password={PASSWORD}"]
    team("create", "secret", "docker-registry", "login", *login)
    team("create", "quota", "quota", "--hard=pods=50,limits.memory=10Gi")
    team("wait", "--for=create", "serviceaccount/default")
    team("wait", "--for=jsonpath={.status.used.pods}=0", "quota/quota")


@functools.cache
def install(cluster: Cluster) -> None:
    create_team()
    for node in cluster.nodes:
        run("kubectl", "label", "node", node.name, f"topology.kubernetes.io/zone=zone-{node.name}")
    for image in PINNED:
        cluster.push(image)
    VALUES_FILE.write_text(json.dumps(RELEASE_VALUES))
    helm("install", "--create-namespace", f"--values={VALUES_FILE}", seconds=TIMEOUT * 2)


def uninstall() -> None:
    run("helm", "uninstall", "darner", "--namespace=darner", "--ignore-not-found", "--wait")
    release = ("get", "pods", "--selector=app.kubernetes.io/name=darner", "--field-selector=status.phase=Running")
    wait_for("the end of Darner's pods", TIMEOUT, lambda: not kubectl(*release, "--output=name"))


def pod(name: str, images: list[str], **spec) -> dict:
    restricted = {
        "runAsNonRoot": True,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    common = {"securityContext": restricted, "resources": {"limits": {"memory": "64Mi"}}}
    spec |= {
        "containers": [{"name": f"app{index or ''}", "image": image} | common for index, image in enumerate(images)],
        "imagePullSecrets": [{"name": "login"}],
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 0,
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "team"}, "spec": spec}


def workload(kind: str, name: str, namespace: str = "team", annotation: str | None = "true", **spec) -> dict:
    template = {"metadata": {"labels": {"app": name}}, "spec": pod(name, [PAUSE])["spec"]}
    metadata = {"name": name, "namespace": namespace, "annotations": {ANNOTATION: annotation} if annotation else {}}
    spec |= {"selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": metadata, "spec": spec}


def events(selector: str) -> list[dict]:
    return json.loads(run("kubectl", "get", "events", "-A", f"--field-selector={selector}", "--output=json"))["items"]


def event(name: str, reason: str, count: int = 1) -> str:
    """Waits for `count` events of an object, and returns their messages."""
    selector = f"involvedObject.name={name},reason={reason}"
    wait_for(f"the event {reason} of {name}", TIMEOUT, lambda: len(events(selector)) >= count)
    return "\n".join(found["message"] for found in events(selector))


def wait_until_ready(*names: str) -> None:
    team("wait", "pods", *names, "--for=condition=Ready", f"--timeout={TIMEOUT * 2}s")


def wait_until_healthy() -> None:
    try:
        wait_for("a healthy cluster", TIMEOUT, lambda: darner("status", "--quiet", check=False).strip() == "ok")
    except TimeoutError as error:
        error.add_note(darner("status", check=False))
        raise


def image_ids(node: Node) -> dict[str, str]:
    """The images of the node's runtime, by name."""
    output = node.crictl("images", "--output=json")
    return {
        tag: image["id"] for image in json.loads(output[output.index("{") :])["images"] for tag in image["repoTags"]
    }


def members() -> list[dict]:
    """What `darner nodes` lists, without the warnings that kubectl may add."""
    return json.loads(darner("nodes", "-o", "json", stderr=None))


def node_states() -> dict[str, str]:
    """The mirrors and seeds that the manager counts."""
    return {member["id"]: member["state"] for member in members() if member["role"] != "scheduler"}


def zones(cluster: Cluster) -> None:
    """Mirrors and seeds have the zone of their Node, although this Kubernetes does not give it to pods."""
    install(cluster)
    assert "topology.kubernetes.io" not in kubectl("get", "pods", "--show-labels")
    expected = {node.name: f"zone-{node.name}" for node in cluster.nodes}
    expected["darner-seed-0"] = kubectl("get", "pod", "darner-seed-0", "--output=jsonpath=zone-{.spec.nodeName}")

    def found() -> dict[str, str]:
        return {node["id"]: node["labels"].get("zone") for node in members()}

    wait_for(f"the zones {expected}", 30, lambda: expected.items() <= found().items())


def preheat(*arguments: str, **options) -> str:
    return darner("preheat", "--unpack", "--wait", *arguments, timeout=TIMEOUT * 3, **options)


def unpack(cluster: Cluster) -> None:
    """After `darner preheat --unpack`, pods find their images present. No image has run, and no pod remains."""
    install(cluster)
    images = [f"{registry}/team/unpacked:1" for registry in REGISTRIES.values()]
    for image in images:
        cluster.push(image)
    one_node = f"--to=kubernetes.io/hostname={cluster.nodes[0].name}"
    refused = preheat(images[1], one_node, "--namespace=default", check=False)
    assert "unpack.namespaces" in refused, refused
    preheat(*images, "--to=nodes", "--namespace=team", "--pull-secret=login")
    names = [f"unpacked-{node.name}" for node in cluster.nodes]
    apply(*(pod(name, images, nodeName=node.name) for name, node in zip(names, cluster.nodes, strict=True)))
    for name in names:
        pulled = event(name, "Pulled", 2)
        assert pulled.count("already present on machine") == 2, pulled
    reasons = {it["reason"] for it in events("") if it["involvedObject"]["name"].startswith("darner-unpack-")}
    assert "Pulled" in reasons and "Started" not in reasons, reasons
    team("delete", "pods", *names)
    wait_for("no pods of pulls", 60, lambda: not team("get", "pods", "--selector=darner/unpack", "--output=name"))


def rights(cluster: Cluster) -> None:
    """Darner's accounts can run no code, delete no workload, and change nothing else of a node."""
    install(cluster)
    node = cluster.nodes[0].name

    def check(expected: str, role: str, *command: str, **options) -> None:
        account = f"--as=system:serviceaccount:darner:darner-{role}"
        output = kubectl(account, *command, "--dry-run=server", check=False, **options)
        assert expected in output, f"{role}, {command}, {options}: {output}"

    allowed = pod("", [PAUSE], nodeName=node, restartPolicy="Never", os={"name": "linux"})
    allowed["metadata"] = {"name": "darner-unpack-1", "labels": {"darner/unpack": "true"}}
    greedy = allowed["spec"]["containers"][0].pop("resources")
    running = allowed["spec"]["containers"][0].copy()
    allowed["spec"]["containers"][0]["command"] = ["/proc/darner-only-unpacks-this-image"]
    for expected, change in (
        ("created", {}),
        ("may run nothing", {"containers": [running]}),
        ("may run nothing", {"initContainers": [running | {"name": "first"}]}),
        ("no privileges", {"volumes": [{"name": "node", "hostPath": {"path": "/"}}]}),
        ("no privileges", {"hostNetwork": True}),
        ("displace no other", {"priorityClassName": "system-node-critical"}),
        ("request only", {"containers": [allowed["spec"]["containers"][0] | {"resources": greedy}]}),
    ):
        check(expected, "manager", "create", "-f-", input=json.dumps(allowed | {"spec": allowed["spec"] | change}))
    for expected, value in (("created", "darner"), ("only the labels", "web")):
        metadata = allowed["metadata"] | {"labels": {"darner/unpack": "true", "example.com/app": value}}
        check(expected, "manager", "create", "-f-", input=json.dumps(allowed | {"metadata": metadata}))
    check("its own pods", "manager", "delete", "pod", "darner-seed-0")
    for role in ("mirror", "manager"):
        check_patch = ("auth", "can-i", "patch", "nodes", "-A", f"--as=system:serviceaccount:darner:darner-{role}")
        assert run("kubectl", *check_patch, check=False).strip() == "no"
    for patch in (
        {"metadata": {"labels": {"a": "b"}}},
        {"spec": {"unschedulable": True}},
        {"spec": {"taints": [{"key": TAINT, "effect": "NoExecute"}]}},
    ):
        check("only remove its startup taint", "controller", "patch", "node", node, f"--patch={json.dumps(patch)}")


def rollouts(cluster: Cluster) -> None:
    """Nodes unpack a workload's new image while its old pods run. Seeds fetch the images of a pod without a node."""
    install(cluster)
    held = {"updateStrategy": {"type": "OnDelete"}}
    run("kubectl", "annotate", "namespace", "team", f"{ANNOTATION}=true")
    apply(
        workload("DaemonSet", "daemon", **held),
        workload("StatefulSet", "state", annotation=None, **held),
        workload("Deployment", "web"),
        workload("StatefulSet", "ignored", annotation="false", **held),
    )
    wait_for("all pods", TIMEOUT, lambda: team("get", "pods", "-l", "app").count("Running") == len(cluster.nodes) + 3)
    team("rollout", "pause", "deployment/web")
    images = {
        "statefulset/ignored": "docker.io/team/ignored:2",
        "daemonset/daemon": f"{PRIVATE}/team/daemon:2",
        "statefulset/state": "docker.io/team/state:2",
    }
    for name, image in images.items():
        cluster.push(image)
        team("set", "image", name, f"app={image}")
    team("set", "image", "deployment/web", "app=team/web:mistyped")
    awaited = cluster.push("docker.io/team/awaited:1")
    apply(pod("awaited", ["team/awaited:1"], nodeSelector={"pool": "none"}))

    for node in cluster.nodes:
        wait_for(f"the image on {node.name}", TIMEOUT, lambda node=node: images["daemonset/daemon"] in image_ids(node))
    assert "team/web:mistyped is not unpacked" in event("web", "UnpackFailed")
    event("state", "UnpackedAhead")
    assert sum(images["statefulset/state"] in image_ids(node) for node in cluster.nodes) == 1
    assert not any(images["statefulset/ignored"] in image_ids(node) for node in cluster.nodes)
    wait_for("the seed to fetch the waiting pod's image", 60, lambda: cluster.sent(awaited) > 1_000_000)
    team("delete", "daemonsets,statefulsets,deployments,pods", "--all")
    run("kubectl", "annotate", "namespace", "team", f"{ANNOTATION}-")


def join_for_a_pod(cluster: Cluster, name: str, *flags: str) -> tuple[Node, dict[str, float]]:
    """Adds a node for a waiting pod. Returns it, and the copies that each registry sent of an image that the cluster held."""
    images = [f"{registry}/team/{name}:1" for registry in REGISTRIES.values()]
    layers = dict(zip(REGISTRIES, (cluster.push(image, 3) for image in images), strict=True))
    apply(pod("holder", images, nodeName=cluster.nodes[0].name), pod(name, images, nodeSelector={"for": name}))
    wait_until_ready("holder")
    before = {kind: cluster.sent(layer) for kind, layer in layers.items()}
    node = cluster.add_node(f"--node-labels=for={name}", *flags)
    wait_until_ready(name)
    team("delete", "pods", "holder", name)
    return node, {kind: (cluster.sent(layer) - before[kind]) / 3e6 for kind, layer in layers.items()}


@functools.cache
def late_node(cluster: Cluster) -> tuple[Node, dict[str, float]]:
    install(cluster)
    taints = f"--register-with-taints={TAINT}:NoSchedule,other:PreferNoSchedule"
    return join_for_a_pod(cluster, "first", taints, "--node-labels=example.com/pinned=yes")


def startup_taint(cluster: Cluster) -> None:
    """The first pod of a node that joins gets its images from the other nodes."""
    node, copies = late_node(cluster)
    assert max(copies.values()) < 0.01, f"the registries sent {copies} copies"
    event(node.name, "MirrorReady")
    assert run("kubectl", "get", "node", node.name, "--output=jsonpath={.spec.taints[*].key}") == "other"


def pins(cluster: Cluster) -> None:
    """A node that joins later unpacks the images that are pinned for its label, and follows their tags."""
    node, _ = late_node(cluster)
    wait_for("the pinned images", TIMEOUT, lambda: set(PINNED) <= image_ids(node).keys())

    def times(reason: str, prefix: str) -> list[str]:
        found = (it for it in events(f"reason={reason}") if it["source"].get("host") == node.name)
        return [it["firstTimestamp"] for it in found if it["involvedObject"]["name"].startswith(prefix)]

    assert max(times("Started", "first")) < min(times("Pulling", "darner-unpack-")), "a pin came before the first pod"
    before = image_ids(node)
    for image in PINNED:
        cluster.push(image)
    for image in PINNED:
        wait_for(
            f"the new {image}", TIMEOUT, lambda image=image: image_ids(node).get(image) not in (None, before[image])
        )
    cluster.remove_node(node)
    wait_for("the deleted node to leave the count", TIMEOUT, lambda: node.name not in node_states())
    assert not any(set(PINNED) & image_ids(other).keys() for other in cluster.nodes)


def broken_mirror(cluster: Cluster) -> None:
    """The taint stays until its timeout if there is no mirror. One registry that bypasses the mirror does not keep it."""
    install(cluster)
    bypassed, without = cluster.nodes[:2]
    shadow = bypassed.disk / "etc/containerd/certs.d/own.test"
    shadow.mkdir()
    helm("upgrade", f"--values={VALUES_FILE}", "--set=startupTaint.timeout=3s", seconds=TIMEOUT)
    # Only one node's mirror gets the wrong image.
    mirror = ("--selector=app.kubernetes.io/component=mirror", f"--field-selector=spec.nodeName={without.name}")
    kubectl("set", "image", kubectl("get", "pods", *mirror, "--output=name").strip(), f"mirror={IMAGE}:none")

    def readiness(node: Node) -> str:
        return run("curl", "--silent", "--max-time", "5", f"http://{node.address}:7430/readyz", check=False)

    wait_for("broken mirrors", TIMEOUT, lambda: "own.test" in readiness(bypassed) and not readiness(without))
    run("kubectl", "taint", "nodes", bypassed.name, without.name, f"{TAINT}:NoSchedule")
    cluster.push("docker.io/team/anyway:1")
    apply(pod("anyway", ["team/anyway:1"], nodeSelector={"kubernetes.io/hostname": without.name}))
    event(bypassed.name, "MirrorReady")
    message = event(without.name, "MirrorTimedOut")
    assert "the mirror does not respond" in message and int(re.search(r"after (\d+) s", message)[1]) >= 3, message
    wait_until_ready("anyway")
    team("delete", "pod", "anyway")
    shadow.rmdir()
    kubectl("delete", "pods", *mirror)
    rolled_out(TIMEOUT)


def scale_down(cluster: Cluster) -> None:
    """A broken mirror stays in the count. Nodes that Kubernetes no longer wants leave it."""
    install(cluster)
    kept, broken = (node.name for node in cluster.nodes)

    def expect(states: dict[str, str]) -> None:
        wait_for(f"the nodes {states}", TIMEOUT, lambda: node_states() == states)

    expect({kept: "up", broken: "up", "darner-seed-0": "up"})
    mirror = ("--selector=app.kubernetes.io/component=mirror", f"--field-selector=spec.nodeName={broken}")
    kubectl("set", "image", kubectl("get", "pods", *mirror, "--output=name").strip(), f"mirror={IMAGE}:none")
    wait_for("an absent mirror", TIMEOUT, lambda: node_states()[broken] != "up")
    kubectl("scale", "statefulset/darner-seed", "--replicas=0")
    wait_for("the seed to leave", TIMEOUT, lambda: node_states().keys() == {kept, broken})
    run("kubectl", "taint", "node", broken, "karpenter.sh/disrupted:NoSchedule")
    expect({kept: "up"})
    run("kubectl", "taint", "node", broken, "karpenter.sh/disrupted-")
    kubectl("delete", "daemonset/darner-mirror")
    expect({})


SCENES = [zones, unpack, rights, rollouts, startup_taint, pins]
# These leave the release broken.
LAST_SCENES = [broken_mirror, scale_down]
