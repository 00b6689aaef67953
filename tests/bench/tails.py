"""Sync latency: the median, and the 99th and 99.9th percentiles.

    .venv/bin/python tests/bench/tails.py [--seconds N] [--writers N] [--against CHECKOUT]

Programs append 4 KiB to files of their own and sync them, on the mount of a three-node cluster:
one, then many, then many while a node is killed half-way, first one that only votes, then the
leader of the volume.  --against: another version does the same in turn.  The last columns show for
how much of the time the machine stood still (`standstill.py`), and what is left of the waits
without that.
"""

import argparse
import json
import multiprocessing
import os
import sys
import time
from pathlib import Path

FORK = multiprocessing.get_context("fork")

HERE = Path(__file__).resolve()
sys.path[:0] = [str(HERE.parents[1]), str(HERE.parent)]

from standstill import Sentinels
from systems import running

from tests.support.clusters.localcluster import ROOT, end_in_order

COLUMNS = (
    *("syncs a second", "median, ms", "p99", "p99.9", "longest"),
    *("machine stood still", "p99 without that", "p99.9"),
)


def write(path, until, found):
    """The main function of one writer."""
    took, data = [], os.urandom(4096)
    with path.open("ab", buffering=0) as file:
        while (began := time.monotonic()) < until:
            file.write(data)
            os.fdatasync(file.fileno())
            took.append((began, time.monotonic()))
    found.put(took)


def measure(where, name, writers, seconds, halfway=lambda: None):
    """Run a number of writers, and print their latencies."""
    found, until = FORK.Queue(), time.monotonic() + seconds
    programs = [
        FORK.Process(target=write, args=(where / f"{name} {i}", until, found))
        for i in range(writers)
    ]
    sentinels = Sentinels(until)
    for program in programs:
        program.start()
    time.sleep(seconds / 2)
    halfway()
    waits = [wait for _ in programs for wait in found.get()]
    for program in programs:
        program.join()
    still = sentinels.wait()
    took = sorted(end - begin for begin, end in waits)
    own = sorted(end - begin - still.between(begin, end) for begin, end in waits)
    cells = (
        *(name, f"{len(took) / seconds:,.0f}", *quantiles(took, 0.5, 0.99, 0.999)),
        *(f"{1000 * took[-1]:.0f}", f"{100 * still.between(0, until) / seconds:.0f} %"),
        *quantiles(own, 0.99, 0.999),
    )
    print(f"| {' | '.join(cells)} |", flush=True)


def quantiles(seconds, *parts):
    """The quantiles of sorted times, in ms."""
    return [f"{1000 * seconds[int(part * len(seconds))]:.1f}" for part in parts]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--writers", type=int, default=16)
    parser.add_argument("--against", type=Path, help="a checkout of another version")
    args = parser.parse_args()
    end_in_order()
    for tree in [ROOT, args.against]:
        if tree is not None:
            print(f"\n| {tree.name} | {' | '.join(COLUMNS)} |")
            print("|---" * (1 + len(COLUMNS)) + "|", flush=True)
            run(tree, args.writers, args.seconds)


def run(tree, writers, seconds):
    """All rows of one version."""
    with running(tree) as (cluster, where):
        replicas = cluster.dfs("volume", "info", "v", "--json")
        first, *_, last = json.loads(replicas.stdout)["homes"]
        measure(where, "one writer", 1, seconds)
        measure(where, f"{writers} writers", writers, seconds)
        for what, node in (("a voter", last), ("the leader", first)):
            name = f"{writers} writers, {what} is killed"
            measure(where, name, writers, seconds, lambda node=node: cluster.kill(node))
            cluster.up(node)
            time.sleep(5)  # it catches up


if __name__ == "__main__":
    main()
