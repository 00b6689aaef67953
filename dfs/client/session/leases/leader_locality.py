"""Moving a volume's leadership close to the lease holder.

A commit takes one round trip to the leader and one from there to a replica. A leader on the
client's machine saves the first, and the failure of another machine does not interrupt the client.
Only a lease holder asks for the move, because without a lease the writers may be anywhere.
"""

import logging
from typing import TYPE_CHECKING

from dfs.client.cluster.locality import nearness
from dfs.client.connect import Cluster
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Buffer
from dfs.errors import DfsError, Forbidden, UnknownMethod
from dfs.rpc import calls
from dfs.rpc.peers import peers_of
from dfs.wire.methods import lease_rpc
from dfs.wire.volume_fields import LeaderReply, ReplicaRequest

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger(__name__)

# Seconds between requests. The pause doubles, so an unstable node causes few leader changes.
PAUSE, PAUSE_MAX = 10.0, 600.0


class LeaderLocality:
    """Asks a replica that is nearer than the leader to take over (`vol.lead`)."""

    def __init__(self, cluster: Cluster, volume: bytes, router: VolumeRouter) -> None:
        self._cluster = cluster
        self._volume = volume
        self._router = router
        self._map: ClusterMap | None = None  # `_nearer` was computed for this map and `_leader`
        self._leader: int | None = None
        self._nearer: int | None = None
        self._near: Callable[[int], int]  # ranks the nodes of `_map`
        self._ask_at = float("-inf")
        self._pause = PAUSE

    def check(self) -> None:
        """Request a leader change if one is useful and due; called at every lease renewal."""
        current = self._cluster.get_map()
        if self._router.leader != self._leader or current is not self._map:
            self._compare(current, self._router.leader)
        if self._nearer is not None and self._cluster.clock.monotonic() >= self._ask_at:
            self._ask(current, self._nearer)

    def _compare(self, current: ClusterMap, leader: int | None) -> None:
        if current is not self._map:
            self._near = nearness(current, self._cluster.is_here)
        self._map = current
        self._leader = leader
        self._nearer = None
        replicas = current.volume_replicas(self._volume)
        if leader in replicas:
            best = max(replicas, key=self._near)
            self._nearer = best if self._near(best) > self._near(leader) else None

    def _ask(self, current: ClusterMap, node: int) -> None:
        cluster = self._cluster
        name = current.name_of(node)
        if peers_of(cluster.rpc, cluster.clock).avoids(METADATA, node):
            return
        now = cluster.clock.monotonic()
        if now >= self._ask_at + PAUSE_MAX:
            self._pause = PAUSE
        self._ask_at = now + self._pause
        self._pause = min(2 * self._pause, PAUSE_MAX)

        def on_reply(reply: tuple[LeaderReply, Buffer] | DfsError) -> None:
            if isinstance(reply, DfsError):
                log.debug("volume %s keeps its leader: %s: %s", self._volume.hex(), name, reply)
                if isinstance(reply, Forbidden | UnknownMethod):  # The node is an older version.
                    self._ask_at = cluster.clock.monotonic() + PAUSE_MAX
                return
            log.info(
                "volume %s: the leader is now %s, which is near this client",
                self._volume.hex(),
                name,
            )
            self._router.note_leader(node)

        try:
            calls.call_with_callback(
                cluster.rpc,
                current.address(METADATA, node),
                lease_rpc.LEAD,
                ReplicaRequest(self._volume),
                timeout=ATTEMPT_TIMEOUT,
                on_reply=on_reply,
                epoch=current.epoch,
            )
        except DfsError as e:
            on_reply(e)
