"""Obtains a chunk of which no server has a good copy, by combining the corrupt ones.

Only a server with a quarantined copy tries this. The others then fetch its result as usual.
"""

import logging
from collections.abc import Iterable

from dfs.base.ids import index_of, scheme_of, stored_ids, whole_id
from dfs.chunks import salvage
from dfs.chunks.header import ChunkHeader
from dfs.chunkserver.replication.peers import ChunkPeers, FetchedChunk
from dfs.chunkserver.replication.transfers import RepairRate
from dfs.chunkserver.store.segments import SegmentStore
from dfs.cluster.chunk_replicas import old_replicas_of, replicas_of
from dfs.env import Env
from dfs.errors import Corrupt, DfsError, NotFound
from dfs.wire.methods import chunk_rpc

log = logging.getLogger(__name__)


class ChunkSalvager:
    """Combines copies for the repair worker. It stores nothing."""

    def __init__(self, env: Env, store: SegmentStore, peers: ChunkPeers, rate: RepairRate) -> None:
        self._env = env
        self._store = store
        self._peers = peers
        self._rate = rate

    async def obtain(self, chunk_id: bytes) -> FetchedChunk | None:
        """Return the verified chunk or fragment, or None if the reachable copies lack a part."""
        servers = [self._peers.number, *self._peers.others(chunk_id)]
        copies, stamp = await self._collect(chunk_id, servers)
        siblings: dict[int, bytes] = {}
        node_map = self._peers.map()
        for sibling in stored_ids(whole_id(chunk_id)) if scheme_of(chunk_id) else ():
            if sibling == chunk_id:
                continue
            homes = [*replicas_of(node_map, sibling), *old_replicas_of(node_map, sibling)]
            found, its_stamp = await self._collect(sibling, homes)
            if found:
                siblings[index_of(sibling)] = found[0]
                stamp = max(stamp, its_stamp)  # `rebuild.py` explains why.
        try:
            data = await self._env.disk.run(salvage.combine, chunk_id, copies, siblings)
        except Corrupt as e:
            log.debug("the copies of chunk %s cannot be combined: %s", chunk_id.hex(), e)
            return None
        log.warning("chunk %s was restored from the intact parts of corrupt copies", chunk_id.hex())
        return FetchedChunk(data, ChunkHeader.parse(data).length, stamp)

    async def _collect(self, chunk_id: bytes, servers: Iterable[int]) -> tuple[list[bytes], int]:
        """Return the unverified copies of these servers, and their newest stamp."""
        copies = []
        newest = 0
        addressable = self._peers.addressable()
        for number in dict.fromkeys(servers):
            if number not in addressable:
                continue
            try:
                data, stamp = await self._read(number, chunk_id)
            except NotFound:
                continue
            except DfsError as e:  # The next attempt asks this server again.
                log.debug("node %d did not send its copy of %s: %s", number, chunk_id.hex(), e)
                continue
            self._rate.charge(len(data))
            copies.append(data)
            newest = max(newest, stamp)
        return copies, newest

    async def _read(self, number: int, chunk_id: bytes) -> tuple[bytes, int]:
        if number == self._peers.number:
            return await self._store.read_unverified(chunk_id)
        request = chunk_rpc.ChunkSalvageRequest(chunk_id)
        with self._peers.backoff(number):
            reply, data = await self._peers.call(number, chunk_rpc.SALVAGE, request)
        return bytes(data), reply.stamp
