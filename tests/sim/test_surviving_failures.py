"""The next process of a `--survive` mount keeps the promises that its predecessor has made."""

import contextlib
import os

import pytest
import trio

from dfs.client.data.filelocks import LockSpec
from dfs.client.session.recovery import SessionRecovery
from dfs.errors import FsError
from dfs.fuse.survive.change_log import LoggedChanges
from dfs.system import linux
from dfs.testing.client.mounts.surviving import SurvivingProcess
from tests.sim.plain_mounts import cluster_with_volume, content, mount, open_file
from tests.unit.client.support import write_file

pytestmark = pytest.mark.full
FLOCK = LockSpec(1, flock=True)


class Survivor:
    """A mount without leases. `process` is its newest process."""

    def __init__(self, world, log):
        self._world = world
        self._log = log

    async def start(self):
        self.process = SurvivingProcess(self._log, SessionRecovery())
        await self._world.nursery.start(self._run, self.process)

    async def _run(self, process, task_status):
        options = {"deadline": 2.0, **process.options()}
        with process.scope:
            async with mount(self._world, "a", **options) as fs:
                await process.prepare(fs)
                task_status.started()
                await trio.sleep_forever()

    async def open(self, name):
        ino = (await self.process.fs.lookup(1, name)).ino
        handle = await self.process.fs.open(ino, writable=True)
        self.process.opened(handle, ino, os.O_RDWR)
        return handle, ino

    def kill(self):
        self._world.network.endpoint("a").close()
        self.process.kill()


@contextlib.asynccontextmanager
async def survivor_and_other():
    with os.fdopen(linux.memfd_create("handoff"), "rb") as log:
        async with cluster_with_volume() as world, mount(world, "b") as other:
            await write_file(other, 1, b"lock", b"")
            await write_file(other, 1, b"value", b"old")
            survivor = Survivor(world, log.fileno())
            await survivor.start()
            yield world, survivor, other


@pytest.mark.parametrize("newer", [b"new", b""], ids=["changed", "unchanged"])
async def test_a_failed_write_is_replayed_only_if_no_other_mount_has_changed_the_file(newer):
    async with survivor_and_other() as (world, survivor, other):
        handle, _ = await survivor.open(b"value")
        await survivor.process.fs.write(handle, 0, b"own")
        world.network.isolate("a")
        with pytest.raises(FsError):
            await survivor.process.fs.fsync(handle)
        survivor.kill()
        theirs = await open_file(other, b"value")
        await other.write(theirs, 0, newer)
        await other.fsync(theirs)
        world.network.heal()
        await survivor.start()
        await trio.sleep(3)
        assert await content(other, b"value") == (newer or b"own")


async def test_a_lock_that_was_being_closed_passes_on_after_the_replayed_writes():
    async with survivor_and_other() as (world, survivor, other), trio.open_nursery() as nursery:
        lock, lock_ino = await survivor.open(b"lock")
        value, _ = await survivor.open(b"value")
        await survivor.process.lock(lock, lock_ino, FLOCK)
        await survivor.process.fs.write(value, 0, b"new")
        world.network.isolate("a")
        with trio.move_on_after(0.1):
            await survivor.process.release(lock, lock_ino, FLOCK.owner)
        survivor.kill()
        world.network.heal()
        nursery.start_soon(survivor.start)
        await other.lock(await open_file(other, b"lock"), FLOCK)
        assert await content(other, b"value") == b"new"


async def test_the_append_of_a_lone_mount_is_replayed_after_that_of_a_new_one():
    with os.fdopen(linux.memfd_create("handoff"), "rb") as log:
        async with cluster_with_volume() as world:
            survivor = Survivor(world, log.fileno())
            await survivor.start()
            await write_file(survivor.process.fs, 1, b"log", b"old ")
            handle, _ = await survivor.open(b"log")
            await survivor.process.fs.append(handle, b"own ")
            survivor.kill()
            async with mount(world, "b") as other:
                theirs = await open_file(other, b"log")
                await other.append(theirs, b"new ")
                await other.fsync(theirs)
                await survivor.start()
                await trio.sleep(3)
                assert await content(other, b"log") == b"old new own "


@pytest.mark.parametrize("records", [True, False], ids=["product", "mutant"])
async def test_unstored_writes_that_were_cut_do_not_come_back(records, monkeypatch):
    if not records:
        monkeypatch.setattr(LoggedChanges, "data_truncated", lambda *_: None)
    async with survivor_and_other() as (world, survivor, other):
        handle, ino = await survivor.open(b"value")
        for machine in world.machines:
            world.network.block("a", machine.names()[1])  # its chunkserver
        await survivor.process.fs.write(handle, 0, b"x" * 100_000)
        await survivor.process.fs.setattr(ino, size=50_000)
        survivor.kill()
        world.network.heal()
        await survivor.start()
        await trio.sleep(3)
        await other.session.refresh()
        assert ((await other.getattr(ino)).size == 50_000) == records
