"""Shared directories together with hard links, background work and mounts that leave."""

import pytest
import trio

from dfs.base import ids
from dfs.client.data.atimes import AccessTimes
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.claim_stories import creates, share, sharing
from tests.sim.lease_stories import lease, mkdir, require_consistent, subtrees, two_directories
from tests.sim.shared_mounts import round_trips
from tests.unit.client.support import read_file, write_file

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
        await times.commit(spare_leases=True)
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
        assert first.session.commits_locally


async def absent_name_that_all_mounts_probe_costs_one_round_trip():
    async with sharing() as (_, a, _b, first, second):
        costs = [await round_trips(fs.find(a, b".htaccess")) for fs in [first, second] * 4]
        assert max(costs[4:]) < 1.5
        assert await creates(first, a, b".htaccess")
        assert await second.find(a, b".htaccess")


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
    ],
)
def test_shared_directory(story):
    run_seeded(story, seed=1)
