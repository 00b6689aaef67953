"""Finds out whether a failed disk can still supply data that no other server has."""

import contextlib
from collections.abc import Collection, Sequence

import trio

from dfs.client.chunks import replica_check
from dfs.client.cluster.stranded_fragments import PAGE
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Rpc
from dfs.errors import DeadlineExceeded, DfsError, Unreachable
from dfs.rpc import calls
from dfs.wire.methods import chunk_rpc

TIMEOUT = 10.0  # seconds for one request
READS = 8  # in parallel; the disk hangs if none of them is answered


async def supplies_last_copy(rpc: Rpc, m: ClusterMap, number: int, others: Collection[int]) -> bool:
    """Whether server `number` can read a chunk or fragment that none of the `others` has."""
    address = m.address(CHUNK, number)
    after = b""
    while True:
        request = chunk_rpc.ChunkListRequest(after_id=after, limit=PAGE)
        try:
            page, _ = await calls.call(rpc, address, chunk_rpc.LIST, request, timeout=TIMEOUT)
        except DfsError:  # No other server can list its chunks either.
            return False
        ids = tuple(chunk_id for chunk_id, *_ in page.chunks)
        for other in sorted(others):
            with contextlib.suppress(DfsError):  # Its copies then do not count.
                locate = chunk_rpc.ChunkLocateRequest(chunk_ids=ids)
                located, _ = await calls.call(
                    rpc, m.address(CHUNK, other), chunk_rpc.LOCATE, locate, timeout=TIMEOUT
                )
                ids = tuple(
                    x for x, place in zip(ids, located.places, strict=True) if place is None
                )
        for start in range(0, len(ids), READS):
            results = await _verify(rpc, address, ids[start : start + READS])
            if replica_check.GOOD in results:
                return True
            if sum(isinstance(x, DeadlineExceeded | Unreachable) for x in results) == READS:
                return False
        if len(page.chunks) < PAGE:
            return False
        after, *_ = page.chunks[-1]


async def _verify(rpc: Rpc, address: str, ids: Sequence[bytes]) -> list[str | DfsError]:
    results: list[str | DfsError] = []

    async def verify(chunk_id: bytes) -> None:
        request = chunk_rpc.ChunkReportRequest(chunk_id)
        try:
            reply, _ = await calls.call(rpc, address, chunk_rpc.REPORT, request, timeout=TIMEOUT)
        except DfsError as e:
            results.append(e)
        else:
            results.append(reply.action)

    async with trio.open_nursery() as nursery:
        for chunk_id in ids:
            nursery.start_soon(verify, chunk_id)
    return results
