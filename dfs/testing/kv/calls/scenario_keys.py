"""Programs use keys through the real client, and are judged only by their calls and results.

Three to nine metadata nodes pause, crash and lose links, often in the middle of a write, so clients
resend their calls and abandoned attempts finish late. Clients pause too.

    K1  A read returns only values that a call has written to this key.
    K2  A value disappears only if a user who had seen it replaced or deleted it.
    K3  A call is one write, however often it is resent: once its value is gone, it stays gone.
    K4  Without faults every call succeeds, even if many programs overwrite one key at once.
"""

from functools import partial
from itertools import count
from random import Random

import trio

from dfs.client.connect import Cluster
from dfs.client.kv import BLIND, KV, partition_of_key
from dfs.cluster.formats import RECEIPTS
from dfs.cluster.map import METADATA
from dfs.errors import DfsError, InvalidArgument
from dfs.metadata.kv.coordinator import MEMORY_AGE
from dfs.metadata.kv.versions import MAX_SIBLINGS
from dfs.rpc.blobs import BlobClient
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.clusters.metadata_cluster import MetadataCluster
from dfs.testing.kv.calls.call_mutants import BROKEN
from dfs.testing.kv.calls.call_oracle import KeyCallOracle, SeenValues
from dfs.testing.kv.calls.pausing_network import PausingNetwork
from dfs.testing.kv.clients import EXPECTED
from dfs.testing.kv.oracle import KvViolation
from dfs.testing.simulator.seeded import run_judged
from dfs.testing.simulator.wrapping import wrapped

NAME = "keys"
MUTANTS = {name: about for name, (about, _) in BROKEN.items()}
CALLS = 60  # of all programs together, in each half of a run

_Context = tuple[bytes, SeenValues]


class _Run:
    """The programs and the faults of one seed."""

    def __init__(self, random: Random, network: PausingNetwork, cluster: MetadataCluster) -> None:
        self.random = random
        self.network = network
        self.cluster = cluster
        keys = [b"key-%d" % n for n in random.sample(range(100), random.choice((1, 2, 3)))]
        self.oracles = {key: KeyCallOracle(key) for key in keys}
        self.numbers = count()
        self.plain = random.choice((0.0, 0.3, 0.9))  # the share of writes without a context
        self.deletes = random.choice((0.0, 0.15, 0.4))
        self.levels = random.choice((["quorum"], ["quorum"] * 6 + ["one", "one", "all"]))
        self.fault_rate = random.choice((0.1, 0.3))
        self.faulty: set[int] = set()

    def connect(self, name: str) -> KV:
        rpc = self.network.endpoint(name)
        cluster = self.cluster
        blobs = BlobClient(rpc, cluster.map, cluster.clock)
        return KV(Cluster(rpc, cluster.map, blobs, cluster.clock, Random(self.random.random())))

    async def play(self) -> None:
        programs = self.random.choice((1, 2, 4))
        async with trio.open_nursery() as faults:
            for half in range(2):
                async with trio.open_nursery() as nursery:
                    for n in range(programs):
                        nursery.start_soon(
                            self.program, f"client{half}.{n}", CALLS // programs, faults
                        )
                if not half and self.random.random() < 0.3:
                    await trio.sleep(MEMORY_AGE + 1)
        self.network.drop = 0.0
        await trio.sleep(15)
        try:
            await self.finish(self.connect("last"))
        except* DfsError as errors:
            raise KvViolation(
                f"K4: a call fails without faults: {errors.exceptions[0]!r}"
            ) from errors

    async def finish(self, client: KV) -> None:
        for key in self.oracles:
            await self.read(client, key, "all")
        if self.random.random() < 0.2:
            async with trio.open_nursery() as nursery:
                for _ in range(MAX_SIBLINGS + 16):
                    nursery.start_soon(self.write, client, key, self.new_value(), None, "quorum")
            await self.read(client, key, "all")

    def new_value(self) -> bytes:
        return b"%d" % next(self.numbers)

    async def program(self, name: str, calls: int, faults: trio.Nursery) -> None:
        random = self.random
        client = self.connect(name)
        contexts: dict[bytes, _Context] = {}
        for _ in range(calls):
            await trio.sleep(random.random() * random.choice((0.01, 0.3, 2.0)))
            key = random.choice(list(self.oracles))
            level = random.choice(self.levels)
            value = None if random.random() < self.deletes else self.new_value()
            source = random.choice(list(self.oracles)) if random.random() < 0.1 else key
            context = contexts.get(source)
            if context is None or source != key:
                context = context[0] if context else BLIND, SeenValues()
            try:
                if random.random() < 0.4:
                    contexts[key] = await self.read(client, key, level)
                    continue
                if random.random() < self.fault_rate:
                    faults.start_soon(self.fault, name, key)
                given = None if random.random() < self.plain else context
                contexts[key] = await self.write(client, key, value, given, level)
            except InvalidArgument:
                if source == key:
                    raise
            except EXPECTED:
                continue  # The oracle allows a failed write to take effect.

    async def read(self, client: KV, key: bytes, level: str) -> _Context:
        oracle = self.oracles[key]
        before = oracle.begin_read()
        entry = await client.get(key, level=level)
        values = frozenset(entry.values)
        if level == "one":
            return entry.context, SeenValues(values)
        oracle.end_strict_read(before, values)
        return entry.context, SeenValues(values, values)

    async def write(
        self, client: KV, key: bytes, value: bytes | None, context: _Context | None, level: str
    ) -> _Context:
        oracle = self.oracles[key]
        given, seen = context or (None, None)
        call = oracle.begin_write(value, seen)
        try:
            if value is None:
                entry = await client.delete(key, context=given, level=level)
            else:
                entry = await client.put(key, value, context=given, level=level)
        except DfsError:
            oracle.end_write(call, by_quorum=False)
            raise
        return entry.context, oracle.end_write(call, by_quorum=level != "one")

    async def fault(self, client: str, key: bytes) -> None:
        """Disturb a likely coordinator, or the client, at some step of a write that begins now."""
        random = self.random
        network = self.network
        await trio.sleep(random.choice((0.0, random.uniform(0.0, 0.01))))
        replicas = self.cluster.map().replicas(METADATA, partition_of_key(key))
        node = self.cluster.nodes[replicas[random.choice((0, 0, 0, 1, 2))]]
        if node.number in self.faulty or len(self.faulty) >= random.choice((1, 1, 2)):
            return
        long = not self.faulty and random.random() < 0.1
        seconds = MEMORY_AGE + 200 if long else random.uniform(1.0, 10.0)
        kind = random.choice(("pause", "pause", "pause", "crash", "replies", "peers", "client"))
        self.faulty.add(node.number)
        if kind == "crash":
            node.crash()
        elif kind == "pause":
            network.pause(node.name, seconds)
        elif kind == "client":
            network.pause(client, min(seconds, 10.0))
        peers = [other.name for other in self.cluster.nodes.values() if other is not node]
        cut = {"replies": [client], "peers": peers}.get(kind, [])
        for target in cut:
            network.block(node.name, target)
        await trio.sleep(seconds)
        for target in cut:
            network.unblock(node.name, target)
        if not node.up:
            await node.start()
        self.faulty.remove(node.number)


async def _play(seed: int) -> None:
    random = Random(seed)
    clock = SimClock()
    network = PausingNetwork(random, clock, reorder=0.05)
    async with network, trio.open_nursery() as nursery:
        cluster = MetadataCluster(
            seed,
            network,
            nursery,
            nodes=random.choice((3, 3, 5)) if seed % 4 < 2 else 4 + seed // 4 % 6,
        )
        cluster.clock = clock
        await cluster.start()
        network.drop = random.choice((0.0, 0.0, 0.03))
        await _Run(random, network, cluster).play()
        nursery.cancel_scope.cancel()


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    with wrapped([BROKEN[mutant][1]] if mutant else []):
        return run_judged(
            partial(_play, seed),
            seed=seed,
            name=NAME,
            wanted=(KvViolation,),
            oldest_format=RECEIPTS,
        )
