"""Reads the cluster's own KV entries for background work, which must outlast a lost quorum."""

from dfs.base.ids import CLUSTER_SPACE
from dfs.env import Rpc
from dfs.errors import DeadlineExceeded, NoQuorum
from dfs.rpc import calls
from dfs.wire.methods import kv_rpc
from dfs.wire.methods.kv_rpc import KvGetRequest, KvRequestOptions

# The options of a read from a single replica. A fallback node would answer "absent".
ANY_REPLICA: KvRequestOptions = {"r": 1, "pr": 1, "eventual": True}


async def read_or_stale(
    rpc: Rpc, address: str, key: bytes, *, timeout: float, epoch: int
) -> tuple[bytes, ...]:
    """Read a key's values through one metadata node: by quorum, or else from any one replica.

    Each of the two attempts may take `timeout` seconds. Raises the errors of `kv.get`.
    """

    async def read(options: KvRequestOptions) -> tuple[bytes, ...]:
        request = KvGetRequest(space=CLUSTER_SPACE, key=key, options=options)
        reply, _ = await calls.call(rpc, address, kv_rpc.GET, request, timeout=timeout, epoch=epoch)
        return tuple(reply.values)

    try:
        return await read({})
    except NoQuorum, DeadlineExceeded:
        return await read(ANY_REPLICA)
