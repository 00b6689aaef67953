"""What many volumes cost a cluster of three nodes: GC cycles, idle time, listings and open sessions.

    .venv/bin/python tests/bench/volumes.py [COUNT ...] [--open N] [--seconds S]    default: 10 1000

Each volume gets one small file.  Library sessions stand in for mounts: each has connections of its
own and sends the same requests, but all run in this process.  The CPU time is that of the metadata
nodes with their worker processes.  The garbage collector is paused except for the measured cycles.
"""

import argparse
import contextlib
import resource
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE)]

import trio
from overload import counters
from sharing import cpu_seconds

from dfs.admin import garbage_collection
from dfs.base.codec import pack
from dfs.client.diagnosis import reached
from dfs.client.opening import open_volume, registry
from dfs.rpc import calls
from dfs.wire.methods import node_rpc
from tests.support.clusters.localcluster import LocalCluster, end_in_order

PARALLEL = 16  # volumes that are created, opened or closed at a time
TIMEOUT = 120.0


@contextlib.contextmanager
def meter(cluster):
    """Yield an object that afterwards has the `seconds`, `cpu` and `requests` of the block."""
    pids = [cluster.pid(node, "metadata") for node in cluster.nodes]
    used, requests = SimpleNamespace(), counters(cluster)
    cpu, began = cpu_seconds(pids), time.monotonic()
    yield used
    used.seconds, used.cpu = time.monotonic() - began, cpu_seconds(pids) - cpu
    used.requests = counters(cluster) - requests


def load(cluster, used):
    return f"{100 * used.cpu / used.seconds / len(cluster.nodes):.2f} % of a core on each node"


async def create(connected, numbers):
    async def one(number):
        async with limit:
            await volumes.create(f"v{number}", {})

    limit = trio.CapacityLimiter(PARALLEL)
    async with registry(connected, timeout=TIMEOUT) as volumes, trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(one, number)


async def change(connected, count):
    async def one(name):
        async with limit, open_volume(connected, name, timeout=TIMEOUT, watch=False) as volume:
            await volume.write_bytes(f"file-{count}", bytes(1000))

    limit = trio.CapacityLimiter(PARALLEL)
    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(one, f"v{number}")


async def gc_cycle(cluster, connected, what):
    async def last_cycle():
        """`dfs gc status` would also ask every volume for its usage."""
        for node in connected.get_map().nodes:
            (collects, last, _), _ = await connected.rpc.call(
                node.metadata_addr, "gc.status", timeout=TIMEOUT
            )
            if collects and last:
                return last
        return {"round": 0}

    before = (await last_cycle())["round"]
    with meter(cluster) as used:
        await garbage_collection.pause_or_resume(connected, "run")
        while (last := await last_cycle())["round"] == before:  # noqa: ASYNC110 - no event to await
            await trio.sleep(0.5)
        await stop_collector(connected)
    print(
        f"  GC cycle, {what}: {used.requests['vol.commit']} commits, {last['took']:.1f} s,"
        f" {used.cpu:.1f} s of CPU time; {dict(used.requests.most_common(5))}"
    )


def record_sizes(connected, sizes):
    """Keep the bytes of each method's largest request plus reply in `sizes`."""
    call = connected.rpc.call

    async def recording(address, method, args=(), *more, **options):
        reply = await call(address, method, args, *more, **options)
        sizes[method] = max(sizes[method], len(pack(args)) + len(pack(reply[0])))
        return reply

    connected.rpc.call = recording


async def hold_open(cluster, count, seconds):
    """Keep idle sessions open, and then sync one write in each."""
    sizes, waits = Counter(), []
    opened, finish, limit = trio.Semaphore(0), trio.Event(), trio.CapacityLimiter(PARALLEL)

    async def hold(number):
        async with contextlib.AsyncExitStack() as stack:
            async with limit:
                connected = await stack.enter_async_context(reached(cluster.dir / "cluster.json"))
                opening = open_volume(connected, f"v{number}", timeout=TIMEOUT)
                volume = await stack.enter_async_context(opening)
            if not number:
                record_sizes(connected, sizes)
            opened.release()
            await finish.wait()
            async with limit:
                began = time.monotonic()
                async with volume.open("last", "wb") as file:
                    await file.write(b"x")
                    await file.sync()
                waits.append(time.monotonic() - began)

    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(hold, number)
        for _ in range(count):
            await opened.acquire()
        await trio.sleep(3)
        sizes.clear()
        with meter(cluster) as used:
            await trio.sleep(seconds)
        rates = {name: round(n / used.seconds) for name, n in used.requests.most_common(4)}
        print(f"  {count} open and idle: {load(cluster, used)}; requests per second: {rates}")
        print(f"  bytes of a session's largest request with its reply: {dict(sizes)}")
        finish.set()
    waits.sort()
    print(f"  a synced write on each: median {waits[count // 2]:.2f} s, at most {waits[-1]:.2f} s")


async def stop_collector(connected):
    """Stop the cycles altogether. Under `dfs gc pause`, they would still make restore points."""
    request = node_rpc.NodeSteerRequest("collect", "pause")
    for node in connected.get_map().nodes:
        await calls.call(connected.rpc, node.metadata_addr, node_rpc.STEER, request, timeout=10)


async def measure(cluster, args):
    async with reached(cluster.dir / "cluster.json") as connected:
        await stop_collector(connected)
        for have, count in zip([0, *args.counts], args.counts, strict=False):
            print(f"{count} volumes")
            await create(connected, range(have, count))
            await change(connected, count)
            await gc_cycle(cluster, connected, "all changed")
            await gc_cycle(cluster, connected, "none changed")
            await trio.sleep(5)
            with meter(cluster) as used:
                await trio.sleep(args.seconds)
            print(f"  none open: {load(cluster, used)}")
            with meter(cluster) as used:
                listed = await trio.to_thread.run_sync(cluster.dfs, "volume", "list")
            unknown = sum("?" in line for line in listed.stdout.splitlines())
            print(f"  dfs volume list: {used.seconds:.1f} s, {unknown} volumes without usage")
            await hold_open(cluster, min(count, args.open), args.seconds)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("counts", type=int, nargs="*", default=[10, 1000], help="ascending")
    parser.add_argument("--open", type=int, default=100, help="volumes to hold open, at most")
    parser.add_argument("--seconds", type=float, default=60, help="of each idle measurement")
    args = parser.parse_args()
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # a session has about ten connections
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as base:
        cluster = LocalCluster(base)
        try:
            cluster.init().up()
            trio.run(measure, cluster, args)
        finally:
            cluster.destroy()


if __name__ == "__main__":
    end_in_order()
    main()
