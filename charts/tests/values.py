"""Checks what single values do to the rendered chart. The argument is Helm's path."""

import itertools
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import yaml

HERE = Path(__file__).parent
CHART = HERE.parent / "darner"
USUAL = f"--values={HERE}/usual.yaml"
PRODUCTION = f"--values={CHART}/values-production.yaml"
RESTRICTED = f"--values={CHART}/values-restricted.yaml"
SEEDS = "--set=seed.replicas=2"
DISTRIBUTIONS = f"--values={HERE}/all-distributions.yaml"
MIRROR = "DaemonSet/darner-mirror"
SEED = "StatefulSet/darner-seed"
ROLES = {
    "mirror": "DaemonSet",
    "seed": "StatefulSet",
    "manager": "Deployment",
    "scheduler": "Deployment",
    "controller": "Deployment",
}


def render(*flags: str, chart: Path = CHART) -> dict[str, dict]:
    command = [sys.argv[1], "template", "darner", chart, "--kube-version=1.34.0", *flags]
    documents = yaml.safe_load_all(subprocess.check_output(command))
    return {f"{it['kind']}/{it['metadata']['name']}": it for it in documents if it}


def copy_with_tests(place: Path) -> Path:
    """Without a cluster, the chart leaves out the objects of `helm test`."""
    test = shutil.copytree(CHART, place) / "templates/test.yaml"
    test.write_text(re.sub(r"\(lookup .*?\)", "true", test.read_text()))
    return place


def common_metadata_is_everywhere() -> None:
    flags = (f"--values={HERE}/everything.yaml", USUAL, "--set=extraObjects=null,defaultUpstream=docker.io")
    for name, document in render(*flags).items():
        for part in (document, document.get("spec", {}).get("template", document)):
            assert part["metadata"]["labels"]["app.kubernetes.io/part-of"] == "delivery", name
            assert part["metadata"]["annotations"]["example.com/owner"] == "platform", name


def immutable_fields_stay() -> None:
    after = render(USUAL)
    for name, before in render(SEEDS).items():
        for field in ("selector", "volumeClaimTemplates", "serviceName"):
            assert before.get("spec", {}).get(field) == after[name].get("spec", {}).get(field), (name, field)


def capacity_follows_the_volume() -> None:
    for values, expected in {
        "replicas=2": "80GiB",
        "persistence.size=20Gi": "16GiB",
        "persistence.size=2.5Ti": "2048GiB",
        "persistence.size=10G": "7629MiB",
        "persistence.size=1Ti,seed.persistence.enabled=false": "80GiB",
        "capacity=5Gi": "5Gi",
    }.items():
        settings = render(SEEDS, f"--set=seed.{values}")["ConfigMap/darner-settings"]["data"]["seed.toml"]
        assert tomllib.loads(settings)["store"]["capacity"] == expected, (values, settings)


def values_reach_their_fields() -> None:
    monitor = "--set=podMonitor.enabled=true,podMonitor.interval=15s"
    objects = render(USUAL, monitor, "--set=mirror.podSecurityContext.runAsUser=1000680000")
    assert objects["PodMonitor/darner"]["spec"]["podMetricsEndpoints"] == [{"port": "metrics", "interval": "15s"}]
    (spread,) = objects[SEED]["spec"]["template"]["spec"]["topologySpreadConstraints"]
    assert spread["topologyKey"].endswith("zone") and spread["labelSelector"] == objects[SEED]["spec"]["selector"]
    claim = objects["PersistentVolumeClaim/data-darner-seed-0"]
    assert claim["spec"]["resources"]["requests"]["storage"] == "120Gi"
    assert {"helm.sh/resource-policy", "example.com/backup"} <= claim["metadata"]["annotations"].keys()
    assert claim["metadata"]["annotations"]["argocd.argoproj.io/sync-options"] == "Prune=false,Delete=false"
    assert "--owner=1000680000:65532" in str(objects["DaemonSet/darner-mirror"])
    assert "ConfigMap/darner-extra" in objects
    for key, value in yaml.safe_load((HERE / "usual.yaml").read_text())["scheduler"].items():
        expected = value if isinstance(value, dict) else {key: value}
        assert flow(expected).strip("{}\n") in flow(objects["Deployment/darner-scheduler"]), key
    renamed = render("--set=nameOverride=cache")["DaemonSet/darner-cache-mirror"]
    assert renamed["spec"]["selector"]["matchLabels"]["app.kubernetes.io/name"] == "cache"


def ordinary_forms_are_taken() -> None:
    objects = render("--set=image.tag=20261228,mirror.keepFree=25%")
    assert ":20261228'" in str(objects["DaemonSet/darner-mirror"])
    assert tomllib.loads(objects["ConfigMap/darner-settings"]["data"]["mirror.toml"])["store"]["keep_free"] == 25


def a_pushed_chart_names_its_image_unless_values_name_another() -> None:
    version = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
    repository = "registry.example:5000/team/darner"
    pushed = f"sha256:{'a' * 64}"
    other = f"sha256:{'b' * 64}"
    with tempfile.TemporaryDirectory() as directory:
        copy = shutil.copytree(CHART, Path(directory) / "darner")
        subprocess.check_call([sys.executable, HERE / "../../cli/package/chart.py", copy, repository, pushed])
        for chart, value, expected in [
            (CHART, "tag=", f"darner:{version}"),
            (copy, "tag=", f"{repository}@{pushed}"),
            (CHART, "tag=,global.imageRegistry=near.example/", f"near.example/darner:{version}"),
            (CHART, "repository=team/darner,global.imageRegistry=near:1", f"near:1/team/darner:{version}"),
            (CHART, "repository=localhost/darner,global.imageRegistry=near:1", f"near:1/darner:{version}"),
            (copy, "tag=,global.imageRegistry=near.example/cache", f"near.example/cache/team/darner@{pushed}"),
            (copy, "tag=,global.imageRegistry=registry.example:5000/team", f"{repository}@{pushed}"),
            (copy, "tag=mine", f"{repository}:mine"),
            (copy, f"digest={other}", f"{repository}@{other}"),
            (copy, "repository=registry.example:5000/team", f"registry.example:5000/team:{version}"),
        ]:
            images = re.findall("'image': '(.*?)'", str(render(f"--set=image.{value}", chart=chart)))
            assert set(images) == {expected}, (value, images)


def the_relay_is_one_seed_and_all_nodes_of_a_site_use_it() -> None:
    def sections(objects: dict[str, dict]) -> list[dict]:
        files = objects["ConfigMap/darner-settings"]["data"]
        return [tomllib.loads(files[f"{role}.toml"]).get("relay", {}) for role in ("seed", "mirror")]

    relay = render(f"--values={HERE}/relay.yaml")
    assert [it.get("listen") for it in sections(relay)] == ["[::]:7427", None]
    assert "darner-seed-0" in relay["Service/darner-relay"]["spec"]["selector"].values()
    assert relay["Service/darner-relay"]["metadata"]["annotations"] == {"example.com/pool": "edge"}
    site = render(SEEDS, "--set=relay.address=relay.example.com:7427,relay.keySecret=relay")
    assert [it["address"] for it in sections(site)] == ["relay.example.com:7427"] * 2


def one_proxy_serves_mirrors_and_seeds() -> None:
    def variables(values: str) -> list[list]:
        objects = render(SEEDS, f"--set={values}")
        pods = [objects[it]["spec"]["template"]["spec"] for it in (MIRROR, SEED, "Deployment/darner-scheduler")]
        return [[it for it in pod["containers"][0]["env"] if "PROXY" in it["name"].upper()] for pod in pods]

    https, direct = {"name": "HTTPS_PROXY", "value": "http://p:1"}, {"name": "NO_PROXY", "value": "a,b"}
    for hosts in ("{a,b}", r"a\,b"):
        assert variables(f"proxy.https=http://p:1,proxy.noProxy={hosts}") == [[https, direct], [https, direct], []]
    secret = {"name": "HTTP_PROXY", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}
    own = variables("proxy.http.secret=s,proxy.http.key=k,seed.env[0].name=http_proxy")
    assert own == [[secret], [{"name": "http_proxy"}], []]
    assert variables("proxy=null") == [[], [], []]


def tags_only_from_seeds_is_written_only_if_true() -> None:
    for value, expected in {"true": True, "false": None, "null": None}.items():
        files = render(SEEDS, f"--set=tagsOnlyFromSeeds={value}")["ConfigMap/darner-settings"]["data"]
        for role in ("mirror", "seed"):
            assert tomllib.loads(files[f"{role}.toml"])["registry"].get("tags_only_from_seeds") == expected, value


def mirrors_report_events_with_any_runtime() -> None:
    objects = render("--set=mirror.containerd.configure=false")
    (role,) = (it for name, it in objects.items() if name.startswith("ClusterRole/") and name.endswith("-mirror"))
    assert {"apiGroups": [""], "resources": ["events"], "verbs": ["create"]} in role["rules"]


def pod_of(workload: dict) -> dict:
    return workload["spec"]["template"]["spec"]


def containers_of(objects: dict[str, dict]) -> list[str]:
    return [it["name"] for it in pod_of(objects[MIRROR])["containers"]]


def host_paths(*flags: str) -> list[str]:
    return [it["hostPath"]["path"] for it in pod_of(render(*flags)[MIRROR])["volumes"] if "hostPath" in it]


def only_the_named_distributions_are_mounted() -> None:
    ordinary = host_paths()
    assert len(ordinary) <= 15 and not re.search("k0s|k3s|rke2|rancher", str(ordinary)), ordinary
    for name, prefixes in {
        "k3s": ("/var/lib/rancher/k3s/", "/run/k3s/"),
        "rke2": ("/var/lib/rancher/rke2/", "/run/k3s/"),
        "k0s": ("/var/lib/k0s/", "/run/k0s"),
    }.items():
        paths = host_paths(f"--values={CHART}/platforms/{name}.yaml")
        added = set(paths) - set(ordinary)
        assert set(ordinary) < set(paths) and all(it.startswith(prefixes) for it in added), added
        assert all(any(it.startswith(prefix) for it in added) for prefix in prefixes), added


def only_containerds_part_of_etc_is_writable() -> None:
    for flags in ([], [DISTRIBUTIONS], [RESTRICTED], ["--set=mirror.containerd.discardUnpackedLayers=true"]):
        pod = pod_of(render(*flags)[MIRROR])
        paths = {it["name"]: it["hostPath"]["path"] for it in pod["volumes"] if "hostPath" in it}
        mounts = [it for container in pod["initContainers"] + pod["containers"] for it in container["volumeMounts"]]
        written = {paths.get(it["name"], "") for it in mounts if not it.get("readOnly")}
        assert all(it.startswith("/etc/containerd") for it in written if it.startswith("/etc")), written


def the_restricted_profile_stays_small_with_other_values() -> None:
    platforms = [f"--values={it}" for it in (CHART / "platforms").iterdir()]
    for profile in (RESTRICTED, "--set=profile=restricted"):
        for flag in (SEEDS, "--set=startupTaint.enabled=true,rollouts.enabled=true", *platforms):
            objects = render(profile, flag)
            volumes = [it for it in pod_of(objects[MIRROR])["volumes"] if "hostPath" in it]
            assert len(volumes) <= 7 and "/run/" not in str(volumes), (flag, volumes)
            assert "fast-unpack" not in containers_of(objects), flag
            assert "'events'" not in str([it for it in objects.values() if it["kind"].endswith("Role")]), flag
    of_k3s = host_paths(RESTRICTED, f"--values={CHART}/platforms/k3s.yaml")
    assert "/var/lib/rancher/k3s/agent/etc/containerd/certs.d" in of_k3s and "/var/lib/containerd" not in str(of_k3s)


def platforms_unpack_only_where_that_works() -> None:
    for file in (CHART / "platforms").iterdir():
        unpacks = "fast-unpack" in containers_of(render(f"--values={file}"))
        assert unpacks == (file.stem not in ("bottlerocket", "openshift")), file


def values_that_need_seeds_get_them() -> None:
    for flag in ("--set=tagsOnlyFromSeeds=true", f"--values={HERE}/relay.yaml"):
        assert render(flag)[SEED]["spec"]["replicas"] == 2, flag
    assert SEED not in render("--set=tagsOnlyFromSeeds=true,seed.replicas=0")


def nested_keys_equal_dotted_keys() -> None:
    def with_dot(dot: str) -> dict[str, dict]:
        values = [f"{role}.settings.{it.replace('.', dot)}" for role in ROLES for it in typed]
        for setting in ("postgres_url_file", "seal_key_file"):
            values += [f"manager.files.manager{dot}{setting}.{it}" for it in ("secret=s", "key=k")]
        return render(SEEDS, "--set=startupTaint.enabled=true,manager.replicas=2", f"--set={','.join(values)}")

    scalars = [
        "limits.upload=9007199254740993",
        "node.labels.empty=",
        "node.labels.speed=50MB/s",
        "registry.tls=false",
        "store.keep_free=0",
    ]
    typed = [*scalars, "oidc.admin_groups={1,2}", "oidc.scopes={x,y}"]
    expected = sorted(f"--set={it}" for it in (*scalars, 'oidc.admin_groups=["1","2"]', 'oidc.scopes=["x","y"]'))
    nested = with_dot(".")
    assert nested == with_dot(r"\.")
    for role, kind in ROLES.items():
        arguments = pod_of(nested[f"{kind}/darner-{role}"])["containers"][0]["args"]
        assert [it for it in arguments[3:] if "_file=" not in it] == expected, arguments


def nested_keys_override_dotted_keys() -> None:
    for value, expected in {"2MB/s": ["--set=limits.upload=2MB/s"], "null": []}.items():
        objects = render(rf"--set=mirror.settings.limits\.upload=1MB/s,mirror.settings.limits.upload={value}")
        assert pod_of(objects[MIRROR])["containers"][0]["args"][3:] == expected, value


def commands_in_the_managers_pod_open_its_database() -> None:
    def variables(*flags: str) -> list[str]:
        (container,) = pod_of(render(*flags)["Deployment/darner-manager"])["containers"]
        return [f"{it['name']}={it['value']}" for it in container["env"] if "_MANAGER__" in it["name"]]

    restored = r"--set=manager.settings.manager\.database=/backup.db"
    own = "--set=manager.env[0].name=DARNER_MANAGER__DATABASE,manager.env[0].value=/backup.db"
    assert variables(restored) == variables(restored, own) == ["DARNER_MANAGER__DATABASE=/backup.db"]
    assert variables(restored, "--set=manager.settings.manager.database=null") == []
    assert variables(PRODUCTION) == [
        "DARNER_MANAGER__POSTGRES_URL_FILE=/etc/darner-files/manager.postgres_url_file",
        "DARNER_MANAGER__SEAL_KEY_FILE=/etc/darner-files/manager.seal_key_file",
    ]


def a_parent_chart_sets_the_registry_of_every_image() -> None:
    with tempfile.TemporaryDirectory() as directory:
        parent = Path(directory)
        dependency = {"name": "darner", "version": "*", "condition": "darner.enabled"}
        description = {"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": [dependency]}
        (parent / "Chart.yaml").write_text(flow(description))
        copy_with_tests(parent / "charts/darner")
        values = "global.imageRegistry=near.example,darner.enabled=true,darner.image.tag=1"
        objects = render(f"--set={values},darner.mirror.settings.limits.upload=50MB/s", chart=parent)
    assert set(re.findall("'image': '(.*?)'", str(objects))) == {"near.example/darner:1"}
    assert "'near.example/pause:" in str(objects["DaemonSet/darner-test"])
    assert "--set=limits.upload=50MB/s" in str(objects[MIRROR])


def openshift_assigns_the_users_of_servers() -> None:
    objects = render(f"--values={CHART}/platforms/openshift.yaml", SEEDS, "--set=startupTaint.enabled=true")
    fixed = [name for name, it in objects.items() if re.search("'(runAsUser|runAsGroup|fsGroup)'", str(it))]
    assert fixed == [MIRROR], fixed
    assert pod_of(objects[MIRROR])["securityContext"]["seLinuxOptions"] == {"type": "spc_t"}
    assert "--owner=65532:65532" in str(objects[MIRROR])


def selinux_confines_mirrors_only_if_the_values_say_so() -> None:
    for flag, expected in {
        "--set=mirror.podSecurityContext.runAsUser=7": {"type": "spc_t"},
        "--set=mirror.podSecurityContext.seLinuxOptions.level=s0:c1": {"level": "s0:c1"},
        f"--values={CHART}/platforms/bottlerocket.yaml": {},
    }.items():
        objects = render(SEEDS, flag)
        assert pod_of(objects.pop(MIRROR))["securityContext"].get("seLinuxOptions", {}) == expected, flag
        assert "spc_t" not in str(objects), flag


def the_readme_asks_for_little_and_upgrades_keep_values() -> None:
    root = HERE.parent.parent
    (install,) = re.findall("^helm install .*", (root / "README.md").read_text().replace("\\\n", ""), re.MULTILINE)
    assert "--set" not in install and "--values" not in install, install
    objects = render()
    claims = [it["spec"]["resources"] for it in objects.values() if it["kind"] == "PersistentVolumeClaim"]
    assert claims == [{"requests": {"storage": "1Gi"}}] and SEED not in objects
    assert "Service/darner-mirrors" in objects and "fast-unpack" in containers_of(objects)
    temporary = render(SEEDS, "--set=seed.persistence.temporary=true")[SEED]
    assert "volumeClaimTemplates" not in temporary["spec"]
    assert pod_of(temporary)["volumes"][-1]["emptyDir"] == {"sizeLimit": str(10 << 30)}
    assert len(pod_of(objects[MIRROR])["initContainers"]) == 1
    for page in [CHART / "README.md", *(root / "docs").rglob("*.md")]:
        for upgrade in re.findall("^ *helm upgrade .*", page.read_text().replace("\\\n", ""), re.MULTILINE):
            assert "--reset-then-reuse-values" in upgrade, (page, upgrade)


def the_guides_upgrades_are_valid() -> None:
    for page in [CHART / "README.md", *(HERE / "../../docs").rglob("*.md")]:
        for upgrade in re.findall("^ *helm upgrade .*", page.read_text().replace("\\\n", ""), re.MULTILINE):
            values = [f"--set={value}" for flag, value in itertools.pairwise(shlex.split(upgrade)) if flag == "--set"]
            assert "fast-unpack" in containers_of(render(*values)), upgrade


def gossip_is_on_without_seeds_unless_the_value_says_otherwise() -> None:
    for values, is_on in {
        "seed.replicas=2": False,
        "seed.replicas=0": True,
        "seed.replicas=null": True,
        "seed.replicas=0,gossip.enabled=false": False,
        "seed.replicas=2,gossip.enabled=true": True,
    }.items():
        objects = render(f"--set={values},networkPolicy.enabled=true")
        settings = objects["ConfigMap/darner-settings"]["data"]
        assert ("Service/darner-mirrors" in objects) == is_on, values
        for name in {"mirror.toml", "seed.toml"} & set(settings):
            assert tomllib.loads(settings[name]).get("gossip", {}).get("enabled", False) == is_on, (values, name)
        of_seeds = [name for name in [*objects, *settings] if "seed" in name]
        assert bool(of_seeds) == ("replicas=2" in values), (values, of_seeds)


def only_an_operator_writes_the_configmap_for_outages() -> None:
    objects = render(f"--values={HERE}/everything.yaml", "--set=extraObjects=null,fullnameOverride=darner")
    assert "ConfigMap/darner-outage" not in objects
    for name in (MIRROR, SEED):
        assert {"name": "darner-outage", "optional": True} in [
            it.get("configMap") for it in pod_of(objects[name])["volumes"]
        ]
        # The kubelet does not update a subPath.
        mount = {"name": "darner-outage", "mountPath": "/etc/darner-outage", "readOnly": True}
        assert mount in pod_of(objects[name])["containers"][0]["volumeMounts"], name
    rules = [rule for it in objects.values() if it["kind"] in ("Role", "ClusterRole") for rule in it["rules"]]
    of_config_maps = [rule for rule in rules if {"configmaps", "*"} & set(rule["resources"])]
    assert of_config_maps and all(rule["resourceNames"] == ["darner-ca"] for rule in of_config_maps)


def only_pull_events_let_the_manager_read_events() -> None:
    for value in ("true", "false"):
        objects = render("--namespace=n", f"--set=pullEvents.enabled={value}")
        assert ("'events'" in str(objects["ClusterRole/n-darner-manager"])) == (value == "true")
        assert ("pull_events" in objects["ConfigMap/darner-settings"]["data"]["manager.toml"]) == (value == "true")


def the_test_runs_beside_the_mirrors_and_only_reads() -> None:
    assert not [name for name in render() if name.endswith("-test")]
    with tempfile.TemporaryDirectory() as directory:
        chart = copy_with_tests(Path(directory) / "darner")
        objects = render("--set=mirror.nodeSelector.pool=a,startupTaint.enabled=true", chart=chart)
    test = pod_of(objects["DaemonSet/darner-test"])
    for field in ("nodeSelector", "tolerations", "affinity"):
        assert test[field] == pod_of(objects[MIRROR])[field], field
    assert {verb for rule in objects["Role/darner-test"]["rules"] for verb in rule["verbs"]} == {"get", "list"}
    assert not test["automountServiceAccountToken"] and "'ports'" not in str([test, objects["Pod/darner-test"]])


def platforms_need_no_directory_in_etc() -> None:
    for platform in ("bottlerocket", "gke", "microk8s", "openshift", "talos"):
        volumes = pod_of(render(f"--values={CHART}/platforms/{platform}.yaml")[MIRROR])["volumes"]
        assert "/etc/" not in str(volumes).replace("/etc/resolv.conf", ""), platform


def long_running_containers_get_only_what_they_need() -> None:
    certs = "/etc/containerd/certs.d"
    for value, expected in {"auto": "/run/darner-mounts/n/darner/containerd/certs.d", certs: certs}.items():
        pod = pod_of(render("--namespace=n", DISTRIBUTIONS, f"--set=mirror.containerd.certsDir={value}")[MIRROR])
        paths = {it["name"]: it["hostPath"]["path"] for it in pod["volumes"] if "hostPath" in it}
        mirror, sidecar = (
            [(paths[it["name"]], it.get("readOnly")) for it in container["volumeMounts"] if it["name"] in paths]
            for container in pod["containers"][:2]
        )
        needed = ("/var/lib/darner", ".content", "/bundle", "/resolv.conf")
        assert all(path.endswith(needed) for path, _ in mirror), mirror
        assert all(path.endswith(("/etc/containerd", "/certs.d")) for path, _ in sidecar), sidecar
        assert [path for path, is_read_only in sidecar if not is_read_only] == [expected]


def the_sidecar_gets_the_upstreams_that_are_registries() -> None:
    upstreams = ("[0].name=a.test:5000", "[0].url=http://a.test:5000", "[1].name=*.b.test", "[2].name=huggingface.co")
    sidecar = pod_of(render(*(f"--set=upstreams{it}" for it in upstreams))[MIRROR])["containers"][1]
    assert [it for it in sidecar["args"] if it.startswith("--registry")] == ["--registry=a.test:5000"]


def mirrors_read_the_nodes_name_servers() -> None:
    path = "/run/darner-dns/resolv.conf"
    pod = pod_of(render()[MIRROR])
    assert {"name": "node-dns", "hostPath": {"path": "/etc/resolv.conf", "type": "FileOrCreate"}} in pod["volumes"]
    assert {"name": "node-dns", "mountPath": path, "readOnly": True} in pod["containers"][0]["volumeMounts"]
    assert f'"{path}"' in (HERE / "../../mirror/fetch/upstream/src/name_lookup/node_dns.rs").read_text()
    without_etc = "--set=mirror.nodeTrustStore=false,mirror.containerd.configure=false,fastUnpack.enabled=false"
    assert "node-dns" not in str(render(without_etc))


def mirrors_mount_the_nodes_ca_bundle_through_a_link() -> None:
    links = "/run/darner-mounts/n/darner_trust-store"
    for flag in ("--set=fastUnpack.enabled=true", "--set=fastUnpack.enabled=false"):
        objects = render("--namespace=n", flag)
        pod = pod_of(objects.pop(MIRROR))
        paths = {it["name"]: it.get("hostPath") for it in pod["volumes"]}
        assert paths["trust-store-links"] == {"path": links, "type": "DirectoryOrCreate"}, flag
        assert paths["node-trust-store"] == {"path": f"{links}/bundle", "type": ""}, flag
        mounts = [
            (container["name"], it["name"], it["mountPath"], it.get("readOnly"))
            for container in pod["initContainers"] + pod["containers"]
            for it in container["volumeMounts"]
            if "trust-store" in it["name"]
        ]
        # A container that can write the link can mount any directory of the node.
        assert mounts == [
            ("init", "trust-store-links", "/trust-store-links", None),
            ("mirror", "node-trust-store", "/run/darner-trust-store", True),
        ], flag
        assert "--trust-store-links=/trust-store-links" in pod["initContainers"][0]["args"], flag
        assert "trust-store" not in str(objects), flag
    assert '"/run/darner-trust-store"' in (HERE / "../../runtimes/setup/src/trust_store.rs").read_text()
    assert "trust-store" not in str(render("--set=mirror.nodeTrustStore=false"))
    for value in ("certsDir=/certs.d", "configure=false"):
        assert "darner-mounts" not in str(render(f"--set=mirror.containerd.{value}")), value


def fast_unpacking_costs_no_node_its_mirror() -> None:
    for values, expected in {
        "fastUnpack.enabled=false": None,
        "fastUnpack.enabled=true": "n-darner-mirror",
        "fastUnpack.enabled=true,fastUnpack.createPriorityClass=null": "n-darner-mirror",
        "fastUnpack.enabled=true,fastUnpack.createPriorityClass=false": None,
        "fastUnpack.enabled=true,mirror.priorityClassName=own": "own",
    }.items():
        documents = render("--namespace=n", SEEDS, f"--set={values}")
        assert pod_of(documents[MIRROR]).get("priorityClassName") == expected, values
        assert "priorityClassName" not in pod_of(documents[SEED]), values
        classes = {name: it["preemptionPolicy"] for name, it in documents.items() if it["kind"] == "PriorityClass"}
        assert classes == ({f"PriorityClass/{expected}": "Never"} if expected == "n-darner-mirror" else {}), values
    container = pod_of(documents[MIRROR])["containers"][-1]
    assert container["resources"]["requests"]["cpu"] == "10m"
    probe = container["livenessProbe"]
    # The kubelet grants at least two seconds to stop.
    grace = max(probe["terminationGracePeriodSeconds"], 2)
    assert probe["periodSeconds"] * probe["failureThreshold"] + probe["timeoutSeconds"] + grace <= 30


def only_fast_unpacking_writes_to_containerds_content() -> None:
    for root, count in {"auto": 4, "/data/containerd": 1}.items():
        pod = pod_of(render(DISTRIBUTIONS, f"--set=mirror.containerd.root={root}")[MIRROR])
        paths = {it["name"]: it["hostPath"]["path"] for it in pod["volumes"] if it["name"].endswith("-content")}
        assert len(paths) == count, paths
        for container in pod["initContainers"] + pod["containers"]:
            mounts = [it for it in container["volumeMounts"] if it["name"] in paths and not it.get("readOnly")]
            # containerd names the directory by its path on the node.
            expected = paths if container["name"] == "fast-unpack" else {}
            assert {it["name"]: it["mountPath"] for it in mounts} == expected, container["name"]


def a_strategy_keeps_its_zero() -> None:
    scheduler = render("--set=scheduler.updateStrategy.rollingUpdate.maxSurge=0")["Deployment/darner-scheduler"]
    assert scheduler["spec"]["strategy"]["rollingUpdate"] == {"maxSurge": 0, "maxUnavailable": "25%"}


def containerd_is_found_and_explicit_values_keep_their_meaning() -> None:
    for flags, expected in [
        ([], "'--adopt-plain'"),
        (["--set=mirror.containerd.adopt=false"], "'--leave-foreign'"),
        (["--set=mirror.containerd.adopt=true"], "'--adopt'"),
        ([], "'/var/lib/containerd/io."),
        ([DISTRIBUTIONS], "'/var/lib/rancher/k3s/agent/containerd/io."),
        (["--set=mirror.containerd.root=/data"], "'/data/io."),
    ]:
        assert expected in str(render(*flags)[MIRROR]), flags


def each_term_of_an_affinity_leaves_out_virtual_nodes() -> None:
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    terms = '[{"matchExpressions": [{"key": "gpu", "operator": "Exists"}]}, {"matchFields": []}]'
    objects = render(f"--set-json=mirror.affinity.nodeAffinity.{required}.nodeSelectorTerms={terms}")
    first, second = pod_of(objects[MIRROR])["affinity"]["nodeAffinity"][required]["nodeSelectorTerms"]
    assert "gpu" in str(first) and "fargate" in str(first) and "fargate" in str(second)


def the_version_that_flux_sets_makes_a_valid_label() -> None:
    with tempfile.TemporaryDirectory() as directory:
        subprocess.check_output([sys.argv[1], "package", CHART, "--version=1.0.0+0123abcd", "--destination", directory])
        objects = render(chart=next(Path(directory).iterdir()))
    assert objects[MIRROR]["metadata"]["labels"]["helm.sh/chart"] == "darner-1.0.0_0123abcd"


def network_policies_admit_every_port_of_the_servers() -> None:
    objects = render(PRODUCTION, f"--values={HERE}/relay.yaml")
    for role in ("manager", "scheduler", "seed"):
        ports = pod_of(objects[f"{ROLES[role]}/darner-{role}"])["containers"][0]["ports"]
        rules = objects[f"NetworkPolicy/darner-{role}"]["spec"]["ingress"]
        assert {it["port"] for rule in rules for it in rule["ports"]} == {it["name"] for it in ports}, role


def production_values_replicate_and_spread_every_server() -> None:
    objects = render(PRODUCTION)
    for role in ("manager", "scheduler", "seed"):
        workload = objects[f"{ROLES[role]}/darner-{role}"]
        assert workload["spec"]["replicas"] > 1, role
        spread = {it["topologyKey"]: it["labelSelector"] for it in pod_of(workload)["topologySpreadConstraints"]}
        assert spread["topology.kubernetes.io/zone"] == spread["kubernetes.io/hostname"] == workload["spec"]["selector"]
    assert {"PodDisruptionBudget/darner-manager", "PodDisruptionBudget/darner-scheduler"} <= objects.keys()
    assert "PersistentVolumeClaim/data-darner-manager-0" not in objects


def flow(value: dict) -> str:
    return yaml.safe_dump(value, default_flow_style=True, width=sys.maxsize)


common_metadata_is_everywhere()
immutable_fields_stay()
capacity_follows_the_volume()
values_reach_their_fields()
ordinary_forms_are_taken()
a_pushed_chart_names_its_image_unless_values_name_another()
the_relay_is_one_seed_and_all_nodes_of_a_site_use_it()
one_proxy_serves_mirrors_and_seeds()
tags_only_from_seeds_is_written_only_if_true()
mirrors_report_events_with_any_runtime()
only_the_named_distributions_are_mounted()
only_containerds_part_of_etc_is_writable()
the_restricted_profile_stays_small_with_other_values()
platforms_unpack_only_where_that_works()
values_that_need_seeds_get_them()
nested_keys_equal_dotted_keys()
nested_keys_override_dotted_keys()
commands_in_the_managers_pod_open_its_database()
a_parent_chart_sets_the_registry_of_every_image()
openshift_assigns_the_users_of_servers()
selinux_confines_mirrors_only_if_the_values_say_so()
the_readme_asks_for_little_and_upgrades_keep_values()
the_guides_upgrades_are_valid()
gossip_is_on_without_seeds_unless_the_value_says_otherwise()
only_an_operator_writes_the_configmap_for_outages()
only_pull_events_let_the_manager_read_events()
the_test_runs_beside_the_mirrors_and_only_reads()
platforms_need_no_directory_in_etc()
long_running_containers_get_only_what_they_need()
the_sidecar_gets_the_upstreams_that_are_registries()
mirrors_read_the_nodes_name_servers()
mirrors_mount_the_nodes_ca_bundle_through_a_link()
fast_unpacking_costs_no_node_its_mirror()
only_fast_unpacking_writes_to_containerds_content()
a_strategy_keeps_its_zero()
containerd_is_found_and_explicit_values_keep_their_meaning()
each_term_of_an_affinity_leaves_out_virtual_nodes()
the_version_that_flux_sets_makes_a_valid_label()
network_policies_admit_every_port_of_the_servers()
production_values_replicate_and_spread_every_server()
