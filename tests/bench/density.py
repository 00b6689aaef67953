"""What many mounted volumes cost a node, when they are idle and when some of them stream.

    PYTHONPATH=tests:. .venv/bin/python tests/bench/density.py 200 --streams 20 --limit 6144

A mount service runs in a new memory cgroup, as in its pod, and mounts the volumes. Every second
mount is exclusive. The cluster and the streaming programs run outside that cgroup. Each stream
writes a file of random bytes, syncs it, drops it from the page cache, and verifies it.

PSS and CPU time are sums over the cgroup's processes. "Charged" is the cgroup's usage without the
page cache that the kernel can reclaim, so it includes kernel memory. It is sampled every 50 ms.
The script fails if a stream fails or the kernel kills a process for lack of memory.
"""

import argparse
import contextlib
import os
import tempfile
import time
import zlib
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from random import Random

from dfs.admin.mounting import mount_points
from dfs.client.opening import registry
from dfs.mountservice.client import MountRequest
from dfs.system.cgroup import MemoryCgroup
from tests.support.clusters.localcluster import LocalCluster
from tests.support.services.mountservice import Service
from tests.support.waiting import wait_until

MIB = 1 << 20


class Pod:
    """A new memory cgroup."""

    def __init__(self, limit):
        own = MemoryCgroup().directories()
        self.v1 = (own[0] / "memory.limit_in_bytes").exists()
        # In version 2, a cgroup that has processes cannot have limited children.
        self.path = own[0 if self.v1 else -1] / f"dfs-density-{os.getpid()}"
        self.path.mkdir()
        (self.path / ("memory.limit_in_bytes" if self.v1 else "memory.max")).write_text(str(limit))
        self.prefix = ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(self.path)]

    def pids(self):
        return (self.path / "cgroup.procs").read_text().split()

    def table(self, name):
        lines = (self.path / name).read_text().splitlines()
        return {key: int(value) for key, value in map(str.split, lines)}

    def charged(self):
        usage = self.path / ("memory.usage_in_bytes" if self.v1 else "memory.current")
        stat = self.table("memory.stat")
        return int(usage.read_text()) - stat["active_file"] - stat["inactive_file"]

    def kills(self):
        return self.table("memory.oom_control" if self.v1 else "memory.events")["oom_kill"]

    def close(self):
        wait_until(lambda: not self.pids(), 120, "the end of the mount processes")
        self.path.rmdir()


def proc_files(pids, name):
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a probe has ended
            yield Path(f"/proc/{pid}/{name}").read_text()


def cpu_seconds(pids):
    """The CPU time of processes and of their children that have ended."""
    fields = (text.rpartition(")")[2].split()[11:15] for text in proc_files(pids, "stat"))
    return sum(int(ticks) for four in fields for ticks in four) / os.sysconf("SC_CLK_TCK")


def report_idle(title, pod, service, args):
    time.sleep(args.settle)
    cluster = service.cluster
    groups = {
        "pod": pod.pids(),
        "of which the service": [service.process.pid],
        "metadata nodes": [cluster.pid(node, "metadata") for node in cluster.nodes],
    }
    before = {name: cpu_seconds(pids) for name, pids in groups.items()}
    time.sleep(args.seconds)
    load = {
        name: (cpu_seconds(pids) - before[name]) / args.seconds for name, pids in groups.items()
    }
    rollups = proc_files(pod.pids(), "smaps_rollup")
    pss = sum(int(text.split("Pss:")[1].split()[0]) for text in rollups if text) / 1024
    print(
        f"{title}: {len(pod.pids())} processes, PSS {pss:.0f} MiB ({pss / args.volumes:.1f} for"
        f" each volume), charged {pod.charged() // MIB} MiB; load on one core:",
        ", ".join(f"{name} {share:.1%}" for name, share in load.items()),
    )


def stream(path, blocks):
    """Write and verify a file; returns the seconds that each direction took."""
    block, written, read = Random(path.parent.name).randbytes(MIB - 8), 0, 0
    began = time.monotonic()
    with path.open("wb") as file:
        for number in range(blocks):
            file.write(data := number.to_bytes(8) + block)
            written = zlib.crc32(data, written)
        file.flush()
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    synced = time.monotonic()
    with path.open("rb") as file:
        while data := file.read(MIB):
            read = zlib.crc32(data, read)
    assert read == written, f"{path} has the wrong content"
    return synced - began, time.monotonic() - synced


def report_streams(pod, targets, size):
    peak = 0
    with ThreadPoolExecutor(len(targets)) as pool:
        running = [pool.submit(stream, target / "stream", size) for target in targets]
        while wait(running, 0.05).not_done:
            peak = max(peak, pod.charged())
    print(f"{len(targets)} streams: peak charged {peak // MIB} MiB, {pod.kills()} OOM kills")
    writing, reading = map(max, zip(*(one.result() for one in running), strict=True))
    print(f"the slowest stream wrote {size} MiB in {writing:.1f} s and read in {reading:.1f} s")


def measure(pod, service, targets, args):
    async def create(connected):
        async with registry(connected) as volumes:
            for target in targets:
                await volumes.create(target.name, {})

    service.cluster.ask(create)
    began = time.monotonic()
    for number, target in enumerate(targets):
        request = MountRequest(target.name, str(target), exclusive=number % 2 == 1)
        service.ask("attach", request, wait=120)
        (target / "small").write_text("a volume in use")
    print(f"mounted {args.volumes} volumes in {time.monotonic() - began:.0f} s")
    print(f"max_volumes_per_node: {service.ask('max_volumes')}")
    report_idle("idle", pod, service, args)
    if args.streams:
        report_streams(pod, targets[: args.streams], args.size)
        report_idle("idle again", pod, service, args)
    assert not pod.kills(), service.log()


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("volumes", type=int, nargs="?", default=200)
    parser.add_argument("--streams", type=int, default=20)
    parser.add_argument("--size", type=int, default=256, help="MiB of each stream")
    parser.add_argument("--limit", type=int, default=6144, help="MiB for the cgroup")
    parser.add_argument("--memory", help="the service's --memory, to compare with a larger budget")
    parser.add_argument("--nodes", type=int, default=1, help="of the cluster")
    parser.add_argument("--settle", type=float, default=35, help="seconds until mounts are idle")
    parser.add_argument("--seconds", type=float, default=20, help="over which CPU time is measured")
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="dfs-density-") as base,
        contextlib.ExitStack() as stack,
    ):
        targets = [Path(base, f"v{number}") for number in range(args.volumes)]
        for target in targets:  # The service makes its mount points immutable.
            stack.callback(mount_points.release, target)
        pod = stack.enter_context(contextlib.closing(Pod(args.limit * MIB)))
        cluster = LocalCluster(base, args.nodes)
        stack.callback(cluster.destroy)
        cluster.init().up().dfs("cluster", "bootstrap", "--wait", 60)
        cluster.env["MALLOC_ARENA_MAX"] = "2"  # as in the image
        service = stack.enter_context(contextlib.closing(Service(base, cluster)))
        service.start(*(["--memory", args.memory] if args.memory else []), prefix=pod.prefix)
        measure(pod, service, targets, args)


if __name__ == "__main__":
    main()
