"""Decides when this server holds the fragments of a partition that moves here.

A catch-up pass *settles* a partition if every old home that answered was fenced first, and this
server durably has each fragment that could be copied or rebuilt. A stripe that yields nothing
although all servers answered is an aborted write, garbage, or lost, and blocks nothing.

If unresponsive servers could make a difference, the partition is complete only when none of them is
awaited. A dead server that stays a member is not, because it hands its fragments over later.
One that is being removed is awaited for an hour (`dfs.cluster.changes.lost_nodes`).
"""

from collections.abc import Callable, Collection

from dfs.base.clock import Clock
from dfs.base.ids import Scheme
from dfs.chunkserver.replication.completeness import is_draining
from dfs.cluster.changes.lost_nodes import LostNodes
from dfs.cluster.map import CHUNK, ClusterMap


class StripeCompleteness:
    """What the catch-up passes have proved during the current transition. It does no I/O."""

    def __init__(self, clock: Clock, number: int, peer_status: Callable[[int], str]) -> None:
        """`peer_status` returns a server's gossip status."""
        self._clock = clock
        self._number = number
        self._peer_status = peer_status
        self._silence = LostNodes()
        self._incoming: tuple[int, list[tuple[Scheme, int]]] = (0, [])  # with its epoch
        # (scheme, partition) -> (epoch of its last change, servers that could supply more)
        self._settled: dict[tuple[Scheme, int], tuple[int, Collection[int]]] = {}

    def incoming(self, m: ClusterMap) -> list[tuple[Scheme, int]]:
        """Return each (scheme, partition) in which a fragment moves to this server.

        A partition in which another home is being emptied counts too, because the transition may
        give up that fragment and rely on ours.
        """
        if self._incoming[0] != m.epoch:
            found = [
                (s, p) for s in m.schemes for p in m.changed_stripes(s) if self._is_needed(m, s, p)
            ]
            self._incoming = m.epoch, found
            self._settled = {key: self._settled[key] for key in found if key in self._settled}
        return self._incoming[1]

    def _is_needed(self, m: ClusterMap, scheme: Scheme, partition: int) -> bool:
        old = m.old_fragment_homes(scheme, partition)
        new = m.fragment_homes(scheme, partition)
        return self._number in new and any(
            a != b == self._number or is_draining(m, a) for a, b in zip(old, new, strict=True)
        )

    def incomplete(self, m: ClusterMap) -> set[int]:
        """Return the incoming partitions that are not complete in every scheme."""
        if not (incoming := self.incoming(m)):
            return set()
        awaited = self.awaited(m)
        found = set()
        for scheme, p in incoming:
            change, needed = self._settled.get((scheme, p), (0, ()))
            if change != m.last_change(CHUNK, p) or not awaited.isdisjoint(needed):
                found.add(p)
        return found

    def complete(self, m: ClusterMap) -> set[int]:
        """Return the other incoming partitions."""
        return {p for _, p in self.incoming(m)} - self.incomplete(m)

    def is_provisional(self, m: ClusterMap) -> bool:
        """Whether the return of a server could make a partition incomplete again."""
        return any(self._settled[key][1] for key in self.incoming(m) if key in self._settled)

    def awaited(self, m: ClusterMap) -> set[int]:
        """Return the servers that a transition waits for if it needs their fragments."""
        alive = {node.number for node in m.nodes if self._peer_status(node.number) != "dead"}
        leaving = m.transition.leaving if m.transition else ()
        return alive.union(leaving) - self._silence.lost(m, CHUNK, self._clock.monotonic())

    def settle(
        self, m: ClusterMap, scheme: Scheme, partition: int, needed: Collection[int]
    ) -> None:
        """Record a pass with the map `m`, after which only the servers `needed` could help."""
        key = (scheme, partition)
        change = m.last_change(CHUNK, partition)
        if self._settled.get(key) != (change, ()):  # a later failure does not undo a proof
            self._settled[key] = change, tuple(needed)

    def note_pass(self, unresponsive: Collection[int]) -> None:
        """Record which servers did not answer in a pass."""
        self._silence.note(unresponsive, self._clock.monotonic())
