"""Checks that the fragments which a chunkserver keeps for others are also on their homes.

The homes are asked for the fragments themselves. Their status describes their last catch-up pass,
and a home may have lost its disk since then.
"""

from collections import defaultdict

from dfs.base.ids import scheme_of
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Rpc
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.wire.methods import chunk_rpc

PAGE = 1000  # chunks per request, which is the limit of `chunk.locate`


async def homes_without_copy(rpc: Rpc, m: ClusterMap, number: int, timeout: float) -> list[str]:
    """The names of the homes that lack a fragment of server `number`, or that do not answer.

    Raises `DfsError` if that server cannot be listed. `timeout` is in seconds per request.
    """
    lacking: set[int] = set()
    after = b""
    while True:
        request = chunk_rpc.ChunkListRequest(after_id=after, limit=PAGE)
        listed, _ = await calls.call(
            rpc, m.address(CHUNK, number), chunk_rpc.LIST, request, timeout=timeout
        )
        page = [chunk_id for chunk_id, *_ in listed.chunks]
        wanted: dict[int, list[bytes]] = defaultdict(list)
        for chunk_id in page:
            for home in replicas_of(m, chunk_id) if scheme_of(chunk_id) else ():
                wanted[home].append(chunk_id)
        for home in sorted(wanted.keys() - lacking - {number}):
            try:
                located, _ = await calls.call(
                    rpc,
                    m.address(CHUNK, home),
                    chunk_rpc.LOCATE,
                    chunk_rpc.ChunkLocateRequest(chunk_ids=tuple(wanted[home])),
                    timeout=timeout,
                )
            except DfsError:
                lacking.add(home)
                continue
            if None in located.places:
                lacking.add(home)
        if len(page) < PAGE:
            return sorted(map(m.name_of, lacking))
        after = page[-1]
