"""Finds the data of a peer's shared state in the peer's volume.

After `dfs volume set`, the shared state still names the old chunks, which may have had a single
replica. Their loss must not stop a fetch, because the volume has the same data under other IDs.
"""

from functools import partial

from dfs.base.codec import Buffer
from dfs.base.ids import ROOT_INO, redundancy_of
from dfs.client.chunks.client import ChunkClient
from dfs.client.data.contents import find_extents, overlapping
from dfs.client.posix.namespace import Namespace
from dfs.geo.fetch import PeerStorage
from dfs.geo.merge.records import EXTENT_KEYS
from dfs.geo.merge.state import SharedState
from dfs.volume.view import Txn
from dfs.wire.geo_report import GeoReport


async def read_converted(
    peer: PeerStorage, offer: GeoReport, chunks: ChunkClient, key: bytes, chunk_id: bytes
) -> Buffer | None:
    """Read a chunk that equals `chunk_id`, to which the offered extent with this key refers."""
    state = SharedState(peer.trees.open(offer.shared))
    if (file := await state.find(key[len(EXTENT_KEYS) : -8])) is None:
        return None
    parent, name = file.locations[0]
    path, offset = [*await state.path(parent), name], int.from_bytes(key[-8:])
    volume = peer.trees.transaction(offer.checkpoint)
    other = await peer.trees.run(partial(_chunk_at, volume, path, offset))
    if not other or redundancy_of(other) == redundancy_of(chunk_id):
        return None
    encoded = await peer.chunks.read_encoded(other)
    converted = await chunks.prepare_encoded(encoded, redundancy_of(chunk_id))
    return encoded if converted.chunk_id == chunk_id else None


def _chunk_at(txn: Txn, path: list[bytes], offset: int) -> bytes:
    ino = ROOT_INO
    namespace = Namespace(txn.view.salt)
    for name in path:
        if (entry := namespace.find(txn, ino, name)) is None:
            return b""
        ino = entry[1]
    found = overlapping(find_extents(txn, ino, offset, offset + 1), offset, offset + 1)
    return found[0].chunk_id if found else b""
