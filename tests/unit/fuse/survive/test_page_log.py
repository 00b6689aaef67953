"""A killed mount process's successor refuses dirty pages only after another client's change."""

import os
from contextlib import asynccontextmanager
from unittest import mock

import pytest
import trio

from dfs.fuse.cache.pages.mapped_pages import LINGER, MappedPages
from dfs.fuse.survive.change_log import LoggedChanges
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.system import linux
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.survive.successor import Successor


class Mount:
    """The processes of one mount, which share a handoff log."""

    def __init__(self, file):
        self.leader = new_leader()
        self.file = file
        self.nonces = []

    @asynccontextmanager
    async def process(self, inherited=(), **options):
        """Run a process, which dies at the end of the block."""
        successor = Successor(self.nonces)
        options |= {"flush": False, "deadline": 3.0, "seed": len(self.nonces)}
        async with filesystem(self.leader, succession=successor, **options) as fs:
            changes = LoggedChanges(HandoffLog(self.file, 1 << 22))
            fs.session.set_change_recorder(changes)
            self.mapped = MappedPages(fs, mock.Mock(is_current=lambda _ino: True))
            self.versions = changes.page_versions
            last_commit = next(iter(successor.last_commits), ())
            await self.versions.restore(fs, self.mapped, {*inherited}, last_commit)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.versions.run)
                yield fs
                nursery.cancel_scope.cancel()

    async def map(self, fs, ino):
        handle = await fs.open(ino, writable=True)
        self.mapped.opened(handle, ino)
        return handle

    async def successor_refuses(self, ino):
        async with self.process([ino]):
            return self.versions.is_overtaken(ino)


@pytest.fixture
def mount():
    file = linux.memfd_create("handoff")
    yield Mount(file)
    os.close(file)


async def change(fs, ino):
    handle = await fs.open(ino, writable=True)
    await fs.write(handle, 0, b"new")
    await fs.fsync(handle)
    await fs.release(handle)


@pytest.mark.parametrize("is_changed", [False, True])
@pytest.mark.parametrize("fault", ["", "lose_request", "lose_answer"])
async def test_a_commit_of_the_dead_process_neither_counts_as_a_change_nor_hides_one(
    mount, fault, is_changed
):
    async with filesystem(mount.leader, seed=9) as other:
        ino = await write_file(other, 1, b"f", b"first")
        async with mount.process() as fs:
            handle = await mount.map(fs, ino)
            await change(fs, ino)
            await fs.write(handle, 0, b"own")
            if fault:
                setattr(fs.rpc, fault, 1.0)
            await trio.sleep(2)
        if is_changed:
            await change(other, ino)
        assert await mount.successor_refuses(ino) == is_changed
        assert await mount.successor_refuses(ino) == is_changed


@pytest.mark.parametrize(("pause", "is_refused"), [(0, True), (2 * LINGER, False)])
async def test_a_change_counts_until_the_kernel_has_dropped_the_old_pages(mount, pause, is_refused):
    async with filesystem(mount.leader, seed=9) as other:
        ino = await write_file(other, 1, b"f", b"first")
        async with mount.process() as fs:
            await mount.map(fs, ino)
            await change(other, ino)
            await fs.session.refresh()
            await trio.sleep(pause)
        assert await mount.successor_refuses(ino) == is_refused


@pytest.mark.parametrize("is_journaled", [False, True])
async def test_operations_under_a_lease_count_as_no_change(mount, is_journaled):
    mount.leader.delegates = True
    async with mount.process(delegate=True) as fs:
        ino = await write_file(fs, 1, b"f", b"first")
        with trio.fail_after(5):
            while not fs.session.rights().writable:
                await change(fs, ino)
        await mount.map(fs, ino)
        await fs.setattr(ino, size=2)
        if is_journaled:
            await trio.sleep(1)
    assert not await mount.successor_refuses(ino)


async def test_a_change_during_the_recovery_counts(mount):
    async with filesystem(mount.leader, seed=9) as other:
        ino = await write_file(other, 1, b"f", b"first")
        async with mount.process() as fs:
            await mount.map(fs, ino)
        async with mount.process([ino]) as fs:
            assert not mount.versions.is_overtaken(ino)
            await change(other, ino)
            await fs.session.refresh()
            assert mount.versions.is_overtaken(ino)


async def test_a_closed_file_leaves_no_record(mount):
    async with filesystem(mount.leader, seed=9) as other:
        ino = await write_file(other, 1, b"f", b"first")
        async with mount.process() as fs:
            mount.mapped.released(await mount.map(fs, ino), ino)
        await change(other, ino)
        assert not await mount.successor_refuses(ino)
