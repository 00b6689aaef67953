"""Keeps paged chunks from elsewhere out of a cluster that may still run release 0.5."""

from dfs.client.connect import Cluster
from dfs.errors import ConfigError, DfsError, NoQuorum, UnknownMethod
from dfs.rpc import calls
from dfs.rpc.hedging import first_answer
from dfs.wire.methods import node_rpc

TIMEOUT = 10.0  # seconds for a node to reply
_INCOMPLETE = (
    "the data has the format of release 0.6, which the receiving cluster does not use yet: upgrade"
    " all its daemons and run `dfs cluster upgrade` there"
)


async def require_format_6(cluster: Cluster) -> None:
    """Raise `ConfigError` unless the cluster has switched, or `NoQuorum` if no node answers."""
    if not await accepts_format_6(cluster):
        raise ConfigError(_INCOMPLETE)


async def accepts_format_6(cluster: Cluster) -> bool:
    """Return whether the cluster has switched. Raises `NoQuorum` if no node answers.

    The switch is final, so one node's word is enough, and the connection remembers it.
    """
    if cluster.accepts_format_6:
        return True

    async def ask(address: str) -> None:
        reply, _ = await calls.call(cluster.rpc, address, node_rpc.FORMAT, (), timeout=TIMEOUT)
        if not reply.accepts_format_6:
            raise ConfigError(_INCOMPLETE)

    addresses = [node.metadata_addr for node in cluster.get_map().nodes if node.metadata_addr]
    failures: dict[str, DfsError] = {}
    if await first_answer(addresses, ask, failures) is None:
        if any(isinstance(e, ConfigError | UnknownMethod) for e in failures.values()):
            return False
        raise NoQuorum(f"no metadata node answers: {failures[addresses[0]]}")
    cluster.accepts_format_6 = True
    return True
