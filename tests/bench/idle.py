"""What an idle cluster of three nodes costs: CPU time, wake-ups and network traffic.

    .venv/bin/python tests/bench/idle.py [--volumes N] [--mounts N] [--dfs COMMAND]

The traffic is that of the loopback interface, with the TCP and IP headers. If other programs use
that interface, run this under `unshare -n`, after `ip link set lo up`. `jobs` are the child
processes of the metadata nodes. Each mount has a volume of its own, and has written one file.
"""

import argparse
import contextlib
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE)]

from overload import counters
from sharing import cpu_seconds
from volumes import create

from tests.support.clusters.localcluster import ROLES, LocalCluster, end_in_order, mount_process


class OtherCluster(LocalCluster):
    """A cluster whose daemons and mounts are started by the given `dfs` command."""

    def __init__(self, base, command):
        super().__init__(base)
        self.command = command

    def dfs(self, *args, check=True, timeout=300):
        return subprocess.run(
            [*self.command, *map(str, args)],
            env=self.env,
            cwd=self.dir.parent,  # Python would import dfs from a source tree
            stdout=subprocess.PIPE,
            text=True,
            check=check,
            timeout=timeout,
        )


def own_seconds(pid):
    """The exact CPU time of a process without its children; see clock_getcpuclockid(3)."""
    return time.clock_gettime(~pid << 3 | 2)


def wake_ups(pid):
    total = 0
    for status in Path(f"/proc/{pid}").glob("task/*/status"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            total += int(re.search(r"\nvoluntary_ctxt_switches:\s+(\d+)", status.read_text())[1])
    return total


def snapshot(processes):
    found = Counter(seconds=time.monotonic())
    for kind, pids in processes.items():
        found[kind, "cpu"] = sum(map(own_seconds, pids))
        found[kind, "wake-ups"] = sum(map(wake_ups, pids))
    found["jobs", "cpu"] = cpu_seconds(processes["metadata"]) - found["metadata", "cpu"]
    loopback = re.search(r"\blo:\s*(\d+)\s+(\d+)", Path("/proc/net/dev").read_text())
    found["bytes"], found["packets"] = map(int, loopback.groups())
    return found


def measure(cluster, seconds):
    processes = {role: [cluster.pid(node, role) for node in cluster.nodes] for role in ROLES}
    if cluster.mounts:
        processes["mounts"] = [
            mount_process(int(file.read_text())) for file in cluster.dir.glob("run/mount*.pid")
        ]
    requests = counters(cluster)
    before = snapshot(processes)
    time.sleep(seconds)
    used = snapshot(processes) - before
    requests = counters(cluster) - requests
    rate = Counter({key: value / used["seconds"] for key, value in used.items()})

    print(f"nodes: {sum(rate[kind, 'cpu'] for kind in (*ROLES, 'jobs')):.2%} of a core")
    print(f"  jobs: {rate['jobs', 'cpu']:.2%}")
    for kind in processes:
        label = f"  {kind}" if kind in ROLES else kind
        print(f"{label}: {rate[kind, 'cpu']:.2%}, {rate[kind, 'wake-ups']:.0f} wake-ups/s")
    print(f"traffic: {rate['bytes'] / 1000:.1f} kB/s in {rate['packets']:.0f} packets/s")
    common = (f"{name} {count / used['seconds']:.1f}" for name, count in requests.most_common(8))
    print(f"requests/s: {', '.join(common)}")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--volumes", type=int, default=0, help="at least one for each mount")
    parser.add_argument("--mounts", type=int, default=0)
    parser.add_argument("--dfs", type=shlex.split, default=[sys.executable, "-m", "dfs.cli.main"])
    parser.add_argument("--settle", type=float, default=100, help="seconds for all jobs to start")
    parser.add_argument("--seconds", type=float, default=120, help="of the measurement")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as base:
        cluster = OtherCluster(base, args.dfs)
        try:
            cluster.init().up()
            cluster.ask(lambda connected: create(connected, range(max(args.volumes, args.mounts))))
            for number in range(args.mounts):
                where = cluster.mount(f"v{number}", Path(base, f"mount{number}"))
                (where / "file").write_bytes(os.urandom(1000))
            time.sleep(args.settle)
            measure(cluster, args.seconds)
        finally:
            cluster.destroy()


if __name__ == "__main__":
    end_in_order()
    main()
