"""The base of the workers that run a process on one node of the cluster."""

from abc import abstractmethod
from collections.abc import Callable

import trio

from dfs.cluster.map import ClusterMap
from dfs.daemon.job_pool import run_dedicated
from dfs.daemon.workers import PAUSED, Worker
from dfs.system.scheduling.beat import round_to_beat


class JobHost(Worker):
    """One round lasts as long as the process runs."""

    _number: int
    _get_map: Callable[[], ClusterMap]

    @abstractmethod
    async def _is_responsible(self) -> bool:
        """Whether this node must run the process."""

    async def _host(self, job: str, interval: float, max_misses: int = 1) -> None:
        """Run `job` until the worker is paused, or `max_misses` checks in a row have failed."""

        async def relieved() -> None:
            misses = 0
            while misses < max_misses and self.state != PAUSED:
                await trio.sleep(round_to_beat(interval))
                misses = 0 if await self._is_responsible() else misses + 1

        await run_dedicated(relieved, job, self._get_map().encode(), self._number)
