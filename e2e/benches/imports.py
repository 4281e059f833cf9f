#!/usr/bin/env python3
"""Measures `darner import` until all copies exist: e2e/bench imports [IMAGES...]

Each image has six layers of 1 KB. The cluster has a manager, a scheduler, two seeds and three mirrors.
"""

import os
import sys
import time

from closed_site import Image, Site, bundle
from rig import isolated, peak_memory


def main() -> None:
    site = Site(has_servers=True)
    nodes = [site.join(site.new_node(role)) for role in ["mirror"] * 3 + ["seed"] * 2]
    site.wait_until_joined()
    print("| images | until three copies exist | peak memory of a mirror |\n|--:|--:|--:|")
    for run, count in enumerate(map(int, sys.argv[1:] or [12, 250, 500, 1000])):
        images = {f"run{run}/app{at}": Image.of([os.urandom(1000) for _ in range(6)]) for at in range(count)}
        layout = bundle(images)
        began = time.monotonic()
        imported = nodes[0].command("import", layout)
        took = time.monotonic() - began
        assert imported.returncode == 0 and site.copies(images.values()) >= 3, imported.stderr[-500:]
        memory = max(peak_memory(node.process) for node in nodes[:3])
        print(f"| {count:,} | {took:.1f} s | {memory} MiB |", flush=True)


if __name__ == "__main__":
    isolated(main)
