"""Each cache and buffer of a mount follows its allowance, and loses no data."""

from random import Random

import trio

from dfs.fuse.cache.inodes import KEY_SIZE, InodeTable
from tests.unit.client.support import filesystem, new_leader, read_file, write_file

MIB = 1 << 20


async def test_a_stream_fits_into_small_allowances():
    data = Random(1).randbytes(12 * MIB)
    async with filesystem(new_leader()) as fs:
        dirty, cache = fs.files.dirty, fs.files.cache
        dirty.allowance.limit = cache.allowance.limit = 3 * MIB
        _, handle = await fs.create(1, b"stream", 0o644)
        for at in range(0, len(data), MIB):
            await fs.write(handle, at, data[at : at + MIB])
            assert dirty.size <= 3 * MIB
        await fs.fsync(handle)
        for at in range(0, len(data), MIB):
            assert bytes(await fs.read(handle, at, MIB)) == data[at : at + MIB]
            assert 0 < cache.used <= 3 * MIB
            assert cache.statistics()["fetching"] <= 2
        cache.shrink(0)
        assert cache.statistics()["parts"] == 0


def test_the_inode_table_shrinks_to_the_inodes_in_use():
    offered = []
    table = InodeTable(prune=offered.extend)
    for ino in range(2, 1000):
        table.looked_up(ino, ino.to_bytes(KEY_SIZE), b"name")
    for _ in range(3):
        offered.clear()
        table.shrink(1000)
        for ino in set(offered) - set(range(10)):
            table.forget(ino, 1)
    assert sorted(table.all()) == list(range(2, 10))
    assert not offered


async def test_a_resting_session_polls_rarely_and_still_sees_changes_at_once():
    leader = new_leader()
    async with filesystem(leader) as fs:
        fs.session.set_resting(True)
        for _ in range(60):
            await trio.sleep(1)
            assert fs.session.in_touch
        assert 10 < leader.calls["vol.watch"] < 30
        async with filesystem(leader) as other:
            ino = await write_file(other, 1, b"new", b"content")
        await trio.sleep(2)
        with trio.fail_after(0.3):
            assert await read_file(fs, ino) == b"content"
