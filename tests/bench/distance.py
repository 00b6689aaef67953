"""Commit latency between distant machines, also while one of them fails.

    .venv/bin/python tests/bench/distance.py [--delay MS] [--seconds N] [--against CHECKOUT]         needs root

Three machines in network namespaces of their own; what one sends to another arrives `--delay` later.  A mount on
the third one appends 100 bytes and syncs them, again and again, to a volume whose first replica is on the first one.
Then the others are killed, one after the other.  --against: another version does the same on machines of its own; they
take turns, a second each.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from tests.support.clusters.localcluster import end_in_order
from tests.support.clusters.netcluster import NetCluster

SLICE, MOURNING = 1, 4


class Cluster(NetCluster):
    """A cluster of one version on distant machines."""

    def __init__(self, base, tree):
        super().__init__(base, 3)
        self.tree = tree

    def volume(self):
        """The name of a new volume whose first replica is on the first node."""
        for i in range(100):
            self.dfs("volume", "create", f"v{i}")
            if (
                json.loads(self.dfs("volume", "info", f"v{i}", "--json").stdout)["homes"][0]
                == "node1"
            ):
                return f"v{i}"
        raise AssertionError("no volume has its first replica there")


class Side:
    """The cluster and mount of one version."""

    def __init__(self, stack, tree, delay):
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dfs-bench-")))
        self.name = tree.name
        self.cluster = stack.enter_context(Cluster(folder, tree))
        self.cluster.network.delay(delay)
        self.cluster.dfs("cluster", "bootstrap")
        volume = self.cluster.volume()
        self.cluster.beside = "node3"
        where = self.cluster.mount(volume, folder / "m")
        stack.callback(self.cluster.umount, where)
        self.fd = os.open(where / "log", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
        stack.callback(os.close, self.fd)
        self.medians, self.slow = [], []

    def appends(self, seconds):
        """The latency of each append, in ms."""
        took, end = [], time.monotonic() + seconds
        while (began := time.monotonic()) < end:
            os.write(self.fd, b"x" * 100)
            os.fdatasync(self.fd)
            took.append(1000 * (time.monotonic() - began))
        return took

    def measure(self):
        took = self.appends(SLICE)
        self.medians.append(statistics.median(took))
        self.slow.append(statistics.quantiles(took, n=100)[-1])

    def latency_during_kill(self):
        """The highest append latency while another machine is killed."""
        longest = 0.0
        for node in ("node1", "node2"):
            death = threading.Timer(1, self.cluster.kill, (node, self.cluster.running(node)))
            death.start()
            longest = max(longest, *self.appends(MOURNING))
            death.join()
            self.cluster.up(node)
            self.appends(MOURNING)
        return longest


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--delay", type=float, default=0.1, help="ms, each way")
    parser.add_argument("--seconds", type=int, default=30, help="for each version")
    parser.add_argument("--against", type=Path, help="a checkout of another version")
    args = parser.parse_args()
    end_in_order()
    trees = [Path(__file__).resolve().parents[2]]
    trees += [args.against.resolve()] if args.against else []
    with ExitStack() as stack:
        sides = [Side(stack, tree, args.delay / 1000) for tree in trees]
        for side in sides:
            side.appends(MOURNING)
        for number in range(args.seconds):
            for side in sides[:: 1 if number % 2 else -1]:
                side.measure()
        print("| | median, ms | p99, ms | longest while another machine died, ms |")
        print("|---|---|---|---|")
        for side in sides:
            found = (*map(statistics.median, (side.medians, side.slow)), side.latency_during_kill())
            print(f"| {side.name} | {' | '.join(f'{ms:.2f}' for ms in found)} |")
        if len(sides) > 1:
            ours, theirs = (side.medians for side in sides)
            ratios = [a / b for a, b in zip(ours, theirs, strict=True)]
            low, middle, high = statistics.quantiles(ratios, n=4)
            print(f"\nratio of the medians: {middle:.2f}, half of them {low:.2f} to {high:.2f}")


if __name__ == "__main__":
    main()
