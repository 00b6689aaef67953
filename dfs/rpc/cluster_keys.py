"""Reads the cluster's own KV entries for background work, which must outlast a lost quorum."""

from typing import Any

from dfs.base.ids import CLUSTER_SPACE
from dfs.env import Rpc
from dfs.errors import DeadlineExceeded, NoQuorum

# The options of a read from a single replica. A fallback node would answer "absent".
ANY_REPLICA: dict[str, Any] = {"r": 1, "pr": 1, "eventual": True}


async def read_or_stale(
    rpc: Rpc, address: str, key: bytes, *, timeout: float, epoch: int
) -> tuple[bytes, ...]:
    """Read a key's values through one metadata node: by quorum, or else from any one replica.

    Each of the two attempts may take `timeout` seconds. Raises the errors of `kv.get`.
    """

    async def read(options: dict[str, Any]) -> tuple[bytes, ...]:
        args = (CLUSTER_SPACE, key, options)
        (values, *_), _ = await rpc.call(address, "kv.get", args, timeout=timeout, epoch=epoch)
        return tuple(values)

    try:
        return await read({})
    except (NoQuorum, DeadlineExceeded):
        return await read(ANY_REPLICA)
