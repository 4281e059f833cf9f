#!/usr/bin/env python3
"""Checks the chart's alerts and dashboard on a Prometheus that scrapes real processes.

    e2e/python/monitoring.py servers|gossip [CHECK...]

The checks are the methods of `Cluster` that `CHECKS` lists. The rules are those that Helm renders, except that each of
their minutes lasts two seconds. DARNER_PROGRAM names the program. If DARNER_OLD_PROGRAM names an earlier version, the
cluster is upgraded from that. Needs root.
"""

import contextlib
import json
import math
import os
import re
import shutil
import sys
import textwrap
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import ClassVar
from urllib.parse import urlencode, urlsplit

from closed_site import ADDRESSES, REGISTRY, Image, Process, Site, bundle, darner, digest_of, request, stop
from rig import HTTP, OCI, PROGRAM, REPOSITORY, WORK, isolated, run, start, wait_until, write

MINUTE = 2
MB = 10**6
UPSTREAM = "shore.test"
QUIET = ["upgrade", "idle_after_a_burst"]
FAULTS = ["registry_down", "rate_limit", "node_down", "corrupt_layer", "crash_loop", "import_lost"]
CHECKS = {
    "servers": [*QUIET, *FAULTS, "scheduler_down", "manager_down", "database_full", "every_query_has_data"],
    "gossip": [*QUIET, *FAULTS, "wrong_clock", "nothing_scraped", "every_query_has_data"],
}


class Registry(BaseHTTPRequestHandler):
    content: ClassVar[dict[str, bytes]] = {}
    fault: int | None = None

    def do_GET(self) -> None:
        path = urlsplit(self.path).path
        body = b"" if self.fault else self.content.get(path, b"")
        self.send_response(self.fault or (200 if body or path == "/v2/" else 404))
        self.send_header("Content-Type", f"{OCI}.manifest.v1+json")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Docker-Content-Digest", digest_of(body))
        if self.fault == 429:
            self.send_header("Retry-After", "2")
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, *_: object) -> None:
        pass

    @classmethod
    def publish(cls, layer: bytes) -> tuple[str, Image]:
        name, image = f"team/app-{len(cls.content)}", Image.of([layer])
        cls.content |= {f"/v2/{name}/manifests/{it}": image.root for it in ("v1", digest_of(image.root))}
        cls.content |= {f"/v2/{name}/blobs/{digest_of(blob)}": blob for blob in image.blobs()}
        return name, image


def rendered(part: str, after: str) -> str:
    helm, chart = run(REPOSITORY / "charts/helm").strip(), REPOSITORY / "charts/darner"
    text = run(helm, "template", chart, "--show-only=templates/monitoring.yaml", f"--set={part}.enabled=true")
    return textwrap.dedent(text.split(after, 1)[1])


class Prometheus:
    def __init__(self) -> None:
        rules = rendered("alerts", "\nspec:")
        write("rules.yaml", re.sub(r"\b(\d+)m\b", lambda found: f"{int(found[1]) * MINUTE}s", rules))
        panels = json.loads(json.loads(rendered("dashboard", "darner.json:")))["panels"]
        self.panels = {panel["title"]: [target["expr"] for target in panel["targets"]] for panel in panels}
        settings = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yaml"],
            "scrape_configs": [{"job_name": "pods", "file_sd_configs": [{"files": ["targets.json"]}]}],
        }
        self.address, self.started = next(ADDRESSES), time.time()
        flags = [f"--config.file={write('prometheus.yaml', json.dumps(settings))}", f"--storage.tsdb.path={WORK}/tsdb"]
        start("prometheus", "prometheus", *flags, f"--web.listen-address={self.address}")
        wait_until(lambda: request(f"http://{self.address}/-/ready") is not None, "Prometheus")

    def scrape(self, processes: list[Process]) -> None:
        """The job also has a target of another program, which is down."""
        addresses = {it.name: it.settings["admin.listen"] for it in processes} | {"other": next(ADDRESSES)}
        targets = [{"targets": [address], "labels": {"instance": name}} for name, address in addresses.items()]
        write("targets.new", json.dumps(targets)).rename(WORK / "targets.json")
        wait_until(lambda: self.value("sum(up)") == len(processes), "all processes to be scraped")

    def get(self, path: str, **parameters: object) -> dict:
        with HTTP.open(f"http://{self.address}/api/v1/{path}?{urlencode(parameters)}", timeout=60) as response:
            return json.load(response)["data"]

    def query(self, query: str, path: str = "query", **more: object) -> list[dict]:
        query = query.replace("$__range", "6h").replace("$__rate_interval", f"{2 * MINUTE}s")
        return self.get(path, query=query, **more)["result"]

    def value(self, query: str) -> float | None:
        return next((float(series["value"][1]) for series in self.query(query)), None)

    def history(self, query: str) -> list[float]:
        found = self.query(query, "query_range", start=self.started, end=time.time(), step=1)
        return [float(value) for series in found for _, value in series["values"]]

    def alerts(self) -> list[dict]:
        """Those that fire or are pending."""
        rules = [rule for group in self.get("rules")["groups"] for rule in group["rules"]]
        assert rules and not any(rule.get("lastError") for rule in rules), rules
        return [alert for rule in rules for alert in rule["alerts"]]

    def fires(self, name: str, text: str) -> bool:
        firing = [it for it in self.alerts() if it["state"] == "firing" and it["labels"]["alertname"] == name]
        return any(text in it["annotations"]["summary"] for it in firing)

    def fired_since(self, since: float) -> list[dict]:
        query = f'ALERTS{{alertstate="firing"}}[{round((time.time() - since) * 1000)}ms]'
        return [series["metric"] for series in self.query(query)]


class Cluster:
    def __init__(self, has_servers: bool, program: str) -> None:
        self.site, self.servers = Site(has_servers=False), []
        write("cluster.key", os.urandom(32).hex()).chmod(0o600)
        if has_servers:
            api = {"manager.api_listen": next(ADDRESSES)}
            self.site.manager = manager = Process("manager", "manager", ["manager"], api, disk=32 * MB)
            scheduler = Process("scheduler", "scheduler", ["scheduler"], {"manager.address": manager.url("manager")})
            self.servers = [it.start(program=program) for it in (manager, scheduler)]
            self.site.log_in()
        for role in ("seed" if has_servers else "mirror", "mirror"):
            self.node = self.site.join(self.new_node(role), program=program)
        self.site.wait_until_joined()
        self.prometheus = Prometheus()
        self.prometheus.scrape(self.processes())

    def upgrade(self) -> None:
        for process in self.processes():
            stop([process])
            self.wait_until(lambda: self.prometheus.value('min(up{instance!="other"})') == 0, "a failed scrape")
            process.start()
            self.wait_until(lambda: self.prometheus.value('min(up{instance!="other"})') == 1, "a scrape")
            self.pull()

    def idle_after_a_burst(self) -> None:
        """A new node pulls before its first scrape. The dashboard must agree with the bytes that were moved."""
        self.site.join(self.new_node("mirror"))
        self.site.wait_until_joined()
        name, image = Registry.publish(os.urandom(4 * MB))
        assert all(node.pulls(name, image, registry=UPSTREAM) for node in reversed(self.site.nodes))
        self.prometheus.scrape(self.processes())
        # Longer than any rule waits.
        time.sleep(31 * MINUTE)
        first = {title: queries[0] for title, queries in self.prometheus.panels.items()}
        assert first["Saved"] in (REPOSITORY / "docs/how-to/monitoring.md").read_text().replace("7d", "$__range")
        for query, expected in {
            first["Saved"]: 8 * MB,
            first["Hit ratio"]: 2 / 3,
            first["Mirrors and seeds"]: 3,
            first["Alerts"]: 0,
            "sum(increase(darner_served_bytes_total[1h]))": 12 * MB,
            f'sum(increase(darner_upstream_bytes_total{{registry="{UPSTREAM}"}}[1h]))': 4 * MB,
        }.items():
            value = self.prometheus.value(query)
            print(f"  {value} for a true {expected}: {query[:70]}")
            # Prometheus extrapolates to the end of the period.
            assert value is not None and math.isclose(value, expected, rel_tol=0.05)
        # Without a manager, each node answers for itself.
        asked = [self.node] if self.servers else self.site.nodes
        saved = sum(json.loads(self.command(it, "savings", "-o", "json"))["total"]["saved_bytes"] for it in asked)
        assert math.isclose(saved, 8 * MB, rel_tol=0.001), saved

    def registry_down(self) -> None:
        held = Registry.publish(os.urandom(100))
        assert self.node.pulls(*held, registry=UPSTREAM)
        Registry.fault = 503
        self.expect(lambda: self.node.pulls(*held, registry=UPSTREAM), DarnerServesHeldImages=self.node.name)
        self.expect(self.pull, DarnerRegistryFails=UPSTREAM, DarnerPullsFail=self.node.name)
        assert any(f"{UPSTREAM}: the last" in self.command(it, "status") for it in self.site.nodes)
        Registry.fault = None

    def rate_limit(self) -> None:
        Registry.fault = 429
        self.allowed |= {"DarnerRegistryFails", "DarnerPullsFail"}
        self.expect(self.pull, DarnerRegistryLimits=UPSTREAM)
        Registry.fault = None

    def node_down(self) -> None:
        with self.without(self.node):
            if self.servers:
                self.expect(DarnerNodeDown=self.node.name)

    def scheduler_down(self) -> None:
        with self.without(self.servers[1]):
            self.expect(DarnerClusterDegraded="no_scheduler", DarnerDegraded="schedulers")

    def manager_down(self) -> None:
        with self.without(self.servers[0]):
            self.expect(DarnerDegraded="membership")

    def corrupt_layer(self) -> None:
        layer = os.urandom(1000)
        name, image = Registry.publish(layer)
        file = self.node.data / "store/blobs" / digest_of(layer).replace(":", "/")
        self.wait_until(lambda: self.node.pulls(name, image, registry=UPSTREAM) and file.exists(), "the layer")
        file.write_bytes(os.urandom(1000))
        self.expect(lambda: self.node.pulls(name, image, registry=UPSTREAM), DarnerStorageFails=self.node.name)

    def crash_loop(self) -> None:
        def crash() -> None:
            stop([self.node], crash=True)
            self.node.start()
            time.sleep(MINUTE)

        self.allowed.add("DarnerDegraded")
        self.expect(crash, DarnerRestarts=self.node.name)

    def import_lost(self) -> None:
        layout = bundle({"app": Image.of([os.urandom(1000)])})
        self.node.command("import", layout).check_returncode()
        stop(self.site.nodes, crash=True)
        for node in self.site.nodes:
            shutil.rmtree(node.data / "store")
        for node in self.site.nodes:
            node.start()
        self.allowed |= {"DarnerDegraded", "DarnerRestarts"}
        self.expect(DarnerImportLost=f"{REGISTRY}/app:v1")
        self.node.command("import", layout).check_returncode()

    def database_full(self) -> None:
        manager = self.servers[0]
        stop([manager])
        with contextlib.suppress(OSError):
            (manager.data / "filler").write_bytes(bytes(33 * MB))
        manager.start()
        self.expect(DarnerDatabaseFails=manager.name)
        (manager.data / "filler").unlink()

    def wrong_clock(self) -> None:
        """A node issues its own certificate for a week, by a clock that is six days late."""
        node = self.new_node("mirror")
        node.settings["gossip.enabled"] = True
        self.prometheus.scrape([*self.processes(), node.start(minutes_off=-6 * 24 * 60)])
        self.expect(DarnerCertificateExpires=node.name)
        stop([node])
        self.site.join(node)

    def nothing_scraped(self) -> None:
        self.prometheus.scrape([])
        self.expect(DarnerAbsent="no process")
        self.prometheus.scrape(self.processes())

    def every_query_has_data(self) -> None:
        for title, queries in self.prometheus.panels.items():
            # These need kubelets, so the Kubernetes scene `pod_waits` checks their metric.
            for query in (it for it in queries if "pod_wait" not in it):
                values = self.prometheus.history(query)
                assert any(values) and all(map(math.isfinite, values)), f"{title}: {query}: {values}"

    def check(self, name: str) -> None:
        """Runs a check. Then all alerts must end, and no unexpected one may have fired."""
        self.allowed: set[str] = set()
        began = time.time()
        getattr(self, name)()
        # Only a read shows that a registry is back.
        self.wait_until(lambda: self.pull() and not self.prometheus.alerts(), "all alerts to end")
        fired = self.prometheus.fired_since(began)
        names = {labels["alertname"] for labels in fired}
        assert names <= self.allowed, f"{name}: {fired}"
        print(f"ok {sys.argv[1]} {name}, {time.time() - began:.0f} s: {' '.join(sorted(names))}", flush=True)

    def expect(self, action: Callable[[], object] = lambda: None, **summaries: str) -> None:
        """Repeats `action` until these alerts fire, each with this text in its summary."""

        def all_fire() -> bool:
            action()
            return all(self.prometheus.fires(name, text) for name, text in summaries.items())

        self.allowed.update(summaries)
        self.wait_until(all_fire, str(summaries))

    @contextlib.contextmanager
    def without(self, process: Process) -> Iterator[None]:
        stop([process], crash=True)
        self.expect(DarnerProcessDown=process.name)
        yield
        process.start()

    def wait_until(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + 240
        while not condition():
            assert time.monotonic() < deadline, f"waited too long for {what}: {self.prometheus.alerts()}; see {WORK}"
            time.sleep(1)

    def new_node(self, role: str) -> Process:
        node = self.site.new_node(role, disk=256 * MB)
        if not self.servers:
            node.settings |= {"identity.insecure": False, "identity.cluster_key_file": f"{WORK}/cluster.key"}
        return node

    def processes(self) -> list[Process]:
        return self.servers + self.site.nodes

    def pull(self) -> bool:
        return self.node.pulls(*Registry.publish(os.urandom(100)), registry=UPSTREAM)

    def command(self, node: Process, *words: str) -> str:
        return (darner(*words) if self.servers else node.command(*words)).stdout


def main() -> None:
    kind, *checks = sys.argv[1:]
    threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", 5000), Registry).serve_forever, daemon=True).start()
    cluster = Cluster(kind == "servers", os.environ.get("DARNER_OLD_PROGRAM", PROGRAM))
    for name in checks or CHECKS[kind]:
        cluster.check(name)


if __name__ == "__main__":
    isolated(main)
