"""Thin entries and resting sessions, together with the features that are older than they are.

A thin entry names the items that another mount has changed, but omits the changes. That leaves a
gap in the receiver's view, which the receiver fills with `vol.parts` when it needs the items.
A session rests when it has been idle for `REST_AFTER`.

`two_directories` yields the cluster, the inodes of /a and /b, and two mounts.
"""

from math import inf
from unittest import mock

import pytest
import trio

from dfs.client.session.view.omissions import Omissions
from dfs.client.session.view.resting import REST_AFTER
from dfs.errors import NoQuorum
from dfs.testing.simulator.network import SimEndpoint
from dfs.testing.simulator.seeded import run_seeded
from dfs.testing.simulator.wrapping import wrapped
from dfs.volume import items
from tests.sim.fanout_steps import checkpoint, give_back, replies
from tests.sim.lease_stories import lease, lingering, mkdir, stall, subtrees, two_directories
from tests.sim.shared_mounts import mounts
from tests.sim.surviving_mounts import surviving
from tests.unit.client.support import read_file, write_file

pytestmark = pytest.mark.full

SECOND_MOUNT = "client1"  # its name in the simulated network


def has_gap(fs, key):
    """Whether the mount's view lacks changes of this item or group."""
    return fs.session.view.gaps.absent([key])


def longest_gap(fs):
    return max(map(len, fs.session.view.gaps.values()), default=0)


def has_replaced_its_session(fs):
    return fs.session.generation == 2


def allow_lease_requests(fs):
    subtrees(fs)._ask = True


def fetches_hang():
    return mock.patch.object(Omissions, "_request", stall)


def fetches_fail():
    return mock.patch.object(Omissions, "_request", side_effect=NoQuorum("still cut off"))


def slow_replies(client, *, bytes_per_second):
    def post(real, self, source, stream, method, ok, meta, data):
        arrival = trio.current_time()
        if source.name == client:
            arrival += len(meta) / bytes_per_second
        self.network.timers.at(arrival, real, self, source, stream, method, ok, meta, data)

    return wrapped([(SimEndpoint, "_post_reply", post)])


async def fill_journal(fs, directory, *, prefix):
    """Write files that are small enough to be stored in journal entries."""
    for name in range(12):
        await write_file(fs, directory, b"%d.%d" % (prefix, name), bytes(range(250)) * 12)


async def overwrite_and_sync(fs, handle, *, version):
    await fs.write(handle, 0, b"%04d" % version * 200)
    await fs.fsync(handle)


def test_an_append_that_waits_for_omitted_changes_survives_the_death_of_the_process():
    async def story():
        async with (
            two_directories() as (world, a, _b, first, _),
            surviving(world, "mount") as (mount,),
            trio.open_nursery() as nursery,
        ):
            fs = mount.fs
            # The mount gets the lease on /a with a gap in /a/logs.
            logs = await mkdir(first, b"logs", a)
            ino = await write_file(first, logs, b"log", b"old")
            await lease(first, a)
            await first.mknod(logs, b"unrelated", 0o644)
            await give_back(first, a)
            await lease(fs, a)
            handle = await mount.open(ino)
            assert has_gap(fs, items.group(logs, items.ENTRY))

            # Its process dies while the flush of an append waits for the fetch.
            with lingering(), fetches_hang():
                await fs.append(handle, b"+new")
                nursery.start_soon(fs.flush, handle)
                await trio.sleep(0.01)
                await fs.mknod(a, b"meanwhile", 0o644)
                nursery.cancel_scope.cancel()
                mount.kill()

            # The next process completes the append.
            with trio.CancelScope(shield=True):
                await mount.start()
                await mount.restore()
                await trio.sleep(3)
                assert await read_file(first, ino) == b"old+new"

    run_seeded(story, seed=1)


def test_a_buffered_write_outlives_the_lease_although_another_mount_wrote_the_file_earlier():
    async def story():
        async with two_directories() as (world, a, b, first, second):
            ino = await write_file(second, a, b"file", b"old")
            handle = await second.open(ino, writable=True)
            await lease(first, a)
            await lease(second, b)
            await first.setattr(ino, size=0)
            await trio.sleep(3)
            world.network.isolate(SECOND_MOUNT)
            await second.write(handle, 0, b"own")
            for n in range(3):  # This revokes the lease on /b, and trims the journal.
                await fill_journal(first, b, prefix=n)
                await checkpoint(world, first)
            world.network.heal()
            await trio.sleep(8)
            assert has_replaced_its_session(second)
            await second.fsync(handle)
            assert await read_file(first, ino) == b"own"

    run_seeded(story, seed=1)


def test_reading_many_uploads_of_another_mount_takes_few_fetches():
    async def story():
        async with two_directories() as (world, a, _b, writer, reader):
            contents = [world.random.randbytes(2000) for _ in range(60)]
            files = []
            for data in contents:
                name = data[:8].hex().encode()
                ino = await write_file(writer, a, name, data)
                files.append((ino, data))
            world.random.shuffle(files)
            with replies(SECOND_MOUNT) as seen:
                for ino, data in files:
                    assert await read_file(reader, ino) == data
            assert 1 <= seen["vol.parts"] <= 7

    run_seeded(story, seed=1)


def test_a_reader_requests_no_lease_above_a_file_whose_writes_are_omitted():
    async def story():
        async with two_directories() as (_, a, _b, writer, reader):
            ino = await write_file(writer, a, b"busy", b"")
            handle = await writer.open(ino, writable=True)
            await write_file(writer, a, b"quiet", b"")
            await trio.sleep(2)
            allow_lease_requests(reader)
            for n in range(10):
                await overwrite_and_sync(writer, handle, version=n)
                for _ in range(4):
                    await reader.find(a, b"quiet")
                assert a not in subtrees(reader).own

    run_seeded(story, seed=1)


def test_a_resting_hard_mount_notices_an_outage_with_its_first_failed_watch():
    async def story():
        async with (
            mounts() as (world,),
            world.filesystem(world.connect("c"), "v", deadline=inf) as fs,
        ):
            await trio.sleep(2 * REST_AFTER)
            await fs.session.wait_news()  # The next watch begins now.
            world.network.isolate("c")
            await trio.sleep(5)
            noticed = fs.session.in_outage and not fs.session.in_touch
            world.network.heal()
        assert noticed

    run_seeded(story, seed=1)


def test_a_mount_behind_a_slow_link_can_read_a_directory_with_megabytes_of_omitted_changes():
    async def story():
        async with two_directories() as (world, a, _b, writer, reader):
            await lease(writer, a)
            with slow_replies(SECOND_MOUNT, bytes_per_second=1e6):
                for n in range(300):
                    await write_file(writer, a, b"%d" % n, world.random.randbytes(16_000))
                    await trio.sleep(0.03)
                assert await reader.find(a, b"0")

    run_seeded(story, seed=1)


@pytest.mark.parametrize("written", ["before", "after"])
def test_a_write_outlives_the_lease_although_an_outage_prevents_the_fetch_of_its_inode(written):
    """`written` says whether the program writes before or after the outage begins."""

    async def story():
        async with two_directories() as (world, a, b, first, second), trio.open_nursery() as tasks:
            ino = await write_file(second, a, b"file", b"old")
            handle = await second.open(ino, writable=True)
            await lease(first, a)
            await lease(second, b)

            # The truncation leaves a gap in the second mount's view of its open file.
            with mock.patch.object(second.session, "prefetch_inode"):
                await first.setattr(ino, size=0)
                if written == "before":
                    await second.write(handle, 0, b"own")
                await first.session.sync()
                await second.session.refresh()
            assert has_gap(second, items.inode_key(ino))
            world.network.isolate(SECOND_MOUNT)
            if written == "after":
                tasks.start_soon(second.write, handle, 0, b"own")
            for n in range(
                3
            ):  # This revokes the lease on /b, and the checkpoints trim the journal.
                await fill_journal(first, b, prefix=n)
                if written == "after":
                    await checkpoint(world, first)
            with fetches_fail():
                await trio.sleep(3)  # The lost session's own fetch must not win the race.
                world.network.heal()
                await trio.sleep(8)
            assert has_replaced_its_session(second)
            await second.fsync(handle)
            assert await read_file(first, ino) == b"own"

    run_seeded(story, seed=1)


def test_many_small_commits_cause_a_checkpoint_that_shortens_the_gaps(monkeypatch):
    monkeypatch.setattr("dfs.metadata.leader.checkpoints.checkpointer.THIN_PARTS", 20)

    async def story():
        async with two_directories() as (_, a, _b, writer, idle):
            ino = await write_file(writer, a, b"hot", b"")
            handle = await writer.open(ino, writable=True)
            longest = 0
            for n in range(120):
                await overwrite_and_sync(writer, handle, version=n)
                await trio.sleep(0.1)
                longest = max(longest, longest_gap(idle))
            assert 10 < longest < 80

    run_seeded(story, seed=1)


def test_the_changes_of_an_open_file_do_not_queue_up_behind_its_fetched_inode():
    async def story():
        async with two_directories() as (_, a, _b, writer, idle):
            ino = await write_file(writer, a, b"hot", b"old")
            await idle.open(ino, writable=True)
            await lease(writer, a)
            await trio.sleep(1)
            await writer.setattr(ino, size=0)
            with replies(SECOND_MOUNT) as seen:
                await trio.sleep(1)
            assert seen["vol.parts"]
            await give_back(writer, a)
            for size in range(10):
                await writer.setattr(ino, size=size)
            await trio.sleep(1)
            assert items.inode_key(ino) not in idle.session.view.gaps

    run_seeded(story, seed=1)
