"""The check before a background job opens a session that must yield to exclusive mounts."""

from dfs.client.connect import Cluster
from dfs.cluster.map import METADATA
from dfs.errors import Busy, DeadlineExceeded, Unreachable
from dfs.rpc import calls
from dfs.wire.methods import node_rpc


async def require_yielding_sessions(cluster: Cluster, volume: bytes) -> None:
    """COMPAT(0.3): its leaders would end the session of a stalled exclusive mount for ours."""
    current = cluster.get_map()
    for number in current.volume_replicas(volume):
        address = current.address(METADATA, number)
        try:
            reply, _ = await calls.call(cluster.rpc, address, node_rpc.STATUS, (), timeout=5)
        except Unreachable, DeadlineExceeded:
            continue  # It cannot serve our session either.
        status = reply.status
        if "disk_fault" not in status:
            raise Busy(f"{status['name']} runs version {status['version']}: upgrade it")
