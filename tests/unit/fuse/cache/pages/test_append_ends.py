"""A READ that waits behind a stalled append gives up its pages, except during an outage."""

import errno
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dfs.client.data.openfile import OpenFile
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.pages.append_ends import READ_TIMEOUT, AppendEnds

pytestmark = pytest.mark.full
STALLED, OTHER = 7, 8


async def stall(*_):
    await trio.sleep_forever()


async def slow_read():
    await trio.sleep(3 * READ_TIMEOUT)


@pytest.mark.parametrize(
    ("ino", "in_outage", "expected"),
    [(STALLED, False, errno.EINTR), (STALLED, True, None), (OTHER, False, None)],
)
async def test_only_a_read_that_may_block_the_writer_fails(ino, in_outage, expected):
    fs = Mock()
    file = OpenFile(STALLED)
    file.append_rest = trio.Event()
    helper = Mock(wait_started=AsyncMock(), pass_inode_lock=stall)
    ends = AppendEnds(fs, Mock(), AsyncMock(), lambda: in_outage)
    error = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ends.run, helper, "0:1")
        await trio.sleep(0.1)
        fs.files.commits.find_append_end(file)
        try:
            await ends.read_pages(ino, slow_read())
        except FUSEError as e:
            error = e.errno
        nursery.cancel_scope.cancel()
    assert error == expected
    assert file.append_rest is not None
