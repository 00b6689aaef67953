#!/usr/bin/env python3
"""Many small files: `dfs sync` beside `rsync` to a mount, in turns on one cluster of three nodes.

    .venv/bin/python tests/bench/sync.py --files 20000 --runs 3

Each turn copies the tree into a new volume until it is durable, and then runs again with nothing to
do. rsync runs with -a, which preserves less than dfs sync. The mount's start is not timed, but that
of the dfs command is. Client CPU time is that of the command and the mount process.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from tests.support.clusters.localcluster import LocalCluster, end_in_order, mount_process


def cpu_seconds(pids):
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(f[11]) + int(f[12]) for f in fields) / os.sysconf("SC_CLK_TCK")


def timed(cluster, commands):
    """Return the elapsed time, the clients' CPU time and the daemons' CPU time."""
    mounts = [
        mount_process(int(file.read_text())) for file in (cluster.dir / "run").glob("mount*.pid")
    ]
    daemons = [cluster.pid(node, role) for node in cluster.nodes for role in cluster.roles]

    def clocks():
        return time.monotonic(), sum(os.times()[2:4]) + cpu_seconds(mounts), cpu_seconds(daemons)

    before = clocks()
    for command in commands:
        subprocess.run(command, env=cluster.env, check=True, stdout=subprocess.DEVNULL)
    return [b - a for a, b in zip(before, clocks(), strict=True)]


def measure(cluster, source, runs):
    results = defaultdict(list)
    for run in range(runs):
        for tool in ("dfs-sync", "rsync")[:: -1 if run % 2 else 1]:
            volume = f"{tool}-{run}"
            cluster.dfs("volume", "create", volume)
            if tool == "rsync":
                mount = cluster.mount(volume, source.parent / volume)
                commands = [["rsync", "-a", f"{source}/", mount], ["sync", mount]]
            else:
                commands = [[sys.executable, "-m", "dfs.cli.main", "sync", source, f"{volume}:/"]]
            for step in ("first copy", "no change"):
                results[step, tool].append(timed(cluster, commands))
                show(f"run {run + 1}, {step}, {tool}", results[step, tool][-1])
            if tool == "rsync":
                cluster.umount(mount)
    for (step, tool), rows in sorted(results.items()):
        show(f"median, {step}, {tool}", map(statistics.median, zip(*rows, strict=True)))


def show(title, times):
    print(
        "{:30} {:6.1f} s; CPU: client {:5.1f} s, daemons {:5.1f} s".format(title, *times),
        flush=True,
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--files", type=int, default=20_000)
    parser.add_argument("--size", type=int, default=1024, help="bytes per file")
    parser.add_argument("--runs", type=int, default=3)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        source, random = Path(scratch, "source"), Random(1)
        for number in range(args.files):
            file = source / str(number // 100) / str(number)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(random.randbytes(args.size))
        cluster = LocalCluster(scratch)
        try:
            measure(cluster.init().up(), source, args.runs)
        finally:
            cluster.destroy()


if __name__ == "__main__":
    end_in_order()
    main()
