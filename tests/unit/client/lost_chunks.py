"""Finds the chunks of a file, and deletes them from chunkservers."""

from dfs.client.registry import open_volume_by_name
from dfs.client.session.session import open_session
from dfs.cluster.map import CHUNK
from dfs.volume import items


async def chunks_of(cluster, volume):
    """Offset -> chunk id of the only large file."""
    info = await open_volume_by_name(cluster, volume)
    async with open_session(cluster, info.volume_id, mode="ro") as session:
        found = await session.read(lambda txn: list(txn.view.scan()))
    extents = [
        (items.suffix_u64(key), items.decode_extent(value))
        for key, value in found
        if key[8] == items.EXTENT and int.from_bytes(key[:8], "big") != items.ADMIN_INO
    ]
    return {offset: extent[2] for offset, extent in extents if extent[1] == 1}


async def delete(cluster, chunk_id, *numbers):
    for number in numbers:
        address = cluster.get_map().address(CHUNK, number)
        await cluster.rpc.call(address, "chunk.delete", ((chunk_id,), 0), timeout=10)
