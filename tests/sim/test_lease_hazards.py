"""Fixed schedules for the hazards of subtree leases that random schedules rarely hit.

Each story passes on the real code, and fails in the stated way on its mutant.
"""

import contextlib
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.atimes import AccessTimes
from dfs.client.data.writing import dirty, writeback
from dfs.client.paths import resolve
from dfs.client.session.leases.lease_planner import Wish
from dfs.errors import DfsError
from dfs.fuse.cache.expiry import NameExpiry
from dfs.fuse.cache.validity import CacheValidity
from dfs.fuse.cache.walks import KernelWalks
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.testing.client.subtree_mutants import MUTANTS, broken
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.lease_stories import STORIES, leader_of, lease, mkdir, subtrees, two_directories
from tests.sim.oplock_stories import share
from tests.support.plugins.pinned import expect_violation
from tests.unit.client.support import read_file, write_file

# ---------------------------------------------------------------------------- stale readers


async def cached_name_beside_the_path_of_another_lease():
    async with two_directories() as (_, a, b, holder, other), trio.open_nursery() as nursery:
        expired = []

        async def send(_expiry, names):
            expired.extend(names)

        await lease(holder, a)
        await lease(holder, b)
        validity = CacheValidity(holder.session, None)
        with mock.patch.object(NameExpiry, "_send", send):
            nursery.start_soon(validity.run)
            assert validity.for_entry(ROOT_INO, b"a", a)
            await other.rename(ROOT_INO, b"a", ROOT_INO, b"archived")
            await KernelWalks(holder.session, validity).before_attributes(ROOT_INO)
        nursery.cancel_scope.cancel()
        assert (ROOT_INO, b"a") in expired, "stale"


async def new_client_beside_a_hung_holder():
    async with two_directories() as (world, a, b, holder, _other):
        await lease(holder, a)
        world.network.isolate("client0")
        began = trio.current_time()
        async with world.filesystem(world.connect("newcomer"), "v") as fs:
            await write_file(fs, b, b"file", b"data")
            assert (await resolve(fs, b"/b/file")).size == 4
        assert trio.current_time() - began < SESSION_TIMEOUT / 3


async def new_member_of_an_older_release():
    async with two_directories("ro") as (world, a, b, holder, reader):
        await lease(holder, a)
        await lease(reader, b, write=False)
        replica = leader_of(world, holder).homes.find(holder.session.volume)
        with trio.move_on_after(2), contextlib.suppress(DfsError):  # The node does not answer.
            await replica.configure((1, 2, 3, 9))
        assert replica.journal.members == (1, 2, 3, 9)
        assert not subtrees(holder).own
        assert not subtrees(reader).own


# ---------------------------------------------------------------------------- grants and borders


# ---------------------------------------------------------------------------- order and durability


# ---------------------------------------------------------------------------- locks


# ---------------------------------------------------------------------------- lease retention


async def background_work_and_small_copies():
    async with two_directories() as (_, a, b, first, second):
        source = await write_file(first, b, b"source", b"content")
        await lease(first, a)
        await lease(second, b)
        attr, target = await first.create(a, b"copy", 0o644)
        assert await first.copy(await first.open(source), 0, target, 0, 1 << 40) == 7
        await first.release(target)
        assert await read_file(first, attr.ino) == b"content"
        await first.mknod(a, b"orphan", 0o644)
        await first.unlink(a, b"orphan")
        times = AccessTimes(first.session)
        for ino in (source, attr.ino):
            assert times.record_access(await first.getattr(ino))
        await times.commit()
        assert len(times) == 1
        await trio.sleep(5)
        assert (await second.statfs()).inodes == 5
        assert (subtrees(first).own.keys(), subtrees(second).own.keys()) == ({a}, {b})


@pytest.mark.full
@pytest.mark.parametrize(
    "story",
    [
        *dict.fromkeys(story for story, _ in STORIES.values()),
        new_member_of_an_older_release,
        background_work_and_small_copies,
        new_client_beside_a_hung_holder,
        cached_name_beside_the_path_of_another_lease,
    ],
)
def test_each_hazard_schedule_keeps_the_invariants(story):
    run_seeded(story, seed=1)


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize("mutant", MUTANTS)
def test_the_mutant_is_found(mutant):
    story, violation = STORIES[mutant]
    with broken(mutant):
        expect_violation(lambda seed: run_seeded(story, seed=seed), 1, violation, seeds=range(20))


@pytest.mark.parametrize("whole", [False, True])
def test_an_idle_session_returns_the_lease_that_blocks_a_larger_one(whole):
    async def story():
        async with two_directories() as (_, a, _b, holder, _other):
            inner = await mkdir(holder, b"inner", a)
            await lease(holder, inner)
            subtrees(holder)._ask = holder.session._holder._delegate = True
            subtrees(holder).wish = Wish(ROOT_INO if whole else a, True)
            subtrees(holder)._wake()
            await trio.sleep(0.2)
            assert inner not in subtrees(holder).own

    run_seeded(story, seed=1)


@pytest.mark.full
@pytest.mark.parametrize("blocked", [1, writeback.PARALLEL + 1])
def test_files_that_wait_for_a_hung_holder_do_not_delay_the_write_back_of_others(blocked):
    async def story():
        async with two_directories("rw", "rw") as (world, a, b, holder, writer, reader):
            waiting = [await writer.create(a, b"%d" % n, 0o644) for n in range(blocked)]
            _, free = await writer.create(b, b"log", 0o644)
            await lease(holder, a)
            world.network.isolate("client0")
            for _, handle in waiting:
                await writer.write(handle, 0, b"data")
            await trio.sleep(2)
            await writer.write(free, 0, b"data")
            await trio.sleep(2)
            assert (await reader.lookup(b, b"log")).size == 4
            await trio.sleep(2 * SESSION_TIMEOUT)
            assert {(await reader.lookup(a, b"%d" % n)).size for n in range(blocked)} == {4}

    run_seeded(story, seed=1)


def test_a_buffer_that_is_full_behind_a_hung_holder_does_not_block_other_writers(monkeypatch):
    async def story():
        async with two_directories() as (world, a, b, holder, writer):
            _, waiting = await writer.create(a, b"log", 0o644)
            _, free = await writer.create(b, b"log", 0o644)
            await lease(holder, a)
            world.network.isolate("client0")
            await writer.write(waiting, 0, bytes(200))
            monkeypatch.setattr(dirty, "MAX_DIRTY", 100)
            began = trio.current_time()
            for offset in range(10):
                await writer.write(free, offset, b"x")
                assert writer.files.dirty.size == 201  # Each write waits for the previous one.
            assert trio.current_time() - began < 2

    run_seeded(story, seed=1)


def test_cancellation_reports_no_loss_before_the_file_system_is_closed():
    """A `--survive` mount dies between the two, and its next process commits the data."""

    async def story():
        with trio.CancelScope() as scope:
            async with two_directories() as (_, a, _, fs, _):
                _, handle = await fs.create(a, b"log", 0o644)
                await fs.write(handle, 0, b"data")
                scope.cancel()
                with trio.CancelScope(shield=True):
                    await trio.sleep(1)
                early = fs.files.errors.report.summary()
        assert early == ""
        assert "/a/log" in fs.files.errors.report.summary()

    run_seeded(story, seed=1)


@pytest.mark.parametrize("reader_shares", [False, True])
def test_a_cached_name_expires_if_it_changes_in_a_directory_that_has_become_shared(
    reader_shares, monkeypatch
):
    expired = []

    async def send(_expiry, names):
        expired.extend(names)

    async def time_out(expiry, *, notify):
        await trio.sleep_until(expiry.valid_until)

    async def story():
        async with two_directories() as (_, a, _, reader, writer), trio.open_nursery() as nursery:
            file = await write_file(reader, a, b"file", b"data")
            await lease(reader, a)
            validity = CacheValidity(reader.session, None)
            nursery.start_soon(validity.run)
            assert validity.for_entry(a, b"file", file)
            await write_file(writer, a, b"ends the lease", b"")
            await share(writer, a)
            if reader_shares:
                await share(reader, a)
            await writer.unlink(a, b"file")
            await KernelWalks(reader.session, validity).before_attributes(a, thread=1)
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(NameExpiry, "_send", send)
    monkeypatch.setattr(NameExpiry, "expire_names", time_out)
    monkeypatch.setattr("dfs.fuse.cache.walks.is_permission_check", lambda _thread: True)
    run_seeded(story, seed=1)
    assert b"file" in [name for _, name in expired]
