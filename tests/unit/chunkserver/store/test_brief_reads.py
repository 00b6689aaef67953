"""The event loop waits for a small read only for a moment, whatever the disk does."""

import errno
import os
import threading
from contextlib import asynccontextmanager
from dataclasses import replace
from queue import SimpleQueue

import pytest
import trio
import trio.testing

from dfs.chunks import format as chunks
from dfs.chunkserver.store import brief_reads
from dfs.disk.real import RealDisk
from tests.unit.chunkserver.store_kit import SMALL, Kit, environment

pytestmark = pytest.mark.realtime


class Device:
    """The module `os`, with a `pread` that can hang or fail."""

    def __init__(self):
        self.works = threading.Event()
        self.works.set()
        self.error = None
        self.is_short = False
        self.results = SimpleQueue()

    def __getattr__(self, name):
        return getattr(os, name)

    def pread(self, fd, length, offset):
        assert self.works.wait(60)
        if self.error:
            raise self.error
        data = os.pread(fd, length - self.is_short, offset)
        self.results.put(data)
        return data


@pytest.fixture
def device(monkeypatch):
    device = Device()
    monkeypatch.setattr(brief_reads, "os", device)
    monkeypatch.setattr(brief_reads, "WAIT", 60)
    return device


@asynccontextmanager
async def stored(disk):
    """Yield a function that says whether a chunk is read without a task."""
    kit = Kit(environment(disk), replace(SMALL, full=99.9, backfill=99.8))
    store = await kit.open()
    chunk_id = await kit.put()

    def is_read():
        if (found := store.reader.read_range_nowait(chunk_id, 7, 10)) is None:
            return False
        _, buffers = found
        assert chunks.decode_range(b"".join(buffers), chunk_id, 7, 10) == kit.data[chunk_id][7:17]
        return True

    yield is_read
    await store.close()
    disk.close()


async def test_errors_and_short_reads_are_left_to_a_task(tmp_path, device):
    async with stored(RealDisk(tmp_path)) as is_read:
        device.error = OSError(errno.EIO, "Input/output error")
        assert not is_read()
        device.error = None
        assert is_read()
        device.is_short = True
        assert not is_read()


async def test_a_hung_disk_holds_one_thread_and_not_the_loop(tmp_path, device, monkeypatch):
    async with stored(RealDisk(tmp_path)) as is_read:
        device.works.clear()
        monkeypatch.setattr(brief_reads, "WAIT", 0.001)
        assert not is_read()
        descriptors = len(os.listdir("/proc/self/fd"))
        assert not any(is_read() for _ in range(20))
        assert len(os.listdir("/proc/self/fd")) <= descriptors
        device.works.set()
        monkeypatch.setattr(brief_reads, "WAIT", 60)
        with trio.fail_after(60):
            while True:
                if is_read():
                    break
                await trio.sleep(0.001)


async def test_a_late_read_keeps_its_file_when_the_store_closes(tmp_path, device, monkeypatch):
    monkeypatch.setattr(brief_reads, "WAIT", 0)
    async with stored(RealDisk(tmp_path)) as is_read:
        device.works.clear()
        assert not is_read()
    device.works.set()
    assert device.results.get(timeout=60)


async def test_the_loop_rarely_waits_for_a_slow_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(brief_reads, "WAIT", 0)
    started = []
    async with stored(RealDisk(tmp_path)) as is_read:
        monkeypatch.setattr(trio.lowlevel, "start_thread_soon", lambda *job: started.append(job))
        waits = 0
        for _ in range(300):
            assert not is_read()
            if started:
                read, deliver = started.pop()
                deliver(read())
                waits += 1
        assert 5 < waits < 15


@pytest.mark.usefixtures("device")
async def test_the_loop_leaves_a_disk_alone_while_a_thread_waits_for_it(tmp_path):
    returns = threading.Event()
    async with stored(disk := RealDisk(tmp_path)) as is_read:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(disk.run, returns.wait, 60)
            await trio.testing.wait_all_tasks_blocked()
            assert not is_read()
            returns.set()
        assert is_read()
