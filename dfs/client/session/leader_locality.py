"""NearHome: the home of a volume comes to where its only writer is.

Each commit is a round trip to the volume's home and one from there to another node.  A home on the
writer's machine spares the first, and no other machine's death interrupts the writer.  So who holds
the delegation asks a home that is nearer than the present one to take over (`vol.lead`); what the
old one gets meanwhile it forwards.  Without the delegation writers may be anywhere: nobody asks.
"""

import logging
from typing import TYPE_CHECKING, Any

from dfs.client.connect import Cluster
from dfs.client.locality import nearness
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import DfsError, Forbidden, UnknownMethod
from dfs.rpc.unresponsive import unresponsive_nodes_of

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger(__name__)

# Seconds after a question before the next one.  Each doubles them, since a home that cannot keep a
# volume should not interrupt it again and again.
PAUSE, PAUSE_MAX = 10.0, 600.0


class LeaderLocality:
    """Which home of a volume is nearer than the one that has it, and asking for it."""

    def __init__(self, cluster: Cluster, volume: bytes, homes: VolumeRouter) -> None:
        """Nothing is known yet."""
        self._cluster = cluster
        self._volume = volume
        self._homes = homes
        self._map: ClusterMap | None = None  # `_better` is by it, and for that owner
        self._owner: int | None = None
        self._better: int | None = None
        self._near: Callable[[int], int] = lambda number: 0
        self._ask_at = float("-inf")
        self._pause = PAUSE

    def look(self) -> None:
        """The volume is ours alone: ask for a nearer home if there is one and it is time to."""
        current = self._cluster.get_map()
        if self._homes.leader != self._owner or current is not self._map:
            self._compare(current, self._homes.leader)
        if self._better is not None and self._cluster.clock.monotonic() >= self._ask_at:
            self._ask(current, self._better)

    def _compare(self, current: ClusterMap, owner: int | None) -> None:
        if current is not self._map:
            self._near = nearness(current, self._cluster.is_here)
        self._map, self._owner, self._better = current, owner, None
        homes = current.volume_replicas(self._volume)
        if owner in homes:
            best = max(homes, key=self._near)
            self._better = best if self._near(best) > self._near(owner) else None

    def _ask(self, current: ClusterMap, home: int) -> None:
        cluster, name = self._cluster, current.name_of(home)
        if unresponsive_nodes_of(cluster.rpc, cluster.clock).avoids(METADATA, home):
            return
        now = cluster.clock.monotonic()
        if now >= self._ask_at + PAUSE_MAX:
            self._pause = PAUSE
        self._ask_at = now + self._pause
        self._pause = min(2 * self._pause, PAUSE_MAX)

        def answered(answer: tuple[Any, Any] | DfsError) -> None:
            if isinstance(answer, DfsError):
                log.debug("volume %s keeps its leader: %s: %s", self._volume.hex(), name, answer)
                if isinstance(answer, Forbidden | UnknownMethod):  # it is of an older version
                    self._ask_at = cluster.clock.monotonic() + PAUSE_MAX
                return
            log.info(
                "volume %s: the leader is now %s, which is near this client",
                self._volume.hex(),
                name,
            )
            self._homes.note_leader(home)

        try:
            cluster.rpc.request(
                current.address(METADATA, home),
                "vol.lead",
                (self._volume,),
                timeout=ATTEMPT_TIMEOUT,
                on_reply=answered,
                epoch=current.epoch,
            )
        except DfsError as e:
            answered(e)
