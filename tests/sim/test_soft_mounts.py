"""A soft mount fails calls in an outage, but discards no write that it has accepted."""

import errno
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.data.writing.write_rights import LONG_WRITE
from dfs.client.paths import resolve
from dfs.errors import FsError
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.three_mounts import claim
from tests.support.shared_writes import PATHS
from tests.unit.client.support import filesystem, names, new_leader, read_file

DATA = b"x" * LONG_WRITE  # A write of this size gets a lease.
LOCK = LockSpec(1, flock=True)
PATH = PATHS[0]


async def fail_in_an_outage(made, call):
    """The first mount accepts a write, and then fails a call. Its program exits."""
    mount = made.mounts[0]
    fs, handle = mount.fs, mount.handles[PATH]
    if call == "unlock":
        await fs.lock(handle, LOCK)
    await fs.write(handle, 0, DATA)
    made.world.network.isolate(mount.name)
    await trio.sleep(20)
    calls = {"close": fs.flush, "fsync": fs.fsync, "unlock": lambda h: fs.unlock(h, LOCK)}
    with pytest.raises(FsError) as caught:
        await calls[call](handle)
    assert caught.value.errno == errno.EIO
    await fs.release(handle)


@pytest.mark.parametrize("call", ["close", "fsync", "unlock"])
def test_accepted_writes_arrive_after_a_call_has_failed(call):
    async def story():
        async with claim() as made:
            await fail_in_an_outage(made, call)
            made.world.network.heal()
            await trio.sleep(60)
            reader = made.mounts[1]
            assert await read_file(reader.fs, reader.inos[PATH]) == DATA

    run_seeded(story, seed=1)


@pytest.mark.parametrize("call", ["close", "fsync"])
def test_accepted_writes_are_saved_if_another_mount_has_changed_their_file(call):
    async def story():
        async with claim() as made:
            await fail_in_an_outage(made, call)
            rival = made.mounts[1]
            await rival.fs.write(rival.handles[PATH], 0, b"theirs")
            made.world.network.heal()
            await trio.sleep(60)
            assert await read_file(rival.fs, rival.inos[PATH]) == b"theirs"
            assert b"lost+found" in await names(rival.fs, ROOT_INO)
            saved = await resolve(rival.fs, b"/lost+found")
            assert await contents_below(rival.fs, saved) == [DATA]

    run_seeded(story, seed=1)


async def contents_below(fs, attr):
    if attr.is_file:
        return [await read_file(fs, attr.ino)]
    found = []
    for name in await names(fs, attr.ino):
        found += await contents_below(fs, await fs.lookup(attr.ino, name))
    return found


async def test_an_unlock_on_full_disks_keeps_the_writes_of_every_owner():
    leader = new_leader()
    async with filesystem(leader, coherent_writes=True) as fs:
        attr, first = await fs.create(ROOT_INO, b"locked", 0o644)
        second = await fs.open(attr.ino, writable=True)
        locks = {first: LockSpec(1, start=0, end=0), second: LockSpec(2, start=1, end=1)}
        for handle, lock in locks.items():
            await fs.lock(handle, lock)
        with mock.patch.object(fs.session, "may_buffer", return_value=True):
            await fs.write(second, 0, DATA)
        leader.chunks.full = True
        with pytest.raises(FsError) as caught:
            await fs.unlock(first, locks[first])
        assert caught.value.errno == errno.ENOSPC
        leader.chunks.full = False
        await fs.unlock(second, locks[second])
        assert await read_file(fs, attr.ino) == DATA
