"""Checks that no pull fails while a scene changes the installation."""

import threading
import time


class Pulls:
    """Pulls images on every node, without a pause, while the `with` block runs. None may fail."""

    def __init__(self, what, nodes):
        self.what = what
        self.nodes = nodes
        self.ended = threading.Event()
        self.times = []
        self.failures = []

    def __enter__(self):
        self.started = time.monotonic()
        self.threads = [threading.Thread(target=self.pull, args=(node,)) for node in self.nodes]
        for thread in self.threads:
            thread.start()
        return self

    def pull(self, node):
        while not self.ended.is_set():
            node.remove("docker.io/library/endless:1")
            start_time = time.monotonic()
            try:
                node.pull("docker.io/library/endless:1")
            except RuntimeError as error:
                self.failures.append(f"{node.name}: {error}")
            self.times.append(time.monotonic() - start_time)

    def __exit__(self, kind, error, trace):
        seconds = time.monotonic() - self.started
        self.ended.set()
        for thread in self.threads:
            thread.join()
        slowest = max(self.times, default=0)
        print(
            f"    {self.what}: {seconds:.0f} s, {len(self.failures)} of {len(self.times)} pulls failed, "
            f"the slowest took {slowest:.1f} s"
        )
        assert not self.failures or error, self.failures[0]
