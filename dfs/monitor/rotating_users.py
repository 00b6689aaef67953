"""Finds the users whose planned rotation is not finished."""

from math import inf

from dfs.auth.grants import PREFIX, merge_siblings
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.monitor.observation import ClusterObservation
from dfs.monitor.replicas import TIMEOUT

RESCAN = 300.0  # seconds


class RotationWatch:
    """A scan visits every partition, so most polls read only the users that the last one found."""

    def __init__(self, cluster: Cluster) -> None:
        self.users: list[str] = []
        self._kv = KV(cluster, space=CLUSTER_SPACE, timeout=TIMEOUT)
        self._scanned_at = -inf

    async def update(self, seen: ClusterObservation) -> None:
        """Bring `users` up to date. Raises the errors of `KV`."""
        if seen.monotonic - self._scanned_at > RESCAN:
            entries = await self._kv.scan_or_stale(PREFIX)
            self._scanned_at = seen.monotonic
        else:
            entries = [await self._kv.get_or_stale(PREFIX + name.encode()) for name in self.users]
        self.users = sorted(
            entry.key.removeprefix(PREFIX).decode()
            for entry in entries
            if (grants := merge_siblings(entry.values)) and grants.rotating
        )
