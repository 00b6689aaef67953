"""The retry of an open is recognized however long it was held up, and forgotten otherwise."""

import errno
import os
from contextlib import asynccontextmanager
from math import inf

import pytest
import trio

from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.pages.stale_sizes import RETRY_WINDOW
from dfs.fuse.callers import Requester
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

pytestmark = pytest.mark.parametrize("caller", [Requester(0, 0, pid, 0) for pid in (7, 0)])


@asynccontextmanager
async def rejected_open(caller):
    """Yield a hard mount, its handlers, and an inode whose OPEN has just had ESTALE."""
    async with filesystem(new_leader(), deadline=inf) as fs, trio.open_nursery() as nursery:
        operations = handlers(fs, RecordingInvalidator())
        cache = operations.cache
        nursery.start_soon(cache.sizes.clock.run, cache.is_held_up)
        await write_file(fs, 1, b"f", b"data")
        ino = (await operations.lookup(1, b"f", caller)).st_ino
        cache.sizes.changed(ino)
        with pytest.raises(FUSEError) as first:
            await operations.open(ino, os.O_RDONLY, caller)
        assert first.value.errno == errno.ESTALE
        await trio.sleep(0.01)
        yield fs, operations, ino
        nursery.cancel_scope.cancel()


async def retry(operations, ino, caller):
    await operations.lookup(1, b"f", caller)
    await operations.open(ino, os.O_RDONLY, caller)


async def test_a_retry_succeeds_after_a_long_outage(caller):
    async with rejected_open(caller) as (fs, operations, ino), trio.open_nursery() as nursery:
        fs.session.cluster.rpc.down = {1, 2, 3}
        nursery.start_soon(retry, operations, ino, caller)
        await trio.sleep(2 * RETRY_WINDOW)
        assert nursery.child_tasks
        fs.session.cluster.rpc.down = set()


async def test_a_retry_succeeds_after_a_long_pause_of_the_process(caller):
    async with rejected_open(caller) as (_, operations, ino):
        trio.lowlevel.current_clock().jump(2 * RETRY_WINDOW)
        await retry(operations, ino, caller)


async def test_a_retry_that_never_comes_is_forgotten(caller):
    async with rejected_open(caller) as (_, operations, _ino):
        await trio.sleep(RETRY_WINDOW + 1)
        assert not operations.cache.sizes.expects(caller.pid)
