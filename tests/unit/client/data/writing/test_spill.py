"""Small synced writes reach the journal as one extent of a chunk, and the file stays what it is.

A small synced write first becomes an *inline* extent, whose bytes are part of the transaction. The
intent logs of the metadata nodes (the *witnesses*) make it durable, so the commit can wait. Before
the commit, a *spill* moves these bytes into a chunk. Tests that end with a power loss need no
assertion, because `writing` reads all files back.
"""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.chunks.client import ChunkClient
from dfs.client.data.contents import chunks_of, scan_extents
from dfs.client.data.writing import commits, spill
from dfs.client.fsck import fsck
from dfs.client.session.commit import intents
from dfs.cluster.map import METADATA
from dfs.testing.clusters.whole_cluster import assume_fast_link, make_whole_cluster
from tests.unit.client.support import read_file

pytestmark = pytest.mark.full


class Log:
    """A file, and what it must hold."""

    def __init__(self, fs, ino, handle):
        self.fs, self.ino, self.handle, self.data = fs, ino, handle, bytearray()

    @classmethod
    async def make(cls, fs, name):
        attr, handle = await fs.create(ROOT_INO, name, 0o644)
        return cls(fs, attr.ino, handle)

    async def sync(self, data, at=None):
        at = len(self.data) if at is None else at
        await self.fs.write(self.handle, at, data)
        await self.fs.fsync(self.handle)
        self.data[at : at + len(data)] = data

    async def inline(self):
        """The number of bytes of the file that are in inline extents."""
        found = await self.fs.session.read(lambda txn: scan_extents(txn, self.ino, 0, 1 << 30))
        return sum(e.length for e in found if e.data is not None)


@contextlib.asynccontextmanager
async def writing(seed=1):
    """(world, file system, its logs); they are compared by another client in the end."""
    async with make_whole_cluster(Random(seed)) as world:
        await world.create_volume("v")
        async with world.filesystem(world.connect("holder"), "v") as fs:
            logs = [await Log.make(fs, b"%d" % n) for n in range(6)]
            for _ in range(10):
                await logs[5].sync(b"until there are witnesses")
                await trio.sleep(0.1)
            assume_fast_link(fs.session)  # The first batches on a link are too small.
            yield world, fs, logs
            world.network.heal()
        async with world.filesystem(world.connect("reader"), "v", mode="ro") as fs:
            for log in logs:
                assert await read_file(fs, log.ino) == log.data
        assert (await fsck(world.connect("judge"), "v")).problems == []


def journal_bytes(world):
    return max(node.journals.statistics()["bytes"] for node in world.nodes(METADATA))


async def test_a_log_does_not_pass_through_the_journal_and_small_files_do():
    async with writing() as (world, fs, (log, small, *_)):
        before = journal_bytes(world)
        await small.sync(b"s" * 9000)
        for n in range(20):
            await log.sync(Random(n).randbytes(4096))
        await trio.sleep(1)
        assert (await log.inline(), await small.inline()) == (0, 9000)
        assert journal_bytes(world) - before < 9000 + 2000
        assert fs.files.statistics()["spilled"] == 20 * 4096


async def test_scattered_pages_go_into_small_chunks_and_survive_a_power_loss(monkeypatch):
    monkeypatch.setattr(spill, "MAX_SHARED", 8 * 4096)
    async with writing() as (world, fs, (table, *_)):
        await table.sync(bytes(50 * 4096))
        await trio.sleep(1)
        before = journal_bytes(world)
        for n in Random(1).sample(range(0, 48, 2), 20):
            await table.sync(Random(n).randbytes(4096), n * 4096)
        await table.sync(b"too short", 49 * 4096)
        await trio.sleep(0.7)
        assert await table.inline() == len(b"too short")
        assert 0 < journal_bytes(world) - before < 0.05 * 20 * 4096
        found = await fs.session.read(lambda txn: scan_extents(txn, table.ino, 0, 1 << 30))
        assert {e.chunk_length // 4096 for e in found if e.chunk_id} == {50, 8, 4}
        for machine in world.machines:
            machine.crash()
        for machine in world.machines:
            await machine.start()


async def test_large_writes_to_a_log_need_no_upload_of_their_own_and_survive_a_power_loss():
    size = commits.INLINE_SYNCED
    async with writing() as (world, _, (new, *_, log)):
        await new.sync(Random(0).randbytes(size))
        await log.sync(Random(1).randbytes(size + 1), 0)
        assert (await new.inline(), await log.inline()) == (0, 0)
        await trio.sleep(1)
        before = journal_bytes(world)
        await log.sync(Random(2).randbytes(size))
        assert await log.inline() == size
        await trio.sleep(1)
        assert await log.inline() == 0
        assert journal_bytes(world) - before < 2000
        await log.sync(Random(4).randbytes(size), 1000)
        for machine in world.machines:
            machine.crash()
        for machine in world.machines:
            await machine.start()


async def test_a_log_that_outruns_its_spills_uploads_its_own_chunks(monkeypatch):
    monkeypatch.setattr(intents, "READY_BYTES", 50_000)
    async with writing() as (_, _, (*_, log)):
        await trio.sleep(1)
        for n in range(4):
            await log.sync(Random(n).randbytes(30_000), n * 30_000)
        assert await log.inline() == 60_000


async def test_a_log_that_has_filled_the_intent_log_uploads_its_own_chunks():
    size = commits.INLINE_SYNCED  # A simulated node has room for one such intent.
    async with writing() as (_, _, (*_, log)):
        await trio.sleep(1)
        for n in range(8):
            await log.sync(Random(n).randbytes(size), n * size)
            await trio.sleep(0.05)
        assert await log.inline() == 2 * size


async def test_pages_that_are_rewritten_whole_or_in_part_keep_the_newest_bytes():
    random = Random(1)
    async with writing() as (_, fs, (table, *_)):
        await table.sync(bytes(8 * 4096))
        for _ in range(60):
            size = random.choice((100, 4096, 4096, 8192))
            await table.sync(random.randbytes(size), random.randrange(6) * 4096)
            assert await read_file(fs, table.ino) == table.data


async def test_files_that_are_written_together_share_no_chunk():
    """Otherwise the remaining file would keep the data of a purged one alive."""
    async with writing() as (_, fs, (one, other, *_)):
        await trio.sleep(1)
        for n in range(20):
            await (one, other)[n % 2].sync(Random(n).randbytes(4096))
        await trio.sleep(1)
        its, theirs = await fs.session.read(
            lambda txn: [set(chunks_of(txn, log.ino)) for log in (one, other)]
        )
        assert its
        assert theirs
        assert not its & theirs


@pytest.mark.parametrize("count", [1, 2])
async def test_spilled_data_survives_a_power_loss(count):
    async with writing() as (world, fs, logs):
        await trio.sleep(1)
        for n in range(20):
            await logs[n % count].sync(Random(n).randbytes(4096))
        await trio.sleep(0.7)
        assert fs.files.statistics()["spilled"] == 20 * 4096
        for machine in world.machines:
            machine.crash()
        for machine in world.machines:
            await machine.start()


async def test_without_chunkservers_a_log_goes_through_the_journal_without_waiting():
    async with writing() as (world, fs, (log, *_)):
        for number in (1, 2, 3):
            world.network.isolate(f"c{number}")
        for n in range(20):
            await log.sync(Random(n).randbytes(4096))
        await trio.sleep(0.9)
        assert fs.session.statistics()["pending"] == 0
        assert await log.inline() == 20 * 4096


async def test_data_that_misses_one_spill_goes_with_the_next(monkeypatch):
    put = ChunkClient.put_prepared

    async def overtaken(*args, **options):
        monkeypatch.undo()
        await log.sync(b"late".ljust(4096))
        return await put(*args, **options)

    async with writing() as (_, _, (log, *_)):
        await trio.sleep(1)
        monkeypatch.setattr(ChunkClient, "put_prepared", overtaken)
        for left in (4096, 0):
            for n in range(10):
                await log.sync(Random(n).randbytes(4096))
            await trio.sleep(0.9)
            assert await log.inline() == left


async def cut(log, size):
    await log.fs.setattr(log.ino, size=size)
    del log.data[size:]


@pytest.mark.parametrize(
    ("meanwhile", "spilled"),
    [
        (lambda log: log.sync(b"a whole piece".ljust(4096), 8192), 19),
        (lambda log: log.sync(b"across two", 8190), 18),
        (lambda log: log.sync(b"behind all"), 19),
        (lambda log: cut(log, 10 * 4096 + 7), 10),
        (lambda log: cut(log, 0), 0),
    ],
)
async def test_a_spill_does_not_undo_concurrent_writes_or_truncations(
    monkeypatch, meanwhile, spilled
):
    put, came = ChunkClient.put_prepared, []

    async def overtaken(*args, **options):
        if not came:
            came.append(True)
            await meanwhile(log)
        return await put(*args, **options)

    async with writing() as (_, fs, (log, *_)):
        await trio.sleep(1)
        monkeypatch.setattr(ChunkClient, "put_prepared", overtaken)
        for n in range(20):
            await log.sync(Random(n).randbytes(4096))
        await trio.sleep(2)
        assert came
        assert spilled <= fs.files.statistics()["spilled"] // 4096 <= 20
        assert await read_file(fs, log.ino) == log.data
