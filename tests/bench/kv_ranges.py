"""The part of `kv.py --ranges`: ranges of ten keys beside single gets, in an ordered `lww` keyspace.

Half of the keys are in one group, and the others in groups of 100. They are written in random order
straight into the store of a stopped node, with the usual flushes and merges, and the other nodes get
a copy. One client then makes one call at a time, at quorum and for random keys. The operations take
turns in short rounds, and a ratio is the median of the rounds' ratios to the get.
"""

import random
import shutil
import statistics
import time

import trio

import dfs
from dfs.base.clock import SystemClock
from dfs.cluster.keyspaces import PUT
from dfs.disk.real import RealDisk
from dfs.env import Env
from dfs.metadata.digests import REGISTERS, PartitionDigests
from dfs.metadata.kv import versions
from dfs.metadata.kv.keyspaces import datatypes
from dfs.metadata.kv.receipts import WriteOrigin
from dfs.metadata.kv.replica import partition_of_row
from dfs.metadata.kv.routing import row_in
from dfs.metadata.store.engine import Store
from dfs.metadata.store.options import LsmOptions
from dfs.metadata.sync.repair import OWN
from dfs.testing.simulator.processes import SimProcesses

SMALL_GROUP, RANGE, BATCH = 100, 10, 5000
ROUNDS, CALLS = 7, 200


def group_of(number, count):
    return b"r/large/" if number < count // 2 else b"r/%d/" % (number // SMALL_GROUP)


def key_of(number, count):
    return group_of(number, count) + b"%08d" % number


async def open_store(folder):
    rng = random.Random(2)
    env = Env(SystemClock(), RealDisk(folder), None, SimProcesses(rng), rng)
    return await Store.open(env, options=LsmOptions(own=OWN))


async def copy_store(source, target):
    """Replace a node's store, but keep the rows with its own state."""
    store = await open_store(target)
    own = dict(store.iterate(b"n"))
    store.close()
    shutil.rmtree(target / "lsm")
    shutil.copytree(source / "lsm", target / "lsm")
    store = await open_store(target)
    await store.batch([*({key: None for key, _ in store.iterate(b"n")} | own).items()])
    store.close()


async def load(folder, keyspace, count):
    rng, now = random.Random(1), time.time_ns() // 1000
    write = datatypes.KeyspaceWrite(keyspace, PUT, (bytes(100),), now, stamp=1)
    origin = WriteOrigin(bytes(8), False, b"")
    register = datatypes.apply(write, versions.EMPTY, (), origin, b"an actor", lambda: 1 << 50)
    head, _, tail = versions.encode(register).rpartition(bytes(100))
    numbers = rng.sample(range(count), count)
    store = await open_store(folder)
    digests = PartitionDigests(store, cache_bytes=1 << 30)
    digests.load()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store.run)
        values = random.Random(3)
        for at in range(0, count, BATCH):
            rows = [row_in(keyspace, key_of(n, count)) for n in numbers[at : at + BATCH]]
            ops = [(row, head + values.randbytes(100) + tail) for row in rows]
            changes = [(REGISTERS, partition_of_row(row), row, None, new) for row, new in ops]
            await store.batch(ops + digests.ops(changes))
        await store.flush()
        nursery.cancel_scope.cancel()
    store.close()


async def compare(cluster, count, processor_time):
    rng = random.Random(4)
    async with dfs.connect(cluster.dir / "cluster.json", timeout=60) as keys:

        async def get():
            assert (await keys.get(key_of(rng.randrange(count), count))).values

        async def scan(number, reverse):
            bound = {"end" if reverse else "start": key_of(number, count)}
            found = keys.scan(group_of(number, count), **bound, reverse=reverse, limit=RANGE)
            assert len([entry async for entry in found]) == RANGE

        def in_large():
            return rng.randrange(RANGE, count // 2 - RANGE)

        def in_small():
            first = rng.randrange(count // 2, count, SMALL_GROUP)
            return first + rng.randrange(RANGE, SMALL_GROUP - RANGE)

        operations = {
            "get": get,
            "range, small group": lambda: scan(in_small(), False),
            "range, large group": lambda: scan(in_large(), False),
            "reverse range, large group": lambda: scan(in_large(), True),
        }
        pids = [cluster.pid(name, "metadata") for name in cluster.nodes]
        samples = {label: [] for label in operations}
        for _ in range(1 + ROUNDS):
            for label, operation in operations.items():
                times, used = [], processor_time(pids)
                for _ in range(CALLS):
                    began = time.perf_counter()
                    await operation()
                    times.append(time.perf_counter() - began)
                used = (processor_time(pids) - used) / CALLS
                samples[label].append((statistics.median(times), used))
    for label, rounds in samples.items():  # The first round only warms up.
        cells = []
        for i in (0, 1):
            ratios = [own[i] / base[i] for own, base in zip(rounds, samples["get"], strict=True)][
                1:
            ]
            cells.append(f"{statistics.median(own[i] for own in rounds[1:]) * 1e3:.2f}")
            cells.append(
                f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            )
        print(f"| {count:,} | {label} | {' | '.join(cells)} |", flush=True)


def measure_ranges(cluster, count, processor_time):
    """Fill a running cluster without keyspaces, and print the rows for this number of keys."""
    cluster.dfs("kv", "upgrade")

    async def create():
        async with dfs.connect(cluster.dir / "cluster.json", timeout=60) as keys:
            return await keys.create_keyspace(b"r/", "lww", separator=b"/")

    keyspace = trio.run(create)
    cluster.down()
    trio.run(load, cluster.dir / cluster.nodes[0] / "metadata", keyspace, count)
    measure_loaded(cluster, count, processor_time)


def measure_loaded(cluster, count, processor_time):
    """Start a stopped cluster whose first node has the keys, and print the rows."""
    first, *others = (cluster.dir / name / "metadata" for name in cluster.nodes)
    for folder in others:
        trio.run(copy_store, first, folder)
    cluster.up()
    for name in cluster.nodes:
        cluster.kill(name, ["chunkserver"])
    pids = [cluster.pid(name, "metadata") for name in cluster.nodes]
    for _ in range(60):  # After a start, the nodes count their rows and finish their merges.
        used = processor_time(pids)
        time.sleep(2)
        if (background := (processor_time(pids) - used) / 2) < 0.05:
            break
    print(f"background work of the nodes: {background:.0%} of a core")
    print("| keys | operation | p50 ms | ratio | CPU ms | ratio |\n|---|---|---|---|---|---|")
    trio.run(compare, cluster, count, processor_time)
