"""A put: one chunk on its way to its servers.

An object with counters, moved along by the callbacks of `Rpc.request`: no task, lock or timer.  A
home that cannot take the chunk is replaced by the next node of the preference list, which hands it
over later.  The servers that acknowledge must be on different hosts (`chunkhomes.host_quorum`).
"""

from collections.abc import Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from dfs.base.gc_epochs import gc_epoch_of
from dfs.client.chunks.reader import learn_map
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Priority
from dfs.errors import DfsError, DiskFull, NoQuorum, Outdated, StaleEpoch, Unreachable

if TYPE_CHECKING:
    from dfs.client.chunks.client import ChunkClient

TIMEOUT = 20.0  # seconds of one request


class ChunkPut:
    """One chunk on its way: who has it, who failed, who is next."""

    __slots__ = (
        "acks", "buffers", "changed", "chunk_id", "client", "copies", "durable", "errors", "hosts",
        "least", "map", "next", "open", "outdated", "preference", "rounds", "size", "stamp",
        "wanted",
    )  # fmt: skip

    def __init__(
        self,
        client: "ChunkClient",
        chunk_id: bytes,
        buffers: Sequence[Buffer],
        *,
        durable: bool,
        least: int = 0,
    ) -> None:
        """Nothing is sent before `start`.  Copies of rounds before `least` do not count."""
        self.client = client
        self.chunk_id = chunk_id
        self.buffers = buffers
        self.size = sum(memoryview(b).nbytes for b in buffers)
        self.durable = durable
        self.stamp = client.clock.time_ns()
        self.acks: dict[int, int] = {}  # node -> run_id
        self.rounds: dict[int, int] = {}  # node -> round with which it stamped its copy
        self.least = least  # copies of earlier rounds do not count: they may be collected
        self.errors: dict[int, DfsError] = {}
        self.open: list[int] = []  # servers that have not answered yet
        self.next = 0
        self.map: ClusterMap  # this and the next four are set by `aim`
        self.preference: tuple[int, ...] = ()
        self.copies = self.wanted = 0  # servers to send to, and that must have it
        self.hosts = 0  # on how many hosts the latter must be
        self.outdated = False  # a newer map arrived with a refusal
        self.changed = trio.Event()

    def aim(self) -> None:
        """Choose the servers and the quorum by the newest map."""
        self.map = cluster = self.client.get_map()
        homes, others = chunk_replicas.preference(cluster, self.chunk_id)
        self.preference = (*homes, *others)
        self.copies, self.wanted = len(homes), self.client.quorum(cluster, self.chunk_id)
        self.hosts = chunk_replicas.host_quorum(cluster, homes, self.wanted)

    def start(self) -> None:
        """Send to all the homes of the newest map, but those that have it already."""
        self.aim()
        homes = self.preference[: self.copies]
        self.next = 0
        self.errors.clear()
        # Copies that stand in for others do not count towards another set of homes.
        self.acks = {node: run_id for node, run_id in self.acks.items() if node in homes}
        for _ in range(len(homes) - len(self.acks)):
            self.send_next()
        self._reach_enough_hosts()

    def _replace(self) -> None:
        """A server does not count: let the next ones stand in for it."""
        if len(self.acks) + len(self.open) < self.copies:
            self.send_next()
        self._reach_enough_hosts()

    def _reach_enough_hosts(self) -> None:
        while not self._spread([*self.acks, *self.open]) and self.send_next():
            pass

    def send_next(self) -> bool:
        """Send to the next server of the preference list; False if there is none left.

        A server that is far behind is passed over: it must not make everybody wait, and its
        catch-up gets the chunk later.
        """
        while True:
            if self.next >= len(self.preference):
                return False
            node = self.preference[self.next]
            self.next += 1
            if node not in self.acks and self.client.has_room(node):
                break
        self.open.append(node)
        self.client.sent(node, self.size)
        cluster = self.client.get_map()
        try:
            self.client.rpc.request(
                cluster.address(CHUNK, node),
                "chunk.put",
                (self.chunk_id, self.durable, self.stamp),
                self.buffers,
                timeout=TIMEOUT,
                on_reply=partial(self.answered, node),
                priority=Priority.BULK,
                epoch=cluster.epoch,
            )
        except Unreachable as e:  # our own endpoint is closing
            self.open.remove(node)
            self.client.sent(node, -self.size)
            self.errors[node] = e
            return False
        return True

    def answered(self, node: int, answer: tuple[Any, Buffer] | DfsError) -> None:
        """Count an acknowledgement, or let the next server replace one that failed."""
        self.open.remove(node)
        self.client.sent(node, -self.size)
        if isinstance(answer, DfsError):
            self.errors[node] = answer
            learn_map(self.client.get_map, answer)
            if self.map.epoch < self.client.get_map().epoch and isinstance(answer, StaleEpoch):
                self.outdated = True  # nobody stands in for a home that is none: start again
            else:
                self._replace()
        else:
            self._count(node, *answer[0][1:])
        if not self.open:
            self.client.put_ended(self)
        if self.enough() or not self.open or self.outdated:
            self.changed.set()

    def _count(self, node: int, run_id: int, known: int | None = None) -> None:
        """A server has the chunk; it may not have heard of the collector's newest rounds yet.

        One of a version without rounds names none.  It does not delete either.
        """
        self.rounds[node] = known = self.least if known is None else known
        if known >= self.least:
            self.acks[node] = run_id
            return
        self.errors[node] = Outdated(
            f"the chunkserver is at GC cycle {known}, not {self.least}", self.least
        )
        self._replace()

    def settled(self) -> int:
        """The stamp that W copies have at least, 0 before the first round; others do not count."""
        known = sorted((self.rounds.get(node, 0) for node in self.acks), reverse=True)
        self.least = known[self.wanted - 1]
        return gc_epoch_of(self.least) if self.least else 0

    def enough(self) -> bool:
        """Whether a write quorum has the chunk."""
        return self.is_quorum(self.acks)

    def is_quorum(self, nodes: Collection[int]) -> bool:
        """Whether these are W servers, on enough hosts."""
        return len(nodes) >= self.wanted and self._spread(nodes)

    def _spread(self, nodes: Collection[int]) -> bool:
        return len(set(map(self.map.host_of, nodes)) - {None}) >= self.hosts

    def error(self, text: str) -> DfsError:
        """What to raise: `DiskFull` if room is all that is missing, else `NoQuorum` naming each."""
        causes = list(self.errors.values())
        kinds = {type(e) for e in causes}
        name = self.client.get_map().name_of
        said = "; ".join(f"{name(n)}: {e}" for n, e in self.errors.items())
        have = f"{len(self.acks)} of {self.wanted} chunkservers stored it"
        if len(self.acks) >= self.wanted:
            have = f"the chunkservers that stored it are on fewer than {self.hosts} hosts"
        message = f"chunk {self.chunk_id.hex()[:16]}: {text}, {have}; {said or 'no answer'}"
        full = [node for node, e in self.errors.items() if isinstance(e, DiskFull)]
        if full and (kinds == {DiskFull} or self.is_quorum([*self.acks, *full])):
            # by all servers without room that is coming, or it is none for the chunk
            waits = [e.details for e in causes if isinstance(e, DiskFull)]
            return DiskFull(message, *(max(waits) if all(waits) else ()))
        return NoQuorum(message)
