"""Decides when this server holds all replicated chunks of a partition that moves here.

A map transition ends when the new replicas report their partitions `complete`. That knowledge is
only in memory, and one pass restores it. A partition is complete under two conditions:

1. This server holds all that N - W + 1 old replicas listed after they were fenced (`chunk.fence`).
   Every earlier write reached one of them. A replica with a pending repair does not count for that
   partition, because it cannot list the chunk that it lacks. If too few old replicas are left,
   those that exist are enough: a dead member keeps its chunks, and a lost one has none.
2. This server holds all that a draining old replica has, which may be the only copy of a chunk with
   a low replication factor. (A server that stays hands such chunks over later.) If a new replica is
   down, the remaining ones pull in its place, because it may never return. A draining server that
   is already dead is not waited for; one that dies with single copies still on it is.

N is the replication factor and W the write quorum. A server is *fenced* once it has finished all
writes from before the partition's last change, and refuses further ones. A *source* is an old
replica whose chunks have all been pulled after its fence. A server is *draining* if its weight is
0, *dead* if the gossip says so, and *lost* if its removal no longer waits for it (`LostNodes`).
"""

from collections.abc import Callable, Collection, Iterable

from dfs.base.clock import Clock
from dfs.chunkserver.replication.peers import ChunkPeers
from dfs.chunkserver.store.index import ChunkIndex
from dfs.cluster.changes.lost_nodes import LostNodes
from dfs.cluster.map import CHUNK, ClusterMap


class ReplicaCompleteness:
    """What the catch-up passes have proved during the current transition. It does no I/O."""

    def __init__(
        self, clock: Clock, index: ChunkIndex, peers: ChunkPeers, peer_status: Callable[[int], str]
    ) -> None:
        """`peer_status` returns a server's gossip status."""
        self._clock = clock
        self._index = index
        self._peers = peers
        self._moving: tuple[int, list[int]] = (0, [])  # epoch, partitions
        # partition -> (epoch of its last change, old replicas whose chunks are all durable here)
        self._sources: dict[int, tuple[int, set[int]]] = {}
        self._silence = LostNodes()
        self._unresponsive: set[int] = set()  # servers that did not answer in the last pass
        self.peer_status = peer_status
        self._present: dict[int, int] = {}  # server -> transition in which it was alive
        self.factors: set[int] = set()  # replication factors in use on other servers

    def is_up(self, number: int) -> bool:
        """Whether the gossip neither suspects a server nor considers it dead."""
        return self.peer_status(number) not in ("suspect", "dead")

    def complete(self, m: ClusterMap) -> set[int]:
        """Return the complete partitions, including those pulled in place of a new replica."""
        wanted = *self.incoming(m), *self._substituted(m)
        awaited = self._awaited(m)
        return {p for p in wanted if self._is_complete(m, p, awaited)}

    def incomplete(self, m: ClusterMap) -> set[int]:
        """Return the incoming partitions that are not complete yet."""
        awaited = self._awaited(m)
        return {p for p in self.incoming(m) if not self._is_complete(m, p, awaited)}

    def wanted_from(self, m: ClusterMap, number: int) -> list[int]:
        """Return the incomplete partitions of which a server is an old replica."""
        moving = self.incoming(m)
        if is_draining(m, number):
            moving = [*moving, *self._substituted(m)]
        wanted = [p for p in moving if number in m.old_replicas(CHUNK, p)]
        awaited = self._awaited(m)
        return [p for p in wanted if not self._is_complete(m, p, awaited)]

    def note_pass(self, unresponsive: set[int]) -> None:
        """Record which servers did not answer in a pass, and forget finished transitions."""
        self._unresponsive = unresponsive
        self._silence.note(unresponsive, self._clock.monotonic())
        moving = set(self._peers.map().changed(CHUNK))
        self._sources = {p: known for p, known in self._sources.items() if p in moving}

    def incoming(self, m: ClusterMap) -> list[int]:
        """Return the partitions that move here. They are cached, because status is read often."""
        if self._moving[0] != m.epoch:
            me = self._peers.number
            found = [
                p
                for p in m.changed(CHUNK)
                if me in m.replicas(CHUNK, p) and me not in m.old_replicas(CHUNK, p)
            ]
            self._moving = (m.epoch, found)
        return self._moving[1]

    def _substituted(self, m: ClusterMap) -> list[int]:
        """Return own partitions that move from a draining server to a server that is down."""
        down = {node.number for node in m.nodes if not self.is_up(node.number)}
        draining = {node.number for node in m.nodes if is_draining(m, node.number)}
        down.discard(self._peers.number)
        if not down or not draining:
            return []
        found = []
        for p in m.changed(CHUNK):
            old = m.old_replicas(CHUNK, p)
            new = m.replicas(CHUNK, p)
            stays = self._peers.number in old and self._peers.number in new
            if stays and draining.intersection(old) and down.intersection(new).difference(old):
                found.append(p)
        return found

    def _is_complete(self, m: ClusterMap, partition: int, awaited: Collection[int]) -> bool:
        """`awaited` are the draining servers whose chunks must all be here."""
        change, sources = self._sources.get(partition, (0, set()))
        if change != m.last_change(CHUNK, partition):
            sources = set()
        old = m.old_replicas(CHUNK, partition)
        if self._peers.number not in old and not self._has_enough(m, old, sources):
            return False
        return not any(x in awaited and x not in sources for x in old)

    def _has_enough(self, m: ClusterMap, old: Collection[int], sources: set[int]) -> bool:
        """Whether the sources intersect every write quorum, or no other can be expected."""
        if len(sources) >= min(self.sources_needed(m), len(old) or m.n):
            return True
        lost = self._silence.lost(m, CHUNK, self._clock.monotonic())
        rest = [x for x in old if x not in sources and x not in lost]
        # At least one old replica must be a source or lost, and the rest must be dead members.
        return len(rest) < len(old) and all(self.can_supply_later(m, x) for x in rest)

    def can_supply_later(self, m: ClusterMap, number: int) -> bool:
        """Whether a server is down and stays a member, so that its chunks outlast the change."""
        return self.peer_status(number) == "dead" and number not in m.leaving

    def _awaited(self, m: ClusterMap) -> frozenset[int]:
        """Return the draining servers that the transition waits for."""
        draining = (node.number for node in m.nodes if is_draining(m, node.number))
        return frozenset(number for number in draining if self._is_waited_for(m, number))

    def _is_waited_for(self, m: ClusterMap, number: int) -> bool:
        """Whether a draining server can still be expected to list its chunks."""
        if self.peer_status(number) == "dead":
            factors = self.factors.union(self._index.replication_factors())
            may_have_only_copy = m.copies(CHUNK) == 1 or 1 in factors
            if not may_have_only_copy or self._present.get(number) != _transition_epoch(m):
                return False
        if m.transition is None or number not in m.transition.leaving:
            return number not in self._unresponsive  # it stays a member, and can hand over later
        return number not in self._silence.lost(m, CHUNK, self._clock.monotonic())

    def note_alive(self, m: ClusterMap) -> None:
        """Record which servers are alive during the current transition."""
        if began := _transition_epoch(m):
            alive = (node.number for node in m.nodes if self.peer_status(node.number) == "alive")
            self._present.update(dict.fromkeys(alive, began))

    def sources_needed(self, m: ClusterMap) -> int:
        """Return how many old replicas are needed to intersect every write quorum."""
        return m.params.n - m.params.w + 1

    def note_source(self, number: int, fenced: int, partitions: Iterable[int]) -> None:
        """Record that all chunks that an old replica listed after its fence are durable here."""
        m = self._peers.map()
        for p in partitions:
            change = m.last_change(CHUNK, p)
            if number in m.old_replicas(CHUNK, p) and self.fence_counts(fenced, change):
                known = self._sources.get(p)
                if known is None or known[0] != change:
                    self._sources[p] = known = (change, set())
                known[1].add(number)

    def fence_counts(self, fenced: int, change: int) -> bool:
        """Whether a listing made after this fence includes every write from before the change."""
        return fenced >= change


def is_draining(m: ClusterMap, number: int) -> bool:
    """Whether a server has weight 0, and so gives away all its chunks."""
    return m.node(number).weight(CHUNK) == 0


def _transition_epoch(m: ClusterMap) -> int:
    """Return the epoch in which the current chunk transition began, or 0 if there is none."""
    moving = m.changed(CHUNK)
    return m.last_change(CHUNK, moving[0]) if moving else 0
