"""When an open volume is deleted, every call on it soon fails."""

import errno

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.requests.volume_deletion import mark_volume_deleted
from dfs.errors import FsError
from tests.unit.client.support import VOLUME, filesystem, new_leader

SOON = 2.0  # seconds; a session asks for news twice a second


async def code(call, *args):
    """The errno that a call ends with, 0 if it succeeds."""
    try:
        await call(*args)
    except FsError as e:
        return e.errno
    return 0


@pytest.mark.parametrize("mode", ["rw", "rwx"])
@pytest.mark.parametrize("delegate", [False, True])
async def test_nothing_is_acknowledged_any_more(mode, delegate):
    leader = new_leader()
    leader.delegates = delegate
    async with filesystem(leader, mode=mode, delegate=delegate, flush=False) as fs:
        for n in range(10):  # a client that can get the write lease has it now
            await fs.mkdir(ROOT_INO, b"d%d" % n, 0o755)
        _, dirty = await fs.create(ROOT_INO, b"dirty", 0o644)
        _, clean = await fs.create(ROOT_INO, b"clean", 0o644)
        await fs.write(clean, 0, b"x")
        await fs.fsync(clean)
        await mark_volume_deleted(
            leader.client(seed=9), VOLUME, by="client", force=True, deadline=5.0
        )
        await fs.write(dirty, 0, bytes(100_000))
        await trio.sleep(SOON)
        with trio.fail_after(0.1):
            assert await code(fs.flush, dirty) == errno.EIO
            for call in (
                (fs.write, dirty, 0, b"y"),
                (fs.write, clean, 0, b"y"),
                (fs.append, clean, b"y"),
                (fs.fsync, clean),
                (fs.fsync, dirty),
                (fs.mkdir, ROOT_INO, b"new", 0o755),
                (fs.getattr, ROOT_INO),
                (fs.open, ROOT_INO + 1),
                (fs.shut_down,),
            ):
                assert await code(*call) == errno.EIO, call
            await fs.release(dirty)
        assert fs.files.statistics()["dirty"] == 0
