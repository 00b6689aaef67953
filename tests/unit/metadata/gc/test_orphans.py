"""Orphaned files on volumes without a writer."""

from types import SimpleNamespace

import trio

from dfs.metadata.gc.orphans import left_in, purge
from tests.unit.client.support import VOLUME, filesystem, new_leader, write_file

INFO = SimpleNamespace(volume_id=VOLUME)


async def test_orphans_that_readers_have_open_are_kept():
    leader = new_leader()
    async with filesystem(leader, flush=False) as fs:
        inos = [await write_file(fs, 1, name, b"x") for name in (b"a", b"b")]
        async with filesystem(leader, seed=1, mode="ro") as reader:
            handle = await reader.open(inos[0])
            for name, ino in zip((b"a", b"b"), inos, strict=True):
                await fs.open(ino)
                await fs.unlink(1, name)
            leader.silent.add(fs.session.sid)
            fs.rpc.down = {1, 2, 3}
            await trio.sleep(2)
            leader.checkpoint(VOLUME)
            cluster = leader.client(seed=2)
            assert await left_in(cluster, leader.volumes[VOLUME].root) == inos
            assert await purge(cluster, INFO, inos) == 1
            assert bytes(await reader.read(handle, 0, 9)) == b"x"
            await reader.release(handle)
            await trio.sleep(2)
            assert await purge(cluster, INFO, inos) == 1
        leader.fence(VOLUME, fs.session.sid)
        fs.rpc.down = set()
