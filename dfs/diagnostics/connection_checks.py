"""The checks of `dfs doctor` that compare this machine with each daemon. Any user may run them."""

import statistics

from dfs.admin.nodes import ping
from dfs.base.formatting import count
from dfs.client.connect import Cluster
from dfs.client.diagnosis import reason
from dfs.cluster.map import ROLES, ClusterMap, ClusterNode
from dfs.daemon.datadir import PROGRAMS
from dfs.diagnostics.local_checks import LocalCheck
from dfs.errors import DfsError
from dfs.monitor.health.node_checks import MAX_CLOCK_SKEW
from dfs.monitor.report import Severity
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.wire.methods import node_rpc

TIMEOUT = 10.0  # seconds for a daemon to answer; the answer of a slow one matters most


def daemons_of(members: ClusterMap) -> dict[str, tuple[ClusterNode, str]]:
    """The node and the role of each daemon, by the name that its log has."""
    return {
        f"{node.name}-{PROGRAMS[role]}": (node, role)
        for node in members.nodes
        for role in ROLES
        if node.address(role)
    }


async def check_connections(cluster: Cluster) -> list[LocalCheck]:
    """Check that every daemon answers at its address, and that the local clock agrees."""
    daemons = daemons_of(cluster.get_map())
    skews: list[float] = []

    async def ask(name: str) -> None:
        node, role = daemons[name]
        await ping(cluster.rpc, node, role, timeout=TIMEOUT)
        sent = cluster.clock.time_ns()
        reply, _ = await calls.call(
            cluster.rpc, node.address(role), node_rpc.STATUS, (), timeout=TIMEOUT
        )
        if (theirs := reply.status.get("time_ns")) is not None:
            skews.append(least_skew(sent, theirs, cluster.clock.time_ns()))

    failures = []
    for name, answer in (await all_answers(daemons, ask, enough=len(daemons))).items():
        if isinstance(answer, DfsError):
            node, role = daemons[name]
            failures.append(f"{name} at {node.address(role)}: {reason(answer, node.address(role))}")
    return [_check_network(len(daemons), failures), check_clock(skews)]


def _check_network(total: int, failures: list[str]) -> LocalCheck:
    summary = f"{total - len(failures)} of {count(total, 'daemon')} answer"
    if not failures:
        return LocalCheck("network", summary)
    severity = Severity.ERROR if 2 * len(failures) >= total else Severity.WARNING
    remedy = (
        "Start these daemons. If they are running, check the firewalls and routes to their ports."
    )
    return LocalCheck("network", summary, severity, remedy, tuple(sorted(failures)))


def least_skew(sent_ns: int, theirs_ns: int, received_ns: int) -> float:
    """The seconds by which the local clock is certainly ahead, so that latency never counts."""
    return (min(max(theirs_ns, sent_ns), received_ns) - theirs_ns) / 1e9


def check_clock(skews: list[float]) -> LocalCheck:
    """Judge the local clock by the median, because a node's own clock may be the wrong one."""
    if not skews:
        return LocalCheck("clock", "no daemon has reported its time", None)
    skew = min(statistics.median_low(skews), statistics.median_high(skews), key=abs)
    if abs(skew) <= MAX_CLOCK_SKEW:
        return LocalCheck("clock", f"within {MAX_CLOCK_SKEW:g} s of the nodes")
    summary = f"this machine is {abs(skew):.0f} s {'ahead of' if skew > 0 else 'behind'} the nodes"
    remedy = "Run NTP on all machines, for example with `timedatectl set-ntp true`."
    return LocalCheck("clock", summary, Severity.WARNING, remedy)
