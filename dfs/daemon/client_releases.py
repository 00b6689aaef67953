"""Finds the releases of the connected programs, and those that the newest format would break."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from dfs.base.formatting import printable
from dfs.cluster.map import ROLES, ClusterMap, ClusterNode
from dfs.env import Rpc
from dfs.errors import ConfigError, DfsError, Forbidden, UnknownMethod
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.version import release_name
from dfs.volume.records.session_kinds import COLLECTOR_CONNECTION, WorkerName
from dfs.wire.methods import node_rpc
from dfs.wire.methods.node_rpc import ClientRelease
from dfs.wire.older_callers import knows_format_6

TIMEOUT = 5.0  # seconds for a node to reply
NAMED = 10  # programs that a message names
# The jobs of a metadata node have its release. Mirrors and sites connect as `WorkerName.GEO` too,
# but they open no session here, and their volumes keep a format that they can read.
_JOBS = {
    "checkpoint",
    COLLECTOR_CONNECTION,
    "directory sums",
    "health",
    "strict-expiry",
    *WorkerName,
}


class ConnectedProgram(NamedTuple):
    """A client other than a daemon, a job of one, or a peer cluster."""

    name: str
    host: str  # empty on a Unix socket
    release: str  # empty up to release 0.2

    @property
    def needs_older_format(self) -> bool:
        """Whether the switch to the newest format ends its access to volumes and strict keys."""
        return not knows_format_6(self.release)

    def __str__(self) -> str:
        place = f" at {self.host}" if self.host else ""
        return printable(f"{self.name}{place} runs dfs {release_name(self.release)}")


def programs_among(rows: Iterable[ClientRelease], cluster: ClusterMap) -> list[ConnectedProgram]:
    """Merge the clients that the metadata nodes have listed."""
    own = _JOBS | {f"{node.name}/{role}" for node in cluster.nodes for role in ROLES}
    return sorted({ConnectedProgram(x.name, x.host, x.release) for x in rows if x.name not in own})


async def connected_programs(
    rpc: Rpc, cluster: ClusterMap
) -> tuple[list[ConnectedProgram], list[str]]:
    """Ask all metadata nodes. Also return why some of them have not listed their clients.

    Raises `Forbidden` for a restricted user.
    """

    async def ask(node: ClusterNode) -> tuple[ClientRelease, ...]:
        reply, _ = await calls.call(rpc, node.metadata_addr, node_rpc.RELEASES, (), timeout=TIMEOUT)
        return reply.clients

    nodes = [node for node in cluster.nodes if node.metadata_addr]
    rows: list[ClientRelease] = []
    failed = []
    for node, answer in (await all_answers(nodes, ask, enough=len(nodes))).items():
        if isinstance(answer, Forbidden):
            raise answer
        if isinstance(answer, UnknownMethod):  # COMPAT(0.6)
            failed.append(f"{node.name} runs an older release")
        elif isinstance(answer, DfsError):
            failed.append(f"{node.name} does not list its clients ({answer})")
        else:
            rows += answer
    return programs_among(rows, cluster), failed


def describe_programs(programs: list[ConnectedProgram]) -> str:
    """Name the first few programs with their releases."""
    more = len(programs) - NAMED
    return "; ".join(map(str, programs[:NAMED])) + (f"; and {more} more" if more > 0 else "")


async def refuse_if_clients_break(rpc: Rpc, get_map: Callable[[], ClusterMap], caller: str) -> None:
    """Raise `ConfigError` unless all connected programs can use the newest format.

    `caller` is the `RequestContext.peer` of the command that switches, which ends afterwards.
    """
    programs, failed = await connected_programs(rpc, get_map())
    if failed:
        raise ConfigError(
            f"the cluster keeps its format, because {'; '.join(failed)}: upgrade and start all"
            " metadata nodes, then try again"
        )
    caller_name, _, _ = caller.rpartition("@")
    if older := [x for x in programs if x.needs_older_format and x.name != caller_name]:
        raise ConfigError(
            "the cluster keeps its format, because these clients could no longer open volumes:"
            f" {describe_programs(older)}. Upgrade or stop them and try again, or pass --force"
        )
