"""Switches a cluster to its newest format, for `dfs cluster upgrade` and `dfs kv upgrade`."""

from dfs.client.cluster.format_check import accepts_format_6
from dfs.client.connect import Cluster
from dfs.cluster.formats import NEWEST
from dfs.errors import ConfigError, DeadlineExceeded, UnknownMethod, Unreachable
from dfs.rpc import calls
from dfs.wire.methods import kv_rpc, node_rpc

TIMEOUT = 20.0  # seconds
WANTED = NEWEST


async def upgrade_format(cluster: Cluster, *, force: bool = False) -> int:
    """Return the format in use. Raises `DfsError` unless all daemons are up and upgraded.

    Without `force`, it also raises `ConfigError` if the switch would break a connected program.
    """
    node = next(node for node in cluster.get_map().nodes if node.metadata_addr)
    address = node.metadata_addr
    try:
        await calls.call(cluster.rpc, address, node_rpc.RELEASES, (), timeout=TIMEOUT)
    except UnknownMethod:  # COMPAT(0.6): that node would switch without a look at the clients.
        if await accepts_format_6(cluster):
            return WANTED
        raise ConfigError(
            f"the cluster keeps its format, because {node.name} runs an older release: upgrade all"
            " metadata nodes, then try again"
        ) from None
    except (Unreachable, DeadlineExceeded) as e:
        raise type(e)(f"{node.name} does not answer, and the switch needs all nodes: {e}") from e
    request = kv_rpc.KvUpgradeRequest(force=force or None)
    reply, _ = await calls.call(cluster.rpc, address, kv_rpc.UPGRADE, request, timeout=TIMEOUT)
    if reply.obstacles:
        raise ConfigError(
            f"volumes keep their format, because {'; '.join(reply.obstacles)}: upgrade and start"
            " all chunkservers, or remove those that are lost, then try again"
        )
    return reply.format
