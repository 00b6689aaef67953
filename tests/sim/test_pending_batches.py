"""Batches that are still with their holders, together with snapshots, S3 and failures."""

from random import Random

import pytest
import trio

from dfs.client.registry import open_registry
from dfs.client.snapshots import clone_volume, create_snapshot
from dfs.s3.store.bucket import Bucket
from dfs.s3.store.objects import Condition
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.lease_stories import (
    lease,
    lingering,
    require_consistent,
    subtrees,
    sync_through_witnesses,
    two_directories,
)
from tests.sim.oplock_stories import crash_leader, later, overwrite, share, sharing
from tests.sim.shared_mounts import together
from tests.sim.surviving_mounts import surviving
from tests.unit.client.support import read_file, write_file
from tests.unit.s3.store.support import put, refused

pytestmark = pytest.mark.full

RECORD = 30_000  # bytes; the ring of a simulated node holds four


async def names_in_a_copy(world, directory, *, snapshot=True):
    async with open_registry(world.connect("admin")) as volumes:
        state = await create_snapshot(volumes, "v") if snapshot else None
        await clone_volume(volumes, "v", "copy", state)
    async with world.filesystem(world.connect("reader"), "copy") as fs:
        return {name for name in (b"one", b"two") if await fs.find(directory, name)}


async def clone_has_the_closed_files_of_a_shared_directory():
    async with sharing() as (world, a, _b, first, second):
        await write_file(first, a, b"one", b"1")
        await write_file(second, a, b"two", b"2")
        assert await names_in_a_copy(world, a, snapshot=False) == {b"one", b"two"}
        assert subtrees(first).shares(a)


async def snapshot_waits_for_the_slow_owner_of_an_oplock():
    async def heal():
        world.network.heal()

    async with sharing() as (world, a, _b, first, _):
        await write_file(first, a, b"one", b"1")
        world.network.isolate("client0")
        names, _ = await together(names_in_a_copy(world, a), later(5, heal()))
        assert names == {b"one"}


async def snapshot_outlasts_a_dead_owner_and_the_leader():
    async def crash():
        crash_leader(world, second)

    async with sharing() as (world, a, _b, first, second):
        await write_file(first, a, b"one", b"1")
        await write_file(second, a, b"two", b"2")
        world.network.isolate("client0")
        names, _ = await together(names_in_a_copy(world, a), later(2, crash()))
        assert names == {b"two"}


async def snapshot_flushes_write_leases_and_revokes_none():
    with lingering():
        async with two_directories() as (world, a, b, first, silent):
            await lease(first, a)
            await lease(silent, b)
            await write_file(first, a, b"one", b"1")
            world.network.isolate("client1")
            with trio.fail_after(10):
                assert await names_in_a_copy(world, a) == {b"one"}


async def if_match_sees_a_pending_overwrite():
    async with (
        sharing() as (world, a, _b, first, second),
        world.filesystem(world.connect("gateway"), "v", delegate=False) as gateway,
    ):
        await gateway.session.refresh()
        bucket, ino = Bucket(gateway), await write_file(first, a, b"key", b"0")
        async with bucket.open(b"a/key") as source:
            etag = source.info.etag
        await second.lookup(a, b"key")
        await overwrite(second, ino, b"1")
        assert second.session.statistics()["pending"]
        with refused("PreconditionFailed"):
            await put(bucket, b"a/key", b"2", Condition(if_match=etag))
        assert await read_file(first, ino) == b"1"


async def append_records(fs, handle, count):
    data = Random(count).randbytes(count * RECORD)
    for at in range(0, len(data), RECORD):
        await fs.append(handle, data[at : at + RECORD])
        await fs.fsync(handle)
    return data


async def successor_keeps_large_log_writes():
    async with sharing() as (world, a, _b, other, _), surviving(world, "mount") as (mount,):
        await share(mount.fs, a)
        await sync_through_witnesses(mount.fs, a)
        ino = await write_file(mount.fs, a, b"log", b"")
        handle = await mount.open(ino)
        data = await append_records(mount.fs, handle, 3)
        await mount.fs.append(handle, b"x" * RECORD)
        await mount.fs.flush(handle)
        assert mount.fs.session.statistics()["pending"] > 3 * RECORD
        mount.kill()
        await mount.start()
        await mount.restore()
        assert await read_file(other, ino) == data + b"x" * RECORD
        await require_consistent(other)


async def large_log_writes_survive_a_full_ring():
    async with sharing() as (world, a, _b, writer, other):
        await sync_through_witnesses(writer, a)
        attr, handle = await writer.create(a, b"log", 0o644)
        data = await append_records(writer, handle, 10)
        assert writer.session._committer.intents._failed_at > 0, "no intent was rejected"
        world.network.isolate("client0")
        crash_leader(world, other)
        await other.lookup(a, b"log")
        assert await read_file(other, attr.ino) == data


@pytest.mark.parametrize(
    "story",
    [
        clone_has_the_closed_files_of_a_shared_directory,
        snapshot_waits_for_the_slow_owner_of_an_oplock,
        snapshot_outlasts_a_dead_owner_and_the_leader,
        snapshot_flushes_write_leases_and_revokes_none,
        if_match_sees_a_pending_overwrite,
        successor_keeps_large_log_writes,
        large_log_writes_survive_a_full_ring,
    ],
)
def test_pending_batch(story):
    run_seeded(story, seed=1)
