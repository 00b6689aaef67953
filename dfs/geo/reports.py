"""Reading a volume's `GeoReport`, and waiting until it shows something.

Each report says, for every known site, up to when this site has its changes. Sites pass these rows
on, and convert the times to their own monotonic clocks. The lag and `dfs site wait` therefore need
no synchronized clocks, and a stalled worker at the source shows as growing lag.
"""

from collections.abc import Callable

import trio

from dfs.client.connect import Cluster
from dfs.errors import Busy, DfsError, Forbidden, NotFound, UnknownMethod, Unreachable, WrongVersion
from dfs.rpc import calls
from dfs.rpc.hedging import first_answer
from dfs.wire.geo_report import GeoReport
from dfs.wire.methods import geo_rpc
from dfs.wire.methods.geo_rpc import GeoStatusRequest

TIMEOUT = 10.0  # seconds for a node to reply
POLL = 0.2  # seconds between the requests of `wait_for`
TOO_OLD = "a metadata daemon runs a release without mirrors and sites: upgrade all metadata daemons"


class ReportReader:
    """Finds the node of a cluster that runs the worker, and asks it about one volume."""

    def __init__(self, cluster: Cluster, volume_id: bytes) -> None:
        self._cluster = cluster
        self._volume_id = volume_id
        self._last = ""  # the address that had the report

    async def read(self) -> GeoReport:
        """The current report, on the local clock. Raises `Busy` if no worker has one."""
        cluster = self._cluster

        async def ask(address: str) -> GeoReport:
            sent = cluster.clock.elapsed_ns()
            request = GeoStatusRequest(volume=self._volume_id)
            reply, _ = await calls.call(
                cluster.rpc, address, geo_rpc.STATUS, request, timeout=TIMEOUT
            )
            return GeoReport.decode(reply.report, sent - reply.elapsed_ns)

        addresses = [node.metadata_addr for node in cluster.get_map().nodes if node.metadata_addr]
        failures: dict[str, DfsError] = {}
        found = await first_answer(sorted(addresses, key=self._last.__ne__), ask, failures)
        if found is None:
            raise _explained([*failures.values()])
        self._last, report = found
        return report

    async def wait_for(self, done: Callable[[GeoReport], bool], timeout: float) -> GeoReport:
        """The first report that satisfies `done`, or the last one after `timeout` seconds."""
        give_up = self._cluster.clock.monotonic() + timeout
        while True:
            late = self._cluster.clock.monotonic() >= give_up
            try:
                report = await self.read()
            except Busy, Unreachable:
                if late:
                    raise
            else:
                if late or done(report):
                    return report
            await trio.sleep(POLL)


def _explained(errors: list[DfsError]) -> DfsError:
    if any(isinstance(e, UnknownMethod) for e in errors):
        return UnknownMethod(TOO_OLD)
    if final := [e for e in errors if isinstance(e, Forbidden | WrongVersion)]:
        return final[0]
    if any(isinstance(e, NotFound) for e in errors):
        return Busy(
            "no geo-replication worker serves the volume. `dfs node workers` shows whether the"
            " worker `geo` is starting. If the volume was unlinked or deleted, end the link with"
            " `dfs site remove` or `dfs mirror remove`"
        )
    return Unreachable(f"no metadata node answers: {errors[0]}")
