"""A chunkserver's copy of the cluster-wide settings, which `dfs cluster set` changes."""

import logging
from collections.abc import Callable

import trio

from dfs.cluster.map import ClusterMap
from dfs.cluster.settings import KEY, ClusterSettings, decode
from dfs.env import Rpc
from dfs.errors import DfsError
from dfs.rpc.cluster_keys import read_or_stale
from dfs.system.scheduling.beat import round_to_beat

log = logging.getLogger(__name__)

INTERVAL = 10.0  # seconds between reads
RETRY_INTERVAL = 1.0  # seconds before the next metadata node is asked
TIMEOUT = 5.0  # seconds


class SettingsPoller:
    """Keeps `current` up to date. The last known values apply while no metadata node answers."""

    def __init__(self, rpc: Rpc, number: int, get_map: Callable[[], ClusterMap]) -> None:
        self._rpc = rpc
        self._get_map = get_map
        self._turn = number  # selects the metadata node, so that the servers spread their load
        self.current = ClusterSettings()

    async def run(self) -> None:
        """Read the settings periodically, until cancelled."""
        while True:
            answered = await self._refresh()
            await trio.sleep(round_to_beat(INTERVAL if answered else RETRY_INTERVAL))

    async def _refresh(self) -> bool:
        m = self._get_map()
        addresses = [node.metadata_addr for node in m.nodes if node.metadata_addr]
        address = addresses[self._turn % len(addresses)]
        try:
            values = await read_or_stale(self._rpc, address, KEY, timeout=TIMEOUT, epoch=m.epoch)
            self.current = decode(values)
        except DfsError as e:
            log.debug("cannot read the settings of the cluster from %s: %s", address, e)
            self._turn += 1
            return False
        return True
