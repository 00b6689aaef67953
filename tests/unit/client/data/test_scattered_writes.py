"""The tree nodes that a client fetches for scattered writes to an aged file."""

import contextlib
from functools import cache
from random import Random

import pytest
import trio

from dfs.client.data.rewriting.compaction import Compactor
from dfs.volume import items
from dfs.volume.trees import tree
from tests.unit.client.support import PARAMS, VOLUME, filesystem, new_leader

pytestmark = pytest.mark.full

INO = 77
EXTENT = 16 << 10
SIZE = 1 << 30
PLACES = Random(1).sample(range(5, SIZE, EXTENT), 100)


@cache
def aged_tree():
    """Each window is one chunk in many extents, which compaction leaves alone."""
    window = items.MAX_EXTENT
    inode = items.Inode(items.REG, 0o644, size=SIZE, parent=1, dataver=1)
    data = [
        (items.extent_key(INO, at), items.encode_chunk(EXTENT, b"c" * 32, at % window, window))
        for at in range(0, SIZE, EXTENT)
    ]
    return tree.build([(items.inode_key(INO), inode.encode()), *data], PARAMS["salt"])


@contextlib.asynccontextmanager
async def aged_file():
    """Yield a file system that has cached nothing of the tree."""
    leader = new_leader()
    leader.volumes[VOLUME].root, nodes = aged_tree()
    leader.blobs.stored = dict(nodes)
    async with filesystem(leader) as fs:
        await trio.sleep(1)
        fs.session.nodes.clear()
        yield fs


async def test_a_scattered_write_fetches_about_one_leaf():
    async with aged_file() as fs:
        handle = await fs.open(INO, writable=True)
        for at in PLACES:
            await fs.write(handle, at, b"new")
        await fs.fsync(handle)
        await trio.sleep(30)
        assert len(fs.session.nodes) < 1.5 * len(PLACES)


async def test_compaction_examines_every_window_that_keeps_getting_scattered_writes(monkeypatch):
    examined = set()

    def schedule(_self, _file, written, *, bulk):
        examined.update(start for start, _ in written)

    monkeypatch.setattr(Compactor, "schedule", schedule)
    async with aged_file() as fs:
        handle = await fs.open(INO, writable=True)
        for _ in range(32):
            for at in PLACES[:20]:
                await fs.write(handle, at, b"new")
            await fs.fsync(handle)
        assert examined == {*PLACES[:20]}
