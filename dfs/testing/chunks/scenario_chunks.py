"""Chunkservers and writers under power loss, torn writes, full disks and bit rot.

C1a  After all servers lose power at once, each chunk whose `sync` was acknowledged has W
     verified replicas, not counting those that the scenario damaged itself.
C1b  After the faults end, each such chunk is verified on as many servers as its replication
     factor demands, unless its only replica was damaged.
C3   A read returns the correct bytes or an error.
C4   A server that acknowledged a deletion no longer has the chunk.  If compaction has dropped
     the deletion record, the chunk may return once, and the next deletion removes it for good.
"""

from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, Any

import trio

from dfs.base.ids import is_paged
from dfs.chunks import format as chunks
from dfs.chunkserver.handlers import ChunkHandlers
from dfs.chunkserver.service import ChunkNode
from dfs.chunkserver.store.segments import ChunkStoreOptions, SegmentStore
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.reader import ChunkReader
from dfs.cluster.chunk_replicas import quorum, replicas_of
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Env, Rpc
from dfs.errors import DfsError, StoreFailed
from dfs.testing.clusters.chunk_cluster import ChunkCluster, SimClock
from dfs.testing.simulator import unsynced_start_mutant
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_seeded

if TYPE_CHECKING:
    from collections.abc import Callable

NAME = "chunks"
MUTANTS = (
    "ack-before-sync",
    "sync-ignores-boot",
    "read-without-verify",
    "ingest-without-verify",
    "fewer-acks",
    "no-catch-up",
    "resurrect",
    unsynced_start_mutant.NAME,
)
SERVERS = 4
CLIENTS = 2
COPIES = (0, 2, 4, 1)  # N is 3; the second client asks for one of these
BUSY = 50.0  # virtual seconds of work under faults
DELETE_AGE = 30.0  # seconds after which no request of a writer is still in flight


# -------------------------------------------------------------------------------------- mutants


class _NoSync(SegmentStore):
    async def sync(self) -> None:
        """Acknowledge without touching the disk."""
        await trio.lowlevel.checkpoint()


class _Resurrect(SegmentStore):
    """A mutant that forgets every deletion record."""

    @classmethod
    async def open(
        cls, env: Env, options: ChunkStoreOptions | None = None, **hooks: Any
    ) -> SegmentStore:
        return await super().open(env, replace(options or ChunkStoreOptions(), remember=0), **hooks)


class _NoSyncNode(ChunkNode):
    store_class: type[SegmentStore] = _NoSync


class _ResurrectNode(ChunkNode):
    store_class: type[SegmentStore] = _Resurrect


class _TrustingHandlers(ChunkHandlers):
    async def _verify(
        self, chunk_id: bytes, data: memoryview
    ) -> tuple[chunks.ChunkHeader, memoryview | None]:
        return chunks.ChunkHeader.parse(data), None


class _TrustingNode(ChunkNode):
    handlers_class: type[ChunkHandlers] = _TrustingHandlers


class _IgnoresBoot(ChunkClient):
    def provers(self, acks: dict[int, int], runs: dict[int, int]) -> list[int]:
        """Take any answer to a sync as a proof."""
        return [node for node in acks if node in runs]


class _FewerAcks(ChunkClient):
    def quorum(self, cluster: ClusterMap, chunk_id: bytes = b"") -> int:
        """Require one acknowledgement too few."""
        return max(1, super().quorum(cluster, chunk_id) - 1)


class _TrustingReader(ChunkReader):
    async def _verified(self, answer: Buffer, chunk_id: bytes, offset: int, length: int) -> Any:
        if is_paged(chunk_id):
            return await super()._verified(answer, chunk_id, offset, length)
        header = chunks.ChunkHeader.parse(answer)
        skip = header.size + offset % chunks.BLOCK
        return bytes(answer[skip : skip + length])


class _TrustingClient(ChunkClient):
    reader_class: type[ChunkReader] = _TrustingReader


_NODES: dict[str | None, type[ChunkNode]] = {
    "ack-before-sync": _NoSyncNode,
    "ingest-without-verify": _TrustingNode,
    "resurrect": _ResurrectNode,
}
_CLIENTS: dict[str | None, type[ChunkClient]] = {
    "sync-ignores-boot": _IgnoresBoot,
    "fewer-acks": _FewerAcks,
    "read-without-verify": _TrustingClient,
}


# ------------------------------------------------------------------------------------- scenario


class _BadCable:
    """An `Rpc` that occasionally flips a bit of a chunk in transit."""

    def __init__(self, rpc: Rpc, random: Random) -> None:
        self._rpc = rpc
        self._random = random

    def __getattr__(self, name: str) -> Any:
        return getattr(self._rpc, name)

    def request(
        self, to: str, method: str, args: tuple[Any, ...] = (), data: Any = b"", **more: Any
    ) -> None:
        if method in ("chunk.put", "chunk.offer") and data and self._random.random() < 0.05:
            whole = bytearray(data if isinstance(data, bytes) else b"".join(data))
            whole[self._random.randrange(len(whole))] ^= 1 << self._random.randrange(8)
            data = bytes(whole)
        self._rpc.request(to, method, args, data, **more)


class _Scenario:
    def __init__(self, seed: int, mutant: str | None) -> None:
        self.random = Random(seed)
        self.clock = SimClock()
        self.mutant = mutant
        self.violations: list[str] = []
        self.acked: dict[bytes, bytes] = {}  # chunk id -> data; synced
        self.since: dict[bytes, float] = {}  # chunk id -> when it was acknowledged
        self.damaged: set[tuple[int, bytes]] = set()  # (server, chunk) with a flipped bit
        self.deleted: set[tuple[int, bytes]] = set()  # (server, chunk) deletion acknowledged
        self.condemned: set[bytes] = set()
        # Data that was written more than once is never deleted, under any of its IDs. Clients with
        # different replication factors give it different IDs.
        self.reused: set[bytes] = set()
        self.compacts = self.random.random() < 0.5  # whether compaction is among the faults
        self.copies = (0, COPIES[seed % len(COPIES)])  # each client's replication factor
        self.rotten = 1 + self.random.randrange(SERVERS)  # bits flip on one disk only

    async def main(self) -> None:
        random = self.random
        network = SimNetwork(random, self.clock)
        async with network, trio.open_nursery() as nursery:
            self.cluster = cluster = ChunkCluster(
                random,
                network,
                self.clock,
                nursery,
                SERVERS,
                node_class=_NODES.get(self.mutant, ChunkNode),
            )
            for number in cluster.disks:
                await self.start(number)
            clients = []
            for i in range(CLIENTS):
                client = cluster.client(
                    f"client{i}",
                    client_class=_CLIENTS.get(self.mutant, ChunkClient),
                    copies=self.copies[i],
                )
                client.rpc = _BadCable(client.rpc, random)
                await nursery.start(client.run)
                clients.append(client)
            network.drop = random.choice((0.0, 0.0, 0.01))
            network.duplicate = random.choice((0.0, 0.02))
            with trio.move_on_after(BUSY):
                async with trio.open_nursery() as busy:
                    for client in clients:
                        busy.start_soon(self.work, client)
                    busy.start_soon(self.nemesis)
                    busy.start_soon(self.collect)
            network.heal()
            network.drop = 0.0
            await self.power_loss()
            await self.calm(clients[0])
            nursery.cancel_scope.cancel()

    async def start(self, number: int) -> None:
        try:
            node = await self.cluster.start(number)
        except StoreFailed:  # an injected `fail_sync` hit the first sync of the start
            self.cluster.disks[number].kill()
            self.cluster.disks[number].heal()
            node = await self.cluster.start(number)
        if self.mutant == "no-catch-up":
            node.catch_up.run_once = _idle  # type: ignore[method-assign]  # for one instance
            node.hand_over.run_once = _idle  # type: ignore[method-assign]  # for one instance

    # --------------------------------------------------------------------------------- workload

    async def work(self, client: ChunkClient) -> None:
        random = self.random
        fresh: dict[bytes, bytes] = {}
        while True:
            await trio.sleep(random.random() * 0.6)
            what = random.random()
            try:
                if what < 0.65:
                    data = self.data()
                    durable = random.random() < 0.2
                    prepared = await client.prepare(data, paged=random.random() < 0.5)
                    await client.put_prepared(prepared, durable=durable)
                    chunk_id = prepared.chunk_id
                    if durable:
                        self.ack({chunk_id: data})
                    else:
                        fresh[chunk_id] = data
                elif what < 0.73:
                    covered = dict(fresh)
                    await client.sync()
                    self.ack(covered)
                    for chunk_id in covered:
                        fresh.pop(chunk_id, None)
                elif self.acked:
                    await self.read(client, random.choice(list(self.acked)))
            except DfsError:
                await trio.sleep(random.random())

    def data(self) -> bytes:
        random = self.random
        kind = random.random()
        if kind < 0.1 and self.acked:
            data = self.acked[random.choice(list(self.acked))]
            self.reused.add(data)
            return data
        if kind < 0.3:
            return random.randbytes(8) + b"text " * random.randrange(1, 20_000)
        return random.randbytes(random.choice((20, 3000, 70_000)) + random.randrange(9))

    def ack(self, some: dict[bytes, bytes]) -> None:
        for chunk_id, data in some.items():
            if chunk_id not in self.condemned:
                self.acked[chunk_id] = data
                self.since.setdefault(chunk_id, self.clock.monotonic())

    async def read(self, client: ChunkClient, chunk_id: bytes) -> None:
        data = self.acked[chunk_id]
        offset = self.random.randrange(len(data))
        length = self.random.randrange(len(data) - offset) + 1
        got = await client.read(chunk_id, offset, length)
        if bytes(got) != data[offset : offset + length]:
            self.violations.append(f"C3: wrong bytes read from chunk {chunk_id.hex()[:16]}")

    async def collect(self) -> None:
        """Delete old chunks at every server that answers."""
        rpc = self.cluster.network.endpoint("collector")
        while True:
            await trio.sleep(self.random.random() * 10)
            now = self.clock.monotonic()
            old = [i for i in self.acked if self.since[i] < now - DELETE_AGE]
            old = [i for i in old if self.acked[i] not in self.reused]
            if not old:
                continue
            chunk_id = self.random.choice(old)
            del self.acked[chunk_id]
            self.condemned.add(chunk_id)
            for number in self.cluster.disks:
                address = self.cluster.map.address(CHUNK, number)
                try:
                    await rpc.call(address, "chunk.delete", ((chunk_id,),), timeout=5)
                except DfsError:
                    continue
                self.deleted.add((number, chunk_id))

    # ---------------------------------------------------------------------------------- nemesis

    async def nemesis(self) -> None:
        random = self.random
        cluster = self.cluster
        actions: list[Callable[[], Any]] = [
            self.blink,
            self.blink,
            self.outage,
            self.flip,
            self.flip,
            self.fill,
            self.fail_sync,
            self.cut,
        ]
        if self.compacts:
            actions += [self.compact] * 3
        while True:
            await trio.sleep(random.random() * 3)
            await random.choice(actions)()
            for number in cluster.disks:
                if number not in cluster.nodes:
                    await self.start(number)

    async def blink(self) -> None:
        """Cut the power of one server or of all; `nemesis` restarts them at once."""
        numbers = list(self.cluster.disks)
        if self.random.random() < 0.7:
            numbers = [self.random.choice(numbers)]
        for number in numbers:
            self.cluster.crash(number)
        await trio.sleep(self.random.random() * 0.1)

    async def outage(self) -> None:
        self.cluster.crash(self.random.choice(list(self.cluster.disks)))
        await trio.sleep(self.random.random() * 8)

    async def flip(self) -> None:
        """Damage one stored copy."""
        node = self.cluster.nodes.get(self.rotten)
        held = list(node.store.index) if node else []
        if node is None or not held:
            return
        chunk_id = self.random.choice(held)
        entry = node.store.index.get(chunk_id)
        if entry is not None:
            name = f"segments/{entry.segment:08d}.seg"
            at = entry.offset + self.random.randrange(entry.stored)
            self.cluster.disks[self.rotten].flip(name, at, self.random.randrange(8))
            self.damaged.add((self.rotten, chunk_id))

    async def fill(self) -> None:
        disk = self.cluster.disks[self.random.choice(list(self.cluster.disks))]
        disk.full = True
        await trio.sleep(self.random.random() * 5)
        disk.full = False

    async def fail_sync(self) -> None:
        """Fail an fsync: the server refuses writes and exits, but its page cache remains.

        All servers may fail at once, as they do when their shared storage pool is briefly full.
        """
        numbers = list(self.cluster.disks)
        if self.random.random() < 0.5:
            numbers = [self.random.choice(numbers)]
        for number in numbers:
            self.cluster.disks[number].fail_next("sync", self.random.choice(("segments/", "")))
        await trio.sleep(self.random.random() * 4)
        if self.random.random() < 0.3:
            self.cluster.crash(numbers[0])

    async def compact(self) -> None:
        """Compact random segments during the workload, even if that frees no space."""
        number = self.random.choice(list(self.cluster.disks))
        node = self.cluster.nodes.get(number)
        if node is None:
            return
        segments = [s.number for s in await node.store.space()]
        with trio.move_on_after(self.random.random() * 2), suppress(DfsError):  # the disk may fail
            for segment in self.random.sample(segments, min(3, len(segments))):
                await node.compaction.empty(segment)

    async def condemn_again(self) -> None:
        """Delete garbage that came back, as the collector does when it checks new arrivals."""
        rpc = self.cluster.network.endpoint("collector")
        for number in self.cluster.disks:
            address = self.cluster.map.address(CHUNK, number)
            await rpc.call(address, "chunk.delete", (tuple(sorted(self.condemned)),), timeout=60)

    async def cut(self) -> None:
        network = self.cluster.network
        names = [f"n{i}" for i in self.cluster.disks] + [f"client{i}" for i in range(CLIENTS)]
        self.random.shuffle(names)
        at = self.random.randrange(1, len(names))
        network.partition([names[:at], names[at:]])
        await trio.sleep(self.random.random() * 6)
        network.heal()

    # ----------------------------------------------------------------------------------- checks

    async def power_loss(self) -> None:
        """Check C1a: crash all servers, restart them in isolation, and count the replicas."""
        for number in self.cluster.disks:
            self.cluster.crash(number)
            self.cluster.disks[number].heal()
        self.cluster.network.partition([[f"n{i}"] for i in self.cluster.disks])
        for number in self.cluster.disks:
            await self.start(number)
        for chunk_id in self.acked:
            copies = await self.good_copies(chunk_id)
            forgiven = {n for n, i in self.damaged if i == chunk_id} - copies
            if len(copies) + len(forgiven) < quorum(self.cluster.map, chunk_id):
                self.violations.append(
                    f"C1a: chunk {chunk_id.hex()[:16]} was synced and survives at "
                    f"{sorted(copies)} only"
                )
        self.cluster.network.heal()

    async def good_copies(self, chunk_id: bytes) -> set[int]:
        good = set()
        for number, node in self.cluster.nodes.items():
            try:
                await node.store.check(chunk_id)
            except DfsError:
                continue
            good.add(number)
        return good

    async def calm(self, client: ChunkClient) -> None:
        """Check C1b, C3 and C4 after a scrub and a period without faults."""
        for node in self.cluster.nodes.values():
            await node.scrub.run_once()
        if self.compacts:
            await trio.sleep(450)
            await self.condemn_again()
        await trio.sleep(450)
        for chunk_id in self.acked:
            replicas = set(replicas_of(self.cluster.map, chunk_id))
            missing = replicas - await self.good_copies(chunk_id)
            if missing and len(replicas) == 1 and any(i == chunk_id for _, i in self.damaged):
                with suppress(DfsError):  # it cannot be repaired, but must not return wrong bytes
                    await self.read(client, chunk_id)
                continue
            if missing:
                self.violations.append(
                    f"C1b: chunk {chunk_id.hex()[:16]} is still not on servers {sorted(missing)}"
                )
            try:
                await self.read(client, chunk_id)
            except DfsError as e:
                self.violations.append(f"C1b: {e}")
        for number, chunk_id in sorted(self.deleted):
            if self.cluster.nodes[number].store.has(chunk_id):
                self.violations.append(f"C4: chunk {chunk_id.hex()[:16]} came back at {number}")


async def _idle() -> int:
    return 0


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    if mutant is not None and mutant not in MUTANTS:
        raise ValueError(f"unknown mutant {mutant!r}; known: {', '.join(MUTANTS)}")
    return _play(seed, mutant).violations


def fingerprint(seed: int) -> tuple[int, int]:
    """Return a summary of a run's network traffic, which is equal for equal seeds."""
    scenario = _play(seed, None)
    return scenario.cluster.network.fingerprint, len(scenario.acked)


def _play(seed: int, mutant: str | None) -> _Scenario:
    scenario = _Scenario(seed, mutant)
    with unsynced_start_mutant.trusting_cache(mutant):
        run_seeded(scenario.main, seed=seed)
    return scenario
