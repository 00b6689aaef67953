"""This version and another one in turns, through TLS: what a mount's main thread spends.

    .venv/bin/python tests/bench/tls.py CHECKOUT [--rounds N] [--only a,b]    needs root: it mounts

Both versions mount volumes of one cluster, whose three machines have network namespaces of their own, so only the
clients differ.  The cluster runs the other version, which must be the older one.  The order alternates from round to
round, and the first round is not counted.  Figures are medians; a ratio is the median of the rounds' ratios.
"""

import argparse
import os
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from statistics import median

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE)]

from credentials import BULK, SETTLE, WORK

from tests.support.clusters.localcluster import end_in_order
from tests.support.clusters.netcluster import NetCluster


def synced_files(kib, here, _there, number, count=10):
    """New files of one size, each synced.  From 1 MiB, a thread sends them."""
    for i in range(count):
        with (here / f"{kib}k{number}-{i}").open("wb", buffering=0) as file:
            file.write(os.urandom(kib << 10))
            os.fsync(file.fileno())
    return count


def cpu_seconds(pids):
    """(main threads, all threads) of these processes."""
    main = sum(int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) for pid in pids) / 1e9
    return main, sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def measure(work, mounts, pids, number):
    """Seconds for each operation or MiB: (elapsed, main threads, all threads)."""
    before, began = cpu_seconds(pids), time.monotonic()
    count = work(*mounts, number)
    elapsed = time.monotonic() - began
    time.sleep(SETTLE)
    used = [now - then for now, then in zip(cpu_seconds(pids), before, strict=True)]
    return [seconds / count for seconds in (elapsed, *used)]


def mount_twice(cluster, name, tree):
    """Two mounts of a new volume by the version in `tree`, and their process IDs."""
    cluster.tree, run = tree, cluster.dir / "run"
    cluster.dfs("volume", "create", name)
    known = set(run.glob("*.pid"))
    mounts = [cluster.mount(name, cluster.dir.parent / f"{name}{i}") for i in range(2)]
    return mounts, [int(file.read_text()) for file in set(run.glob("*.pid")) - known]


def show(found):
    print("| work | figure | unit | this | other | ratio |\n|---|---|---|---|---|---|")
    for name, sides in found.items():
        unit, scale = ("s/GiB", 1024) if name in BULK else ("ms", 1000)
        for i, figure in enumerate(("elapsed", "main thread", "all threads")):
            ours, theirs = ([row[i] * scale for row in sides[s][1:]] for s in ("this", "other"))
            ratio = median(a / b for a, b in zip(ours, theirs, strict=True))
            figures = f"{median(ours):.2f} | {median(theirs):.2f} | {ratio:.2f}"
            print(f"| {name} | {figure} | {unit} | {figures} |")


def main():
    works = WORK | {f"files_{kib}k": partial(synced_files, kib) for kib in (64, 300, 1024)}
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("other", type=Path, help="a checkout of an older version")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--only", default=",".join(works), help="read needs write before it")
    args = parser.parse_args()
    trees = {"this": HERE.parents[1], "other": args.other.resolve()}
    found = {name: {side: [] for side in trees} for name in args.only.split(",")}
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as base:
        cluster = NetCluster(base, 3, others=("client",), secure=True)
        cluster.tree = trees["other"]
        with cluster:
            cluster.dfs("cluster", "bootstrap")
            cluster.beside = "client"
            clients = {side: mount_twice(cluster, side, tree) for side, tree in trees.items()}
            for number in range(args.rounds + 1):
                for name, sides in found.items():
                    for side in sorted(sides, reverse=number % 2):
                        sides[side].append(measure(works[name], *clients[side], number))
    show(found)


if __name__ == "__main__":
    end_in_order()
    main()
