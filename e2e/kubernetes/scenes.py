"""Tests of the Helm chart. The scenes (test cases) run in order on one cluster."""

import contextlib
import glob
import json
import os
import subprocess
import sys
import time
import traceback
from pathlib import Path

import autoscaling
import benchmark
import build_pods
import fast_unpack
import full_disks
import giving_way
import helm_versions
import model_pods
import outage
import outside_hosts
import platforms
import pod_tokens
import profiles
import relay
import starts
import upgrades
import waits
import without_registry
from cluster import (
    CONSOLE,
    CONTROL_PLANE,
    PASSWORD,
    PLACE,
    PRIVATE,
    TOOLS,
    USER,
    Cluster,
    push_darner,
    run,
    start,
    wait_for,
)
from endless_pulls import Pulls
from release import (
    CHART,
    HELM_3,
    HELM_4,
    IMAGE,
    OLD_TAG,
    PROGRAM,
    TAG,
    VALUES,
    VERSION_0_6,
    helm,
    kubectl,
    metric,
    page_commands,
    pods,
    released_chart,
    rolled_out,
    run_and_roll_out,
    served,
)
from volumes import empty_volumes, make_volumes

# The first released chart, which upgrade tests start from.
RELEASED = "e7c6881"
PUSHED_CHART = "oci://registry.example.com/charts/darner"

scenes = []


def scene(function):
    scenes.append(function)
    return function


def host_files(node):
    return list((node.disk / "etc/containerd/certs.d").glob("*/hosts.toml"))


def content(node):
    return list((node.disk / "var/lib/darner").iterdir())


def uninstall_with_volumes(cluster: Cluster) -> None:
    platforms.uninstall()
    empty_volumes(cluster)


@scene
def without_storage(cluster):
    """Without a default StorageClass the manager needs a choice. Temporary space lasts until the values name a class."""
    refusal = run("helm", "install", "darner", CHART, "--namespace=darner", "--create-namespace", *VALUES, check=False)
    assert "no default StorageClass" in refusal, refusal
    temporary = "--set=manager.persistence.temporary=true"
    assert "temporary space" in helm("install", "--create-namespace", temporary, "--set=seed.replicas=2")
    pulls(cluster)
    make_volumes(cluster)
    before = pods()
    assert "temporary space" in helm("upgrade", temporary)
    assert pods() == before
    with Pulls("adding volumes", cluster.nodes):
        kubectl("delete", "statefulset", "darner-seed")
        helm("upgrade", "--set=manager.persistence.storageClass=local,seed.persistence.storageClass=local")
    assert kubectl("get", "pvc").count(" Bound ") == 3
    pulls(cluster)
    uninstall_with_volumes(cluster)


@scene
def readme(cluster: Cluster) -> None:
    """The README's commands install Darner and show its status. Its pods need no more than the guide's Pod Security level."""
    run(*next(it for it in page_commands("docs/how-to/kubernetes.md") if it[1] == "create"))
    run(*next(it for it in page_commands("docs/how-to/kubernetes.md") if it[1] == "label"))
    for command in page_commands("README.md"):
        if PUSHED_CHART in command:
            # The source's chart stands in for the one that `./package push` publishes.
            command[command.index(PUSHED_CHART)] = CHART
            command.extend(VALUES)
        run(*command, timeout=360)
    rolled_out()
    pulls(cluster)
    assert "ok" in starts.darner("status")
    uninstall_with_volumes(cluster)


@scene
def gitops(cluster):
    """`helm template | kubectl apply` installs, and changes nothing when it is repeated."""
    run("kubectl", "create", "namespace", "darner")

    def manifest():
        return helm("template", "--set=seed.replicas=2", wait=False)

    with Pulls("kubectl apply", cluster.nodes):
        kubectl("apply", "--filename=-", input=manifest())
        rolled_out()
    before = pods()
    # Fails if there is any difference.
    kubectl("diff", "--filename=-", input=manifest())
    kubectl("apply", "--filename=-", input=manifest())
    assert pods() == before
    # A new scheduler pod joins the cluster.
    kubectl("rollout", "restart", "deployment/darner-scheduler")
    rolled_out()
    kubectl("delete", "--filename=-", "--wait", input=manifest())
    wait_for("nodes without hosts.toml files", 30, lambda: not any(map(host_files, cluster.nodes)))
    # kubectl deletes the mirrors' service account and Role before their DaemonSet.
    wait_for("nodes without content", 180, lambda: not any(map(content, cluster.nodes)))
    run("kubectl", "delete", "namespace", "darner")
    make_volumes(cluster)


def install_released(*more, commit: str = RELEASED):
    return helm("install", "--create-namespace", *more, chart=released_chart(commit), values=VALUES[:1])


@scene
def upgrade(cluster):
    """An upgrade from the first version of the chart keeps the manager's data."""
    with Pulls("helm install of the first version", cluster.nodes):
        install_released()
    token = ["/darner", "manager", "token"]
    settings = ["--config", "/etc/darner/manager.toml"]
    kubectl("exec", "darner-manager-0", "--", *token, "create", *settings, "--role=mirror", "--expires=1h")
    # --reuse-values keeps the old version's defaults, which lack the newer values.
    with Pulls("helm upgrade", cluster.nodes):
        helm("upgrade", "--reuse-values", "--set=test.enabled=true")
    assert " mirror " in kubectl("exec", "deployment/darner-manager", "--", *token, "list", *settings)


@scene
def pulls(cluster, registry="docker.io", address="registry-1.docker.io"):
    """Every node pulls through its mirror."""
    image = f"library/new:{time.monotonic_ns()}"
    cluster.push(f"{address}/{image}", 3)
    for node in cluster.nodes:
        before = served(node)
        node.pull(f"{registry}/{image}")
        assert served(node) - before > 3_000_000, f"{node.name} pulled from the registry"


@scene
def test(cluster):
    """`helm test` checks the mirror of every node."""
    waits.check_helm_test(cluster, HELM_3)


@scene
def rollback(cluster):
    """After a wrong image tag and a wrong setting, `helm rollback` restores all pods."""
    wrong = {
        "a wrong tag": ("ImagePull", ["--set", "image.tag=none"]),
        "a wrong setting": ("CrashLoop", ["--set=manager.settings.manager\\.seal_key_file=/missing"]),
    }
    for what, (status, values) in wrong.items():
        with Pulls(f"{what}, and helm rollback", cluster.nodes):
            helm("upgrade", *values, wait=False)
            wait_for(f"failed manager after {what}", 180, lambda status=status: manager_is(status))
            start_time = time.monotonic()
            run_and_roll_out("helm", "rollback", "darner", "--namespace=darner")
            print(f"    ready {time.monotonic() - start_time:.0f} s after the rollback")


def manager_is(status):
    return status in kubectl("get", "pods", "--selector=app.kubernetes.io/component=manager")


@scene
def change(cluster):
    """Only the pods whose settings changed restart. A seed's capacity grows with its volume."""
    # The release still has the defaults of the first version.
    helm("upgrade")
    before = pods()
    helm("upgrade", "--set", "scheduler.settings.scheduler\\.settle=1s", "--set", "seed.persistence.size=120Gi")
    after = pods()
    restarted = [component for component in before if before[component] != after[component]]
    assert sorted(restarted) == ["scheduler", "seed"], restarted


@scene
def drain(cluster):
    """Pulls go on while a node is drained."""
    with Pulls("drain", cluster.nodes):
        node = cluster.nodes[0].name
        run("kubectl", "drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=180s")
        run("kubectl", "uncordon", node)
        rolled_out()


@scene
def power_cut(cluster):
    """When a node loses power, the other keeps pulling, and the node recovers without help."""
    healthy, failing = cluster.nodes
    with Pulls("power cut, seen from another node", [healthy]):
        failing.cut_power()
        time.sleep(5)
        start_time = time.monotonic()
        failing.start()
        wait_for("a mirror on the node", 90, lambda: mirror_answers(failing))
        print(f"    its mirror answers {time.monotonic() - start_time:.0f} s after the power is back")
    rolled_out()


def mirror_answers(node):
    try:
        return served(node) is not None
    except OSError:
        return False


@scene
def registry_away(cluster):
    """Cached images can be pulled while the registry is down."""
    with Pulls("registry away", cluster.nodes):
        cluster.registry.kill()
        cluster.registry.wait()
        time.sleep(5)
        cluster.start_registry()


@scene
def cluster_dns_down(cluster):
    """A mirror that starts while the cluster's DNS is down reads registries, which it resolves as its node does."""
    node = cluster.nodes[0]
    image = f"ghcr.io/library/new:{time.monotonic_ns()}"
    cluster.push(image, 3)
    cluster.dns.is_down = True
    try:
        selectors = ("--selector=app.kubernetes.io/component=mirror", f"--field-selector=spec.nodeName={node.name}")
        kubectl("delete", "pod", *selectors)
        wait_for("the new mirror", 90, lambda: mirror_answers(node) and host_files(node))
        began = time.monotonic()
        node.pull(image)
        print(f"    the pull took {time.monotonic() - began:.0f} s")
        assert served(node) > 3_000_000, f"{node.name} pulled from the registry"
    finally:
        cluster.dns.is_down = False
    rolled_out()


@scene
def host_file(cluster):
    """The mirror restores a deleted hosts.toml. It reports a registry directory that shadows it, and stays ready."""
    healthy, shadowed = cluster.nodes
    default = healthy.disk / "etc/containerd/certs.d/_default/hosts.toml"
    default.unlink()
    wait_for("the restored hosts.toml", 15, default.exists)
    # This leaves an empty directory.
    (shadowed.disk / "etc/containerd/certs.d/quay.io/hosts.toml").unlink()
    wait_for("metric", 30, lambda: metric(shadowed, 'darner_degraded{part="hosts_toml"}') == 1)
    assert metric(healthy, 'darner_degraded{part="hosts_toml"}') == 0
    rolled_out()


@scene
def config_path(cluster):
    """Follows the manual for a containerd without config_path: drain the node, run setup, restart containerd."""
    node = cluster.nodes[0]
    settings = node.disk / "etc/containerd/config.toml"
    settings.write_text(settings.read_text().replace("config_path = ", "# config_path = "))
    node.run("pkill", "-x", "containerd")
    wait_for("metric", 180, lambda: metric(node, 'darner_degraded{part="runtime"}') == 1)
    run("kubectl", "drain", node.name, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=180s")
    root = PLACE / "root.json"
    root.write_text('{ "securityContext": { "runAsUser": 0 } }')
    debug = ["kubectl", "debug", f"node/{node.name}", "--namespace=darner", "--profile=sysadmin", f"--custom={root}"]
    setup = ["/darner", "setup", "containerd", "--root=/host", "--no-proof"]
    print(run(*debug, "--stdin", f"--image={IMAGE}:{TAG}", "--", *setup))
    node.run("pkill", "-x", "containerd")
    run("kubectl", "uncordon", node.name)
    wait_for("metric", 180, lambda: metric(node, 'darner_degraded{part="runtime"}') == 0)
    rolled_out()
    pulls(cluster)


def page(address, port, settings=PLACE / "settings"):
    """The curl command that requests the console's start page over TLS."""
    url = f"https://{CONSOLE}:{port}/"
    resolve = f"{CONSOLE}:{port}:{address}"
    return ["curl", "-sSL", "--max-time", "5", "--cacert", settings / "registry.pem", "--resolve", resolve, url]


def start_traefik(cluster):
    """Starts a controller for Ingresses on port 8443, and for the Gateway `public` on port 9443."""
    run("kubectl", "apply", "--filename", *TOOLS.glob("gateway-api-*"))
    api = {
        "endpoint": f"https://{CONTROL_PLANE}:6443",
        "token": cluster.api.token,
        "certauthfilepath": f"{PLACE}/apiserver/apiserver.crt",
    }
    providers = [
        f"--providers.{provider}.{key}={value}"
        for provider in ("kubernetesingress", "kubernetesgateway")
        for key, value in api.items()
    ]
    start(
        "traefik",
        "traefik",
        "--entrypoints.ingress.address=:8443",
        "--entrypoints.ingress.http.tls=true",
        "--entrypoints.gateway.address=:9443",
        # Affects only Ingresses, for which the proxy expects the pod's address in the certificate.
        "--serverstransport.insecureskipverify=true",
        *providers,
    )
    gateway = {
        "gatewayClassName": "traefik",
        "listeners": [
            {
                "name": "console",
                "port": 9443,
                "protocol": "HTTPS",
                "tls": {"certificateRefs": [{"name": "console"}]},
            }
        ],
    }
    version = "gateway.networking.k8s.io/v1"
    controller = {"controllerName": "traefik.io/gateway-controller"}
    for kind, name, spec in (("GatewayClass", "traefik", controller), ("Gateway", "public", gateway)):
        document = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
        kubectl("apply", "--filename=-", input=json.dumps(document))


def start_postgres():
    """Starts PostgreSQL on the control plane and returns the database's URL."""
    place = "/run/postgres"
    run("install", "--directory", "--owner=postgres", place)
    programs = max(Path("/usr/lib/postgresql").iterdir()) / "bin"
    as_postgres = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
    run(*as_postgres, programs / "initdb", "--auth=trust", "--no-sync", f"--pgdata={place}/data", cwd="/")
    with open(f"{place}/data/pg_hba.conf", "a") as access:
        access.write("host all all 10.0.0.0/8 trust\n")
    listen = ["-h", CONTROL_PLANE, "-k", place, "-F"]
    start("postgres", *as_postgres, programs / "postgres", "-D", f"{place}/data", *listen, cwd="/")
    return f"postgres://postgres@{CONTROL_PLANE}/postgres"


@scene
def console(cluster):
    """Two managers that share PostgreSQL serve the console through a Service, an Ingress and a Gateway."""
    files = PLACE / "settings"
    kubectl("create", "secret", "tls", "console", f"--cert={files}/registry.pem", f"--key={files}/registry.key")
    kubectl("create", "configmap", "authorities", f"--from-file=ca.crt={files}/registry.pem")
    keys = [f"--from-literal=postgres={start_postgres()}", f"--from-literal=seal={'0f' * 32}"]
    kubectl("create", "secret", "generic", "keys", *keys)
    start_traefik(cluster)
    values = {
        "manager": {
            "replicas": 2,
            "files": {
                "manager.postgres_url_file": {"secret": "keys", "key": "postgres"},
                "manager.seal_key_file": {"secret": "keys", "key": "seal"},
            },
        },
        "console": {
            "host": CONSOLE,
            "tlsSecret": "console",
            "ingress": {"enabled": True},
            "gateway": {"parentRefs": [{"name": "public"}], "caConfigMap": "authorities"},
        },
    }
    (PLACE / "console.yaml").write_text(json.dumps(values))
    helm("upgrade", f"--values={PLACE}/console.yaml")
    service = kubectl("get", "service", "darner-console", "--output=jsonpath={.spec.clusterIP}")
    assert "Darner" in cluster.nodes[0].run(*page(service, 443, Path("/etc/node")))
    for port in (8443, 9443):
        wait_for(
            f"the console at port {port}",
            20,
            lambda port=port: "Darner" in run(*page(CONTROL_PLANE, port), check=False),
        )


@scene
def event(cluster):
    """A node whose pulls bypass its mirror gets a Kubernetes event."""
    shadowed = cluster.nodes[1]
    wait_for("event", 180, lambda: "quay.io" in node_events(shadowed))
    (shadowed.disk / "etc/containerd/certs.d/quay.io").rmdir()
    wait_for("metric", 30, lambda: metric(shadowed, 'darner_degraded{part="hosts_toml"}') == 0)


def node_events(node):
    selector = f"--field-selector=reason=MirrorDegraded,involvedObject.name={node.name}"
    return run("kubectl", "get", "events", selector, "--no-headers", "--output=custom-columns=MESSAGE:.message")


@scene
def uninstall(cluster):
    """After `helm uninstall`, nodes pull from the registries and have no hosts.toml files or cached content."""
    with Pulls("helm uninstall", cluster.nodes):
        run("helm", "uninstall", "darner", "--namespace=darner", "--wait")
        wait_for("nodes without hosts.toml files", 30, lambda: not any(map(host_files, cluster.nodes)))
        wait_for("nodes without content", 180, lambda: not any(map(content, cluster.nodes)))


def start_pod(name, namespace, image, node, secrets):
    # With IfNotPresent the kubelet would ask neither the mirror nor the registry for an image that it has.
    spec = {
        "containers": [{"name": "app", "image": image, "imagePullPolicy": "Always"}],
        "imagePullSecrets": [{"name": secret} for secret in secrets],
        "nodeName": node.name,
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": 0,
    }
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": namespace}, "spec": spec}
    run("kubectl", "apply", "--filename=-", input=json.dumps(pod))


def private_pulls(cluster):
    """A private image leaves its registry once. A pod without the secret is refused on a node that has the layers."""
    image = f"{PRIVATE}/team/app:1"
    layer = cluster.push(image, 20)
    login = [f"--docker-server={PRIVATE}", f"--docker-username={USER}", f"--docker-password={PASSWORD}"]
    run("kubectl", "create", "secret", "docker-registry", "login", *login)
    names = [f"private-{node.name}" for node in cluster.nodes]
    for name, node in zip(names, cluster.nodes, strict=True):
        start_pod(name, "default", image, node, ["login"])
    run("kubectl", "wait", "pods", *names, "--for=condition=Ready", "--timeout=180s")
    copies = cluster.sent(layer) / 20_000_000
    assert 0.99 < copies < 1.01, f"the registry sent {copies:.2f} copies"

    node = cluster.nodes[0]
    start_pod("stranger", "darner", image, node, [])
    failures = ["get", "events", "--field-selector=involvedObject.name=stranger,reason=Failed", "--output=json"]
    events = wait_for("the refusal", 30, lambda: json.loads(kubectl(*failures))["items"])
    refusal = " ".join(event["message"] for event in events)
    assert "no basic auth credentials" in refusal or "401" in refusal, refusal
    url = f"http://127.0.0.1:7420/v2/team/app/blobs/{layer}?ns={PRIVATE}"
    assert node.run("curl", "--silent", "--output", "/dev/null", "--write-out", "%{http_code}", url) == "401"
    kubectl("delete", "pod", "stranger")
    run("kubectl", "delete", "pods", *names)


@scene
def install(cluster):
    """A new install reuses the remaining volumes. It mirrors private registries whose certificate only the nodes trust."""
    claims = kubectl("get", "pvc", "--output=name").count("-seed-")
    with Pulls("helm install", cluster.nodes):
        helm("install", "--create-namespace", "--set=models.enabled=true", *model_pods.VALUES, program=HELM_4)
    assert upgrades.installed() == upgrades.Install(seeds=claims, unpacks=True), upgrades.installed()
    for node in cluster.nodes:
        platforms.check_confinement(node)
    pulls(cluster, "registry.example.com", "registry.example.com")
    private_pulls(cluster)
    models = kubectl("get", "service", "darner-models", "--output=jsonpath={.spec.clusterIP}")
    for node in cluster.nodes:
        assert "serves only models" in node.run("curl", "--silent", "--max-time", "10", f"http://{models}/v2/")
        what = f"images that {node.name} had before, and shares"
        wait_for(what, 30, lambda node=node: metric(node, "darner_store_shared_bytes") > 1_000_000)
    pod_tokens.check(cluster)
    model_pods.load(cluster)
    run(HELM_4, "uninstall", "darner", "--namespace=darner", "--wait")


@scene
def without_servers(cluster):
    """A cluster without servers keeps its cluster key across an upgrade."""
    alone = "--set=withoutServers.enabled=true"
    install_released(alone)
    key = kubectl("get", "secret", "darner-cluster-key", "--output=jsonpath={.data}")
    helm("upgrade", alone)
    assert kubectl("get", "secret", "darner-cluster-key", "--output=jsonpath={.data}") == key
    pulls(cluster)
    run("helm", "uninstall", "darner", "--namespace=darner", "--wait")


@scene
def last_release(cluster: Cluster) -> None:
    """An upgrade from the last release and its rollback fail no pull. An uninstall leaves the nodes' files as they were."""
    wait_for("nodes without hosts.toml files", 90, lambda: not any(map(host_files, cluster.nodes)))
    # The sidecars of the previous scene remove their CA a second later.
    authorities = [node.disk / "etc/containerd/certs.d/darner-ca.crt" for node in cluster.nodes]
    wait_for("nodes without the mirror's CA", 30, lambda: not any(map(Path.exists, authorities)))
    own = cluster.nodes[1].disk / "etc/containerd/certs.d/docker.io/hosts.toml"
    own.parent.mkdir(parents=True)
    own.write_text('server = "https://registry-1.docker.io"\n')

    def files() -> dict[Path, bytes]:
        paths = [it for node in cluster.nodes for it in (node.disk / "etc/containerd").rglob("*")]
        return {it: it.read_bytes() for it in paths if it.is_file()}

    before = files()
    install_released("--set=image.tag=0.1.0", commit=VERSION_0_6)
    with Pulls("upgrade, rollback and upgrade", cluster.nodes):
        helm("upgrade")
        run_and_roll_out("helm", "rollback", "darner", "--namespace=darner")
        helm("upgrade")
    pulls(cluster)
    test(cluster)
    wait_for(
        "revoked join tokens", 30, lambda: not kubectl("get", "secret", "darner-tokens", "--output=jsonpath={.data}")
    )
    platforms.uninstall()
    assert files() == before
    own.unlink()
    own.parent.rmdir()
    empty_volumes(cluster)


@scene
def upgrade_from_0_6(cluster: Cluster) -> None:
    """With and without seeds, an upgrade from version 0.6.0 and its rollback fail no pull."""
    for seeds in (0, 1):
        values = f"--set=seed.replicas={seeds},seed.persistence.temporary=true,manager.persistence.enabled=false"
        install_released(f"--set=image.tag={OLD_TAG}", values, commit=VERSION_0_6)
        with Pulls(f"upgrade with {seeds} seeds", cluster.nodes):
            helm("upgrade", "--reset-then-reuse-values", "--set=image.tag=")
        pulls(cluster)
        with Pulls(f"rollback with {seeds} seeds", cluster.nodes):
            run_and_roll_out("helm", "rollback", "darner", "--namespace=darner")
        pulls(cluster)
        starts.uninstall()


scenes += [helm_versions.helm_versions, *upgrades.SCENES, *outage.SCENES, *profiles.SCENES]
scenes += [without_registry.imports, relay.relay, build_pods.build_pods]
scenes += platforms.SCENES + waits.SCENES + fast_unpack.SCENES + outside_hosts.SCENES
scenes += starts.SCENES + giving_way.SCENES + full_disks.SCENES + starts.LAST_SCENES


def is_open(file):
    """Whether any process of the cluster has the file open."""
    wanted = file.stat()
    for descriptor in glob.glob("/proc/[0-9]*/fd/*"):
        with contextlib.suppress(OSError):
            if os.path.samestat(os.stat(descriptor), wanted):
                return True
    return False


@scene
def disk_pressure(cluster):
    """The store gives way before the kubelet acts, and holds nothing of an image that the kubelet removes."""
    # The node keeps its DiskPressure taint for minutes, so this scene is the last.
    node = cluster.nodes[0]
    layer_bytes = 30_000_000
    layers = {name: cluster.push(f"registry-1.docker.io/library/{name}:1", 30) for name in ("unused", "cached")}
    node.pull("docker.io/library/unused:1")
    placed = {"spec": {"nodeName": node.name}}
    run("kubectl", "run", "workload", "--image=registry.k8s.io/pause:1", f"--overrides={json.dumps(placed)}")
    starts.uninstall()
    starts.apply(starts.workload("DaemonSet", "agent", namespace="default", updateStrategy={"type": "OnDelete"}))
    follow = ("--set=rollouts.enabled=true", "--set=controller.replicas=1")
    helm("install", "--create-namespace", "--set=withoutServers.enabled=true,fastUnpack.enabled=false", *follow)
    run("kubectl", "wait", "--for=condition=Ready", "pod/workload", "--timeout=180s")
    unused = node.data / "containerd/io.containerd.content.v1.content/blobs" / layers["unused"].replace(":", "/")

    def stored():
        return metric(node, "darner_store_bytes")

    def shared():
        return metric(node, "darner_store_shared_bytes")

    holders = f"http://127.0.0.1:7420/holders/{layers['unused']}"
    wait_for("containerd's image to be shared", 180, lambda: '"here":true' in node.run("curl", "--silent", holders))
    # The mirror would keep a copy of a layer that it has served.
    for name, digest in layers.items():
        url = f"http://127.0.0.1:7420/v2/library/{name}/blobs/{digest}?ns=docker.io"
        node.run("curl", "--silent", "--show-error", "--fail", "--max-time", "60", "--output", "/dev/null", url)
    wait_for("a stored layer", 30, lambda: stored() > layer_bytes)
    assert is_open(unused)
    # Darner's own image is shared too.
    shared_before = shared()

    node.fill(percent_free=17)
    wait_for("an empty store", 30, lambda: stored() == 0)
    assert not is_open(unused), "the mirror would keep the layer's blocks"
    # The layer is 1.5 % of the disk, and its unpacked files as much. Only both together end the pressure.
    node.fill(percent_free=12.75)
    wait_for("the kubelet to remove the unused image", 90, lambda: not unused.exists())
    wait_for("15 % of free space", 30, lambda: node.space()[0] > node.space()[1] * 0.15)
    # With room for a copy, the mirror takes none.
    (node.data / "filler").unlink()
    wait_for("the mirror to withdraw the layer", 30, lambda: shared() <= shared_before - layer_bytes)
    assert stored() < layer_bytes, "the mirror has copied the layer"
    events = run("kubectl", "get", "events", "--all-namespaces", "--field-selector=reason=Evicted")
    assert "Evicted" not in events, events

    # Rollouts are followed without servers too, but not onto this node.
    pressure = run("kubectl", "wait", f"node/{node.name}", "--for=condition=DiskPressure", check=False)
    # An image that no earlier scene has left on a node.
    cluster.push("registry-1.docker.io/library/agent:2")
    run("kubectl", "set", "image", "daemonset/agent", "app=agent:2")
    starts.event("agent", "UnpackedAhead")
    if "condition met" in pressure:
        assert f"{node.name}: the node is under disk pressure" in starts.event("agent", "UnpackFailed")
    else:
        print("SKIPPED a rollout under disk pressure: the kubelet's periodic collection of images came first")


def main(wanted):
    unknown = set(wanted) - {scene.__name__ for scene in scenes} - {"shell", "benchmark", "autoscaling"}
    if unknown:
        sys.exit(f"no scene {', '.join(unknown)}")
    started = time.monotonic()
    cluster = Cluster(disk_size="6G" if {"benchmark", "autoscaling"} & set(wanted) else "2G")
    push_darner(f"{IMAGE}:{TAG}", PROGRAM)
    cluster.push("registry-1.docker.io/library/endless:1")
    wait_for("all nodes ready", 180, lambda: run("kubectl", "get", "nodes").count(" Ready") == len(cluster.nodes))
    print(f"cluster: {time.monotonic() - started:.0f} s", flush=True)
    if wanted and "without_storage" not in wanted:
        make_volumes(cluster)
    if wanted == ["shell"]:
        return subprocess.run([os.environ.get("SHELL", "bash")], check=False).returncode
    if wanted == ["benchmark"]:
        return benchmark.main(cluster)
    if wanted == ["autoscaling"]:
        return autoscaling.main(cluster)
    for scene in scenes:
        if wanted and scene.__name__ not in wanted:
            continue
        started = time.monotonic()
        try:
            scene(cluster)
        except Exception:  # noqa: BLE001 - print the cluster's state after any failure
            # Later scenes depend on the state that this one leaves.
            print(run("kubectl", "get", "pods,pvc,events", "--all-namespaces", check=False)[-8000:])
            traceback.print_exc(file=sys.stdout)
            print(f"FAILED  {scene.__name__}: {scene.__doc__}\nLogs of nodes and servers: {PLACE}")
            return 1
        print(f"ok      {scene.__name__}: {time.monotonic() - started:.0f} s", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
