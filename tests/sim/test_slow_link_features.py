"""A large write over a slow link meets a rollback, or a quota that fills."""

import errno
from contextlib import asynccontextmanager, suppress
from functools import partial
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.registry import open_registry
from dfs.client.rollback import roll_back
from dfs.client.snapshots import create_snapshot
from dfs.client.volumes.quota_settings import set_quota
from dfs.errors import FsError, InUse
from dfs.testing.client.scenario_links import MBIT
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import items

pytestmark = [pytest.mark.full, pytest.mark.parametrize("mbit", [2, 20])]

MIB = 1 << 20
BLOCK = Random(1).randbytes(MIB - 8)
BLOCKS = 24


class SlowCopy:
    """A client behind a slow link, which overwrites the file `d/copy`."""

    def __init__(self, world, directory, ino):
        self.world = world
        self.directory = directory
        self.ino = ino
        self.accepted = bytearray()

    def mount(self, name="slow", **options):
        return self.world.filesystem(self.world.connect(name), "v", **options)

    async def write(self, fs, handle):
        for number in range(BLOCKS):
            block = number.to_bytes(8) + BLOCK
            await fs.write(handle, number * MIB, block)
            self.accepted += block
        await fs.fsync(handle)

    async def is_stored(self, data):
        async with self.mount("reader", mode="ro") as fs:
            return bytes(await fs.read(await fs.open(self.ino), 0, BLOCKS * MIB)) == data


@asynccontextmanager
async def slow_copy(mbit):
    async with make_whole_cluster(Random(1), delay=(0.0005, 0.002)) as world:
        await world.create_volume("v")
        world.chunk_client = partial(world.chunk_client, machine=b"")  # It is another machine.
        async with world.filesystem(world.connect("first"), "v") as fs:
            directory = await fs.mkdir(ROOT_INO, b"d", 0o755)
            file, handle = await fs.create(directory.ino, b"copy", 0o644)
            await fs.write(handle, 0, b"old")
            await fs.release(handle)
        world.network.add_link(mbit * MBIT, ["slow"])
        yield SlowCopy(world, directory.ino, file.ino)


async def test_a_rollback_does_not_take_a_slow_writer_for_dead(mbit):
    async with slow_copy(mbit) as copy, open_registry(copy.world.connect("admin")) as volumes:
        await create_snapshot(volumes, "v", "before")
        async with copy.mount() as fs, trio.open_nursery() as nursery:
            nursery.start_soon(copy.write, fs, await fs.open(copy.ino, writable=True))
            await trio.sleep(80 / mbit)
            with pytest.raises(InUse):
                await roll_back(volumes, "v", "before")
        assert fs.session.generation == 1
        assert await copy.is_stored(copy.accepted)


@pytest.mark.parametrize("megabits_sent", [10, 120])
async def test_a_forced_rollback_fails_a_slow_write_and_gets_none_of_its_data(mbit, megabits_sent):
    async def write_in_vain(fs):
        with pytest.raises(FsError) as error:
            await copy.write(fs, await fs.open(copy.ino, writable=True))
        assert error.value.errno == errno.EIO

    async with slow_copy(mbit) as copy, open_registry(copy.world.connect("admin")) as volumes:
        await create_snapshot(volumes, "v", "before")
        with suppress(FsError):  # The unmount reports the loss again.
            async with copy.mount() as fs, trio.open_nursery() as nursery:
                nursery.start_soon(write_in_vain, fs)
                await trio.sleep(megabits_sent / mbit)
                await roll_back(volumes, "v", "before", force=True)
        assert await copy.is_stored(b"old")


@pytest.mark.parametrize("lowered_late", [False, True])
@pytest.mark.parametrize("of_directory", [False, True])
async def test_a_full_quota_stops_a_slow_write_and_keeps_its_data(mbit, of_directory, lowered_late):
    async def limit(size, delay=0):
        await trio.sleep(delay)
        async with copy.mount("admin", mode="ro") as fs:
            if of_directory:
                await set_quota(fs.session, copy.directory, size)
            else:
                quota = items.encode_quota(size, 0)
                await fs.session.transact(lambda txn: txn.put(items.QUOTA_KEY, quota))

    async with slow_copy(mbit) as copy:
        await limit(100 * MIB if lowered_late else 14 * MIB + MIB // 2)
        async with copy.mount() as fs, trio.open_nursery() as nursery:
            if lowered_late:  # The buffered data alone then exceeds the quota.
                nursery.start_soon(limit, MIB, 10 / mbit)
            handle = await fs.open(copy.ino, writable=True)
            with pytest.raises(FsError) as error:
                await copy.write(fs, handle)
            assert error.value.errno == errno.EDQUOT
            await fs.fsync(handle)
        assert lowered_late or len(copy.accepted) == 14 * MIB
        assert fs.session.generation == 1
        assert await copy.is_stored(copy.accepted)
