"""Looks for chunks that were lost together with all of their disks.

No chunkserver can notice such a loss, because none has a record of the chunk. The audit compares
volumes with the servers' indexes, and reports what is absent. The servers then raise `DATA_LOST`.
"""

import logging

from dfs.admin.status import ask_daemons
from dfs.client.connect import Cluster
from dfs.client.losses import missing_ranges
from dfs.cluster.map import CHUNK
from dfs.errors import DfsError
from dfs.monitor.observation import ClusterObservation
from dfs.monitor.replicas import best_replicas, peek
from dfs.monitor.report import VolumeSummary

log = logging.getLogger(__name__)


class LossAudit:
    """Audits a volume after as many chunkservers have restarted or left as it has replicas.

    What happened before the first call is unknown, and counts as one restart.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._runs: set[int] | None = None  # the chunkserver processes at the last audit
        self._due: set[str] = set()  # volume IDs

    async def run_if_due(self, volumes: list[VolumeSummary]) -> None:
        """Audit the volumes that need it, once all chunkservers answer and no change is running."""
        seen = ClusterObservation(0.0, 0.0, *await ask_daemons(self._cluster))
        servers = [daemon.status for daemon in seen.daemons() if daemon.role == CHUNK]
        if seen.map.transition or len(servers) < sum(role == CHUNK for _, role in seen.answers):
            return
        runs = {status.get("run", 0) for status in servers}
        ended = 1 if self._runs is None else len(self._runs - runs)
        self._runs = runs if volumes else self._runs
        self._due = {v.id for v in volumes if v.id in self._due or 0 < v.copies <= ended}
        if not self._due:
            return
        for key, replica in best_replicas(seen).items():
            if key.hex() in self._due:
                try:
                    await missing_ranges(self._cluster, await peek(self._cluster, key, replica))
                    self._due.remove(key.hex())
                except DfsError as e:
                    log.info("volume %s was not audited for lost chunks yet: %s", key.hex(), e)
