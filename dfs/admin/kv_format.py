"""Switches a cluster to its newest format, for `dfs kv upgrade`."""

from dfs.client.connect import Cluster
from dfs.cluster.formats import NEWEST
from dfs.errors import ConfigError, UnknownMethod
from dfs.rpc import calls
from dfs.wire.methods import kv_rpc

TIMEOUT = 20.0  # seconds
WANTED = NEWEST


async def upgrade_format(cluster: Cluster) -> int:
    """Return the format in use. Raises `DfsError` unless all daemons are up and upgraded."""
    node = next(node for node in cluster.get_map().nodes if node.metadata_addr)
    try:
        reply, _ = await calls.call(
            cluster.rpc, node.metadata_addr, kv_rpc.UPGRADE, (), timeout=TIMEOUT
        )
    except UnknownMethod:  # COMPAT(0.3)
        raise ConfigError(
            f"{node.name} runs an older release: upgrade all metadata nodes, then try again"
        ) from None
    if reply.obstacles:
        raise ConfigError(
            f"volumes keep their format, because {'; '.join(reply.obstacles)}: upgrade and start"
            " all chunkservers, or remove those that are lost, then try again"
        )
    number = reply.format
    if number < WANTED:  # COMPAT(0.5): its nodes regard an earlier format as the newest
        raise ConfigError(
            f"the key-value store uses format {number}, because {node.name} runs an older release:"
            " upgrade all metadata nodes, then try again"
        )
    return number
