"""Whiteouts, file handles, syncfs and fallocate together with leases, quotas and outages."""

import errno

import pytest
import trio

from dfs.base.ids import HISTORY_INO, ROOT_INO
from dfs.client.data.quotas.quota import set_limits
from dfs.client.posix.namespace import RENAME_NOREPLACE, RENAME_WHITEOUT
from dfs.client.posix.privileges import CAPABILITY
from dfs.client.volumes.quota_settings import set_quota
from dfs.errors import FsError
from dfs.fuse.barrier import waiting
from dfs.fuse.binding import FUSEError
from dfs.fuse.callers import Requester
from dfs.fuse.handlers.file_handles import find_by_handle
from dfs.fuse.ids.grouped import GroupedOperations
from dfs.testing.simulator.seeded import run_seeded
from dfs.volume.items import CHR
from tests.sim.lease_stories import lease, lingering, mkdir, require_consistent, two_directories
from tests.sim.oplock_stories import sharing, succeeds
from tests.sim.shared_mounts import together
from tests.unit.client.support import read_file, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = Requester(7, 8, 0, 0)


async def one_of_two_racing_renames_gets_the_name_and_leaves_a_whiteout():
    async with sharing() as (_, a, b, first, second):
        await write_file(first, a, b"x", b"x")
        await write_file(second, a, b"y", b"y")
        flags = RENAME_WHITEOUT | RENAME_NOREPLACE
        won = await together(
            succeeds(first.rename(a, b"x", b, b"new", flags)),
            succeeds(second.rename(a, b"y", b, b"new", flags)),
        )
        assert sorted(won) == [False, True]
        for fs in (first, second):
            assert [(await fs.lookup(a, name)).kind == CHR for name in (b"x", b"y")] == list(won)
        await require_consistent(second)


async def whiteout_belongs_to_the_caller_and_needs_quota():
    async with two_directories("rw") as (_, a, _b, holder, other):
        await lease(holder, a)
        ino = await write_file(holder, a, b"old", b"text")
        operations = handlers(holder, RecordingInvalidator(), GroupedOperations, group=9)
        await operations.rename(a, b"old", a, b"new", RENAME_WHITEOUT, CALLER)
        left = await other.lookup(a, b"old")
        assert (left.kind, left.rdev, left.mode, left.uid, left.gid) == (CHR, 0, 0, 7, 9)
        await set_limits(other.session, inodes=(await other.statfs()).inodes)
        await holder.session.refresh()
        with pytest.raises(FsError) as caught:
            await holder.rename(a, b"new", a, b"newer", RENAME_WHITEOUT)
        assert caught.value.errno == errno.EDQUOT
        assert (await other.lookup(a, b"new")).ino == ino
        await require_consistent(other)


async def is_stale(fs, root, ino, name=b"."):
    return not await succeeds(find_by_handle(fs, root, ino, name), errno.ESTALE)


async def handle_follows_the_pending_changes_of_a_lease_holder():
    with lingering():
        async with two_directories("rw") as (_, a, b, holder, other):
            await lease(holder, a)
            inner = await mkdir(holder, b"inner", a)
            ino = await write_file(holder, inner, b"f", b"text")
            parent, attr = await find_by_handle(other, inner, ino, b".")
            assert (parent, attr.size) == (inner, 4)
            assert await is_stale(other, b, ino)
            await holder.rename(inner, b"f", a, b"f")
            assert await is_stale(other, inner, ino)
            assert await is_stale(other, inner, a, b"..")
            assert (await find_by_handle(other, inner, inner, b".."))[1].ino == inner
            await holder.open(ino)
            await holder.unlink(a, b"f")
            assert await is_stale(other, ROOT_INO, ino)
            assert await is_stale(other, ROOT_INO, HISTORY_INO)


async def handle_finds_a_pending_file_in_a_shared_directory():
    async with sharing() as (_, a, _b, first, second):
        assert await first.find(a, b"f") is None
        ino = await write_file(first, a, b"f", b"text")
        operations = handlers(second, RecordingInvalidator())
        for _ in range(2):
            assert (await operations.lookup(ino, b".", CALLER)).st_size == 4
        assert (await operations.lookup(a, b"..", CALLER)).st_ino == ROOT_INO
        inodes = operations.cache.inodes
        assert inodes.all_names() == [(a, b"")]
        assert [inodes.forget(ino, 1), inodes.forget(ino, 1)] == [False, True]


async def syncfs_makes_open_files_durable_and_gives_up_in_an_outage():
    with lingering():
        async with two_directories("rw") as (world, a, _b, holder, other):
            await lease(holder, a)
            operations = handlers(holder, RecordingInvalidator())
            attr, handle = await holder.create(a, b"f", 0o644)
            data = b"data" * 25_000
            await holder.write(handle, 0, data)
            await operations.syncfs(CALLER)
            world.network.isolate("client0")
            await holder.mkdir(a, b"unsynced", 0o755)
            began = trio.current_time()
            with pytest.raises(FUSEError) as caught:
                await operations.syncfs(CALLER)
            assert caught.value.errno == errno.EIO
            assert trio.current_time() - began < waiting.TIMEOUT + 1
            assert await read_file(other, attr.ino) == data
            world.network.heal()


async def fallocate_that_keeps_the_size_must_fit_into_the_quotas():
    async with two_directories("rw") as (_, a, b, fs, other):
        await set_limits(other.session, 4 << 20)
        await set_quota(other.session, a, 1 << 20, None)
        await fs.session.refresh()
        for directory, room in ((a, 1 << 20), (b, 4 << 20)):
            _, handle = await fs.create(directory, b"f", 0o644)
            await fs.require_room(handle, 0, room)
            assert not await succeeds(fs.require_room(handle, 0, room + 1), errno.EDQUOT)


async def question_for_capabilities_does_not_delay_a_write_in_an_outage():
    async with two_directories("rw") as (world, a, _b, fs, _other):
        attr, _ = await fs.create(a, b"f", 0o644)
        operations = handlers(fs, RecordingInvalidator(), acls=True)
        world.network.isolate("client0")
        await trio.sleep(5)
        with trio.fail_after(0.1), pytest.raises(FUSEError) as caught:
            await operations.getxattr(attr.ino, CAPABILITY, CALLER)
        assert caught.value.errno == errno.ENODATA
        world.network.heal()


@pytest.mark.parametrize(
    "story",
    [
        one_of_two_racing_renames_gets_the_name_and_leaves_a_whiteout,
        whiteout_belongs_to_the_caller_and_needs_quota,
        handle_follows_the_pending_changes_of_a_lease_holder,
        handle_finds_a_pending_file_in_a_shared_directory,
        syncfs_makes_open_files_durable_and_gives_up_in_an_outage,
        fallocate_that_keeps_the_size_must_fit_into_the_quotas,
        question_for_capabilities_does_not_delay_a_write_in_an_outage,
    ],
)
def test_story(story):
    run_seeded(story, seed=1)
