"""The wait for dirty pages, with a kernel that sends one WRITE at a time."""

from functools import partial
from itertools import count
from mmap import PAGESIZE

import pytest
import trio

from dfs.fuse.barrier.page_writes import PageWrites


@pytest.mark.parametrize("pages", [range(10), count()], ids=["last pages", "endless writer"])
async def test_the_wait_covers_the_queued_pages_and_ends(pages):
    writes = PageWrites(in_kernel=lambda: 10)
    written = []

    async def write(page):
        await trio.sleep(0.1)
        written.append(page)

    async def kernel():
        for page in pages:
            await writes.serve(PAGESIZE, write(page))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(kernel)
        await writes.wait(partial(trio.sleep, 0.01))
        assert 10 <= len(written) < 15
        nursery.cancel_scope.cancel()
