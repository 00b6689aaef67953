"""The `recode` worker, which hosts `recode_job.py` on the leader of the system volume."""

from collections.abc import Callable

from dfs.base.ids import SYSTEM_VOLUME
from dfs.cluster.map import ClusterMap
from dfs.daemon.job_host import JobHost
from dfs.env import Env
from dfs.metadata.leader.routing import VolumeDispatcher

JOB = "dfs.metadata.recode_job:recode"
START_INTERVAL = 30.0  # seconds between checks whether this node must start the process
STOP_INTERVAL = 5.0  # the same for stopping it


class RecodeHost(JobHost):
    """Hosts the process that erasure-codes replicated chunks, if the cluster has a scheme."""

    name = "recode"

    def __init__(
        self, env: Env, number: int, volumes: VolumeDispatcher, get_map: Callable[[], ClusterMap]
    ) -> None:
        super().__init__(env, START_INTERVAL)
        self._number = number
        self._volumes = volumes
        self._get_map = get_map

    async def run_once(self) -> int:
        """Run the process if this node is responsible, until that changes."""
        if await self._is_responsible():
            await self._host(JOB, STOP_INTERVAL)
        return 0

    async def _is_responsible(self) -> bool:
        if not self._get_map().schemes:
            self.progress = "no volume is erasure-coded"
            return False
        if not self._volumes.leads(SYSTEM_VOLUME):
            self.progress = "conversion runs on the leader of the system volume"
            return False
        self.progress = "converting any chunks that were replicated during an outage"
        return True
