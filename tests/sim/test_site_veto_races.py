"""A write meets another site's version while its mount has a second problem."""

from contextlib import AsyncExitStack, asynccontextmanager, suppress
from unittest.mock import patch

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.reintegration.reintegrator import Reintegration
from dfs.client.session.router import VolumeRouter
from dfs.cluster.map import METADATA
from dfs.errors import DiskFull, FsError, UnknownMethod
from dfs.fuse.survive.supervisor import START_TIMEOUT
from dfs.geo.local_writes import LocalWrites
from dfs.metadata.leader.service import MOUNT_SILENCE
from dfs.testing.simulator.disk import SimFile
from dfs.wire.methods import session_rpc
from tests.sim.linked_sites import linked, sent, write
from tests.sim.surviving_mounts import surviving

pytestmark = pytest.mark.full

BOTH = {b"Bld", b"other"}


@asynccontextmanager
async def open_report():
    """Yield two sites, a file system of the second, and an inode with its writable handle."""
    async with linked() as (a, b), AsyncExitStack() as stack:
        await write(a, report=b"old")
        await sent(a)
        volume = await stack.enter_async_context(b.mount())
        ino = (await volume.stat("report")).ino
        yield a, b, volume.fs, ino, await volume.fs.open(ino, writable=True)
        with suppress(FsError):  # It reports the writes that were given up or saved elsewhere.
            await stack.aclose()


async def begin_slow_update(a, b):
    """Return when an update has passed its checks. Its commit reaches the leader 0.5 s later."""
    admit = LocalWrites.admit
    admitted = trio.Event()

    def admit_and_pause(*args):
        admit(*args)
        b.pause_worker(0.5)
        admitted.set()

    with patch.object(LocalWrites, "admit", admit_and_pause):
        await write(a, report=b"other")
        await admitted.wait()


async def reintegrate_and_cut_off(b, fs):
    """Lose the session, and then the network just before the next session is opened."""
    attempt = Reintegration.attempt
    done = trio.Event()

    async def attempt_and_cut_off(self):
        result = await attempt(self)
        b.world.network.isolate(fs.session.cluster.rpc.name)
        done.set()
        return result

    with patch.object(Reintegration, "attempt", attempt_and_cut_off):
        fs.session.lose("a test")
        await done.wait()


async def versions(site):
    site.world.network.heal()
    await trio.sleep(15)
    return {*(await site.files()).values()}


async def test_a_change_of_times_does_not_stand_in_for_a_veto():
    async with open_report() as (a, b, fs, ino, handle):
        await begin_slow_update(a, b)
        await fs.setattr(ino, mtime=1)
        await fs.write(handle, 0, b"B")
        assert await versions(b) == BOTH


async def test_a_cached_write_whose_veto_meets_an_outage_is_kept():
    async with open_report() as (a, b, fs, _, handle):
        await begin_slow_update(a, b)
        b.world.network.isolate(fs.session.cluster.rpc.name)
        await trio.sleep(3)
        await fs.write(handle, 0, b"B", cached=True)
        assert await versions(b) == BOTH


@pytest.mark.parametrize("update_is_first", [True, False])
async def test_a_mount_stays_readable_after_a_veto_has_met_full_disks(update_is_first):
    pwrite = SimFile.pwrite

    def refuse(file, *args):  # `SimDisk.full` would leave the journal its preallocated space.
        if file._disk is b.world.machines[0].disks[METADATA]:
            raise DiskFull("No space left on device")
        pwrite(file, *args)

    async with open_report() as (a, b, fs, ino, handle):
        await begin_slow_update(a, b)
        with patch.object(SimFile, "pwrite", refuse):
            await trio.sleep(0.6 if update_is_first else 0)
            await fs.write(handle, 0, b"B", cached=True)
            await trio.sleep(20)
            assert (await fs.lookup(ROOT_INO, b"report")).ino == ino
            with pytest.raises(FsError, match="no space"):
                await fs.fsync(handle)
        assert await versions(b) == BOTH


@asynccontextmanager
async def dead_process():
    """Yield a site and its `--survive` mount, which has died with a write. Another file arrives."""
    async with linked() as (a, b):
        await write(a, report=b"old", notes=b"old")
        await sent(a)
        async with surviving(b.world, "mount") as (mount,):
            handle = await mount.open((await mount.fs.lookup(ROOT_INO, b"report")).ino)
            await mount.fs.write(handle, 0, b"B")
            mount.kill()
            await write(a, notes=b"new")
            yield b, mount


async def test_an_update_leaves_a_surviving_mount_the_time_to_replace_its_process():
    async with dead_process() as (b, mount):
        await trio.sleep(START_TIMEOUT)
        await mount.start()
        await mount.restore()
        await trio.sleep(10)
        assert await b.files() == {"report": b"Bld", "notes": b"new"}


async def test_a_mount_that_never_returns_does_not_hold_up_an_update_for_ever():
    async with dead_process() as (b, _):
        await trio.sleep(MOUNT_SILENCE + 10)
        assert await b.files() == {"report": b"old", "notes": b"new"}


async def test_a_write_between_two_sessions_is_checked_too():
    async with open_report() as (a, b, fs, _, handle):
        await reintegrate_and_cut_off(b, fs)
        await fs.write(handle, 0, b"B")
        await write(a, report=b"other")
        await trio.sleep(22)
        assert await b.files() == {"report": b"other"}
        assert await versions(b) == BOTH


async def test_a_mount_returns_after_it_has_given_up_the_writes_that_it_had_checked():
    async with open_report() as (a, b, fs, ino, handle):
        await fs.write(handle, 0, b"B")
        await reintegrate_and_cut_off(b, fs)
        await write(a, report=b"other")
        await trio.sleep(22)
        fs.files.errors.discard_writes(fs.files.dirty.files[ino], "as after a failed close")
        assert await versions(b) == {b"other"}
        assert (await fs.getattr(ino)).size == len(b"other")


async def test_a_mount_with_buffered_writes_returns_to_a_leader_of_release_0_1(monkeypatch):
    ask_any = VolumeRouter.ask_any

    async def ask_old_leader(self, method, *args, **options):
        if method in (session_rpc.SUCCEED, session_rpc.RESUME, session_rpc.WITHDRAW):
            raise UnknownMethod(method.name)
        return await ask_any(self, method, *args, **options)

    async with open_report() as (_, b, fs, _, handle):
        await fs.write(handle, 0, b"B")
        monkeypatch.setattr(VolumeRouter, "ask_any", ask_old_leader)
        fs.session.lose("a test")
        assert await versions(b) == {b"Bld"}
