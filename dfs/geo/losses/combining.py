"""Puts a chunk together from two clusters, which have both lost different blocks of it.

A peer's servers supply the intact blocks of a corrupt copy to any user, so only the blocks that are
damaged here cross the line.
"""

from dfs.base.codec import Buffer
from dfs.base.ids import redundancy_of, stored_ids
from dfs.chunks.header import BLOCK, ChunkHeader
from dfs.chunks.remnant import Remnant, make_remnant
from dfs.client.data.rewriting.rescue import ChunkRescue
from dfs.errors import Corrupt, NotFound
from dfs.geo.peer_reader import PeerReader
from dfs.geo.storage import ClusterTrees


async def read_or_combine(store: ClusterTrees, peer: PeerReader, chunk_id: bytes) -> Buffer:
    """An encoded chunk that this cluster has lost. Raises the errors of `read_encoded`."""
    try:
        return await peer.read_encoded(chunk_id)
    except NotFound, Corrupt:
        if (encoded := await _combine(store, peer, chunk_id)) is None:
            raise
        return encoded


async def _combine(store: ClusterTrees, peer: PeerReader, chunk_id: bytes) -> bytes | None:
    chunks = store.chunks
    rescue = ChunkRescue(store.volumes.cluster, chunks)
    copies = {part: await rescue.read_copies(part) for part in stored_ids(chunk_id)}
    if not any(copies.values()):
        return None
    if (own := await chunks.offload(make_remnant, chunk_id, copies)) is None:
        return None
    damaged = _damaged_blocks(own)
    for part, found in copies.items():
        found += await peer.read_partial_copies(part, damaged)
    if (both := await chunks.offload(make_remnant, chunk_id, copies)) is None:
        return None
    encoded: bytes = both.encoded
    prepared = await chunks.prepare_encoded(encoded, redundancy_of(chunk_id))
    return encoded if prepared.chunk_id == chunk_id else None


def _damaged_blocks(remnant: Remnant) -> set[int]:
    length = ChunkHeader.parse(remnant.encoded).length
    return {
        start // BLOCK
        for start in range(0, length, BLOCK)
        if not any(start in r and min(start + BLOCK, length) <= r.stop for r in remnant.intact)
    }
