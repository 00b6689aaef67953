"""Finds out whether other metadata nodes run a release that knows subtree and shared leases."""

import logging
from collections.abc import Callable

from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Rpc
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.wire.methods import lease_rpc

log = logging.getLogger(__name__)

SUBTREE_LEASES = "subtree-leases"
SHARED_LEASES = "shared-leases"  # COMPAT(0.3)
FEATURES = (SUBTREE_LEASES, SHARED_LEASES)  # the reply to `vol.features`
TIMEOUT = 0.5  # seconds for one node to reply


class ReplicaSupport:
    """COMPAT(0.2): a leader of an older release would disregard subtree leases."""

    def __init__(self, rpc: Rpc, number: int, get_map: Callable[[], ClusterMap]) -> None:
        self._rpc = rpc
        self._get_map = get_map
        self._known: dict[int, tuple[str, ...]] = {number: FEATURES}

    async def know_subtree_leases(self, members: tuple[int, ...]) -> bool:
        """`know`, for subtree leases."""
        return await self.know(SUBTREE_LEASES, members)

    async def know(self, feature: str, members: tuple[int, ...]) -> bool:
        """Whether each of the nodes has named the feature since this node started."""
        for member in members:
            if feature in self._known.get(member, ()):
                continue
            try:
                address = self._get_map().address(METADATA, member)
                reply, _ = await calls.call(
                    self._rpc, address, lease_rpc.FEATURES, (), timeout=TIMEOUT
                )
            except DfsError as e:
                log.debug("node %d may not know %s: %s", member, feature, e)
                return False
            if feature not in reply.features:
                return False
            self._known[member] = reply.features
        return True
