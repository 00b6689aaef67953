"""The first long read of a chunk bypasses the page cache."""

import errno
import os
from random import Random

import pytest

from dfs.base.buffers import PAGE
from dfs.chunks.format import BLOCK, decode_range
from dfs.chunkserver.store import reader
from dfs.disk import real
from dfs.errors import StoreFailed
from tests.unit.chunkserver.store_kit import FIRST, Kit, environment

MIB = 1 << 20
CONTENT = Random(1).randbytes(3 * PAGE + 100)


@pytest.fixture
def file(tmp_path, monkeypatch):
    """A file with unsynced content, whose reads get memory that another file has used."""
    allocate = real.allocate_aligned

    def allocate_used(size):
        pages = allocate(size)
        pages[:] = b"X" * size
        return pages

    monkeypatch.setattr(real, "allocate_aligned", allocate_used)
    file = real.RealDisk(tmp_path).open("f", create=True)
    file.append([CONTENT])
    yield file
    file.close()


@pytest.mark.parametrize("offset", [0, 60, PAGE, 3 * PAGE + 99, 5 * PAGE])
@pytest.mark.parametrize("length", [0, 1, PAGE, 2 * PAGE + 7, 9 * PAGE])
def test_an_uncached_read_returns_only_bytes_of_its_file(file, offset, length):
    assert file.pread_uncached(length, offset) == CONTENT[offset : offset + length]


def test_a_read_that_cannot_bypass_the_cache_uses_it_and_reports_its_error(file, monkeypatch):
    def failing_with(code):
        def fail(*_):
            raise OSError(code, os.strerror(code))

        return fail

    descriptors = os.listdir("/proc/self/fd")
    monkeypatch.setattr(os, "preadv", failing_with(errno.EINVAL))
    assert file.pread_uncached(PAGE, 60) == CONTENT[60 : 60 + PAGE]
    monkeypatch.setattr(os, "pread", failing_with(errno.EIO))
    with pytest.raises(StoreFailed, match="Input/output error"):
        file.pread_uncached(PAGE, 60)
    assert len(os.listdir("/proc/self/fd")) <= len(descriptors)


async def test_blocks_enter_the_cache_when_they_are_read_again_soon(monkeypatch):
    async def bypasses_cache(chunk_id, offset, length):
        uncached.clear()
        _, buffers = await store.read(chunk_id, offset // BLOCK, length // BLOCK)
        found = decode_range(b"".join(buffers), chunk_id, offset, length)
        assert found == kit.data[chunk_id][offset : offset + length]
        return bool(uncached)

    def pread_uncached(file, length, offset):
        uncached.append(length)
        return file.pread(length, offset)

    uncached = []
    monkeypatch.setattr(reader, "LONG_READS", 2)
    kit = Kit(environment())
    store = await kit.open()
    first, second = [await kit.put(2 * MIB) for _ in range(2)]
    monkeypatch.setattr(type(kit.env.disk.open(FIRST)), "pread_uncached", pread_uncached)
    assert not await bypasses_cache(first, 0, MIB - BLOCK)
    assert await bypasses_cache(first, 0, MIB)
    assert await bypasses_cache(first, MIB, MIB)
    assert not await bypasses_cache(first, 0, MIB)
    assert await bypasses_cache(second, 0, 2 * MIB)
    assert await bypasses_cache(first, MIB, MIB)  # The store has forgotten this read.


def test_an_uncached_read_asks_the_kernel_for_direct_io(file, monkeypatch):
    def record(path, flags):
        opened.append(flags)
        return open_file(path, flags)

    opened = []
    open_file = os.open
    monkeypatch.setattr(os, "open", record)
    file.pread_uncached(PAGE, 60)
    monkeypatch.undo()
    assert [flags & os.O_DIRECT for flags in opened] == [os.O_DIRECT]
