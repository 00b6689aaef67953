"""The operator's pause of garbage collection, in the KV entry `gc/paused` of the cluster.

A cycle reads it before each step that deletes. A paused cycle makes restore points and counts
references, but deletes nothing. The restore points from before the pause stay. Later ones follow
their policy, so that a long pause does not collect a row for each minute.

The value is the `dfs.base.codec` tuple (1, start), where the start is a date in ns. A pause wins
over a concurrent resumption. The entry is not one of the cluster's settings, because a backup must
not carry a pause into a new cluster.
"""

from dfs.base.codec import pack, unpack
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.cluster.agreed_time import date_now
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.errors import Corrupt, RemoteProtocolError

KEY = b"gc/paused"
FORMAT = 1
TIMEOUT = 10.0  # seconds


async def paused_since(cluster: Cluster, *, timeout: float = TIMEOUT) -> int:
    """Return the start of the pause, or 0 if there is none. Raises `DfsError`."""
    entry = await KV(cluster, space=CLUSTER_SPACE, timeout=timeout).get_or_stale(KEY)
    return max(map(_decode, entry.values), default=0)


async def set_paused(cluster: Cluster, *, paused: bool) -> None:
    """Begin or end the pause. A repeated pause moves its start to now. Raises `DfsError`."""
    kv = KV(cluster, space=CLUSTER_SPACE, timeout=TIMEOUT)
    entry = await kv.get(KEY)
    if paused:
        await kv.put(KEY, pack((FORMAT, await date_now(cluster))), context=entry.context)
    elif entry.values:
        await kv.delete(KEY, context=entry.context)


def _decode(value: bytes) -> int:
    try:
        _, start, *_ = unpack(value)
        return int(start)
    except (RemoteProtocolError, TypeError, ValueError) as e:
        raise Corrupt(
            f"the pause of garbage collection cannot be read ({e}): run `dfs gc pause` or `dfs gc"
            " resume` again"
        ) from e
