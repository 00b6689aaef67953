"""Handles, locks and inode records in the handoff log, as the next process finds them."""

import contextlib
import errno
import fcntl
import os
from types import SimpleNamespace

import pytest

from dfs.client.reintegration.crash import AfterConflict
from dfs.errors import FsError
from dfs.fuse.locking.mount_locks import KernelLock
from dfs.fuse.survive.handle_log import LoggedHandles
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.inode_log import InodeRecords
from dfs.fuse.survive.lock_log import LoggedLocks
from dfs.fuse.survive.loss_log import LoggedCrashes
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.system import linux
from tests.unit.client.support import filesystem, new_leader

OWNER, PID = 7, 1234
LOCK = KernelLock(0, 9, fcntl.F_WRLCK, PID)


@pytest.fixture
def file():
    fd = linux.memfd_create("handoff")
    yield fd
    os.close(fd)


@contextlib.asynccontextmanager
async def process(leader, file, starts, *, inherited=True, after=AfterConflict.REOPEN):
    """(file system, handles, locks) of the process after `starts` others."""
    handoff = HandoffLog(file)
    async with filesystem(leader, seed=starts, flush=False, after_conflict=after) as fs:
        fs.session.locks.keep_local()  # the fake leader has no locks
        handles = LoggedHandles(handoff, int, starts)
        handles.reopen(fs)
        locks = LoggedLocks(fs, SimpleNamespace(is_clear=lambda _ino: True), handoff)
        crashes = LoggedCrashes(handoff, fs)
        inodes = {left.number: left.ino for left in handles.inherited}
        if locks.restore(inodes, inherited=inherited):
            crashes.note_loss()
        crashes.restore()
        yield fs, handles, locks


async def create(fs, handles):
    attr, handle = await fs.create(1, b"f", 0o644)
    return attr.ino, handles.opened(handle, attr.ino, os.O_RDWR)


async def error_of(work):
    with pytest.raises(FsError) as caught:
        await work
    return caught.value.errno


def test_inode_numbers_of_64_bits_have_records_of_their_own(file):
    inos = [5, 5 | 1 << 56, 5 | 1 << 63]
    records = InodeRecords(HandoffLog(file), 24)
    for ino in inos:
        records.put(ino, b"%d" % ino)
    InodeRecords(HandoffLog(file), 24).drop(inos[1])
    assert dict(InodeRecords(HandoffLog(file), 24).items()) == {i: b"%d" % i for i in inos[::2]}


async def test_a_loss_that_was_not_reported_is_reported_once_by_the_next_process(file):
    leader = new_leader()
    async with process(leader, file, 0) as (fs, handles, _):
        ino, handle = await create(fs, handles)
        fs.files.errors.record_loss(False, {ino})
    async with process(leader, file, 1) as (fs, handles, _):
        assert await error_of(fs.fsync(handle)) == errno.EIO
        handles.answered()
    async with process(leader, file, 2) as (fs, _, _):
        await fs.fsync(handle)


async def test_a_lock_keeps_its_process_id(file):
    leader = new_leader()
    async with process(leader, file, 0) as (fs, handles, locks):
        ino, handle = await create(fs, handles)
        await locks.set(ino, handle, OWNER, LOCK, flock=False, wait=False)
    async with process(leader, file, 1) as (_, _, locks):
        assert await locks.test(ino, handle, OWNER + 1, LOCK) == LOCK


@pytest.mark.parametrize("after", [AfterConflict.FENCE, AfterConflict.REOPEN])
async def test_a_lock_that_was_lost_does_not_come_back_with_the_next_process(file, after):
    leader = new_leader()
    async with process(leader, file, 0, after=after) as (fs, handles, locks):
        ino, handle = await create(fs, handles)
        await locks.set(ino, handle, OWNER, LOCK, flock=False, wait=False)
    for starts in (1, 2):
        async with process(leader, file, starts, inherited=starts > 1, after=after) as (fs, _, _):
            assert await error_of(fs.write(handle, 0, b"x")) == errno.EIO
            assert not fs.session.locks.any_held
            if after is AfterConflict.FENCE:
                assert await error_of(fs.open(ino)) == errno.EIO
            else:
                await fs.write(await fs.open(ino, writable=True), 0, b"x")


@pytest.mark.parametrize("old_release", [False, True])
async def test_a_handle_number_is_not_reused_after_a_trillion_opens(file, old_release):
    leader = new_leader()
    async with process(leader, file, 0) as (fs, handles, _):
        fs.handles.resume({}, 1 << 40)
        ino, handle = await create(fs, handles)
        if not old_release:
            handles.released(handle)  # The next process may replay the request to release it.
    if old_release:
        HandoffLog(file).drop(RecordKind.HANDLE_CEILING, 0)
    async with process(leader, file, 1) as (fs, _, _):
        assert await fs.open(ino) > handle


async def test_handles_survive_more_than_65536_restarts(file):
    leader = new_leader()
    async with process(leader, file, 1 << 16) as (fs, handles, _):
        ino, handle = await create(fs, handles)
    async with process(leader, file, (1 << 16) + 1) as (fs, _, _):
        await fs.write(handle, 0, b"x")
        assert await fs.open(ino) > handle
