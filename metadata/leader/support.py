"""Finds out whether other metadata nodes run a release that knows subtree leases."""

import logging
from collections.abc import Callable

from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Rpc
from dfs.errors import DfsError

log = logging.getLogger(__name__)

SUBTREE_LEASES = "subtree-leases"
FEATURES = (SUBTREE_LEASES,)  # the reply to `vol.features`
TIMEOUT = 0.5  # seconds for one node to reply


class ReplicaSupport:
    """COMPAT(0.2): a leader of an older release would disregard subtree leases."""

    def __init__(self, rpc: Rpc, number: int, get_map: Callable[[], ClusterMap]) -> None:
        self._rpc = rpc
        self._get_map = get_map
        self._known = {number}

    async def know_subtree_leases(self, members: tuple[int, ...]) -> bool:
        """Whether each of the nodes has said so since this node started."""
        for member in members:
            if member in self._known:
                continue
            try:
                address = self._get_map().address(METADATA, member)
                (features,), _ = await self._rpc.call(address, "vol.features", timeout=TIMEOUT)
            except DfsError as e:
                log.debug("node %d may not know subtree leases: %s", member, e)
                return False
            if SUBTREE_LEASES not in features:
                return False
            self._known.add(member)
        return True
