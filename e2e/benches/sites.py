#!/usr/bin/env python3
"""Measures pulls of a site behind 10 Mbit/s through a relay: e2e/bench relay

With the argument `large`, it patches one layer of 2 GB instead, and reports the memory that this takes.

Run histories.py first, which makes the layers. The site is a network namespace with containerd and `darner up`. The registry and
the relay are on the other side of its link. All is below a namespace that leads nowhere, and ends with this script.
"""

import base64
import json
import os
import secrets
import shutil
import statistics
import subprocess
import sys
import time
import zlib

import rig
from histories import HISTORIES, layer
from rig import PROGRAM, WORK, answers, push, run, start, wait_until, write

NEAR, FAR = "10.78.0.1", "10.78.0.2"
AT_SITE = ("ip", "netns", "exec", "site")
SHAPE = ("root", "tbf", "rate", "10mbit", "burst", "16kb", "latency", "50ms")
WAYS = {"mirror": "http://127.0.0.1:7420", "direct": f"http://{NEAR}:5000"}


def darner(name: str, address: str, relay: str, *prefix: str) -> subprocess.Popen:
    settings = f"""data_dir = "{WORK / name}"
        admin.listen = "{address}:7430"
        store.keep_free = 5
        relay = {{ key_file = "{WORK}/relay.key", {relay} }}
        upstream = [{{ name = "registry.test", url = "http://{NEAR}:5000" }}]"""
    process = start(name, *prefix, PROGRAM, "up", "--config", write(f"{name}.toml", settings))
    wait_until(lambda: answers(f"http://{address}:7430/readyz"), name)
    return process


def on_link() -> int:
    return json.loads(run("ip", "-json", "-stats", "link", "show", "near"))[0]["stats64"]["tx"]["bytes"]


def pull(image: str, way: str = "mirror", unpack: bool = True) -> tuple[float, int]:
    """Returns its seconds, and the bytes on the link with their headers."""
    before, began = on_link(), time.monotonic()
    command = ("images", "pull") if unpack else ("content", "fetch")
    rig.ctr(*command, rig.hosts_flag(way, WAYS[way]), f"registry.test/{image}", prefix=AT_SITE)
    return time.monotonic() - began, on_link() - before


def compare(what: str, image: str) -> float:
    """Returns the seconds of the direct pull."""
    seconds, carried = pull(image)
    rig.ctr("images", "remove", "--sync", f"registry.test/{image}")
    direct_seconds, direct_carried = pull(image, "direct")
    times = f"{seconds / direct_seconds:.2f} ({seconds:.1f} s over {direct_seconds:.1f} s)"
    print(f"{what}: time over a direct pull {times}; bytes {carried / direct_carried:.3f}", flush=True)
    return direct_seconds


def set_up() -> None:
    write("relay.key", secrets.token_hex(32))
    run("ip", "netns", "add", "site")
    run("ip", "link", "add", "near", "type", "veth", "peer", "name", "far", "netns", "site")
    for prefix, device, address in (((), "near", NEAR), (AT_SITE, "far", FAR)):
        run(
            *prefix,
            "sh",
            "-ec",
            f"ip address add {address}/24 dev {device}; ip link set {device} up; ip link set lo up",
        )
        run(*prefix, "sh", "-ec", "echo reno >/proc/sys/net/ipv4/tcp_congestion_control")
    rig.start_registry(5000)
    rig.start_containerd(*AT_SITE)


def start_site(images: list[str]) -> subprocess.Popen:
    """Returns a new site, once it has these images and its link is slow."""
    for command in (("tc", "qdisc", "replace", "dev", "near"), (*AT_SITE, "tc", "qdisc", "replace", "dev", "far")):
        run(*command, "root", "pfifo")
    shutil.rmtree(WORK / "site", ignore_errors=True)
    for name in run("ctr", f"--address={WORK}/containerd.sock", "images", "list", "--quiet").split():
        rig.ctr("images", "remove", "--sync", name)
    settings = ("site", FAR, f'address = "{NEAR}:7427"', *AT_SITE)
    site = darner(*settings)
    for image in images:
        pull(image, unpack=False)
    # The site forgets that its link was fast.
    site.terminate()
    site.wait()
    run("tc", "qdisc", "replace", "dev", "near", *SHAPE)
    run(*AT_SITE, "tc", "qdisc", "replace", "dev", "far", *SHAPE)
    return darner(*settings)


def report_shares(which: str) -> None:
    shares = {it: pull(f"{it}:1", unpack=False)[1] / layer(it, 1, "gzip").stat().st_size for it in HISTORIES}
    each = ", ".join(f"{name} {share:.3f}" for name, share in shares.items())
    print(f"{which}: bytes on the link over the layer's size, median {statistics.median(shares.values()):.3f} ({each})")


def histories() -> subprocess.Popen:
    names = [*HISTORIES, "one-package"]
    for name in names:
        for release in (0, 1):
            push(name, str(release), layer(name, release, "gzip"))
    # These have about the size of an earlier layer in their repositories, and nothing else in common with it.
    push("wiremock", "other", layer("django", 2, "gzip"))
    push("django", "other", layer("wiremock", 2, "gzip"))
    site = start_site([f"{name}:0" for name in names])
    compare("an unrelated image, before the site has measured its link", "wiremock:other")
    compare("an unrelated image", "django:other")
    report_shares("the first site")
    direct_seconds = compare("the first site, Python with one package changed", "one-package:1")
    print(f"peak memory of the first site: {rig.peak_memory(site)} MiB")
    site.terminate()
    site.wait()
    site = start_site([f"{name}:0" for name in names])
    report_shares("a later site")
    seconds, _ = pull("one-package:1")
    print(f"a later site, Python with one package changed: time over a direct pull {seconds / direct_seconds:.2f}")
    return site


def large() -> subprocess.Popen:
    """The layers are random text in 200 members of gzip, of which one differs."""
    with open(WORK / "0", "wb") as old, open(WORK / "1", "wb") as new:
        for number in range(201):
            member = zlib.compressobj(wbits=31, strategy=zlib.Z_HUFFMAN_ONLY)
            packed = member.compress(base64.b64encode(os.urandom(10_000_000))) + member.flush()
            for file in {100: [old], 101: [new]}.get(number, [old, new]):
                file.write(packed)
    size = (WORK / "1").stat().st_size
    for release in "01":
        push("large", release, WORK / release, can_unpack=False)
        (WORK / release).unlink()
    site = start_site(["large:0"])
    seconds, carried = pull("large:1", unpack=False)
    print(f"{size / 1e9:.1f} GB: {seconds:.0f} s; bytes on the link over the layer's size {carried / size:.3f}")
    return site


def main() -> None:
    set_up()
    relay = darner("relay", NEAR, f'listen = "{NEAR}:7427"')
    site = large() if sys.argv[1:] == ["large"] else histories()
    for name, process in (("relay", relay), ("site", site)):
        print(f"peak memory of the {name}: {rig.peak_memory(process)} MiB")


if __name__ == "__main__":
    rig.isolated(main)
