"""The state machine that sends one chunk to its replicas.

The callbacks of `Rpc.request` drive it, so it needs no task, lock or timer. If a replica cannot
take the chunk, the next node of the preference list stands in and hands the chunk over later. The
acknowledging servers must be on different hosts (`chunk_replicas.host_quorum`).
"""

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Protocol

import trio

from dfs.base.clock import Clock
from dfs.base.gc_epochs import gc_epoch_of
from dfs.client.chunks.reader import learn_map
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Priority, Rpc
from dfs.errors import DfsError, DiskFull, NoQuorum, Outdated, StaleEpoch, Unreachable
from dfs.rpc import calls
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkPutReply, ChunkPutRequest

TIMEOUT = 20.0  # seconds of one request


class PutSender(Protocol):
    """The parts of `dfs.client.chunks.client.ChunkClient` that a put uses."""

    rpc: Rpc
    get_map: Callable[[], ClusterMap]
    clock: Clock

    def quorum(self, cluster: ClusterMap, chunk_id: bytes) -> int: ...  # noqa: D102 - see the implementation
    def has_room(self, node: int) -> bool: ...  # noqa: D102 - see the implementation
    @property
    def put_flags(self) -> tuple[bool, int] | tuple[()]:
        """The optional arguments of `chunk.put`."""

    def sent(self, node: int, size: int) -> None: ...  # noqa: D102 - see the implementation
    def put_ended(self, put: "ChunkPut") -> None: ...  # noqa: D102 - see the implementation


class ChunkPut:
    """One put of a chunk: which servers have acknowledged it, which have failed, which is next."""

    __slots__ = (
        "acks", "buffers", "changed", "chunk_id", "client", "copies", "durable", "errors",
        "gc_cycles", "hosts", "least", "map", "map_changed", "next", "pending", "preference",
        "quorum", "size", "time_ns",
    )  # fmt: skip

    def __init__(
        self,
        client: PutSender,
        chunk_id: bytes,
        buffers: Sequence[Buffer],
        *,
        durable: bool,
        least: int = 0,
    ) -> None:
        self.client = client
        self.chunk_id = chunk_id
        self.buffers = buffers
        self.size = sum(memoryview(b).nbytes for b in buffers)
        self.durable = durable
        self.time_ns = client.clock.time_ns()
        self.acks: dict[int, int] = {}  # node -> run_id
        self.gc_cycles: dict[int, int] = {}  # node -> the GC cycle that it recorded for its copy
        self.least = least  # copies from earlier GC cycles do not count: they may be deleted
        self.errors: dict[int, DfsError] = {}
        self.pending: list[int] = []  # servers that have not replied yet
        self.next = 0
        self.map: ClusterMap  # this and the next four are set by `choose_servers`
        self.preference: tuple[int, ...] = ()
        self.copies = self.quorum = 0  # servers to send to, and servers that must acknowledge
        self.hosts = 0  # distinct hosts that must acknowledge
        self.map_changed = False  # a server has refused and supplied a newer map
        self.changed = trio.Event()

    def choose_servers(self) -> None:
        """Choose the servers and the quorum from the newest map."""
        self.map = cluster = self.client.get_map()
        replicas, others = chunk_replicas.preference(cluster, self.chunk_id)
        self.preference = (*replicas, *others)
        self.copies, self.quorum = len(replicas), self.client.quorum(cluster, self.chunk_id)
        self.hosts = chunk_replicas.host_quorum(cluster, replicas, self.quorum)

    def start(self) -> None:
        """Send to all replicas of the newest map that have not acknowledged yet."""
        self.choose_servers()
        replicas = self.preference[: self.copies]
        self.next = 0
        self.errors.clear()
        # Stand-ins for the old replicas do not count for the new ones.
        self.acks = {node: run_id for node, run_id in self.acks.items() if node in replicas}
        for _ in range(len(replicas) - len(self.acks)):
            self.send_next()
        self._reach_enough_hosts()

    def _use_stand_ins(self) -> None:
        """Replace a server that has failed, or whose copy does not count."""
        if len(self.acks) + len(self.pending) < self.copies:
            self.send_next()
        self._reach_enough_hosts()

    def _reach_enough_hosts(self) -> None:
        while not self._on_enough_hosts([*self.acks, *self.pending]) and self.send_next():
            pass

    def send_next(self) -> bool:
        """Send to the next server of the preference list. Returns False if none is left.

        A server with a large backlog is skipped, so that it cannot stall the client. It fetches the
        chunk later, when it catches up.
        """
        while True:
            if self.next >= len(self.preference):
                return False
            node = self.preference[self.next]
            self.next += 1
            if node not in self.acks and self.client.has_room(node):
                break
        self.pending.append(node)
        self.client.sent(node, self.size)
        cluster = self.client.get_map()
        copy, reserve = self.client.put_flags or (None, None)
        request = ChunkPutRequest(
            self.chunk_id, self.durable, stamp=self.time_ns, copy=copy, reserve=reserve
        )
        try:
            calls.call_with_callback(
                self.client.rpc,
                cluster.address(CHUNK, node),
                chunk_rpc.PUT,
                request,
                self.buffers,
                timeout=TIMEOUT,
                on_reply=partial(self.answered, node),
                priority=Priority.BULK,
                epoch=cluster.epoch,
            )
        except Unreachable as e:  # our own endpoint is closing
            self.pending.remove(node)
            self.client.sent(node, -self.size)
            self.errors[node] = e
            return False
        return True

    def answered(self, node: int, answer: tuple[ChunkPutReply, Buffer] | DfsError) -> None:
        """Record an acknowledgement, or replace a server that has failed."""
        self.pending.remove(node)
        self.client.sent(node, -self.size)
        if isinstance(answer, DfsError):
            self.errors[node] = answer
            learn_map(self.client.get_map, answer)
            if self.map.epoch < self.client.get_map().epoch and isinstance(answer, StaleEpoch):
                # The server is no longer a replica, so restart with the new map.
                self.map_changed = True
            else:
                self._use_stand_ins()
        else:
            reply, _ = answer
            self._record_ack(node, reply.run, reply.cycle)
        if not self.pending:
            self.client.put_ended(self)
        if self.has_quorum() or not self.pending or self.map_changed:
            self.changed.set()

    def _record_ack(self, node: int, run_id: int, known: int | None) -> None:
        """Count an acknowledgement, unless the server's GC cycle `known` is too old.

        A server of a release without GC cycles reports none. It also never deletes chunks.
        """
        self.gc_cycles[node] = known = self.least if known is None else known
        if known >= self.least:
            self.acks[node] = run_id
            return
        self.errors[node] = Outdated(
            f"the chunkserver is at GC cycle {known}, not {self.least}", self.least
        )
        self._use_stand_ins()

    def fix_gc_epoch(self) -> int:
        """Return the GC epoch that W copies have, or 0. From now on older copies do not count."""
        known = sorted((self.gc_cycles.get(node, 0) for node in self.acks), reverse=True)
        self.least = known[self.quorum - 1]
        return gc_epoch_of(self.least) if self.least else 0

    def has_quorum(self) -> bool:
        """Whether a write quorum has the chunk."""
        return self.is_quorum(self.acks)

    def is_quorum(self, nodes: Collection[int]) -> bool:
        """Whether these are W servers, on enough hosts."""
        return len(nodes) >= self.quorum and self._on_enough_hosts(nodes)

    def _on_enough_hosts(self, nodes: Collection[int]) -> bool:
        return len(set(map(self.map.host_of, nodes)) - {None}) >= self.hosts

    def error(self, text: str) -> DfsError:
        """Return `DiskFull` if only space is missing, otherwise `NoQuorum` with each reason."""
        causes = list(self.errors.values())
        kinds = {type(e) for e in causes}
        name = self.client.get_map().name_of
        reasons = "; ".join(f"{name(n)}: {e}" for n, e in self.errors.items())
        have = f"{len(self.acks)} of {self.quorum} chunkservers stored it"
        if len(self.acks) >= self.quorum:
            have = f"the chunkservers that stored it are on fewer than {self.hosts} hosts"
        message = f"chunk {self.chunk_id.hex()[:16]}: {text}, {have}; {reasons or 'no answer'}"
        full = [node for node, e in self.errors.items() if isinstance(e, DiskFull)]
        only_space = kinds == {DiskFull} or self.is_quorum([*self.acks, *full])
        return write_error(message, causes, full=only_space)


def write_error(message: str, causes: Collection[DfsError], *, full: bool) -> DfsError:
    """The error of a failed put. `full` says that it would have succeeded with enough space."""
    waits = [e.details for e in causes if isinstance(e, DiskFull)]
    if full and waits:
        # Suggest a delay only if all full servers do; otherwise waiting cannot help.
        return DiskFull(message, *(max(waits) if all(waits) else ()))
    return NoQuorum(message)
