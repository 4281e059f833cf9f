"""Good and bad samples of each value that becomes a setting, for agreement.py."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any


@dataclass
class Sample:
    path: str
    # Helm and darner accept these.
    good: Sequence[Any] = ()
    # Helm and darner refuse these.
    bad: Sequence[Any] = ()
    # Only the schema refuses these, because the chart has one way to write them or they are probably mistakes.
    strict: Sequence[Any] = ()
    # Other values, by their paths.
    given: dict[str, Any] = field(default_factory=dict)
    role: str = "mirror"
    # The setting that the value becomes, unless the path names it.
    setting: str = ""
    # Whether to try random changes of the good texts too.
    mutate: bool = False


HOSTS = {"hosts.enabled": True}
# The values that become no settings, and the parts of values that have samples as a whole.
NO_SETTINGS = r"""(?x)
    ( enabled | platformAssignsUsers | imagePullSecrets | commonLabels | commonAnnotations | extraObjects | proxy | test
    | admissionPolicy | podMonitor | alerts | dashboard | networkPolicy | (relay | hosts)\.service | unpackPods\.injectedLabels
    | console\.(host | service | ingress | gateway) | fastUnpack\.(containerdSocket | resources | createPriorityClass | minCores)
    | upstreams\.(password | credentials | ca)\.\w+
    | mirror\.(hostPath | nodeTrustStore | setupResources | containerd\.(adopt | discardUnpackedLayers | certsDir | distributions))
    | (manager | seed)\.persistence\.(annotations | storageClass) | manager\.persistence\.(size | temporary)
    | (scheduler | seed | controller)\.replicas
    | (manager | scheduler | seed | mirror | controller)\.
        ( podAnnotations | podLabels | labels | annotations | topologySpreadConstraints | podSecurityContext | securityContext
        | env\.\w+ | envFrom | dnsConfig | hostAliases | revisionHistoryLimit | minReadySeconds | affinity | priorityClassName
        | updateStrategy | volumes | volumeMounts | serviceAccount | resources | nodeSelector | tolerations )
    )(\.|$)"""

SECRET = {"secret": "name", "key": "key"}
HARBOR = {"name": "harbor.example", "url": "https://harbor.example"}
UPSTREAM = {"upstreams": [HARBOR]}
WILDCARD = {"upstreams": [{"name": "*.corp.example"}]}
LOGIN = {"username": "robot", "password": SECRET}
HELPER = {"credential_helper": "ecr-login"}
BASE = {"name": "base", "images": ["debian:12"]}
PIN = {"pins": [BASE]}
UNPACK = {"unpack.enabled": True}
UNPACKED_PIN = {"pins": [BASE | {"unpack": True}]} | UNPACK
TAINT = {"startupTaint.enabled": True}
ALONE = {"withoutServers.enabled": True}
RELAY_KEY = {"relay.keySecret": "relay"}
OIDC = {
    "manager.settings.oidc.issuer": "https://id.example",
    "manager.settings.oidc.client_id": "darner",
    "manager.settings.oidc.public_url": "https://darner.example",
}
ECR = "1.dkr.ecr.eu-west-1.amazonaws.com"
ROLES = ("mirror", "seed", "manager", "scheduler", "controller")


def numbered(pattern: str, count: int) -> list[str]:
    return [pattern.format(index) for index in range(count)]


def labels(count: int, value: str = "a") -> dict[str, str]:
    return dict.fromkeys(numbered("k{}", count), value)


def variables(**values: str) -> list[dict[str, str]]:
    return [{"name": name, "value": value} for name, value in values.items()]


def routes(count: int = 1, rest: str = 'host = "a.example", to = "swarm"') -> str:
    return "[" + ", ".join([f"{{ {rest} }}"] * count) + "]"


def of_upstream(key: str, good: Sequence[Any], bad: Sequence[Any] = (), **more: Any) -> Sample:
    more = {"given": UPSTREAM, "setting": f"upstream.{key}".removesuffix("[]")} | more
    return Sample(f"upstreams[].{key}", good, bad, **more)


def of_pin(key: str, setting: str, good: Sequence[Any], bad: Sequence[Any] = (), **more: Any) -> Sample:
    return Sample(f"pins[].{key}", good, bad, role="manager", setting=f"pin.{setting}", **{"given": PIN} | more)


def of_route(key: str, good: Sequence[str], bad: Sequence[str]) -> Sample:
    def route(value: str) -> str:
        keys = {"host": '"a.example"', "to": '"swarm"', key: value}
        return routes(1, ", ".join(f"{name} = {text}" for name, text in keys.items()))

    return Sample("mirror.settings.route", [*map(route, good)], [*map(route, bad)], setting=f"route.{key}")


def setting(name: str, good: Sequence[Any], bad: Sequence[Any] = (), role: str = "mirror", **more: Any) -> Sample:
    return Sample(f"{role}.settings.{name}", good, bad, role=role, **more)


OUTAGES = [
    Sample(
        "openInOutage[]",
        [
            "*",
            "*/team/*",
            "Harbor.example:5000/a__b/c-*",
            "*.dkr.ecr.*.amazonaws.com/*",
            "localhost/a",
            "[fd00::5]:1/a",
        ],
        [
            *(
                "harbor-*.corp.example/*",
                "*.example/*",
                "harbor.*/a",
                "*.0.0.1/a",
                "harbor.example:*/a",
                "team/*",
                "**",
            ),
            *("harbor.example", "harbor.example/", "harbor.example/Team", "harbor.example/a:1", "harbor.example/a//b"),
            *("https://harbor.example/a", "index.docker.io/a/b", "Registry-1.docker.io/*", "harbor.example:0/a", ""),
            *(
                "harbor.example/a..b",
                "harbor.example/-a",
                "a.example/*,b.example/*",
                "a.example/" + "a" * 256,
                "a.b/c\n",
            ),
        ],
        mutate=True,
    ),
    Sample(
        "openInOutage",
        [[], numbered("a.example/{}", 256), ["*", "*"]],
        [numbered("a.example/{}", 257)],
        setting="registry.open_in_outage",
    ),
    Sample(
        "assumeDown[]",
        ["harbor.example", "Harbor.Example:5000", "harbor", "10.0.0.1:443", "[fd00::5]:5000", "[::ffff:10.0.0.1]"],
        [
            *("https://harbor.example", "harbor.example/a", "*", "*.corp.example", "index.docker.io", "a_b.example"),
            *("harbor.example.", "harbor.example:", "harbor.example:65536", "a.example,b.example", "fd00::5", "-a.b"),
            *("[1:2:3:4::5:6:7:8]", "a" * 64, "a." * 127 + "a"),
        ],
        setting="registry.assume_down",
        mutate=True,
    ),
    setting(
        "registry.open_in_outage",
        ["a.example/*, b.example/*", '["a.example/*"]', "['*',]", ["*"], ""],
        ["team/*", ["a-*.corp.example/*"], "[a.example/*]", '["*"', "{a=1}", ",".join(numbered("a.b/{}", 257))],
    ),
    setting("registry.open_in_outage", ["*"], given={"openInOutage": ["overridden"]}),
    setting("registry.assume_down", ["a.example,b.example", "'a.example'"], ["*", ["index.docker.io"]], "seed"),
    setting("store.private_capacity", ["1GiB"], [0, "0GiB", "0.1B"], given={"openInOutage": ["*"]}),
    Sample("tagsOnlyFromSeeds", [True, False]),
]

REGISTRIES = [
    Sample(
        "defaultUpstream",
        [
            "ghcr.io",
            "harbor.example",
            "huggingface.co",
            ECR,
            "a.azurecr.io:443",
            "eu-docker.pkg.dev",
            "a.b.corp.example",
        ],
        ["other.example", "index.docker.io", "docker.io:443", "corp.example", "a..b", "a.pkg.dev", "harbor.example:0"],
        ["GHCR.io"],
        given={"upstreams": [HARBOR, {"name": "*.corp.example"}]},
        setting="registry.default_upstream",
        mutate=True,
    ),
    Sample("defaultUpstream", ["other.example:5000"], given={"upstreams": [{"name": "*"}]}),
    Sample("unnamedRegistries", [True, False]),
    Sample(
        "upstreams",
        [
            [{"name": "docker.io"}],
            [HARBOR, HARBOR | {"name": "harbor.example:443"}],
            [{"name": "*"} | HELPER],
            [{"name": "*.corp.example"} | LOGIN],
            [{"name": ECR, "cloud_identity": True, "open_repositories": ["a/*"]}],
            [HARBOR | {"cloud_identity": True, "mirrors": ["https://a.azurecr.io/v2"]}],
            [{"name": "huggingface.co", "open_repositories": ["hf://Team/Model"]} | LOGIN],
        ],
        [
            [HARBOR, HARBOR],
            [{"name": "*"} | LOGIN],
            [{"name": "*", "token_service": "https://a.example"}],
            [HARBOR | {"open_repositories": ["a/*"]}],
            [HARBOR | {"cloud_identity": True, "mirrors": ["https://a.example/b.azurecr.io"]}],
            [HARBOR | {"username": "robot"}],
            [{"name": "harbor.example"}],
        ],
        setting="upstream",
    ),
    of_upstream(
        "name",
        ["harbor.example:5000", "10.0.0.1", "localhost", "index.docker.io"],
        ["a-.example", "a.example:0", "a.example:99999", "a.example:080", "a" * 64],
        strict=["Harbor.example"],
        mutate=True,
    ),
    of_upstream(
        "name",
        ["*.corp.example", "a.*.corp.example:5000", ECR, "eu.gcr.io", "a.azurecr.cn", "1.dkr-ecr.eu-1.on.aws"],
        ["*.example", "a.*", "*.0.0.1", "*:5000", "a.pkg.dev", "a.azurecr.example", "1.dkr.ecr.example"],
        given=WILDCARD,
        mutate=True,
    ),
    of_upstream(
        "url",
        ["https://harbor.example/v2/hub", "http://10.0.0.9:5000", "https://[fd00::5]:5000/", "https://a_b.example:"],
        [
            "harbor.example",
            "https://a:b",
            "https://a:65536",
            "https://:1",
            "https://10.0.0.256",
            "https://[a",
            "http:///",
        ],
        mutate=True,
    ),
    of_upstream("mirrors", [numbered("https://m{}", 4)], [numbered("https://m{}", 5), ["https://a:b"]]),
    of_upstream("token_service", ["https://a.example/token"], ["https://a:b"]),
    of_upstream(
        "tag_ttl",
        ["0s", "1h 30m", "1.5h", "366d", "1year", "12months", "500ms"],
        ["367d", "2y", "1y 1d", "13months", "53w", "0.0001h", "99999999999999999999s", "5", "1h30"],
        strict=["3M"],
        mutate=True,
    ),
    of_upstream("tag_stale", ["7d"], ["400d"]),
    of_upstream("keep_removed", ["30d"], ["10y"]),
    of_upstream("connect_timeout", ["3s", ".5S", "1ns"], ["0s", "0", "3", "soon", "", "1H30M"], mutate=True),
    of_upstream("max_connections", [1, 1024], [0, 1025, 10**7]),
    of_upstream("credential_helper", ["ecr-login"], ["a/b"]),
    of_upstream("username", ["robot$a"], ["a:b"], given={"upstreams": [HARBOR | LOGIN]}),
    of_upstream("password", [SECRET], given={"upstreams": [HARBOR | LOGIN]}),
    of_upstream("credentials", [SECRET]),
    of_upstream("ca", [{"configMap": "name", "key": "key"}]),
    of_upstream(
        "open_repositories[]",
        ["team/app", "*", "a-*/b_c"],
        ["Team/app", "team/app:1", "harbor.example/a", "team/", "hf://a/b"],
        given={"upstreams": [HARBOR | HELPER]},
        mutate=True,
    ),
    of_upstream("cloud_identity", [False], [True]),
    of_upstream("private", [], [True, False]),
    of_upstream("private", [True], given=WILDCARD),
    *(of_upstream(key, [True]) for key in ("public_registry", "keep_private_on_node")),
    setting(
        "upstream",
        ['[{ name = "docker.io", tag_ttl = "1m", max_connections = 1_0 }]', "[]"],
        ['[{ name = "a.example" }]', '[{ name = "*", url = "https://a" }]', "[{}]", [HARBOR], "a.example"],
    ),
    setting("upstream.url", [], ["https://a.example"]),
    setting("registry.logins", ["other.example"], ["a/b"]),
    setting("registry.logins", ["ghcr.io"], ["other.example"], given=ALONE),
    setting(
        "registry.tls",
        [True],
        [False, "yes"],
        given={"mirror.settings.registry.logins": "ghcr.io", "mirror.settings.registry.listen": "0.0.0.0:7420"},
    ),
]

STORES = [
    Sample("mirror.capacity", ["20GiB", "1.5 T"], ["0GiB", "0.5B", "20 gigs"], ["1024"], setting="store.capacity"),
    Sample("seed.capacity", ["", "1Ti"], ["0.0G"], role="seed"),
    Sample("mirror.keepFree", [0, 90, "25%", None], [91, -1, "95%"], setting="store.keep_free"),
    Sample("seed.keepFree", ["5 %"], [100], role="seed"),
    Sample("seed.persistence.size", ["1Ki", "2.5Ti"], role="seed"),
    Sample("seed.persistence.enabled", [False], role="seed"),
    Sample("seed.persistence.temporary", [True], role="seed"),
    Sample("mirror.keepData", [True]),
    Sample("mirror.containerd.root", ["", "/data/$containerd"]),
    Sample("mirror.containerd.configure", [False]),
    Sample("fastUnpack.enabled", [True, False]),
    Sample("profile", ["default", "restricted"]),
    Sample("profile", ["restricted"], role="manager"),
    Sample("hosts.enabled", [True], role="scheduler"),
    Sample("hosts.address", ["a.example:1", "[fd00::1]:7423"], ["https://a:1"], ["a"], role="manager", given=HOSTS),
    Sample("hosts.seedPort", [1], role="seed", given=HOSTS),
    Sample("hosts.schedulerPort", [1], role="scheduler", given=HOSTS),
    Sample("gossip.enabled", [True, False]),
    Sample("gossip.enabled", [True, False], given={"seed.replicas": 0}),
    setting("store.private_capacity", ["0", "20Gi", "1.5 TB", ".5e"], ["-1", "1.5", "GiB", ["1"]], mutate=True),
    setting("store.keep_free", ["25%", "90"], ["91", "2.5", ""], mutate=True),
    setting("store.scrub_every", ["0", "7 days", "1M", "1h30min"], ["7", "13M"], mutate=True),
    setting("store.scrub_share", [1, 100], [0, 101, 1.5, "5%"]),
    setting("store.runtime_content", ["/data"], ["", "$HOME/data", "~user"]),
    setting(
        "limits.upload", ["50MB/s", "400 Mbit/s", "1Gbps", "8bit", "1"], ["0", "7bit", "fast", "1MB/h"], mutate=True
    ),
    setting("limits.download", [20000000], ["0MB/s"]),
    setting("limits.upstream", ["4MiB/s"], [0]),
]

NETWORKS = [
    Sample("mirror.registryPort", [5000, 7430], [7421, 65536], [0], setting="registry.listen"),
    Sample("mirror.piecesPort", [7422], [7420, 7430, 0], setting="pieces.listen"),
    Sample("mirror.adminPort", [7420], [7421], setting="admin.listen"),
    Sample("mirror.adminPort", [65535], [0], role="manager", setting="kubernetes.mirror_admin_port"),
    Sample("models.port", [7426, 7420], [7421, 7430], given={"models.enabled": True}, setting="models.listen"),
    Sample("models.port", [7421]),
    Sample(
        "pods.port",
        [7428],
        [7421, 7426],
        setting="pods.listen",
        given={"pods.networks": ["10.0.0.0/8"], "models.enabled": True},
    ),
    Sample(
        "pods.networks[]",
        ["10.244.0.0/16", "fd00:10::/56", "10.0.0.1/32", "::/0"],
        ["10.0.0.0/33", "10.0.0/8", "10.0.0.256/8", "fd00::/129", "fd00/8", "1::2::3/64", "10.0.0.0"],
        setting="pods.networks",
        mutate=True,
    ),
    Sample("withoutServers.schedulerPort", [7422], [7420, 7421, 7430], given=ALONE, setting="scheduler.listen"),
    Sample("withoutServers.endpointSlices", [True], given=ALONE),
    Sample("withoutServers.keySecret", ["my.key"], given=ALONE),
    Sample(
        "relay.address",
        ["relay.example:7427", "10.0.0.1:1", "[fd00::5]:7427", "[10.0.0.1]:1"],
        ["relay.example", "https://relay.example:7427", "a:0", "0.0.0.0:1", "[::]:1", "a:65536", "a_b:1"],
        given=RELAY_KEY,
        setting="relay.address",
        mutate=True,
    ),
    Sample("relay.address", [""], ["a:1"], given=RELAY_KEY | {"relay.enabled": True}, role="seed"),
    setting("relay.listen", [], ["[::]:7427"]),
    setting("pods.listen", [], ["127.0.0.1:7428"]),
    setting("registry.listen", ["0.0.0.0:5000", "[127.0.0.1]:0"], ["localhost:1", ":1", "0.0.0.0:7430", "[::]"]),
    setting("proxy.listen", ["127.0.0.1:7425"], ["0.0.0.0:7425", "127.0.0.1:7420"]),
    setting("pieces.advertise", ["a.example:1"], ["a.example"]),
    setting("scheduler.advertise", ["a.example:1"], ["a:0"], "scheduler"),
    setting("scheduler.listen", ["[::]:1234"], ["[::]:7431"], "scheduler"),
    setting("scheduler.addresses", ["https://a:1,https://b"], ["http://a:1", "https://a/b", "a:1"]),
    setting("manager.listen", ["0.0.0.0:7423"], ["[::]:7424"], "manager"),
    setting("manager.api_listen", ["127.0.0.1:8080"], ["[::]:7424"], "manager"),
    setting("manager.address", ["https://a.example:7423/"], ["http://a:1", "https://u:p@a"], mutate=True),
    setting("gossip.join", ["a:1,b:1"], ["a"]),
    setting("gossip.kubernetes_service", ["a/b"], ["a.b"]),
    setting("gossip.kubernetes_api", ["https://a"], ["a:443"]),
]

IDENTITIES = [
    *(Sample("identity.insecure", [True], role=role) for role in ROLES),
    Sample(
        "identity.tokensSecret",
        ["tokens"],
        ["my.tokens", "a" * 64],
        role="manager",
        setting="manager.join_tokens_secret",
    ),
    Sample(
        "fullnameOverride",
        ["images"],
        ["my.images"],
        given=ALONE | {"mirror.keepData": True},
        setting="identity.cluster_key_secret",
    ),
    Sample("console.tlsSecret", ["my.tls"], role="manager"),
    setting("identity.insecure", [False], [True]),
    setting("identity.insecure", [False], [True], given=ALONE),
    setting("identity.insecure", [True], [False], given=ALONE | {"identity.insecure": True}),
    setting("identity.cluster_key_secret", [], ["key"]),
    *(
        Sample(f"mirror.files.{name}", [], [SECRET])
        for name in ("identity.certificate", "identity.key", "proxy.ca_key")
    ),
    Sample("manager.files.manager.api_key", [], [SECRET], role="manager"),
    Sample("manager.files.manager.postgres_url_file", [SECRET], role="manager", given={"manager.replicas": 2}),
    Sample(
        "manager.files.manager.postgres_url_file",
        [],
        [SECRET],
        role="manager",
        given={"manager.settings.manager.database": "/var/lib/darner/other.db"},
    ),
    setting("manager.certificate_lifetime", ["10s"], ["9s"], "manager"),
    setting("oidc.issuer", [], ["https://id.example"], "manager"),
    setting("oidc.issuer", ["https://a/b", "http://localhost:1"], ["http://a", "a"], "manager", given=OIDC),
    setting("oidc.public_url", ["https://a/"], ["https://a/b"], "manager", given=OIDC),
    *(
        setting(f"oidc.{key}", ["a b"], ["", "a" * 257], "manager", given=OIDC)
        for key in ("client_id", "name_claim", "groups_claim")
    ),
    *(
        setting(f"oidc.{key}", [numbered("{}", 64)], [numbered("{}", 65), [""]], "manager", given=OIDC)
        for key in ("scopes", "admin_groups", "operator_groups", "viewer_groups")
    ),
]

PINS = [
    Sample(
        "pins",
        [[BASE | {"name": name} for name in numbered("p{}", 64)]],
        [[BASE | {"name": name} for name in numbered("p{}", 65)], [BASE, BASE], [BASE | {"namespace": "a"}]],
        role="manager",
        setting="pin",
    ),
    of_pin("name", "name", ["a" * 64], ["a" * 65]),
    of_pin("images", "images", [numbered("a{}", 256)], [numbered("a{}", 257), []]),
    of_pin(
        "images[]",
        "images",
        [
            "debian",
            "GHCR.io:443/a/b:V1",
            "docker://a/b",
            f"a:1@sha256:{'0' * 64}",
            "hf://Team/Model",
            "hf://datasets/a/b@v1",
        ],
        ["", "Debian", "Team/app", "a:", "a:1:2", "a@sha256:0", "https://ghcr.io/a", "a/*", "hf://", "hf://a/b/c"],
        mutate=True,
    ),
    of_pin("nodeSelector", "to", [{"a": ""}, {}], [{"": "a"}, labels(9, "a" * 63)]),
    of_pin("platform", "platform", ["linux/amd64", "linux/arm/v7"], ["amd64", "", "a/b/c/d"], mutate=True),
    of_pin("platform", "platform", [], ["linux/amd64"], given=UNPACKED_PIN),
    of_pin("checkEvery", "check_every", ["1s", "1000ms"], ["0s", "500ms", "2y"]),
    of_pin("unpack", "unpack", [True, False], given=PIN | UNPACK),
    of_pin("namespace", "namespace", ["darner"], given=UNPACKED_PIN),
    of_pin("pullSecrets", "pull_secrets", [numbered("a.{}", 16)], [numbered("a{}", 17), ["a..b"]], given=UNPACKED_PIN),
    of_pin("pullSecrets", "pull_secrets", [[]], [["a"]]),
    of_pin("serviceAccount", "service_account", ["a.b"], ["a-.b", "a" * 254], given=UNPACKED_PIN),
    setting("pin", ['[{ name = "a", images = ["b"], to = "zone=a,gpu=true" }]'], ['[{ name = "a" }]'], "manager"),
]

KUBERNETES = [
    Sample("fullnameOverride", ["images", "a" * 60], ["my.images"], setting="mirror.daemon_set"),
    Sample("nameOverride", ["images"], role="manager"),
    Sample(
        "image.repository",
        ["a.example:5000/darner"],
        ["a.example/Darner", "a:1"],
        role="manager",
        setting="kubernetes.mirror_image",
    ),
    Sample("image.tag", ["1.0-rc.1", 5], ["1.0+build"], role="manager"),
    Sample("image.digest", [f"sha256:{'0' * 64}"], ["latest"], role="manager"),
    Sample("image.pullPolicy", ["Never"], role="manager"),
    Sample("global.imageRegistry", ["a.example/b/"], ["a.example/B", "a.example:0"], role="manager"),
    *(Sample(f"{key}.enabled", [True, False], role="manager") for key in ("nodeLabels", "pullEvents", "rollouts")),
    Sample("manager.persistence.enabled", [False], role="manager"),
    Sample(
        "unpack.namespaces[]",
        ["team"],
        ["a.b", "a" * 64],
        given=UNPACK,
        role="manager",
        setting="kubernetes.unpack_namespaces",
    ),
    Sample(
        "unpackPods.labels",
        [{"example.com/a": "", "b": 'c = "d"'}, labels(32), labels(33, "")],
        [labels(33), {"a" * 129: "a"}, {"a": "a" * 129}, {"": "a"}],
        given=UNPACK,
        role="manager",
        setting="kubernetes.pod_labels",
    ),
    *(
        Sample(
            f"unpackPods.resources.{key}",
            ["10m", 0.5, 33554432],
            [-1, "1Ti"],
            given=UNPACK,
            role="manager",
            setting=f"kubernetes.pod_{key}",
        )
        for key in ("cpu", "memory")
    ),
    Sample(
        "startupTaint.key",
        ["a.example/b"],
        ["a=b:NoSchedule"],
        given=TAINT,
        role="controller",
        setting="kubernetes.startup_taint",
    ),
    Sample(
        "startupTaint.timeout",
        ["30s"],
        ["0s", "2y"],
        given=TAINT,
        role="controller",
        setting="kubernetes.startup_timeout",
    ),
    setting("kubernetes.node", ["A_b"], ["a/b"]),
    setting("kubernetes.mirror_daemon_set", ["a/b"], ["a/b/c"], "manager"),
    setting("kubernetes.seed_stateful_set", ["a"], ["A"], "manager"),
    setting("kubernetes.scheduler_deployment", ["a"], ["A"], "manager"),
    setting("kubernetes.ca_config_map", ["a"], ["A"], "manager"),
    setting("manager.retired_tokens_secret", ["a"], ["A"], "manager"),
    setting("kubernetes.rollouts_account", ["a/b"], ["a"], "manager"),
    setting("kubernetes.rollouts_role", ["a:b"], ["-a"], "manager"),
    setting("kubernetes.unpack_role", ["a.b"], ["a/b"], "manager"),
]

OTHERS = [
    *(setting("limits.uplaod", [None], ["1MB"], role) for role in ROLES),
    *(Sample(f"{role}.files.log.format", [], [SECRET], role=role) for role in ROLES),
    *(
        Sample(f"{role}.env", [variables(DARNER_LOG="debug")], [variables(DARNER_LOG="a=b")], role=role)
        for role in ROLES
    ),
    Sample(
        "mirror.env",
        [
            variables(DARNER_OTHER="a", DARNER_API_URL="a", DARNER_PIECES__ADVERTISE="[$(HOST_IP)]:1"),
            variables(SIZE="1GiB", DARNER_STORE__CAPACITY="$(SIZE)"),
            [{"name": "DARNER_NODE__ID", "valueFrom": {"secretKeyRef": {"name": "name", "key": "key"}}}],
        ],
        [
            variables(DARNER_REGISTRY__ASSUME_DOWN="*"),
            variables(DARNER_REGISTRY__OTHER="a"),
            variables(DARNER_STORE_CAPACITY="1GiB"),
        ],
    ),
    setting("limits", ['{ upload = "1MB" }'], ["1MB", '{ other = "1MB" }']),
    setting("node.id", ["A_b"], ["a b", ""]),
    setting(
        "node.labels",
        ["a=b, example.com/c=d", '{ "a.b" = "c" }', labels(30)],
        ["a", "=a", "{ a = 1 }", labels(33), {"example.com/a": "b"}, {"a": "a" * 129}],
    ),
    setting("node.labels", [labels(3, "a" * 128)], [labels(4, "a" * 128)], given=ALONE),
    setting("mirror.role", ["mirror"], ["peer"]),
    setting("mirror.weight", [1, 10000], [0, 10001], "seed"),
    setting("registry.first_byte_timeout", ["10s"], [0, 10]),
    setting("registry.max_requests", [65536, "+1"], [0, 65537, "many"]),
    setting("pieces.upload_slots", [1024], [0, 1025]),
    setting("scheduler.settle", ["0s"], ["2"], "scheduler"),
    setting("shutdown.grace", ["1m"], [True]),
    setting("log.format", ["json"], ["text"]),
    setting("log.filter", ["info,darner_mirror=debug", "WARNING", "a[b{c=d}]=trace"], ["==", "mirror=verbose"]),
    setting("route", [routes(256)], [routes(257), routes(1, 'host = "a"'), '{ host = "a", to = "swarm" }']),
    of_route("host", ['"*"', '"*.a.example:8080"', "'[::1]'"], ['"a.*"', '"a:0"', '"https://a"', '"*.10.0.0.1"']),
    of_route("path", ['"/a/*"'], ['"a"']),
    of_route("to", ['"refuse"'], ['"peers"', "swarm"]),
    of_route("ignore_query", ['["a*"]'], ['["*"]', '"a"']),
]

SAMPLES = [*OUTAGES, *REGISTRIES, *STORES, *NETWORKS, *IDENTITIES, *PINS, *KUBERNETES, *OTHERS]
