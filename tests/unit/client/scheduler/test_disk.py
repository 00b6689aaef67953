"""The queue of a local disk, with real threads."""

import threading
from math import inf

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dfs.client.scheduler import disk

pytestmark = pytest.mark.realtime


async def test_urgent_reads_go_first_and_cancelled_ones_do_not_wait_for_the_disk(monkeypatch):
    monkeypatch.setattr(disk, "THREADS", 1)
    monkeypatch.setattr(disk, "PATIENCE", inf)
    monkeypatch.setattr(disk, "MAX_WAIT", inf)
    queue = disk.LocalDiskQueue()
    began, returned = threading.Event(), threading.Event()
    ran, released = [], []

    async def start(nursery, name, size):
        def read():
            ran.append(name)
            began.set()
            returned.wait()

        nursery.start_soon(queue.run, read, size, lambda: released.append(name))
        await trio.to_thread.run_sync(began.wait)
        await wait_all_tasks_blocked()

    async with trio.open_nursery() as nursery:
        await start(nursery, "hung", 1)
        await start(nursery, "cancelled", 1)
        nursery.cancel_scope.cancel()
    assert released == ["cancelled"]  # The hung read still needs its descriptor.
    async with trio.open_nursery() as nursery:
        await start(nursery, "bulk", 1 << 20)
        await start(nursery, "urgent", 1)
        returned.set()
    assert ran == released[1:] == ["hung", "urgent", "bulk"]
