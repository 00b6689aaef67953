"""Runs YCSB's mixes on three dfs nodes and three etcd nodes in turns: `ycsb.py --etcd PROGRAM`.

Workloads. A has 50 % puts, B has 5 %, C only gets, and `puts` only puts. Keys follow a zipfian
distribution with YCSB's constant of 0.99, and a value is one field of 100 bytes. dfs uses an `lww`
keyspace with quorum reads and writes, and etcd linearizable reads. Both sync every write, and
neither uses TLS. dfs has two rows: its default put reads the key first, and its blind put
(`context=BLIND`) is the counterpart of etcd's. In `compare-and-set`, each caller replaces its own
key on the condition of the version that it wrote last, so there are no conflicts. dfs uses a strict
keyspace for that, and etcd a transaction.

Equally fast clients. Both servers batch what arrives together, so a slow client changes their CPU
time per operation. One process therefore drives both systems with the same loop. Its etcd client
(`etcd.py`) is the faster one, and spins before each call until it needs as much CPU time per
operation as the dfs client with blind puts. A warm-up turn measures the difference, and every
round corrects it. `--unpadded` turns this off. `compare-and-set` is never padded, because a dfs
client runs the transaction itself, and slowing etcd's client as much would flatter dfs.

Figures. Server CPU time is that of all daemons of a system during its turn, including idle work.
A cell has the median and the range of the rounds. A ratio divides dfs by etcd within each round.
The last line shows how much work the servers did outside their turns, which no row includes.
"""

import argparse
import contextlib
import gc
import itertools
import os
import random
import shutil
import statistics
import sys
import tempfile
import time
from typing import NamedTuple

import trio

sys.path.insert(0, os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))))

from etcd import EtcdCluster
from kv import conditions
from turns import in_turn

import dfs
from dfs.client.kv import BLIND
from tests.support.clusters.localcluster import LocalCluster, end_in_order

SWAP = "compare-and-set"
PUT_SHARES = {"A": 0.5, "B": 0.05, "C": 0.0, "puts": 1.0}
ZIPF = 0.99
VALUE_SIZE = 100
SETTLE = 0.05  # seconds after a turn, in which the last replica finishes its writes


class Sample(NamedTuple):
    """One turn: CPU microseconds per operation, and operations per second."""

    servers: float
    client: float
    rate: float


def cpu_seconds(pids):
    """The CPU time of the processes with all their threads, from their POSIX CPU clocks."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def spin(seconds):
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass


def key_of(number):
    return b"ycsb/user%d" % number


class DfsSystem:
    """The operations on dfs. `context` is None for the default put, or `BLIND`."""

    padding = 0.0

    def __init__(self, keys, pids, context):
        self._keys, self.pids, self._context = keys, pids, context

    async def get(self, key):
        return (await self._keys.get(key)).value

    async def put(self, key, value):
        await self._keys.put(key, value, context=self._context)

    async def swap(self, key, value, version):
        return (await self._keys.put(key, value, if_version=version, if_absent=not version)).version


class EtcdSystem:
    """The operations on etcd."""

    padding = 0.0  # seconds for which the client spins before each call

    def __init__(self, client, pids):
        self._client, self.pids = client, pids
        self.get, self.put = client.get, client.put

    async def swap(self, key, value, version):
        return await self._client.swap(key, value, version or 0)


class Driver:
    """Runs turns of `seconds` on the first `records` keys."""

    def __init__(self, records, seconds):
        self._records, self._seconds = records, seconds
        self._random = random.Random(1)
        weights = [rank**-ZIPF for rank in range(1, records + 1)]
        self._keys = [key_of(n) for n in self._random.choices(range(records), weights, k=1 << 18)]
        self._versions = {}  # (system, key) -> the version that `swap` returned last
        self.counted = {}  # a system's pids -> their CPU seconds within turns

    async def load(self, system):
        numbers = iter(range(self._records))

        async def caller():
            for number in numbers:
                await system.put(key_of(number), self._random.randbytes(VALUE_SIZE))

        async with trio.open_nursery() as nursery:
            for _ in range(64):
                nursery.start_soon(caller)

    async def turn(self, system, workload, depth, seed, share=1.0):
        """Run a workload for a `share` of the usual time. Equal seeds give equal requests."""
        rng, done = random.Random(seed), itertools.count()

        async def mixed(_caller):
            key = rng.choice(self._keys)
            if rng.random() < PUT_SHARES[workload]:
                await system.put(key, rng.randbytes(VALUE_SIZE))
            elif len(await system.get(key)) != VALUE_SIZE:
                raise AssertionError(f"{key!r} has a wrong value")

        async def swap(caller):
            key, value = b"strict/%d" % caller, rng.randbytes(VALUE_SIZE)
            version = self._versions.get((system, key))
            self._versions[system, key] = await system.swap(key, value, version)

        async def repeat(operation, caller):
            while time.perf_counter() < stop:
                if system.padding:
                    spin(system.padding)
                await operation(caller)
                next(done)

        gc.collect()
        gc.freeze()
        servers, client, start = cpu_seconds(system.pids), time.process_time(), time.perf_counter()
        stop = start + share * self._seconds
        async with trio.open_nursery() as nursery:
            for caller in range(depth):
                nursery.start_soon(repeat, swap if workload == SWAP else mixed, caller)
        client, elapsed = time.process_time() - client, time.perf_counter() - start
        await trio.sleep(SETTLE)
        servers, count = cpu_seconds(system.pids) - servers, next(done)
        self.counted[system.pids] = self.counted.get(system.pids, 0.0) + servers
        return Sample(servers / count * 1e6, client / count * 1e6, count / elapsed)


def cell(values, form):
    low, middle, high = min(values), statistics.median(values), max(values)
    return f"{middle:{form}} ({low:{form}} to {high:{form}})"


def show(found):
    print("| workload | in flight | system | server CPU µs | client CPU µs | ops/s |", end="")
    print(" server CPU ratio | rate ratio |\n|---|---|---|---|---|---|---|---|")
    for (workload, depth), turns in found.items():
        for name, samples in turns.items():
            cells = [cell(column, ",.0f") for column in zip(*samples, strict=True)]
            pairs = list(zip(samples, turns["etcd"], strict=True))
            if name != "etcd":
                cells.append(cell([ours.servers / theirs.servers for ours, theirs in pairs], ".2f"))
                cells.append(cell([ours.rate / theirs.rate for ours, theirs in pairs], ".2f"))
            else:
                cells += ["", ""]
            print(f"| {workload} | {depth} | {name} | {' | '.join(cells)} |")


async def compare(driver, systems, args):
    """Return {(workload, depth): {system: [Sample]}}."""
    rows = [(workload, depth) for depth in args.depths for workload in args.only]
    found, paddings = {}, dict.fromkeys(rows, 0.0)
    for run in range(-1, args.runs):  # The first round warms up.
        for step, row in enumerate(rows):
            has_blind = PUT_SHARES.get(row[0], 0) > 0
            names = [name for name in systems if has_blind or name != "dfs, blind"]
            systems["etcd"].padding = paddings[row]
            samples = dict.fromkeys(names)
            for name in in_turn(names, run, step):
                samples[name] = await driver.turn(systems[name], *row, run, 0.4 if run < 0 else 1)
            if row[0] != SWAP and not args.unpadded:
                lead = samples.get("dfs, blind", samples["dfs"]).client - samples["etcd"].client
                paddings[row] = max(0.0, paddings[row] + lead / 1e6)
            for name, sample in samples.items() if run >= 0 else ():
                found.setdefault(row, {}).setdefault(name, []).append(sample)
    return found


async def measure(cluster, etcd, args):
    driver = Driver(args.records, args.seconds)
    async with dfs.connect(cluster.dir / "cluster.json") as keys, etcd.client() as client:
        await keys.create_keyspace(b"ycsb/", "lww")
        if SWAP in args.only:
            await keys.create_keyspace(b"strict/", "strict")
        pids = tuple(pid for node in cluster.nodes for pid in cluster.pids(node))
        servers = {"dfs": pids, "etcd": tuple(etcd.pids)}
        systems = {
            "dfs": DfsSystem(keys, pids, None),
            "dfs, blind": DfsSystem(keys, pids, BLIND),
            "etcd": EtcdSystem(client, servers["etcd"]),
        }
        await driver.load(systems["dfs, blind"])
        await driver.load(systems["etcd"])
        before = {name: cpu_seconds(pids) for name, pids in servers.items()}
        show(await compare(driver, systems, args))
        shares = [
            f"{name} {1 - driver.counted[pids] / (cpu_seconds(pids) - before[name]):.0%}"
            for name, pids in servers.items()
        ]
        print(f"\nShare of the servers' CPU time outside their turns: {', '.join(shares)}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--etcd", default="etcd", help="the path of the program")
    parser.add_argument("--runs", type=int, default=5, help="rounds")
    parser.add_argument("--seconds", type=float, default=1.2, help="of each turn")
    parser.add_argument("--records", type=int, default=10_000)
    parser.add_argument("--depths", type=int, nargs="+", default=[1, 64], help="requests in flight")
    workloads = [*PUT_SHARES, SWAP]
    parser.add_argument("--only", nargs="+", choices=workloads, default=workloads)
    parser.add_argument("--unpadded", action="store_true", help="do not slow etcd's client down")
    args = parser.parse_args()
    if not shutil.which(args.etcd):
        parser.error(f"there is no program {args.etcd}: install etcd, and give its path to --etcd")
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        cluster = LocalCluster(folder)
        stack.callback(cluster.destroy)
        cluster.init().up()
        etcd = stack.enter_context(EtcdCluster(shutil.which(args.etcd), folder))
        print(f"etcd {etcd.version()}")
        print(f"before: {conditions(folder)}\n", flush=True)
        trio.run(measure, cluster, etcd, args)
        print(f"after: {conditions(folder)}")


if __name__ == "__main__":
    end_in_order()
    main()
