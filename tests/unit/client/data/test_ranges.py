"""Holes, preallocation and copies by reference, compared with byte arrays.

`fs.clear(handle, start, end)` punches a hole, and `fs.copy` takes (source handle, offset, target
handle, offset, length). Inode 1 is the root directory.
"""

import contextlib
import errno
import random

import pytest

from dfs.client.data import contents
from dfs.errors import FsError
from tests.unit.client.session.lease_holders import delegating, holder
from tests.unit.client.support import filesystem, new_leader, read_file, write_file

KIB, MIB = 1 << 10, 1 << 20


async def pieces(fs, fh):
    """(start, end) of each piece of data that is found by seeking."""
    found, at = [], 0
    with contextlib.suppress(FsError):  # ENXIO: there is no more
        while True:
            start = await fs.find_data(fh, at)
            at = await fs.find_hole(fh, start)
            found.append((start, at))
    return found


async def test_holes_are_found():
    async with filesystem(new_leader()) as fs:
        ino = await write_file(fs, 1, b"f", b"x" * 3 * MIB)
        fh = await fs.open(ino, writable=True)
        await fs.clear(fh, MIB, 2 * MIB)
        assert await pieces(fs, fh) == [(0, MIB), (2 * MIB, 3 * MIB)]
        assert await fs.find_hole(fh, MIB + 5) == MIB + 5
        assert await fs.find_data(fh, MIB + 5) == 2 * MIB
        await fs.allocate(fh, 5 * MIB)
        assert (await fs.getattr(ino)).size == 5 * MIB
        await fs.write(fh, 6 * MIB, b"y")  # found before it was synced
        assert await pieces(fs, fh) == [(0, MIB), (2 * MIB, 5 * MIB), (6 * MIB, 6 * MIB + 1)]
        with pytest.raises(FsError) as caught:
            await fs.find_hole(fh, 7 * MIB)
        assert caught.value.errno == errno.ENXIO
        before = await fs.getattr(ino)
        await fs.allocate(fh, 5 * MIB)  # nothing to do
        assert (await fs.getattr(ino)).mtime == before.mtime
        await fs.release(fh)


async def test_an_allocation_that_keeps_the_size_does_not_undo_a_concurrent_truncation(monkeypatch):
    leader = new_leader()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        ino = await write_file(fs, 1, b"log", b"x" * 50_000)
        fh, store = await fs.open(ino, writable=True), fs.files.zeros.store

        async def truncate_first():
            await other.setattr(ino, size=0)
            return await store()

        monkeypatch.setattr(fs.files.zeros, "store", truncate_first)
        await fs.allocate(fh, 50_000, start=0, keep_size=True)
        await fs.release(fh)
        assert await read_file(fs, ino) == b""


async def test_a_copy_costs_no_chunks_and_outlives_its_source():
    leader = new_leader()
    async with filesystem(leader) as fs:
        data = random.Random(1).randbytes(9 * MIB + 5)
        ino = await write_file(fs, 1, b"f", data)
        stored = leader.chunks.puts
        attr, to = await fs.create(1, b"g", 0o644)
        fh = await fs.open(ino)
        assert await fs.copy(fh, 0, to, 0, 1 << 40) == len(data)
        assert await fs.copy(fh, len(data), to, 0, 5) == 0
        assert leader.chunks.puts == stored > 0
        for handle in (fh, to):
            await fs.release(handle)
        await fs.unlink(1, b"f")
        assert await read_file(fs, attr.ino) == data


async def test_invalid_range_operations_are_refused():
    async with filesystem(new_leader(quota_bytes=MIB)) as fs:
        ino = await write_file(fs, 1, b"f", b"x" * 1000)
        reader, writer = await fs.open(ino), await fs.open(ino, writable=True)

        async def refused(work):
            with pytest.raises(FsError) as caught:
                await work
            return errno.errorcode[caught.value.errno]

        assert await refused(fs.allocate(reader, 10)) == "EBADF"
        assert await refused(fs.clear(reader, 0, 10)) == "EBADF"
        assert await refused(fs.copy(reader, 0, reader, 500, 10)) == "EBADF"
        assert await refused(fs.copy(writer, 0, writer, 500, 501)) == "EINVAL"
        assert await refused(fs.allocate(writer, 1 << 63)) == "EFBIG"
        assert await refused(fs.allocate(writer, 2 * MIB)) == "EDQUOT"
        await write_file(fs, 1, b"rest", bytes(MIB - 1009))
        assert await refused(fs.copy(reader, 0, writer, MIB, 10)) == "EDQUOT"
        assert await read_file(fs, ino) == b"x" * 1000
        for fh in (reader, writer):
            await fs.release(fh)


def put(content, at, data):
    if data:
        content += bytes(max(0, at - len(content)))
        content[at : at + len(data)] = data


@pytest.mark.full
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("delegate", [False, True])
async def test_any_sequence_of_operations_matches_a_byte_array_model(seed, delegate):
    rng = random.Random(seed)
    async with holder(delegating()) if delegate else filesystem(new_leader()) as fs:
        inos = [await write_file(fs, 1, b"%d" % n, b"") for n in range(2)]
        handles = [await fs.open(ino, writable=True) for ino in inos]
        contents = [bytearray(), bytearray()]
        for _ in range(40):
            n, m = rng.randrange(2), rng.randrange(2)
            fh, content = handles[n], contents[n]
            start = rng.choice([0, 100, 5000, 70_000, MIB, rng.randrange(6 * MIB)])
            length = rng.choice([1, 100, 5000, 3 * MIB, rng.randrange(1, 2 * MIB)])
            match rng.choice(
                ["write", "write", "clear", "zero", "allocate", "copy", "copy", "cut"]
            ):
                case "write":
                    data = rng.randbytes(min(length, 300_000))
                    await fs.write(fh, start, data)
                    put(content, start, data)
                case "clear":
                    await fs.clear(fh, start, start + length)
                    inside = max(0, min(start + length, len(content)) - start)
                    put(content, start, bytes(inside))
                case "zero":
                    await fs.clear(fh, start, start + length, extend=True)
                    put(content, start, bytes(length))
                case "allocate":
                    await fs.allocate(fh, start + length)
                    content += bytes(max(0, start + length - len(content)))
                case "cut":
                    await fs.setattr(inos[n], size=start)
                    del content[start:]
                    content += bytes(start - len(content))
                case "copy":
                    at = rng.randrange(6 * MIB)
                    if n == m and start < at + length and at < start + length:
                        continue
                    part = contents[m][start : start + length]
                    assert await fs.copy(handles[m], start, fh, at, length) == len(part)
                    put(content, at, part)
            for handle, ino, expected in zip(handles, inos, contents, strict=True):
                assert await read_file(fs, ino) == expected
                at = 0
                for low, high in await pieces(fs, handle):
                    assert not any(expected[at:low])
                    at = high
                assert not any(expected[at:])
            assert fs.session.rights().writable == delegate
        for fh in handles:
            await fs.release(fh)


@pytest.mark.parametrize("counted", [1000, 3])
async def test_the_block_count_excludes_holes(monkeypatch, counted):
    monkeypatch.setattr(contents, "MAX_COUNTED", counted)
    rnd = random.Random(5)
    async with filesystem(new_leader()) as fs:
        _, fh = await fs.create(1, b"f", 0o644)
        attr, to = await fs.create(1, b"g", 0o644)
        ino = attr.ino
        exact = 0  # the number of steps after which `attr.holes` was exact
        for step in range(100):
            start, length = (rnd.randrange(1, 40 * KIB) for _ in range(2))
            match rnd.choice(("write", "write", "clear", "extend", "copy", "cut", "grow", "fill")):
                case "write":
                    await fs.write(to, start, rnd.randbytes(length // 20))
                    if rnd.random() < 0.3:
                        await fs.write(to, start + 2 * length, b"more")
                case "clear":
                    await fs.clear(to, start, start + length)
                case "extend":
                    await fs.clear(to, start, start + length, extend=True)
                case "copy":
                    await fs.write(fh, length, b"x" * 5000)
                    await fs.copy(fh, length // 2, to, start, length)
                case "cut":
                    size = (await fs.getattr(ino)).size
                    await fs.setattr(ino, size=max(0, size - length))
                case "grow":
                    await fs.setattr(ino, size=start + length)
                case "fill":
                    await fs.write(to, 0, b"x" * 20 * KIB)
            await fs.fsync(to)
            attr = await fs.getattr(ino)
            data = sum(end - start for start, end in await pieces(fs, to))
            exact += attr.size - attr.holes == data
            assert attr.size - attr.holes >= data, step
            assert attr.blocks == max(-(-(attr.size - attr.holes) // 512), attr.size > 0)
        assert exact == 100 or (counted == 3 and exact > 20)
