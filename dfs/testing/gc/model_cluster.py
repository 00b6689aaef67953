"""The lightweight servers and network of `scenario_sweep`.

The servers are the product's `ChunkNode` and `BlobService` on in-memory disks.  The network is
slow, loses messages, and delivers some an hour late.  There is no gossip: every process knows the
newest map at once.

A *round* is a cycle of the garbage collector (GC), which announces it with `gc.round`. A *name* is
the ID of a chunk or blob. The key of a blob's row is the one-byte `PREFIX` and its name. An object
is *foreign* on a server that is not among its replicas.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from functools import cache, partial
from random import Random
from typing import TYPE_CHECKING, Any, cast

from dfs.base.hashing import partition_of
from dfs.chunkserver.service import ChunkNode
from dfs.cluster.map import CHUNK, METADATA, ClusterMap, ClusterNode
from dfs.daemon.gc_cycle import GcCycleKeeper
from dfs.env import Buffer, Buffers, Endpoint, Env, Handler, Processes, RequestContext
from dfs.errors import DeadlineExceeded, DfsError, Unreachable
from dfs.metadata.blobs import PREFIX, BlobService
from dfs.metadata.patches.format import place_of
from dfs.rpc.mapkeeper import await_reply, stale_epoch_error
from dfs.testing.clusters.fixed_map import FixedMapKeeper
from dfs.testing.gc.fast_loop import Event, Loop, Task, at_once, sleep
from dfs.testing.gc.model_machines import BlobRows, QuickDisk, WrongClock
from dfs.testing.sync.small_maps import member
from dfs.wire.methods import node_rpc

if TYPE_CHECKING:
    from dfs.metadata.store.engine import Store

CHUNK_METHODS = [
    f"chunk.{name}" for name in ("put", "touch", "reuse", "sync", "get", "delete", "arrived")
]
NODES = 4
ACTS = 10  # maximum number of actions between two GC cycles
WAY = 0.01  # seconds that a message takes, at most
MAX_LATE_DELAY = 3600.0  # the same for a late message, in some runs
Answer = tuple[Any, Buffer] | DfsError


@cache
def maps() -> tuple[ClusterMap, ...]:
    """Return a chain of maps in which each change leaves a different node empty."""
    found = [ClusterMap.create(bytes(16), _members(4))]
    for empty in (3, 1, 4):
        # A change takes four maps: its start, two steps for metadata, and the end for chunks.
        found.append(found[-1].begin(_members(empty)))
        found.append(found[-1].advance())
        found.append(found[-1].advance())
        found.append(found[-1].finish_chunks())
    return tuple(found)


def _members(empty: int) -> list[ClusterNode]:
    return [
        replace(member(i, float(i != empty)), chunk_weight=float(i != empty))
        for i in range(1, NODES + 1)
    ]


class SweepServer:
    """A chunkserver or metadata node, with the methods that it serves while it is up."""

    def __init__(self, cluster: SweepCluster, role: str, number: int) -> None:
        self.cluster = cluster
        self.role = role
        self.number = number
        self.disk = QuickDisk(cluster.random)
        self.rows = BlobRows()
        self.rpc: Any = SweepNetwork(cluster)
        self.up = True
        self.handlers: dict[str, Handler] = {}
        self.rounds: GcCycleKeeper
        self.chunks: ChunkNode
        self.blobs: BlobService
        self.start()

    def start(self) -> None:
        """Start from the disk's contents."""
        self.up = True
        cluster = self.cluster
        if self.role == CHUNK:
            env = cluster.env(self.disk)
            self.chunks = node = ChunkNode(env, self.number, FixedMapKeeper(lambda: cluster.map))
            self.rounds = node.cycles = GcCycleKeeper(self.disk, lambda: cluster.level)
            at_once(node.recover())
            self.catch_up, self.hand_over = node.catch_up, node.hand_over
            table = node.chunk_handlers.table()
            self.handlers = {name: table[name] for name in CHUNK_METHODS}
        else:
            self.rounds = GcCycleKeeper(self.disk, lambda: cluster.level)
            at_once(self.rounds.load())
            self.blobs = BlobService(
                cast("Store", self.rows),
                run=cluster.random.getrandbits(62),
                known_round=lambda: self.rounds.now,
                may_patch=lambda: cluster.begun >= self.number,  # The nodes switch one by one.
            )
            self.handlers = self.blobs.handlers()
        self.handlers |= self.rounds.handlers()

    def crash(self) -> None:
        self.up = False
        self.disk.crash()

    def lose_disk(self) -> None:
        """Replace the disk with an empty one and restart."""
        self.disk = QuickDisk(self.cluster.random)
        self.rows = BlobRows()
        self.start()

    def names(self) -> Iterable[bytes]:
        """Return the IDs of the stored chunks or blobs."""
        if self.role == CHUNK:
            return iter(self.chunks.store.index)
        return (row[1:] for row in self.rows.rows if row.startswith(PREFIX))

    def unneeded_rows(self) -> list[bytes]:
        """Return the keys of the patches and bases that no stored blob uses."""
        keys = set(self.rows.rows)
        for name in self.names():
            keys.remove(PREFIX + name)
            if place := place_of(name, self.rows.rows[PREFIX + name]):
                keys -= {place.key(name), place.base_key}
        return sorted(keys)

    def holds(self, name: bytes) -> bool:
        if self.role == CHUNK:
            return self.chunks.store.has(name)
        return self.blobs.get(name) is not None


class SweepNetwork:
    """Carries requests to the servers; see `dfs.env.Rpc`."""

    def __init__(self, cluster: SweepCluster) -> None:
        self._cluster = cluster
        self.sleepy = 0.0  # share of calls that first sleep for some GC cycles

    def request(
        self,
        to: str,
        method: str,
        args: tuple[Any, ...] = (),
        data: Buffers = b"",
        *,
        timeout: float,
        on_reply: Callable[[Answer], None],
        priority: int = 0,
        epoch: int = 0,
    ) -> None:
        if not method.startswith("vol."):
            self._send(to, method, args, data, timeout, on_reply, epoch)
            return

        async def ask() -> None:  # the caller waits for the leader, and may sleep first
            try:
                on_reply(await self.call(to, method, args, data, timeout=timeout, epoch=epoch))
            except DfsError as e:
                on_reply(e)

        Task(ask()).step(0)

    def _send(
        self,
        to: str,
        method: str,
        args: tuple[Any, ...],
        data: Buffers,
        timeout: float,
        on_reply: Callable[[Answer], None],
        epoch: int,
    ) -> None:
        cluster = self._cluster
        at = cluster.loop.at
        draw = cluster.random.random
        serve = partial(cluster.serve, to, method, args, data, epoch)
        # One number decides the request's fate. Below `loss`, the caller gets a timeout, which -1
        # forces. From 0.7 on, the reply is delayed too.
        luck = draw()
        max_delay = WAY
        if method == "gc.round" and args[0]:  # The number 0 announces no cycle.
            luck = -1.0 if cluster.deaf == to else luck
            max_delay = cluster.hearing
        if luck < cluster.loss:
            at(timeout, lambda: on_reply(DeadlineExceeded(f"{method}: no answer")))
            if luck < 0.7 * cluster.loss:  # the request still runs, possibly much later
                late = draw() < 0.5
                at(draw() * (cluster.latest if late else WAY), lambda: serve(_nobody))
            return

        def answered(answer: Answer) -> None:
            if luck < 0.7:
                on_reply(answer)
            else:
                at(draw() * WAY, lambda: on_reply(answer))

        at(draw() * max_delay, lambda: serve(answered))

    async def call(
        self,
        to: str,
        method: str,
        args: tuple[Any, ...] = (),
        data: Buffers = b"",
        *,
        timeout: float,
        priority: int = 0,
        epoch: int = 0,
    ) -> tuple[Any, Buffer]:
        del priority
        if method in (
            "chunk.accounts",
            "kv.scan",
        ):  # the model has no users, so skip the round trip
            return ((), b""), b""
        if method == "node.space":  # The model expires no history early.
            return ({"disk_total": 1 << 40, "disk_free": 1 << 40, "disk_level": "ok"},), b""
        if method == "chunk.locate":  # Its chunks therefore need no stored sizes.
            return (0, (None,) * len(args[0])), b""
        if self._cluster.random.random() < self.sleepy:
            await self._cluster.pause(6)
        done = Event()
        found = []

        def answered(answer: Answer) -> None:
            found.append(answer)
            done.set()

        self._send(to, method, args, data, timeout, answered, epoch)
        await done.wait()
        answer = found[0]
        if isinstance(answer, DfsError):
            raise answer
        return answer

    def cast(self, *_: Any, **__: Any) -> None:
        """Drop the message: no server here handles casts."""


def _nobody(_answer: Answer) -> None:
    """Discard an answer whose caller has timed out."""


class SweepCluster:
    """All servers, their network and the newest map."""

    def __init__(self, random: Random, loop: Loop) -> None:
        self.random = random
        self.loop = loop
        self.step = 0  # index into `maps()`
        self.loss = 0.0  # share of messages that are lost
        self.level = 0  # how full the disks are, as `dfs.base.disk_limits.DiskLevel`
        self.hurried = 0  # number of GC cycles that were urgent or short of space
        self.every = 20.0  # seconds between GC cycles; it also paces the workload
        self.quiet = 0.0  # the workload pauses until this time
        self.acts = 0  # actions since the last GC cycle began
        self.begun = 0  # number of GC cycles
        self.bell = Event()  # set when the next GC cycle begins
        self.deaf = ""  # address of a server that misses announcements of GC cycles
        self.hearing = WAY  # maximum seconds until the other servers receive them
        self.latest = MAX_LATE_DELAY  # maximum seconds until a late request arrives
        self._replicas: dict[tuple[int, str, bytes], frozenset[int]] = {}
        self.made: dict[bytes, bytes] = {}  # every blob ever stored, by its hash
        self.others: dict[str, Handler] = {}  # further methods of metadata nodes
        self.chunkservers = [SweepServer(self, CHUNK, i + 1) for i in range(NODES)]
        self.metadata = [SweepServer(self, METADATA, i + 1) for i in range(NODES)]
        self._at = {
            maps()[0].address(server.role, server.number): server for server in self.servers
        }

    @property
    def servers(self) -> list[SweepServer]:
        return self.chunkservers + self.metadata

    @property
    def map(self) -> ClusterMap:
        return maps()[self.step]

    def clock(self) -> WrongClock:
        """Return a clock with a random offset."""
        return WrongClock(self.loop, self.random.choice((0, 0, -3600, 3600, 40)))

    async def rest(self, rounds: float) -> None:
        """Wait before the next action, for up to the duration of `rounds` GC cycles."""
        await sleep(self.random.random() * rounds * self.every)
        while self.loop.now < self.quiet or self.acts > ACTS:
            await sleep(max(self.quiet - self.loop.now, self.every))
        self.acts += 1

    def begin(self) -> None:
        """Record the start of a GC cycle, and wake the tasks that race with it."""
        self.begun += 1
        self.acts = 0
        bell = self.bell
        self.bell = Event()
        bell.set()

    async def pause(self, rounds: float) -> None:
        """Wait for up to `rounds` GC cycles, with a timeout in case none begins."""
        until = self.begun + self.random.random() * rounds
        wait = 3 * rounds * self.every
        give_up = self.loop.now + wait
        while self.begun + 1 <= until and self.loop.now < give_up:
            await sleep(self.every)
        await sleep(self.random.random() * min(1.0, rounds) * self.every)

    def env(self, disk: QuickDisk) -> Env:
        rpc = cast("Endpoint", SweepNetwork(self))
        return Env(self.clock(), disk, rpc, cast("Processes", None), self.random)

    def serve(
        self,
        to: str,
        method: str,
        args: tuple[Any, ...],
        data: Buffers,
        epoch: int,
        reply: Callable[[Answer], None],
    ) -> None:
        """Handle a request that has arrived."""
        server = self._at[to]
        if not server.up:
            reply(Unreachable(f"{to} is down"))
            return
        if method == "ping":
            node_id = maps()[0].node(server.number).node_id
            reply(
                (
                    node_rpc.PingReply(
                        server.role, number=server.number, node_id=node_id, map_epoch=self.map.epoch
                    ),
                    b"",
                )
            )
            return
        ctx = RequestContext("", epoch, self.loop.now + 60, 0)
        whole = memoryview(data if isinstance(data, bytes) else _joined(data))
        try:
            if method in ("blob.put", "blob.delete"):
                self._check(epoch, [i if method == "blob.delete" else i[0] for i in args[0]])
            handler = server.handlers.get(method)
            if handler is None:
                self.loop.start(self._answer(self.others[method](ctx, args, whole), reply))
                return
            answer: Any = handler(ctx, args, whole)
            result, found = answer if isinstance(answer, tuple) else at_once(await_reply(answer))
        except DfsError as e:
            reply(e)
        else:
            reply((result, found if isinstance(found, bytes) else _joined(found)))

    async def _answer(self, answer: Any, reply: Callable[[Answer], None]) -> None:
        try:
            found = await answer
        except DfsError as e:
            reply(e)
        else:
            reply(found)

    def _check(self, epoch: int, names: Iterable[bytes]) -> None:
        """Reject a request whose map is stale for these blobs, as `MapKeeper.guard` does."""
        changed = max((self.map.last_change(METADATA, partition_of(n)) for n in names), default=0)
        if 0 < epoch < changed:
            raise stale_epoch_error(self.map, epoch, changed)

    # ------------------------------------------------------------------------------- catching up

    async def catch_up(self) -> None:
        """Copy missing data between the live servers, then hand over misplaced data."""
        for server in self.chunkservers:
            await self._pull(server)
        for server in self.chunkservers:
            node = server.chunks
            server.hand_over._unavailable.clear()  # as at the start of each of its passes
            parts = {partition_of(i) for i in server.names() if self._foreign(server, i)}
            for partition in sorted(parts) if server.up else ():
                if server.number not in self.map.old_replicas(CHUNK, partition):
                    entries = node.store.index.page(partition, b"", len(node.store.index))
                    await server.hand_over._hand_over(partition, 0, entries, 0)
        up = [server for server in self.metadata if server.up]
        rows = {
            PREFIX + name: blob
            for server in up
            for name in server.names()
            if (blob := server.blobs.get(name)) is not None
        }
        for server in up:
            lacking = [
                item
                for item in rows.items()
                if item[0] not in server.rows.rows and not self._foreign(server, item[0][1:])
            ]
            if lacking:
                at_once(server.blobs.merge(lacking))
        for server in up if len(up) == NODES else ():
            if foreign := [name for name in server.names() if self._foreign(server, name)]:
                at_once(server.blobs.discard(foreign, lambda: True))

    def _foreign(self, server: SweepServer, name: bytes) -> bool:
        return server.number not in self.replicas(server.role, name)

    def whole(self) -> bool:
        """Whether all servers are up and have all their data."""
        return all(server.up for server in self.servers) and not any(
            self._lacks(servers[number - 1], name, source)
            for servers in (self.chunkservers, self.metadata)
            for source in servers
            for name in source.names()
            for number in self.replicas(source.role, name)
        )

    def replicas(self, role: str, name: bytes) -> Collection[int]:
        """Return the nodes that should store a chunk or blob."""
        key = self.step, role, name
        found = self._replicas.get(key)
        if found is None:
            rows = self.map.write_sets(role, partition_of(name))
            found = self._replicas[key] = frozenset(number for row in rows for number in row)
        return found

    def repairs(self, role: str, name: bytes) -> bool:
        """Whether each replica of a chunk either has it or will copy it."""
        if role != CHUNK:
            return False
        source = next(server for server in self.chunkservers if server.holds(name))
        replicas = [self.chunkservers[number - 1] for number in self.replicas(role, name)]
        return all(
            replica.holds(name) or self._lacks(replica, name, source) for replica in replicas
        )

    def _lacks(self, server: SweepServer, name: bytes, source: SweepServer) -> bool:
        """Whether `server` should copy the object from `source`."""
        if server.holds(name):
            return False
        entry = source.chunks.store.index.get(name) if server.role == CHUNK else None
        # A chunk is `condemned` if the server knows that the collector has deleted it.
        return entry is None or not server.chunks.store.condemned(name, entry.stamp)

    async def _pull(self, server: SweepServer) -> None:
        for other in self.chunkservers:
            if other is server or not other.up:
                continue
            for chunk_id in other.names():
                mine = server.up and not self._foreign(server, chunk_id)
                if mine and other.holds(chunk_id) and self._lacks(server, chunk_id, other):
                    await server.catch_up._pull(other.number, chunk_id)


def _joined(buffers: Buffers) -> bytes:
    if isinstance(buffers, bytes | bytearray | memoryview):
        return bytes(buffers)
    return b"".join(buffers)
