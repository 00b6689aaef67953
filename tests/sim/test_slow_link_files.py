"""Files of a client behind a slow link, in virtual time: what waits, and which timeouts run."""

import contextlib
from functools import partial
from math import inf
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.writing.uploads import ChunkUploader
from dfs.client.hard.outages import DEADLINE, OutageRetrier
from dfs.errors import FsError
from dfs.fuse.closing import last_commit
from dfs.fuse.upload_waits import move_on_unless_uploading
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.support.plugins.pinned import violates

pytestmark = pytest.mark.full

MIB = 1 << 20
MBIT = 125_000  # bytes a second
DATA = Random(1).randbytes(100_000)


@contextlib.asynccontextmanager
async def behind_link(rate, deadline=DEADLINE):
    async with make_whole_cluster(Random(1), delay=(0.0005, 0.002)) as world:
        await world.create_volume("v")
        world.chunk_client = partial(world.chunk_client, machine=b"")  # It is another machine.
        world.network.add_link(rate, ["a"])
        with trio.CancelScope() as crash:
            async with world.filesystem(world.connect("a"), "v", deadline=deadline) as fs:
                yield world, fs
                crash.cancel()
                await trio.lowlevel.checkpoint()


async def write(fs, mebibytes):
    _, handle = await fs.create(ROOT_INO, b"copy", 0o644)
    block = Random(1).randbytes(MIB - 8)
    for n in range(mebibytes):
        await fs.write(handle, n * MIB, n.to_bytes(8) + block)
    return handle


async def unmount(fs):
    """Return the error of the last commit, if any."""
    try:
        with contextlib.closing(last_commit.LastCommitter(fs, tuple)) as committer:
            await committer.finish()
    except FsError as e:
        return e
    return None


async def test_a_copy_fills_the_link_and_small_syncs_pass_it():
    async def sync_records(size):
        _, log = await fs.create(ROOT_INO, b"%d" % size, 0o644)
        random = Random(size)
        while True:
            with trio.fail_after(0.5):
                await fs.append(log, random.randbytes(size))
                await fs.fsync(log)
            await trio.sleep(1)

    async with behind_link(100 * MBIT) as (_, fs):
        limit = 64 * MIB / (0.8 * 100 * MBIT)
        async with trio.open_nursery() as nursery:
            for size in (8 << 10, 128 << 10, 400 << 10):
                nursery.start_soon(sync_records, size)
            with trio.fail_after(limit):
                handle = await write(fs, 64)
                await fs.fsync(handle)
            nursery.cancel_scope.cancel()
        with trio.fail_after(limit):
            for n in range(64):
                assert (await fs.read(handle, n * MIB, MIB))[:8] == n.to_bytes(8)


async def test_a_copy_fills_the_link_if_the_servers_have_no_faster_ones():
    async with behind_link(20 * MBIT) as (world, fs):
        for machine in world.machines:
            world.network.add_link(20 * MBIT, machine.names())
        link = world.network.add_link(1000 * MBIT, ["a"])  # It only counts.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, fs, 200)
            await trio.sleep(15)
            link.up.carried = 0
            await trio.sleep(30)
            nursery.cancel_scope.cancel()
    assert link.up.carried > 0.8 * 30 * 20 * MBIT


@pytest.mark.parametrize("start", ["fsync", "flush"])
async def test_a_small_commit_passes_a_copy_also_between_the_servers(start):
    async with behind_link(100 * MBIT) as (world, fs), trio.open_nursery() as nursery:
        for machine in world.machines:
            world.network.add_link(100 * MBIT, machine.names())
        nursery.start_soon(write, fs, 64)
        _, log = await fs.create(ROOT_INO, b"log", 0o644)
        for n in range(5):
            await trio.sleep(0.4)
            with trio.fail_after(0.5):
                await fs.append(log, Random(n).randbytes(300 << 10))
                await getattr(fs, start)(log)
                await fs.fsync(log)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("deadline", [DEADLINE, inf], ids=["soft", "hard"])
async def test_an_unmount_waits_while_its_data_moves(deadline):
    async with behind_link(MBIT // 3, deadline) as (_, fs):
        await write(fs, 3)
        began = trio.current_time()
        error = await unmount(fs)
    assert error is None
    assert trio.current_time() - began > last_commit.TIMEOUT


@pytest.mark.mutant
@pytest.mark.parametrize(
    "patch",
    [
        (ChunkUploader, "is_progressing", lambda _: False),
        (OutageRetrier, "is_stalled", lambda self, patience, _: self.longest_wait > patience),
    ],
)
async def test_an_unmount_that_takes_slow_for_dead_is_detected(monkeypatch, patch):
    monkeypatch.setattr(*patch)
    with violates("assert error is None"):
        await test_an_unmount_waits_while_its_data_moves(inf)


@pytest.mark.parametrize("deadline", [DEADLINE, inf], ids=["soft", "hard"])
async def test_bytes_that_reach_a_minority_do_not_prolong_an_unmount(deadline):
    async with behind_link(2 * MBIT, deadline) as (world, fs):
        await write(fs, 1)
        for machine in world.machines[1:]:
            _, chunkserver = machine.names()
            world.network.isolate(chunkserver)
        with trio.fail_after(1.5 * last_commit.TIMEOUT):
            assert await unmount(fs) is not None


async def test_the_timeout_of_syncfs_runs_only_while_no_data_moves():
    async with behind_link(MBIT) as (world, fs):
        handle = await write(fs, 2)
        with move_on_unless_uploading(5, fs.files.uploads):
            await fs.sync()
        assert not fs.files.dirty.size
        world.network.isolate("a")
        await fs.write(handle, 0, bytes(MIB))
        with trio.fail_after(5.1), move_on_unless_uploading(5, fs.files.uploads):
            await fs.sync()
        assert fs.files.dirty.size


async def write_in_outage(world, fs):
    _, handle = await fs.create(ROOT_INO, b"f", 0o644)
    for machine in world.machines[1:]:
        _, chunkserver = machine.names()
        world.network.isolate(chunkserver)
    await fs.write(handle, 0, DATA)
    return handle


async def test_calls_behind_a_failing_commit_fail_within_30_s_and_keep_the_data():
    async def fail(call):
        with trio.fail_after(30), pytest.raises(FsError):
            await call(handle)

    async with behind_link(100 * MBIT) as (world, fs):
        handle = await write_in_outage(world, fs)
        fs.files.dirty.allowance.limit = len(DATA)
        write = partial(fs.write, offset=len(DATA), data=DATA)
        async with trio.open_nursery() as nursery:
            for pause in (1.5, 15, 20):
                await trio.sleep(pause)
                for call in (fs.fsync, write, fs.flush, fs.fsync):
                    nursery.start_soon(fail, call)
        world.network.heal()
        await fs.fsync(handle)
        assert not fs.files.dirty.size
        assert await fs.read(handle, 0, MIB) == DATA


@pytest.mark.parametrize("stopped_at", [3, 9, 17])
async def test_a_writer_gets_the_error_of_the_background_commit_that_it_waits_for(stopped_at):
    async def stream():
        for number in range(200):
            if number == stopped_at:
                world.network.partition([["a"], [each.names()[0] for each in world.machines]])
            await fs.write(handle, len(written), block := bytes([number]) * MIB)
            written.extend(block)
            await trio.sleep(0.02)

    written = bytearray()
    async with behind_link(1000 * MBIT) as (world, fs):
        _, handle = await fs.create(ROOT_INO, b"f", 0o644)
        with trio.fail_after(1.5 * DEADLINE), pytest.raises(FsError, match="quorum"):
            await stream()
        world.network.heal()
        await fs.fsync(handle)
        assert await fs.read(handle, 0, len(written) + 1) == written


@pytest.mark.parametrize(("seconds", "deadline"), [(19, 30), (24, 30), (45, 30), (45, inf)])
async def test_an_fsync_after_the_recovery_gets_no_stale_error(seconds, deadline):
    async with behind_link(100 * MBIT, deadline) as (world, fs):
        handle = await write_in_outage(world, fs)
        await trio.sleep(10)
        await fs.write(handle, 4 * MIB, bytes(4 * MIB))  # The running commit lacks this upload.
        await trio.sleep(seconds - 10)
        world.network.heal()
        await fs.fsync(handle)
        assert not fs.files.dirty.size
