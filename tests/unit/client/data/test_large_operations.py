"""Operations that are larger than one commit, with and without the write lease.

The limits of a commit are lowered, for the client and for the fake leader, so that small files
reach them.

`delegated` says whether the client has the write lease. Many tests only update `expected`, because
`volume` compares the files with it at the end of the block.
"""

import contextlib
import errno
import random

import pytest
import trio

from dfs.client.data import contents
from dfs.client.session.commit import write_lease
from dfs.metadata.leader.commit import requests
from dfs.volume import commitsize, extents, items
from dfs.volume.commitsize import TooLarge
from tests.unit.client.support import filesystem, new_leader, read_file, write_file

BYTES, EFFECTS = 256 << 10, 1000
PIECE = 4000  # bytes that are stored inline with and without the write lease

both = pytest.mark.parametrize("delegated", [False, True])


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    for module in (commitsize, requests):
        monkeypatch.setattr(module, "MAX_REQUEST", BYTES)
        monkeypatch.setattr(module, "MAX_EFFECTS", EFFECTS)
    monkeypatch.setattr(contents, "STEP", 16)
    monkeypatch.setattr(write_lease, "BATCH_BYTES", 32 << 10)
    monkeypatch.setattr(write_lease, "LARGE", 32 << 10)


@contextlib.asynccontextmanager
async def volume(delegated):
    """(file system, expected contents by inode); a second client compares them at the end."""
    leader, expected = new_leader(), {}
    leader.delegates = delegated
    async with filesystem(leader, delegate=delegated) as fs:
        for number in range(20):
            await fs.mkdir(1, b"warm-%d" % number, 0o755)
        await trio.sleep(1)
        assert fs.session.rights().writable == delegated
        fs.files._compactor.schedule = lambda *_, bulk: None  # files stay fragmented
        yield fs, expected
        await fs.shut_down()
        assert fs.session.generation == 1, "the session was lost"
        async with filesystem(leader, seed=1) as other:
            for ino, data in expected.items():
                assert await read_file(other, ino) == data


def put(data, at, piece):
    data.extend(bytes(max(0, at + len(piece) - len(data))))
    data[at : at + len(piece)] = piece


async def fragmented(fs, expected, name, count=100):
    """(inode, handle) of a file of inline extents with holes between them."""
    attr, handle = await fs.create(1, name, 0o644)
    data = expected[attr.ino] = bytearray()
    rng = random.Random(name)
    for number in range(count):
        piece = rng.randbytes(PIECE)
        await fs.write(handle, number * 2 * PIECE, piece)
        await fs.flush(handle)
        put(data, number * 2 * PIECE, piece)
    return attr.ino, handle


async def scatter(fs, handle, data, offsets):
    for at in offsets:
        await fs.write(handle, at, b"!")
        put(data, at, b"!")


@both
async def test_a_copy_of_many_extents_over_many_extents_is_complete(delegated):
    async with volume(delegated) as (fs, expected):
        source, reader = await fragmented(fs, expected, b"source")
        target, writer = await fragmented(fs, expected, b"target", 150)
        assert await fs.copy(reader, 7, writer, 3001, 1 << 30) == len(expected[source]) - 7
        put(expected[target], 3001, expected[source][7:])


@both
async def test_a_copy_behind_its_own_source_stops_where_the_source_ended(delegated):
    async with volume(delegated) as (fs, expected):
        ino, handle = await fragmented(fs, expected, b"file")
        before = bytes(expected[ino])
        assert await fs.copy(handle, 0, handle, 1 << 20, 1 << 20) == len(before)
        put(expected[ino], 1 << 20, before)


@both
async def test_a_hole_over_many_extents_is_complete(delegated):
    async with volume(delegated) as (fs, expected):
        ino, handle = await fragmented(fs, expected, b"file")
        await fs.clear(handle, 100, 700_100)
        put(expected[ino], 100, bytes(700_000))
        # A piece begins every 8000 bytes. The last 12 of the 100 pieces lie behind the hole.
        assert await fs.find_data(handle, 100) == 704_000
        assert (await fs.getattr(ino)).holes == len(expected[ino]) - 100 - 12 * PIECE


@both
async def test_more_writes_than_a_commit_holds_are_synced_with_the_appends(delegated):
    async with volume(delegated) as (fs, expected):
        attr, handle = await fs.create(1, b"file", 0o644)
        data = expected[attr.ino] = bytearray()
        await scatter(fs, handle, data, range(0, 6 * EFFECTS, 2))
        await fs.append(handle, b"the end")
        data += b"the end"
        await fs.fsync(handle)
        assert not fs.files.is_dirty(attr.ino)
        assert fs.files.dirty.size == 0


@both
async def test_small_writes_that_split_many_inline_extents_are_synced(delegated):
    async with volume(delegated) as (fs, expected):
        ino, handle = await fragmented(fs, expected, b"file")
        await scatter(fs, handle, expected[ino], range(5, len(expected[ino]), 2 * PIECE))
        await fs.fsync(handle)


@pytest.mark.full
@both
@pytest.mark.parametrize("how", ["overwrite", "compact", "truncate", "unlink", "replace"])
async def test_more_extents_than_a_commit_can_name_are_removed_at_once(delegated, how):
    async with volume(delegated) as (fs, expected):
        attr, handle = await fs.create(1, b"file", 0o644)
        ino, data = attr.ino, expected.setdefault(attr.ino, bytearray())
        for first in range(0, 4 * EFFECTS, EFFECTS):
            await scatter(fs, handle, data, range(first, first + EFFECTS, 2))
            await fs.fsync(handle)
        if how == "overwrite":
            put(data, 3, b"x" * 3 * EFFECTS)
            await fs.write(handle, 3, b"x" * 3 * EFFECTS)
        elif how == "compact":
            seen = await fs.session.read(lambda txn: contents.scan_extents(txn, ino, 0, len(data)))
            new, replace = [extents.inline(0, data)], fs.files.contents.replace
            assert await fs.session.transact(lambda txn: replace(txn, ino, seen, new))
        elif how == "truncate":
            del data[5:]
            await fs.setattr(ino, size=5)
        await fs.release(handle)
        if how == "unlink":
            await fs.unlink(1, b"file")
            del expected[ino]
        elif how == "replace":
            expected[await write_file(fs, 1, b"new", b"new")] = b"new"
            await fs.rename(1, b"new", 1, b"file")
            del expected[ino]


def attributes(count, size, first=0):
    """An operation that gives the root directory extended attributes."""

    def op(txn):
        for number in range(first, first + count):
            txn.put(items.xattr_key(1, b"user.%d" % number), items.encode_xattr(bytes(size)))

    return op


@both
@pytest.mark.parametrize(("count", "size"), [(10, 30_000), (EFFECTS + 1, 1), (1, items.MAX_ITEM)])
async def test_an_oversized_transaction_is_refused_and_costs_nothing(delegated, count, size):
    async with volume(delegated) as (fs, expected):
        expected[await write_file(fs, 1, b"before", b"one")] = b"one"
        with pytest.raises(TooLarge) as caught:
            await fs.session.transact(attributes(count, size))
        assert caught.value.errno == errno.E2BIG
        assert await fs.listxattr(1) == []
        expected[await write_file(fs, 1, b"after", b"two")] = b"two"


@both
async def test_transactions_that_fit_one_by_one_do_not_overflow_a_shared_commit(delegated):
    async with volume(delegated) as (fs, _):
        await fs.session.transact(attributes(1, 30_000))
        await fs.session.transact(attributes(8, 30_000, first=1))
        assert len(await fs.listxattr(1)) == 9
