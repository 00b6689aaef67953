"""The `strict-expiry` worker, which hosts `expiry_job.py` on the leader of the system volume."""

from collections.abc import Callable

from dfs.base.ids import SYSTEM_VOLUME
from dfs.cluster.keyspaces import STRICT
from dfs.cluster.map import ClusterMap
from dfs.daemon.job_host import JobHost
from dfs.env import Env
from dfs.metadata.kv.keyspaces.ledger import KeyspaceLedger
from dfs.metadata.leader.routing import VolumeDispatcher

JOB = "dfs.metadata.expiry_job:expire"
START_INTERVAL = 30.0  # seconds between checks whether this node must start the process
STOP_INTERVAL = 5.0  # the same for stopping it


class ExpiryHost(JobHost):
    """Hosts the process that removes the expired keys of strict keyspaces, if there are any."""

    name = "strict-expiry"

    def __init__(
        self,
        env: Env,
        number: int,
        volumes: VolumeDispatcher,
        get_map: Callable[[], ClusterMap],
        ledger: KeyspaceLedger,
    ) -> None:
        super().__init__(env, START_INTERVAL)
        self._number = number
        self._volumes = volumes
        self._get_map = get_map
        self._ledger = ledger

    async def run_once(self) -> int:
        """Run the process if this node is responsible, until that changes."""
        if await self._is_responsible():
            await self._host(JOB, STOP_INTERVAL)
        return 0

    async def _is_responsible(self) -> bool:
        if all(keyspace.type != STRICT for keyspace in self._ledger.catalog.by_id.values()):
            self.progress = "no keyspace is strict"
            return False
        if not self._volumes.leads(SYSTEM_VOLUME):
            self.progress = "expiry runs on the leader of the system volume"
            return False
        self.progress = "removing the expired keys of strict keyspaces"
        return True
