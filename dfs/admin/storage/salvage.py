"""Finds out whether a failed disk can still supply data that no other server has."""

import contextlib
from collections.abc import Collection, Sequence

import trio

from dfs.client.chunks import replica_check
from dfs.client.cluster.stranded_fragments import PAGE
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Rpc
from dfs.errors import DeadlineExceeded, DfsError, Unreachable

TIMEOUT = 10.0  # seconds for one request
READS = 8  # in parallel; the disk hangs if none of them is answered


async def supplies_last_copy(rpc: Rpc, m: ClusterMap, number: int, others: Collection[int]) -> bool:
    """Whether server `number` can read a chunk or fragment that none of the `others` has."""
    address = m.address(CHUNK, number)
    after = b""
    while True:
        try:
            (page,), _ = await rpc.call(address, "chunk.list", (after, PAGE), timeout=TIMEOUT)
        except DfsError:  # No other server can list its chunks either.
            return False
        ids = tuple(chunk_id for chunk_id, *_ in page)
        for other in sorted(others):
            with contextlib.suppress(DfsError):  # Its copies then do not count.
                (_, places), _ = await rpc.call(
                    m.address(CHUNK, other), "chunk.locate", (ids,), timeout=TIMEOUT
                )
                ids = tuple(x for x, place in zip(ids, places, strict=True) if place is None)
        for start in range(0, len(ids), READS):
            results = await _verify(rpc, address, ids[start : start + READS])
            if replica_check.GOOD in results:
                return True
            if sum(isinstance(x, DeadlineExceeded | Unreachable) for x in results) == READS:
                return False
        if len(page) < PAGE:
            return False
        after = page[-1][0]


async def _verify(rpc: Rpc, address: str, ids: Sequence[bytes]) -> list[str | DfsError]:
    results: list[str | DfsError] = []

    async def verify(chunk_id: bytes) -> None:
        try:
            (state,), _ = await rpc.call(address, "chunk.report", (chunk_id,), timeout=TIMEOUT)
        except DfsError as e:
            results.append(e)
        else:
            results.append(state)

    async with trio.open_nursery() as nursery:
        for chunk_id in ids:
            nursery.start_soon(verify, chunk_id)
    return results
