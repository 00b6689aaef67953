"""The library keeps no reference to a caller's mutable memory, and counts bytes, not items."""

import array
import contextlib
import ctypes
import io
import mmap

import pytest

from dfs.base.buffers import immutable
from dfs.base.ids import ROOT_INO
from dfs.client.kv import MAX_VALUE
from dfs.client.paths import put_file, read_path
from dfs.client.volume import Volume
from dfs.errors import InvalidArgument
from tests.unit.client.fake_kv import world
from tests.unit.client.history.support import past
from tests.unit.client.support import filesystem, new_leader

SIZE = 64
# Each function exposes the same 64 bytes of writable memory as another kind of buffer.
BUFFERS = {
    "bytearray": lambda memory: memory,
    "view": memoryview,
    "read-only view": lambda memory: memoryview(memory).toreadonly(),
    "integers": lambda memory: memoryview(memory).cast("I"),
    "matrix": lambda memory: memoryview(memory).cast("H", (4, 8)),
    "ctypes": lambda memory: (ctypes.c_double * 8).from_buffer(memory),
    "reversed": lambda memory: memoryview(memory)[::-1],
}


@contextlib.asynccontextmanager
async def writer(fs, entry_point):
    """A function that adds a buffer to the file `f` and returns the number of bytes written."""
    if entry_point in ("wb", "ab"):
        async with Volume(fs, None).open("f", entry_point) as file:
            yield file.write
        return
    attr, handle = await fs.create(ROOT_INO, b"f", 0o644)

    async def write(data):
        size = (await fs.getattr(attr.ino)).size
        if entry_point == "FileSystem.write":
            return await fs.write(handle, size, data)
        await fs.append(handle, data)
        return (await fs.getattr(attr.ino)).size - size

    yield write
    await fs.release(handle)


@pytest.mark.parametrize("kind", BUFFERS)
@pytest.mark.parametrize("entry_point", ["wb", "ab", "FileSystem.write", "FileSystem.append"])
async def test_a_buffer_can_be_reused_after_a_write(entry_point, kind):
    memory = bytearray(SIZE)
    async with filesystem(new_leader()) as fs:
        async with writer(fs, entry_point) as write:
            for letter in b"xyz":
                memory[:] = bytes([letter]) * SIZE
                assert await write(BUFFERS[kind](memory)) == SIZE
            memory.clear()  # raises BufferError if the library still holds a view
        assert await read_path(fs, b"f") == b"x" * SIZE + b"y" * SIZE + b"z" * SIZE


async def test_a_source_may_return_the_same_buffer_from_every_read():
    class Source(io.BytesIO):
        memory = bytearray(2)

        def read(self, _size):
            return memoryview(self.memory)[: self.readinto(self.memory)]

    async with filesystem(new_leader()) as fs:
        await put_file(fs, b"put", Source(b"abcdef"))
        await Volume(fs, None).copy_in(Source(b"abcdef"), "copied")
        assert await read_path(fs, b"put") == await read_path(fs, b"copied") == b"abcdef"


async def test_attribute_values_and_link_targets_are_copied():
    leader = new_leader()
    leader.delegates = True
    async with filesystem(leader, delegate=True) as fs:
        for i in range(10):  # the later rounds run under the write lease
            memory = bytearray(b"old!")
            link = await fs.symlink(ROOT_INO, b"link%d" % i, memory)
            await fs.setxattr(ROOT_INO, b"user.a", memoryview(memory).cast("I"))
            memory[:] = b"new!"
            assert await fs.readlink(link.ino) == await fs.getxattr(ROOT_INO, b"user.a") == b"old!"


async def test_a_chunk_buffer_can_be_reused_before_the_sync():
    async with past() as cluster, cluster.open() as volume:
        memory = bytearray(b"1234")
        chunk_id = await volume.chunks.put(memoryview(memory).cast("I"))
        memory.clear()
        await volume.chunks.sync()
        assert await volume.chunks.read(chunk_id, 0, 4) == b"1234"


async def test_keys_and_values_are_copied_and_measured_in_bytes():
    async with world(lambda *_: (b"context", 1, {})) as w:
        key, value = bytearray(b"key"), array.array("H", b"abcd")
        entry = await w.kv.put(key, value, context=b"")
        key[:] = b"other"
        assert entry.key == b"key"
        assert w.asked[0][2][1:3] == (b"key", b"abcd")
        with pytest.raises(InvalidArgument, match=f"has {MAX_VALUE + 8} bytes"):
            await w.kv.put(b"key", memoryview(bytes(MAX_VALUE + 8)).cast("Q"))
        with pytest.raises(InvalidArgument, match="the value must be bytes, not str"):
            await w.kv.put(b"key", "text")


def test_only_mutable_memory_is_copied():
    data = b"abcdefgh"
    assert immutable(data) is data
    assert immutable(memoryview(data).cast("I")[1:]).obj is data
    assert immutable(array.array("I")) == b""
    with mmap.mmap(-1, 4) as mapped:  # closing raises BufferError if a view is left
        copy = immutable(mapped)
    assert copy == bytes(4)
