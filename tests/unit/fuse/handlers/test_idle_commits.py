"""A mount that falls idle makes its changes durable, and a busy one commits hardly more."""

import contextlib
import os
from types import SimpleNamespace

import pytest
import trio

from dfs.client.data.writing.writeback import MAX_AGE
from dfs.client.session.commit.write_lease import LINGER
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = SimpleNamespace(pid=7, uid=0, gid=0, umask=0)


@contextlib.asynccontextmanager
async def leased_mount(*, idle_commits=True):
    leader = new_leader()
    leader.delegates = True
    async with filesystem(leader, delegate=True) as fs, trio.open_nursery() as nursery:
        for n in range(5):
            await write_file(fs, 1, b"f%d" % n, b"x")
        with trio.fail_after(5):
            while not fs.session.rights().writable:
                await fs.session.refresh()
        await fs.sync()
        operations = handlers(fs, RecordingInvalidator())
        if idle_commits:
            nursery.start_soon(operations.idle_commits.run)
        yield fs, operations
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("closed", [True, False])
async def test_an_idle_mount_makes_its_changes_durable_without_the_usual_delay(closed):
    async with leased_mount() as (fs, operations):
        for n in range(5):
            info, entry = await operations.create(1, b"%d" % n, 0o644, os.O_WRONLY, CALLER)
            await operations.write(info.fh, 0, b"data")
            if closed:
                await operations.release(info.fh)
            operations.after_reply()
            await trio.sleep(LINGER / 2)
            assert not fs.session.volatile_inodes
            assert not fs.files.is_dirty(entry.st_ino)
            await trio.sleep(MAX_AGE)


@pytest.mark.parametrize("pause", [0.004, 0.03])
async def test_a_workload_with_pauses_needs_hardly_more_commits(pause):
    commits = []
    for idle_commits in (False, True):
        async with leased_mount(idle_commits=idle_commits) as (fs, operations):
            log, _ = await operations.create(1, b"log", 0o644, os.O_WRONLY, CALLER)
            for n in range(int(3 / pause)):
                await operations.mkdir(1, b"%d" % n, 0o755, CALLER)
                await operations.write(log.fh, n, b"x")
                operations.after_reply()
                await trio.sleep(pause)
            commits.append(fs.session.statistics()["commits"])
    assert commits[1] <= 1.25 * commits[0]
