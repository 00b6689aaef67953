"""The `health` worker, which makes sure that health checks are logged while nobody watches.

It runs `health_job.py` on the live metadata node with the lowest number. That choice needs no
quorum, so a lost quorum is logged too, and each side of a network partition keeps its own log.
"""

from collections.abc import Callable

from dfs.cluster.map import ClusterMap
from dfs.daemon.job_host import JobHost
from dfs.env import Answer, Env, RequestContext
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import node_rpc

JOB = "dfs.metadata.health_job:watch"
FIRST = 60.0  # seconds in which the other daemons of a starting cluster can come up
CHECK = 5.0  # seconds between checks whether this node must run the process


class HealthHost(JobHost):
    """Hosts the process that logs health checks."""

    name = "health"

    def __init__(
        self, env: Env, number: int, get_map: Callable[[], ClusterMap], is_up: Callable[[int], bool]
    ) -> None:
        super().__init__(env, CHECK, first=FIRST)
        self._number = number
        self._get_map = get_map
        self._is_up = is_up
        self.since: dict[str, float] = {}  # the Unix time at which each raised check began
        self.audits = b""  # the results of `dfs.monitor.loss_audit`, for other observers

    async def run_once(self) -> int:
        """Run the process if this node is responsible, until that changes."""
        if not await self._is_responsible():
            return 0
        try:
            await self._host(JOB, CHECK)
        finally:
            self.since = {}
            self.audits = b""
        return 0

    async def _is_responsible(self) -> bool:
        current = self._get_map()
        live = (n.number for n in current.nodes if n.metadata_addr and self._is_up(n.number))
        first = min(live, default=self._number)
        self.progress = f"health checks are logged by {current.name_of(first)}"
        return first == self._number

    def on_report(
        self, _ctx: RequestContext, args: WireTuple, data: memoryview
    ) -> Answer[tuple[()]]:
        """Serve `health.report`."""
        self.since = node_rpc.HEALTH_REPORT.request.decode(args).since
        self.audits = bytes(data)
        self.failures = 0
        return (), b""

    def on_audits(
        self, _ctx: RequestContext, _args: WireTuple, _data: memoryview
    ) -> Answer[tuple[()]]:
        """Serve `health.audits`."""
        return (), self.audits
