"""How long the kernel's second request for a page waits, after its read-ahead has timed out."""

import errno
import os
from contextlib import asynccontextmanager
from mmap import PAGESIZE
from random import Random

import pytest
import trio

from dfs.client.scheduler.transfer import GIVE_UP
from dfs.errors import NoQuorum
from dfs.fuse.binding import FUSEError
from dfs.fuse.callers import Requester
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = Requester(0, 0, 7, 0)
DATA = Random(1).randbytes(256 << 10)
READ_AHEAD = 4 * PAGESIZE


@asynccontextmanager
async def failed_read_ahead(outage):
    """Yield a function that reads a page. The disks hang for `outage` seconds in all."""

    async def read_chunk(*wanted):
        with trio.move_on_after(GIVE_UP):
            await trio.sleep_until(healed_at)
            return await healthy_read(*wanted)
        raise NoQuorum("no answer")

    async with filesystem(new_leader()) as fs:
        await write_file(fs, 1, b"f", DATA)
        operations = handlers(fs, RecordingInvalidator())
        ino = (await operations.lookup(1, b"f", CALLER)).st_ino
        handle = (await operations.open(ino, os.O_RDWR, CALLER)).fh
        await operations.fsync(handle, False)
        healthy_read = fs.chunk_store.read
        fs.chunk_store.read = read_chunk
        healed_at = trio.current_time() + outage
        with pytest.raises(FUSEError):
            await operations.read(handle, 0, READ_AHEAD)
        yield lambda offset: operations.read(handle, offset, PAGESIZE)


async def test_both_requests_fail_within_30_s_and_a_later_one_waits_anew():
    async with failed_read_ahead(outage=40) as read_page:
        began = trio.current_time() - GIVE_UP
        with pytest.raises(FUSEError) as raised:
            await read_page(0)
        assert raised.value.errno == errno.EIO
        assert trio.current_time() - began < 30
        assert await read_page(0) == DATA[:PAGESIZE]


@pytest.mark.parametrize(("outage", "offset"), [(GIVE_UP + 2, 0), (40, READ_AHEAD)])
async def test_a_page_is_read_after_a_short_outage_or_outside_the_failed_range(outage, offset):
    async with failed_read_ahead(outage) as read_page:
        assert await read_page(offset) == DATA[offset : offset + PAGESIZE]
