"""Checks what `helm template` prints, from standard input: every document against the Kubernetes
schemas (version: the first argument), the settings of every container by darner itself (the program:
the second argument), and what no schema can tell: names that have to agree with each other.
"""

import functools
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import kubernetes_validate
import yaml

WORKLOADS = {"DaemonSet", "StatefulSet", "Deployment"}
# Custom resources: Kubernetes has no schemas for them.
FOREIGN = {"PodMonitor", "PrometheusRule", "HTTPRoute", "BackendTLSPolicy"}

faults = []


def must(holds, fault):
    if not holds:
        faults.append(fault)


def name_of(document):
    namespace = document["metadata"].get("namespace")
    return f"{document['kind']}/{document['metadata']['name']}" + (f" in {namespace}" if namespace else "")


def check_schema(document, version):
    try:
        kubernetes_validate.validate(document, version, strict=True)
    except kubernetes_validate.ValidationError as error:
        where = ".".join(str(part) for part in error.path)
        faults.append(f"{name_of(document)}: {where}: {error.message}")
    except kubernetes_validate.SchemaNotFoundError as error:
        faults.append(f"{name_of(document)}: {error}")


def parsed(file, text):
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        faults.append(f"{file}: {error}")
        return {}


def environment(container, address):
    """As the container has it, at `address`, with a name for what else only a cluster can say."""
    variables = {}
    for variable in container.get("env", []):
        source = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath", "")
        value = variable.get("value", address if source.endswith("IP") else "some-name")
        for name, known in variables.items():
            value = value.replace(f"$({name})", known)
        variables[variable["name"]] = value
    return variables


def content(file, member):
    """What is in a file of this name, mounted for a process of the role `member`."""
    if file.endswith(("/cluster.key", "/relay.key", "seal_key_file")):
        return "0f" * 32
    if file.endswith("postgres_url_file"):
        return "postgres://darner:secret@database/darner"
    if file.endswith(("/tls.crt", "/tls.key")):
        return certificate()
    if file.endswith("/ca.pem"):
        return Path(__file__).with_name("ca.pem").read_text()
    return f"darner-join.{member}.{'0' * 16}.{'0' * 32}"


@functools.cache
def certificate():
    """A certificate with its key."""
    command = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "rsa:2048",
        "-nodes",
        "-subj",
        "/CN=test",
        "-keyout",
        "/dev/stdout",
        "-out",
        "/dev/stdout",
    ]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def check_settings(where, container, text, files):
    """Lets darner read the settings, with `files` at the places where they name them."""
    role, _, _, *flags = container["args"]
    member = parsed(where, text).get("mirror", {}).get("role", role)
    with tempfile.TemporaryDirectory() as directory:
        text = text.replace('data_dir = "', f'data_dir = "{directory}')
        for file in files:
            place = Path(directory, file.lstrip("/"))
            place.parent.mkdir(parents=True, exist_ok=True)
            place.write_text(content(file, "mirror" if member == "manager" else member))
            text = text.replace(f'"{file}"', f'"{place}"')
            flags = [flag.replace(f"={file}", f"={place}") for flag in flags]
        settings = Path(directory, "settings.toml")
        settings.write_text(text)
        command = [sys.argv[2], "config", "check", role, "--config", settings, *flags]
        # Local addresses, as pod addresses are local to a node.
        for address in ("127.0.0.5", "::ffff:127.0.0.5"):
            checked = subprocess.run(
                command,
                env=environment(container, address),
                capture_output=True,
                text=True,
                check=False,
            )
            error = checked.stderr.replace(directory, "")
            must(checked.returncode == 0, f"{where} at {address}: {error}")


def check_container(where, container, volumes, settings, user):
    for mount in container.get("volumeMounts", []):
        must(mount["name"] in volumes, f"{where}: no volume {mount['name']}")
    args = container["args"]
    if "--config" in args:
        path = Path(args[args.index("--config") + 1])
        must(path.parent == Path("/etc/darner"), f"{where}: {path} is not mounted")
        must(path.name in settings, f"{where}: no settings {path.name}")
        must(user == image_user(), f"{where}: runs as {user}, the image is for {image_user()}")
        text = settings.get(path.name, "")
        files = check_files(where, container, volumes, parsed(path.name, text))
        check_settings(where, container, text, files)
        must("private_capacity" not in text, f"{where}: the chart divides the capacity")
    context = container["securityContext"]
    must(context["readOnlyRootFilesystem"], f"{where}: can write to its image")
    must(context["capabilities"]["drop"] == ["ALL"], f"{where}: keeps capabilities")
    must(not context["allowPrivilegeEscalation"], f"{where}: can gain privileges")


def check_files(where, container, volumes, settings):
    """Every file that the settings name is in a volume. Gives the files in volumes."""
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    there = set()
    for name, place in mounts.items():
        secret = volumes[name].get("secret", {})
        sources = [secret]
        for source in volumes[name].get("projected", {}).get("sources", []):
            sources += source.values()
            if token := source.get("serviceAccountToken"):
                there.add(f"{place}/{token['path']}")
        there |= {f"{place}/{item['path']}" for source in sources for item in source.get("items", [])}
        if secret and "items" not in secret:
            there |= {f"{place}/tls.crt", f"{place}/tls.key"}
    named = re.findall('/etc/darner-[^"]*', str([settings, container["args"]]).replace("'", '"'))
    for file in named:
        must(file in there, f"{where}: no file {file}")
    must(there <= set(named), f"{where}: nothing reads {there - set(named)}")
    must(settings.get("data_dir") in mounts.values(), f"{where}: data_dir is not a volume")
    return there


def check_workload(document, settings):
    spec = document["spec"]
    labels = spec["template"]["metadata"]["labels"]
    selector = spec["selector"]["matchLabels"]
    must(selector.items() <= labels.items(), f"{name_of(document)}: selects other pods")
    pod = spec["template"]["spec"]
    # Service links would be environment variables that look like settings.
    must(pod.get("enableServiceLinks") is False, f"{name_of(document)}: has service links")
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    for claim in spec.get("volumeClaimTemplates", []):
        volumes[claim["metadata"]["name"]] = claim
    for container in pod.get("initContainers", []) + pod["containers"]:
        where = f"{name_of(document)}: {container['name']}"
        own = container["securityContext"].get("runAsUser")
        user = pod["securityContext"].get("runAsUser", image_user()) if own is None else own
        check_container(where, container, volumes, settings, user)


def check_service(document, workloads):
    # Kubernetes gives each pod of a StatefulSet this label.
    selector = {
        key: it for key, it in document["spec"]["selector"].items() if key != "statefulset.kubernetes.io/pod-name"
    }
    pods = [
        workload["spec"]["template"]
        for workload in workloads
        if selector.items() <= workload["spec"]["template"]["metadata"]["labels"].items()
    ]
    must(len(pods) == 1, f"{name_of(document)}: selects the pods of {len(pods)} workloads")
    for pod in pods:
        ports = {port["name"] for container in pod["spec"]["containers"] for port in container.get("ports", [])}
        for port in document["spec"]["ports"]:
            target = port["targetPort"]
            must(target in ports, f"{name_of(document)}: no port {target}")


def check_account(workload, names, settings):
    """Each has the account that was made for it, or one of the user's. Only who asks the API has its
    token, and a role for that."""
    pod = workload["spec"]["template"]["spec"]
    account = pod["serviceAccountName"]
    own = f"ServiceAccount/{workload['metadata']['name']}"
    must(own in names or own != f"ServiceAccount/{account}", f"{name_of(workload)}: no {own}")
    role = f"Role/{workload['metadata']['name']}"
    cluster_role = any(
        name.startswith("ClusterRole/") and name.endswith(workload["metadata"]["name"]) for name in names
    )
    asks = role in names or cluster_role
    must(pod["automountServiceAccountToken"] == asks, f"{name_of(workload)}: {role}")
    must((role in names) == (role.replace("/", "Binding/") in names), f"{name_of(workload)}: its RoleBinding")
    gossip = parsed("mirror.toml", settings.get("mirror.toml", "")).get("gossip", {})
    if "kubernetes_service" in gossip:
        service = gossip["kubernetes_service"].split("/")[-1]
        must(f"Service/{service}" in names, f"{name_of(workload)}: no service {service}")


def check_claims(workload, names):
    """The volumes that it is given by name are there."""
    spec = workload["spec"]
    volumes = spec["template"]["spec"]["volumes"]
    claims = [volume["persistentVolumeClaim"]["claimName"] for volume in volumes if "persistentVolumeClaim" in volume]
    if "volumeClaimTemplates" in spec:
        claims += [f"data-{workload['metadata']['name']}-{index}" for index in range(spec["replicas"])]
    for claim in claims:
        must(f"PersistentVolumeClaim/{claim}" in names, f"{name_of(workload)}: no volume {claim}")


def check_monitor(document, workloads):
    """It sees the metrics of all processes."""
    selector = document["spec"]["selector"]["matchLabels"]
    for workload in workloads:
        pod = workload["spec"]["template"]
        seen = selector.items() <= pod["metadata"]["labels"].items()
        ports = {port["name"] for port in pod["spec"]["containers"][0]["ports"]}
        for endpoint in document["spec"]["podMetricsEndpoints"]:
            seen = seen and endpoint["port"] in ports
        must(seen, f"{name_of(document)}: does not see {name_of(workload)}")


def image_user():
    recipe = Path(__file__).parents[2] / "Containerfile"
    return int(re.findall(r"^USER (\d+):\1$", recipe.read_text(), re.MULTILINE)[-1])


def main():
    version = sys.argv[1]
    documents = [document for document in yaml.safe_load_all(sys.stdin) if document]
    kinds = {document["kind"] for document in documents}
    must({"ConfigMap", "DaemonSet", "Service"} <= kinds, f"only {kinds}")
    names = [name_of(document) for document in documents]
    must(len(set(names)) == len(names), f"a name twice in {names}")
    settings = {}
    for document in documents:
        if document["kind"] not in FOREIGN:
            check_schema(document, version)
        if document["kind"] == "ConfigMap" and "mirror.toml" in document.get("data", {}):
            settings |= document["data"]
    workloads = [document for document in documents if document["kind"] in WORKLOADS]
    for workload in workloads:
        check_workload(workload, settings)
        check_account(workload, names, settings)
        check_claims(workload, names)
    for document in documents:
        if document["kind"] == "Service":
            check_service(document, workloads)
        if document["kind"] == "PodMonitor":
            check_monitor(document, workloads)
    print("\n".join(faults) or f"{len(documents)} documents")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
