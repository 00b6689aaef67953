"""Writes files that a client stages."""

from dfs.base.ids import ROOT_INO
from dfs.client.data.contents import scan_extents
from dfs.testing.clusters.whole_cluster import assume_fast_link

KIB = 1 << 10


async def extract(fs, name, data, parent=ROOT_INO):
    """Write a file as tar does, and return its inode."""
    attr, handle = await fs.create(parent, name, 0o600)
    await fs.write(handle, 0, data)
    await fs.setattr(attr.ino, mtime=1)
    await fs.flush(handle)
    await fs.release(handle)
    return attr.ino


async def extract_many(fs, count, size=17 * KIB, parent=ROOT_INO):
    """Return the contents by inode."""
    contents = [fs.session.cluster.random.randbytes(size) for _ in range(count)]
    return {await extract(fs, data[:6].hex().encode(), data, parent): data for data in contents}


async def chunks_of(fs, ino):
    """The chunk of each extent, or None if it is inline."""
    found = await fs.session.read(lambda txn: scan_extents(txn, ino, 0, 1 << 30))
    return [extent.chunk_id or None for extent in found]


async def stage(fs, parent=ROOT_INO):
    """Write some files, of which the last is staged."""
    assume_fast_link(fs.session)  # Otherwise some files upload their own chunks.
    files = await extract_many(fs, 4, parent=parent)
    assert await chunks_of(fs, max(files)) == [None, None]
    return files


async def get_lease(fs):
    while not fs.session.rights(ROOT_INO).writable:
        await fs.setattr(ROOT_INO, mode=0o755)
