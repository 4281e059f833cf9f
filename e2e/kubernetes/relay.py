"""The steps of docs/how-to/edge-sites.md."""

import json
import os
import secrets

from cluster import PLACE, Cluster, run, start, wait_for
from release import helm, kubectl
from starts import uninstall

IMAGE = "registry.example.com/team/relayed:1"
SITE = "127.0.0.1:7520"


def relay(cluster: Cluster) -> None:
    """A machine outside the cluster reads a layer through the chart's relay."""
    cluster.push(IMAGE)
    key = PLACE / "relay.key"
    key.write_text(secrets.token_hex(32))
    run("kubectl", "create", "namespace", "darner", check=False)
    kubectl("create", "secret", "generic", "relay", f"--from-file={key}")
    registries = [{"name": "registry.example.com", "url": "https://registry.example.com"}]
    helm(
        "install",
        "--set=manager.persistence.enabled=false,seed.persistence.enabled=false",
        "--set=relay.keySecret=relay,relay.enabled=true,relay.service.type=NodePort",
        f"--set-json=upstreams={json.dumps(registries)}",
    )
    port = kubectl("get", "service", "darner-relay", "--output=jsonpath={.spec.ports[0].nodePort}")
    settings = f"""data_dir = "{PLACE}/site"
        registry.listen = "{SITE}"
        admin.listen = "127.0.0.1:7530"
        store.keep_free = 5
        relay = {{ key_file = "{key}", address = "{cluster.nodes[0].address}:{port}" }}"""
    (PLACE / "site.toml").write_text(settings)
    up = f"mount --bind {PLACE}/settings/hosts /etc/hosts && exec {PLACE}/darner up --config {PLACE}/site.toml"
    trust = {"SSL_CERT_FILE": str(PLACE / "settings/registry.pem")}
    site = start("site", "unshare", "--mount", "sh", "-c", up, env=os.environ | trust)

    def admin(page: str) -> str:
        return run("curl", "--silent", "--noproxy", "*", f"http://127.0.0.1:7530/{page}", check=False)

    try:
        wait_for("the site", 60, lambda: '"ready":true' in admin("readyz"))
        run(PLACE / "darner", "pull", IMAGE, f"--via=http://{SITE}", "--output", PLACE / "relayed")
        received = admin("metrics").split("\ndarner_relay_received_bytes_total ")[1].split()[0]
        assert int(received) > 1_000_000, admin("readyz")
    finally:
        site.terminate()
        site.wait()
    uninstall()
