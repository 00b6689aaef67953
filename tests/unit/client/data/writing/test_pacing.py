"""Which writers wait for the link or for memory, and which do not."""

import contextlib
from random import Random
from unittest.mock import Mock

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.client.chunks.client import ChunkClient
from dfs.client.data.writing import dirty, uploads, writeback, writebuffer
from dfs.client.scheduler.lane import Lane
from tests.unit.client.support import filesystem, new_leader

KIB = 1 << 10
WINDOW = 128 * KIB
BACKLOG = 2 * WINDOW


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(writeback, "WINDOW", WINDOW)
    monkeypatch.setattr(writebuffer, "WINDOW", WINDOW)
    monkeypatch.setattr(uploads, "MIN_BACKLOG", BACKLOG)
    monkeypatch.setattr(dirty, "SMALL_WRITER", WINDOW // 4)


@contextlib.asynccontextmanager
async def stuck_copies(count=1, allowance=1 << 40):
    """Yield a file system with copies whose whole chunks never arrive."""

    async def put(prepared, **options):
        if prepared.length >= dirty.SMALL_WRITER:
            await trio.sleep_forever()
        return await real(prepared, **options)

    async def copy(name):
        _, handle = await fs.create(1, name, 0o644)
        for at in range(0, 100 * WINDOW, 32 * KIB):
            await fs.write(handle, at, bytes(32 * KIB))

    async with filesystem(new_leader(), flush=False) as fs, trio.open_nursery() as nursery:
        fs.files.dirty.allowance.limit = allowance
        real, fs.chunk_store.put_prepared = fs.chunk_store.put_prepared, put
        for n in range(count):
            nursery.start_soon(copy, b"copy%d" % n)
        await trio.sleep(5)
        with trio.fail_after(10):
            yield fs
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("rate", "backlog"), [(0, BACKLOG), (6 * WINDOW, 6 * WINDOW)])
async def test_a_copy_is_one_second_ahead_of_the_link(monkeypatch, rate, backlog):
    monkeypatch.setattr(Lane, "bytes_in", lambda _, seconds, low, high: max(low, rate * seconds))
    async with stuck_copies() as fs:
        assert fs.files.dirty.size == backlog + WINDOW


@pytest.mark.parametrize("options", [{}, {"count": 8}, {"allowance": BACKLOG}])
async def test_a_small_writer_waits_for_no_copy(options):
    async with stuck_copies(**options) as fs:
        attr, handle = await fs.create(1, b"log", 0o644)
        for _ in range(20):
            await fs.append(handle, bytes(20 * KIB))
            await fs.fsync(handle)
        await fs.append(handle, b"unsynced")
        await trio.sleep(2 * writeback.MAX_AGE)
        assert not fs.files.is_dirty(attr.ino)


@pytest.mark.parametrize(("files", "most"), [(1, 2), (20, 8)])
async def test_neither_overwrites_nor_many_small_files_exceed_the_reserve(files, most):
    async with stuck_copies() as fs:
        handles = [(await fs.create(1, b"%d" % n, 0o644))[1] for n in range(files)]
        accepted = 0
        with trio.move_on_after(writeback.MAX_AGE / 2):
            for handle in handles * 20:
                await fs.write(handle, 0, bytes(16 * KIB))
                accepted += 1
        assert accepted == most


async def test_the_writes_of_a_dead_process_are_replayed_without_the_link():
    async with stuck_copies() as fs:
        attr = await fs.mknod(1, b"f", 0o644)
        await fs.files.replay_writes(attr.ino, [(n * WINDOW, bytes(WINDOW)) for n in range(12)])
        assert (await fs.getattr(attr.ino)).size == 12 * WINDOW


async def test_a_split_append_is_not_paused():
    async with stuck_copies() as fs:
        attr, handle = await fs.create(1, b"log", 0o644)
        for _ in range(40):
            await fs.append(handle, bytes(32 * KIB), more=True)
        assert (await fs.getattr(attr.ino)).size == 10 * WINDOW


@pytest.mark.parametrize(
    ("cores", "offload", "threads"),
    [(1, None, 2), (2, None, 2), (6, None, 5), (64, None, 6), (64, Mock(), 2)],
)
async def test_more_cores_prepare_more_chunks_except_in_simulations(
    monkeypatch, cores, offload, threads
):
    monkeypatch.setattr("dfs.client.chunks.client.usable_cores", lambda: cores)
    chunks = ChunkClient(
        Mock(), Mock(), SystemClock(), salt=bytes(16), random=Random(1), offload=offload
    )
    assert chunks.threads == threads
