"""Progress of many writers while the daemons have little CPU time, and after the limit is lifted.

    PYTHONPATH=tests python tests/bench/overload.py [--cpu 0.1] [--writers 20] [--volumes 50]

Needs root and the cgroup CPU controller.  All six daemons of a three-node cluster share one cgroup.
`--shared` writers use the first volume together, each other writer has a volume to itself, and the
remaining volumes are open and idle.  Every client has connections of its own.  A writer creates a
file, writes it, syncs it and closes it, again and again; every fourth file is large enough to go to
the chunkservers.  At the end a new client reads the last file of every writer.  The exit status is
1 if an operation failed or a writer finished no file during a phase.
"""

import argparse
import contextlib
import http.client
import os
import re
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from random import Random

import trio

from dfs.client.diagnosis import reached
from dfs.client.opening import open_volume, registry
from dfs.errors import DfsError
from tests.support.clusters.localcluster import ROLES, LocalCluster, end_in_order

PERIOD = 100_000  # microseconds, as container runtimes set it
COUNTER = re.compile(
    r'^dfs_(?:rpc_requests_total\{method="(\S+?)"\}|(\w*take_overs\w*)) (\S+)', re.MULTILINE
)


class CpuLimit:
    """A cgroup (version 1 or 2) that holds some processes for the length of a block."""

    def __init__(self, pids):
        root = Path("/sys/fs/cgroup")
        self.unified = (root / "cgroup.controllers").exists()
        self.path = (root if self.unified else root / "cpu") / f"dfs-overload-{os.getpid()}"
        self.pids = pids

    def __enter__(self):
        self.path.mkdir()
        for pid in self.pids:
            (self.path / "cgroup.procs").write_text(str(pid))
        return self

    def set(self, cores):
        """Limit the processes to so many cores together; 0 lifts the limit."""
        quota = round(cores * PERIOD)
        if self.unified:
            (self.path / "cpu.max").write_text(f"{quota or 'max'} {PERIOD}")
        else:
            (self.path / "cpu.cfs_quota_us").write_text(str(quota or -1))

    def __exit__(self, *_):
        self.set(0)
        for pid in (self.path / "cgroup.procs").read_text().split():
            with contextlib.suppress(ProcessLookupError):
                (self.path.parent / "cgroup.procs").write_text(pid)
        self.path.rmdir()


def cpu_seconds(pids):
    stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids)
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def counters(cluster, node="node*"):
    """Requests by method, and leader changes, summed over the daemons."""
    found = Counter()
    for log in (cluster.dir / "log").glob(f"{node}-*.log"):
        link = http.client.HTTPConnection(
            re.findall(r"metrics at http://(\S+)/", log.read_text())[-1]
        )
        link.request("GET", "/metrics")
        for method, other, value in COUNTER.findall(link.getresponse().read().decode()):
            found[method or (other and "leader changes")] += int(float(value))
    return found


def content(number):
    return Random(number).randbytes(64 << 10 if number % 4 == 3 else 2 << 10)


class Writer:
    """Writes one file after the other, through the library or through a mount."""

    def __init__(self, name, volume):
        self.name, self.volume = name, volume
        self.files = []  # (start, end, number) of each that succeeded
        self.errors = []  # (time, error)
        self.stopped = False

    async def run(self, write):
        number = 0
        while not self.stopped:
            number += 1
            began = time.monotonic()
            try:
                await write(f"{self.name}/{number}", content(number))
                self.files.append((began, time.monotonic(), number))
            except (DfsError, OSError) as e:
                self.errors.append((time.monotonic(), str(e)))
            await trio.lowlevel.checkpoint()

    async def by_library(self, volume):
        async def write(path, data):
            async with volume.open(path, "xb") as file:
                await file.write(data)
                await file.sync()

        await self.run(write)

    async def by_mount(self, mount):
        def write(path, data):
            with (mount / path).open("xb", buffering=0) as file:
                file.write(data)
                os.fsync(file.fileno())

        await self.run(lambda path, data: trio.to_thread.run_sync(write, path, data))


async def phase(name, seconds, cluster, limit, cores, writers):
    """Run for a while under a limit and print what happened; whether all was well."""
    before = await trio.to_thread.run_sync(counters, cluster)
    limit.set(cores)
    began, cpu = time.monotonic(), cpu_seconds(limit.pids)
    await trio.sleep(seconds)
    end, cpu = time.monotonic(), cpu_seconds(limit.pids) - cpu
    limit.set(0)
    used = await trio.to_thread.run_sync(counters, cluster) - before
    print(f"{name}: daemons use {cpu / (end - began):.3f} cores", end="")
    print(f", {used.pop('leader changes', 0)} leader changes")
    well = True
    for kind in ("shared", "alone"):
        if not (group := [w for w in writers if w.name.startswith(kind)]):
            continue
        ends = [[e for _, e, _ in w.files if began <= e <= end] for w in group]
        gap = max(b - a for e in ends for a, b in zip([began, *e], [*e, end], strict=True))
        errors = [text for w in group for at, text in w.errors if began <= at <= end]
        print(
            f"  {len(group)} writers, {kind}: {sum(map(len, ends)) / (end - began):.1f} files/s,"
            f" slowest writer {min(map(len, ends))} files, longest wait {gap:.1f} s,"
            f" {len(errors)} errors{f' such as: {errors[0]}' if errors else ''}"
        )
        well = well and all(ends) and not errors
    rates = (f"{method} {n / (end - began):.0f}" for method, n in used.most_common(7))
    print(f"  requests a second: {', '.join(rates)}", flush=True)
    return well


async def measure(cluster, limit, args):
    file = cluster.dir / "cluster.json"
    names = [f"v{i}" for i in range(args.volumes)]
    async with reached(file) as connected, registry(connected) as volumes:
        for name in names:
            await volumes.create(name, {})
    writers = [Writer(f"shared{i}", names[0]) for i in range(args.shared)]
    writers += [Writer(f"alone{i}", names[i + 1]) for i in range(args.writers - args.shared)]
    async with contextlib.AsyncExitStack() as stack:
        for name in sorted(set(names) - {writer.volume for writer in writers}):
            await stack.enter_async_context(open_volume(file, name))
        jobs = []
        for writer in writers:
            if args.mounts:
                where = cluster.dir.parent / writer.name
                await trio.to_thread.run_sync(cluster.mount, writer.volume, where)
                (where / writer.name).mkdir()
                jobs.append((writer.by_mount, where))
            else:
                volume = await stack.enter_async_context(open_volume(file, writer.volume))
                await volume.mkdir(writer.name)
                jobs.append((writer.by_library, volume))
        await trio.sleep(3)
        well = await phase("idle", args.short, cluster, limit, 0, [])
        async with trio.open_nursery() as nursery:
            for job in jobs:
                nursery.start_soon(*job)
            for name, seconds, cores in (
                ("no limit", args.short, 0),
                (f"{args.cpu:g} cores", args.seconds, args.cpu),
                ("limit lifted", args.short, 0),
            ):
                well &= await phase(name, seconds, cluster, limit, cores, writers)
            for writer in writers:
                writer.stopped = True
    for writer in writers:
        async with open_volume(file, writer.volume, mode="ro") as volume:
            number = writer.files[-1][2]
            assert await volume.read_bytes(f"{writer.name}/{number}") == content(number)
    return well and not any(writer.errors for writer in writers)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cpu", type=float, default=0.1, help="cores for all daemons together")
    parser.add_argument("--writers", type=int, default=20)
    parser.add_argument("--shared", type=int, default=10, help="writers that share one volume")
    parser.add_argument("--volumes", type=int, default=50)
    parser.add_argument("--seconds", type=float, default=60, help="under the limit")
    parser.add_argument("--short", type=float, default=10, help="seconds of each other phase")
    parser.add_argument("--mounts", action="store_true", help="writers use mounts, not the library")
    parser.add_argument("--logs", action="store_true", help="print the daemons' logs at the end")
    args = parser.parse_args()
    end_in_order()
    with tempfile.TemporaryDirectory(prefix="dfs-overload-") as base:
        cluster = LocalCluster(base).init()
        try:
            cluster.up()
            with CpuLimit([cluster.pid(n, role) for n in cluster.nodes for role in ROLES]) as limit:
                return 0 if trio.run(measure, cluster, limit, args) else 1
        finally:
            cluster.down()
            for log in sorted((cluster.dir / "log").glob("*.log")) if args.logs else ():
                print(f"== {log.name}\n{log.read_text()}")


if __name__ == "__main__":
    sys.exit(main())
