"""Shared directories together with hard links, background work, locks, S3 and failures."""

import pytest
import trio

from dfs.base import ids
from dfs.client.data.atimes import AccessTimes
from dfs.client.data.filelocks import LockSpec
from dfs.s3.store.bucket import Bucket
from dfs.s3.store.objects import Condition
from dfs.testing.clusters.whole_cluster import assume_fast_link
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.lease_stories import (
    lease,
    mkdir,
    require_consistent,
    subtrees,
    sync_through_witnesses,
    two_directories,
)
from tests.sim.oplock_stories import crash_leader, creates, later, overwrite, share, sharing
from tests.sim.shared_mounts import round_trips, together
from tests.sim.surviving_mounts import surviving
from tests.unit.client.support import read_file, write_file
from tests.unit.s3.store.support import get, listed, put, refused

pytestmark = pytest.mark.full


async def delivery_by_link_and_unlink_keeps_the_leases():
    async with sharing() as (_, tmp, new, first, second):
        for source in (await mkdir(first, b"private"), tmp):
            validated = first.session.statistics()["transactions"]
            ino = await write_file(first, source, b"mail", b"text")
            await first.link(ino, new, b"%d" % source)
            await first.unlink(source, b"mail")
            assert subtrees(second).shares(new)
            assert (await second.lookup(new, b"%d" % source)).nlink == 1
        assert first.session.statistics()["transactions"] == validated
        await require_consistent(second)


async def reintegrated_unlink_recalls_the_lease_into_which_the_file_moves():
    async with sharing() as (world, tmp, new, holder, other):
        ino = await write_file(holder, tmp, b"mail", b"text")
        await holder.link(ino, new, b"mail")
        await holder.session.commit_pending()
        await holder.unlink(tmp, b"mail")
        world.network.isolate("client0")
        await other.setattr(new, mode=0o700)
        await lease(other, new, write=False)
        world.network.heal()
        await holder.session.sync()
        assert new not in subtrees(other).own
        assert (await other.lookup(new, b"mail")).nlink == 1


async def fragmented_file_is_compacted():
    async with sharing() as (_, a, _b, first, second):
        attr, handle = await first.create(a, b"log", 0o644)
        for _ in range(600):
            await first.append(handle, b"x" * 5000)
            await first.flush(handle)
        await trio.sleep(10)
        assert first.files.statistics()["compacted"]
        assert subtrees(second).shares(a)
        assert await read_file(second, attr.ino) == b"x" * 5000 * 600


async def access_times_are_committed():
    async with sharing() as (_, a, _b, first, second):
        await creates(first, a)
        times, before = AccessTimes(second.session), await second.lookup(a, b"name")
        times.record_access(before)
        await times.commit()
        assert (await first.lookup(a, b"name")).atime > before.atime
        assert subtrees(first).shares(a)


async def reservation_of_inode_numbers_keeps_the_leases():
    async with sharing() as (_, a, _b, first, second):
        first.session._state.inodes_allocated = (1 << ids.COUNTER_BITS) - 2
        for n in range(3):
            await creates(first, a, b"%d" % n)
        assert subtrees(second).shares(a)
        assert len(await second.list(a)) == 3


async def last_mount_gets_the_write_lease():
    async with two_directories() as (_, a, _b, first, second):
        await trio.sleep(1)
        await share(first, a)
        await share(second, a)
        subtrees(first)._ask = first.session._holder._delegate = True
        await second.session.close()
        for n in range(50):
            await first.find(a, b"%d" % n)
            await creates(first, a, b"%d" % n)
            await trio.sleep(0.1)
        assert first.session.rights().writable


async def absent_name_that_all_mounts_probe_costs_one_round_trip():
    async with sharing() as (_, a, _b, first, second):
        costs = [await round_trips(fs.find(a, b".htaccess")) for fs in [first, second] * 4]
        assert max(costs[4:]) < 1.5
        assert await creates(first, a, b".htaccess")
        assert await second.find(a, b".htaccess")


async def blocked_lock_sees_what_was_closed_meanwhile():
    async with sharing("rw") as (_, a, _b, writer, owner, waiter):
        ino = await write_file(writer, a, b"file", b"0")
        await owner.lookup(a, b"file")
        held, wanted = [await fs.open(ino, writable=True) for fs in (owner, waiter)]
        await owner.lock(held, LockSpec(1))

        async def hand_over():
            await overwrite(writer, ino, b"1")
            await owner.unlock(held, LockSpec(1))

        await together(waiter.lock(wanted, LockSpec(1)), later(0.3, hand_over()))
        assert bytes(await waiter.read(wanted, 0, 1)) == b"1"


async def only_frequent_lock_waits_end_the_lease():
    async with sharing() as (_, a, _b, owner, waiter):
        ino = await write_file(owner, a, b"log", b"")
        await waiter.lookup(a, b"log")
        held, wanted = [await fs.open(ino, writable=True) for fs in (owner, waiter)]
        lock = LockSpec(1)
        for turn, uploads in enumerate((5, 5, 5, 1, 1)):
            assert subtrees(waiter).shares(a)
            for n in range(uploads):
                await creates(waiter, a, b"%d-%d" % (turn, n))
            await owner.lock(held, lock)
            await together(waiter.lock(wanted, lock), later(0.3, owner.unlock(held, lock)))
            await waiter.unlock(wanted, lock)
        await creates(waiter, a)
        assert not waiter.session.oplocks.is_shared(a)


async def synced_writes_are_spilled_after_their_oplock_has_lapsed():
    async with sharing() as (_, a, _b, first, second):
        assume_fast_link(first.session)
        await sync_through_witnesses(first, a)
        attr, handle = await first.create(a, b"log", 0o644)
        for n in range(3):
            await first.write(handle, n * 16_000, b"x" * 16_000)
            await first.fsync(handle)
        await trio.sleep(1)
        assert (await second.lookup(a, b"log")).size == 48_000
        await trio.sleep(1)
        assert first.files.statistics()["spilled"] == 48_000
        assert await read_file(second, attr.ino) == b"x" * 48_000


async def gateway_sees_pending_changes_and_waits_only_for_its_key():
    async with (
        sharing() as (world, a, _b, first, second),
        world.filesystem(world.connect("gateway"), "v", delegate=False) as gateway,
    ):
        bucket, ino = Bucket(gateway), await write_file(first, a, b"old", b"0")
        assert await listed(bucket, b"a/") == [b"a/old"]
        await overwrite(first, ino, b"1")
        assert await get(bucket, b"a/old") == b"1"
        await first.rename(a, b"old", a, b"new")
        with refused("NoSuchKey"):
            await get(bucket, b"a/old")
        await creates(second, a)
        world.network.isolate("client1")
        await write_file(first, a, b"other", b"2")
        assert await round_trips(get(bucket, b"a/other")) < 20
        world.network.heal()
        with refused("PreconditionFailed"):
            await put(bucket, b"a/name", b"", Condition(if_none_match=True))


async def leader_fails_while_a_successor_recovers():
    async with sharing() as (world, a, _b, other, _), surviving(world, "mount") as (mount,):
        await share(mount.fs, a)
        await sync_through_witnesses(mount.fs, a)
        await creates(mount.fs, a, b"synced")
        await mount.fs.session.sync()
        await mount.fs.rename(a, b"synced", a, b"name")
        mount.kill()
        await mount.start()
        crash_leader(world, other)
        won, _ = await together(creates(other, a), later(0.5, mount.restore()))
        assert not won
        await require_consistent(other)


@pytest.mark.parametrize(
    "story",
    [
        delivery_by_link_and_unlink_keeps_the_leases,
        reintegrated_unlink_recalls_the_lease_into_which_the_file_moves,
        fragmented_file_is_compacted,
        access_times_are_committed,
        reservation_of_inode_numbers_keeps_the_leases,
        last_mount_gets_the_write_lease,
        absent_name_that_all_mounts_probe_costs_one_round_trip,
        blocked_lock_sees_what_was_closed_meanwhile,
        only_frequent_lock_waits_end_the_lease,
        synced_writes_are_spilled_after_their_oplock_has_lapsed,
        gateway_sees_pending_changes_and_waits_only_for_its_key,
        leader_fails_while_a_successor_recovers,
    ],
)
def test_shared_directory(story):
    run_seeded(story, seed=1)
