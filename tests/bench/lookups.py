"""What fresh names cost: requests to the leader and CPU time for each operation on real mounts.

    python tests/bench/lookups.py CHECKOUT [--count 1000]

This checkout and the other one take turns on each workload, with new mounts of a new volume. Paths
are absolute, with two directories below the mount point. The figures include the acquisition of
leases. Watches count as requests, so each mount adds two to four for every second.
"""

import argparse
import contextlib
import os
import tempfile
import time
from pathlib import Path

from overload import counters
from sharing import cpu_seconds

from tests.support.clusters.localcluster import LocalCluster, end_in_order

WAITED_FOR = ("vol.look", "vol.claim", "vol.tail", "vol.watch", "vol.lease", "vol.delegate")


def create(directory, n):
    (directory / f"new{n}").write_bytes(b"x" * 1000)


def beside_writer(read):
    def work(a, b, n):
        create(a / "a", n)
        read(b, f"old{n % 20}")

    return work


WORKLOADS = {  # name -> (mounts, one operation)
    "create, lone mount": (1, lambda a, n: create(a / "a", n)),
    "stat, lone mount": (1, lambda a, n: (a / f"a/old{n % 20}").stat()),
    "create, own directories": (2, lambda a, b, n: create(a / "a" if n % 2 else b / "b", n)),
    "stat, unchanged tree": (2, lambda a, b, n: ((a, b)[n % 2] / f"a/old{n % 20}").stat()),
    "create and stat elsewhere": (2, beside_writer(lambda b, name: (b / "b" / name).stat())),
    "create and stat there": (2, beside_writer(lambda b, name: (b / "a" / name).stat())),
    "create and read there": (2, beside_writer(lambda b, name: (b / "a" / name).read_bytes())),
    "create, shared directory": (2, lambda a, b, n: create((a, b)[n % 2] / "a", n)),
}


def measure(cluster, volume, mounts, work, count):
    base = cluster.dir.parent
    for name in (f"{top}/old{n}" for top in "ab" for n in range(20)):
        (base / "top" / name).parent.mkdir(parents=True, exist_ok=True)
        (base / "top" / name).write_text(name)
    cluster.dfs("volume", "create", volume)
    cluster.dfs("put", "-r", base / "top", f"{volume}:/top")
    tops = [cluster.mount(volume, base / f"m{n}") / "top" for n in range(mounts)]
    time.sleep(1.5)
    pids = [int(file.read_text()) for file in cluster.dir.glob("run/*.pid")]
    before, cpu, began = counters(cluster), cpu_seconds(pids), time.monotonic()
    for n in range(count):
        work(*tops, n)
    took, cpu = time.monotonic() - began, cpu_seconds(pids) - cpu
    sent = counters(cluster) - before
    for top in tops:
        cluster.umount(top.parent)
    reads = sum(sent[method] for method in WAITED_FOR)
    return (
        f"{reads / count:6.3f} reads {sent['vol.commit'] / count:6.3f} commits"
        f" {1000 * cpu / count:6.2f} ms CPU {1000 * took / count:6.2f} ms  ({sent['vol.look']} looks)"
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout")
    parser.add_argument("--count", type=int, default=1000)
    parser.add_argument("--only", default="", help="a part of the names of the workloads to run")
    args = parser.parse_args()
    end_in_order()
    with contextlib.ExitStack() as stack:
        clusters = {}
        for name, tree in (("other", args.checkout), ("this", Path(__file__).parents[2])):
            cluster = clusters[name] = LocalCluster(
                stack.enter_context(tempfile.TemporaryDirectory())
            )
            cluster.env |= {"PYTHONPATH": os.path.abspath(tree), "PYTHONSAFEPATH": "1"}
            stack.callback(cluster.destroy)
            cluster.init().up()
        for n, (workload, (mounts, work)) in enumerate(WORKLOADS.items()):
            for name, cluster in clusters.items() if args.only in workload else ():
                found = measure(cluster, f"v{n}", mounts, work, args.count)
                print(f"{workload:28}{name:6}{found}", flush=True)


if __name__ == "__main__":
    main()
