"""How fast an empty chunkserver fills from two others, in this version and in another one.

    .venv/bin/python tests/bench/refill.py [--against CHECKOUT] [--round-trip MS] [--runs N]

The servers are the processes of `chunks.py`: real disks, TCP on loopback, no TLS, default settings.
Each request of the empty server is delayed by the round-trip time, which models latency but not
TCP's windows. The time runs from its first chunk to its last. The versions take turns.
"""

import argparse
import contextlib
import os
import random
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import trio

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))

from chunks import CLUSTER, cluster_map

from dfs.base.clock import SystemClock
from dfs.client.chunks.client import ChunkClient
from dfs.rpc.endpoint import RpcEndpoint

THIS = HERE.parents[1]
WORKLOADS = ((64 << 10, 200), (1 << 20, 100), (4 << 20, 100))  # chunk size, chunks
SERVER = """
import runpy, sys, trio
bench, delay = runpy.run_path(sys.argv.pop()), float(sys.argv.pop())
call = bench["RpcEndpoint"].call

async def delayed(*args, **options):
    await trio.sleep(delay)
    return await call(*args, **options)

bench["RpcEndpoint"].call = delayed
bench["main"]()
"""


@contextlib.contextmanager
def server(checkout, number, delay=0.0):
    """Run a chunkserver of a checkout on an empty directory."""
    with tempfile.TemporaryDirectory(prefix="dfs-refill-") as directory:
        script = checkout.resolve() / "tests/bench/chunks.py"
        command = [
            sys.executable,
            "-c",
            SERVER,
            "serve",
            str(number),
            directory,
            str(delay),
            script,
        ]
        with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=checkout) as process:
            try:
                assert process.stdout.readline() == b"ready\n"
                yield
            finally:
                process.terminate()


@contextlib.asynccontextmanager
async def endpoint():
    rpc = RpcEndpoint(cluster_id=CLUSTER, name="bench", clock=SystemClock(), random=random.Random())
    async with trio.open_nursery() as nursery:
        await nursery.start(rpc.run)
        yield rpc, nursery
        nursery.cancel_scope.cancel()


async def write(size, count):
    cluster = cluster_map()
    async with endpoint() as (rpc, nursery):
        client = ChunkClient(
            rpc, lambda: cluster, SystemClock(), salt=b"s" * 16, random=random.Random(0)
        )
        await nursery.start(client.run)
        for _ in range(count):
            await client.put(os.urandom(size), durable=True)


async def watch(count):
    """Return the chunks per second that arrive at server 3."""
    address, samples = cluster_map().node(3).chunk_addr, []
    async with endpoint() as (rpc, _):
        while not samples or samples[-1][1] < count:
            await trio.sleep(0.02)
            (listed,), _ = await rpc.call(address, "chunk.list", (b"", count), timeout=60)
            if listed:
                samples.append((trio.current_time(), len(listed)))
    (began, first), (ended, last) = samples[0], samples[-1]
    return (last - first) / (ended - began)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--against", type=Path, help="a checkout of another version")
    parser.add_argument("--round-trip", type=float, default=20.0, help="milliseconds")
    parser.add_argument("--runs", type=int, default=3)
    args = parser.parse_args()
    versions = {"this": THIS} | ({"other": args.against} if args.against else {})
    for size, count in WORKLOADS:
        rates = {name: [] for name in versions}
        with server(THIS, 1), server(THIS, 2):
            trio.run(write, size, count)
            for name, checkout in [*versions.items()] * args.runs:
                with server(checkout, 3, args.round_trip / 1000):
                    rates[name].append(trio.run(watch, count) * size / 2**20)
        medians = (f"{name} {statistics.median(r):6.1f} MiB/s" for name, r in rates.items())
        print(f"{count} chunks of {size >> 10:4} KiB:", *medians, sep="   ", flush=True)


if __name__ == "__main__":
    main()
