"""Fixed schedules for paced watches, resting sessions, concurrent grants and thin entries.

Each story passes on the real code, and fails in the stated way on its mutants.
"""

import contextlib
import errno
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.session.commit.committer import Committer
from dfs.client.session.leases.lease_planner import Wish
from dfs.client.session.view.resting import REST_AFTER
from dfs.errors import FsError, UnknownMethod
from dfs.metadata.leader.view.watch_service import PACE, WatchService
from dfs.testing.client import subtree_mutants
from dfs.testing.client.fanout_mutants import MUTANTS, broken
from dfs.testing.simulator.seeded import run_seeded
from dfs.volume import items
from tests.sim.fanout_steps import checkpoint, give_back
from tests.sim.lease_stories import (
    deaf,
    leader_of,
    lease,
    lingering,
    mkdir,
    subtrees,
    two_directories,
)
from tests.sim.shared_mounts import ROUND_TRIP, round_trips
from tests.support.plugins.pinned import expect_violation
from tests.unit.client.support import read_file, write_file


def cut_off_leader(world, fs):
    world.network.isolate(f"m{leader_of(world, fs).homes.find(fs.session.volume).number}")


# ---------------------------------------------------------------------------- watches


async def reads_beside_a_busy_holder():
    async with two_directories() as (_, a, b, holder, other):
        await lease(holder, a)
        for n in range(6):
            await other.mknod(b, b"%d" % n, 0o644)
            assert await round_trips(other.find(a, b"x")) * ROUND_TRIP < PACE * 0.6, "late"


async def failover_beside_an_idle_lock():
    async with two_directories() as (world, a, _b, owner, _other):
        _, handle = await owner.create(a, b"file", 0o644)
        await owner.lock(handle, LockSpec(1))
        await trio.sleep(2 * REST_AFTER)
        await owner.session.wait_news()  # The next watch begins now.
        router = owner.session._state.router
        old = router.leader
        cut_off_leader(world, owner)
        await trio.sleep(2)
        assert router.leader != old, "late"


# ---------------------------------------------------------------------------- grants


@contextlib.asynccontextmanager
async def request_from_an_old_view(fs, root):
    """The session requests a lease after the block, and knows nothing of what the block did."""
    with deaf(fs):
        await trio.sleep(0.6)
        await fs.session.refresh()
        yield
        subtrees(fs).wish = Wish(root, True)
        await subtrees(fs).request()
    assert not subtrees(fs).own, "the leases overlap"


async def request_above_a_newer_grant():
    async with two_directories() as (_, a, _b, holder, other):
        inner = await mkdir(holder, b"inner", a)
        async with request_from_an_old_view(other, a):
            await lease(holder, inner)


async def newer_grant_that_moves_below_the_request():
    async with two_directories() as (_, a, b, holder, other):
        inner = await mkdir(holder, b"inner", a)
        async with request_from_an_old_view(other, b):
            await lease(holder, inner)
            with subtree_mutants.broken("path_unprotected"):  # as a client of 0.3 does
                await holder.rename(ROOT_INO, b"a", b, b"a")
            assert inner in subtrees(holder).own


async def newer_grant_of_an_earlier_term():
    async with two_directories() as (world, a, _b, holder, other):
        inner = await mkdir(holder, b"inner", a)
        async with request_from_an_old_view(other, a):
            await lease(holder, inner)
            cut_off_leader(world, holder)
            await holder.session.refresh()
            other.session._state.router.note_leader(holder.session._state.router.leader)


# ---------------------------------------------------------------------------- thin entries


@contextlib.asynccontextmanager
async def file_in_a_lease():
    """/a/file has a second name in /b. One mount leases /a, and the other gets thin entries."""
    async with two_directories() as (world, a, b, holder, other):
        ino = await write_file(holder, a, b"file", b"old")
        await holder.link(ino, b, b"link")
        await lease(holder, a)
        yield world, a, b, ino, holder, other


async def rewrite(holder, ino, other, data=b"newer"):
    """Change the file, and wait until the other mount has the thin entry."""
    handle = await holder.open(ino, writable=True)
    await holder.write(handle, 0, data)
    await holder.flush(handle)
    await holder.release(handle)
    await holder.session.commit_pending()
    await other.session.refresh(ROOT_INO)
    assert other.session.view.gaps.absent([items.inode_key(ino)])


async def read_after_the_return():
    async with file_in_a_lease() as (_, a, _b, ino, holder, other):
        await rewrite(holder, ino, other)
        await give_back(holder, a)
        assert await read_file(other, ino) == b"newer", "stale"


async def patch_of_an_omitted_inode():
    async with file_in_a_lease() as (_, a, _b, ino, holder, other):
        await rewrite(holder, ino, other)
        await give_back(holder, a)
        await holder.setattr(ino, mode=0o600)
        await trio.sleep(0.5)
        attr = await other.lookup(a, b"file")
        assert (attr.size, attr.mode) == (5, 0o600), "stale"


async def hard_link_from_outside():
    async with file_in_a_lease() as (_, _a, b, ino, holder, other):
        await rewrite(holder, ino, other)
        assert (await other.lookup(b, b"link")).size == 5, "stale"


async def open_file_that_the_holder_unlinks():
    async with two_directories() as (_, a, _b, holder, other):
        handle = await other.open(await write_file(holder, a, b"file", b"data"))
        await lease(holder, a)
        await holder.unlink(a, b"file")
        await trio.sleep(6)
        assert (await holder.statfs()).inodes == 4, "purged"
        assert await other.read(handle, 0, 9) == b"data"


async def caches_across_a_checkpoint():
    """The kernel's caches and the S3 name index depend on the same reports as the open file."""
    async with file_in_a_lease() as (world, a, _b, ino, holder, other):
        handle, reported = await other.open(ino), set()
        other.session.on_change(reported.update)
        assert await other.read(handle, 0, 9) == b"old"
        await holder.mknod(a, b"name", 0o644)
        await rewrite(holder, ino, other)
        await checkpoint(world, holder)
        await trio.sleep(2)
        assert not other.session.view.gaps
        names = await holder.session.read(lambda txn: txn.scan(items.group(a, items.ENTRY)))
        name = next(key for key, value in names if b"name" in value)
        assert {name, items.inode_key(ino), items.group(ino, items.EXTENT)} <= reported, "stale"
        assert await other.read(handle, 0, 9) == b"newer"


async def change_after_a_checkpoint():
    async with file_in_a_lease() as (world, _a, _b, ino, holder, other):
        await rewrite(holder, ino, other)
        await checkpoint(world, holder)
        await rewrite(holder, ino, other, b"newest")
        await trio.sleep(2)
        assert await read_file(other, ino) == b"newest", "stale"


async def queued_transaction_that_read_omitted_data():
    async with two_directories() as (_, a, _b, writer, other):
        ino = await write_file(writer, a, b"file", b"old")
        handle, real = await writer.open(ino, writable=True), Committer._send_transactions
        await other.session.refresh()

        async def delayed(self):
            del self._send_transactions
            await writer.write(handle, 0, b"newer" * 500)
            await writer.flush(handle)
            await other.session.refresh()
            await real(self)

        committer = other.session._committer
        committer._send_transactions = lambda: delayed(committer)
        found = await other.session.transact(lambda txn: txn.scan(items.group(ino, items.EXTENT)))
        assert b"newer" in found[0][1], "stale"


async def conflict_copy_in_a_directory_that_was_never_listed():
    async with two_directories() as (world, a, b, first, second):
        await lease(first, a)
        ino = await write_file(first, a, b"file", b"old")
        await first.session.commit_pending()
        await first.mknod(a, b"unrelated", 0o644)
        await first.session.commit_pending()
        await rewrite(first, ino, second)
        await give_back(first, a)
        await lease(second, a)
        with lingering():
            handle = await second.open(ino, writable=True)
            await second.write(handle, 0, b"own")
            await second.flush(handle)
            await second.release(handle)
            world.network.isolate("client1")
            await first.setattr(ino, size=0)
        for n in range(3):  # The journal then lacks the omitted changes.
            for name in range(12):
                await write_file(first, b, b"%d.%d" % (n, name), bytes(range(250)) * 12)
            await checkpoint(world, first)
        world.network.heal()
        await trio.sleep(8)
        assert "/a/file (saved as /lost+found/" in second.files.errors.report.summary(), "lost"


async def fetch_after_a_failover():
    async with file_in_a_lease() as (world, _a, _b, ino, holder, other):
        await rewrite(holder, ino, other)
        cut_off_leader(world, holder)
        assert await read_file(other, ino) == b"newer"


async def fetch_from_a_leader_of_the_previous_release():
    async with file_in_a_lease() as (_, _a, _b, ino, holder, other):
        await rewrite(holder, ino, other)
        with mock.patch.object(WatchService, "parts", side_effect=UnknownMethod("vol.parts")):
            assert await read_file(other, ino) == b"newer"
        assert other.session.generation == 1


async def fetch_of_a_trimmed_entry():
    async with file_in_a_lease() as (world, a, _b, ino, holder, other):
        await rewrite(holder, ino, other)
        with deaf(other):
            await trio.sleep(0.6)
            for n in range(3):
                await write_file(holder, a, b"%d" % n, bytes(range(250)) * 60)
                await holder.session.commit_pending()
                await checkpoint(world, holder)
        assert await read_file(other, ino) == b"newer"


async def fetch_during_an_outage():
    async with file_in_a_lease() as (world, _a, _b, ino, holder, other):
        await rewrite(holder, ino, other)
        world.network.isolate("client1")
        with trio.fail_after(other.session.deadline + 1), pytest.raises(FsError) as raised:
            await other.getattr(ino)
        assert raised.value.errno == errno.EIO
        world.network.heal()
        assert await read_file(other, ino) == b"newer"


STORIES = {
    "notice_paced": (reads_beside_a_busy_holder, "late"),
    "rests_with_lock": (failover_beside_an_idle_lock, "late"),
    "nested_granted": (request_above_a_newer_grant, "the leases overlap"),
    "moved_path_trusted": (newer_grant_that_moves_below_the_request, "the leases overlap"),
    "old_term_trusted": (newer_grant_of_an_earlier_term, "the leases overlap"),
    "gaps_end_with_lease": (read_after_the_return, "stale"),
    "patch_overtakes": (patch_of_an_omitted_inode, "stale"),
    "only_names_missed": (hard_link_from_outside, "stale"),
    "orphans_omitted": (open_file_that_the_holder_unlinks, "purged"),
    "omitted_silently": (caches_across_a_checkpoint, "stale"),
    "checkpoint_closes_all": (change_after_a_checkpoint, "stale"),
    "omitted_no_conflict": (queued_transaction_that_read_omitted_data, "stale"),
    "written_with_gaps": (conflict_copy_in_a_directory_that_was_never_listed, "lost"),
}


@pytest.mark.full
@pytest.mark.parametrize(
    "story",
    [
        *(story for story, _ in STORIES.values()),
        fetch_after_a_failover,
        fetch_from_a_leader_of_the_previous_release,
        fetch_of_a_trimmed_entry,
        fetch_during_an_outage,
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
