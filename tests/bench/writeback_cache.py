#!/usr/bin/env python3
"""The CPU time of writes on an exclusive mount, with and without `--writeback-cache`.

    .venv/bin/python tests/bench/writeback_cache.py [--runs N]

Each figure is the CPU time of the writer and the mount process for one write, with the last
`fsync`. The two mounts take turns, and the table has the medians.
"""

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from tests.support.clusters.localcluster import LocalCluster, end_in_order, mount_process

MOUNTS = {"default": (), "cached": ("--writeback-cache",)}
# The bytes of a write, their number, and whether each is synced.
WORKLOADS = {
    "100 B": (100, 20_000, False),
    "4 KiB": (4096, 8000, False),
    "1 MiB": (1 << 20, 48, False),
    "4 KiB and fsync": (4096, 1000, True),
}


def cpu_seconds(pid):
    threads = Path(f"/proc/{pid}/task").iterdir()
    return (
        time.process_time()
        + sum(int((t / "schedstat").read_text().split()[0]) for t in threads) / 1e9
    )


def measure(path, pid, size, count, syncs):
    data = memoryview(os.urandom(size * count))
    before = cpu_seconds(pid)
    with open(path, "wb", buffering=0) as file:
        for at in range(0, len(data), size):
            file.write(data[at : at + size])
            if syncs:
                os.fsync(file.fileno())
        os.fsync(file.fileno())
    seconds = cpu_seconds(pid) - before
    path.unlink()
    return seconds / count * 1e6


def compare(cluster, base, runs):
    pids = {}
    for name, options in MOUNTS.items():
        cluster.dfs("volume", "create", "--quota-bytes", "10GiB", name)
        cluster.mount(name, base / name, "--exclusive", "--pid-file", base / "pid", *options)
        pids[name] = mount_process(int((base / "pid").read_text()))
        (base / "pid").unlink()
    print("| Write | Default, CPU µs | `--writeback-cache`, CPU µs |\n|---|---|---|")
    for title, workload in WORKLOADS.items():
        turns = [[measure(base / n / "f", pids[n], *workload) for n in MOUNTS] for _ in range(runs)]
        print(
            "|", title, "|", " | ".join(f"{median(c):,.0f}" for c in zip(*turns, strict=True)), "|"
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=3)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        cluster = LocalCluster(scratch)
        try:
            compare(cluster.init().up(), Path(scratch), args.runs)
        finally:
            cluster.destroy()


if __name__ == "__main__":
    end_in_order()
    main()
