"""The recovery of `--survive` mounts while other sessions hold leases on their files."""

import contextlib
import os
import socket

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import FileSystem
from dfs.client.session.recovery import SessionRecovery
from dfs.fuse.survive.recovery import MountRecovery
from dfs.fuse.survive.spares import SupervisorHandoff
from dfs.fuse.survive.supervisor import START_TIMEOUT
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.lease_stories import lease, subtrees, two_directories
from tests.sim.shared_mounts import together
from tests.unit.client.support import read_file, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers


class SimulatedMount:
    """The processes of one mount, without a kernel. `fs` belongs to the newest one."""

    def __init__(self, world, nursery, stack, name):
        self._world, self._nursery, self._stack, self._name = world, nursery, stack, name
        self._log = os.memfd_create("handoff")
        stack.callback(os.close, self._log)

    async def start(self):
        """Start a process, up to the point at which its session is open."""
        self._name += "+"
        handoff = SupervisorHandoff(self._log, socket.socket(socket.AF_UNIX).detach(), -1, -1, 0)
        self._recovery = MountRecovery(handoff)
        self._stack.enter_context(self._recovery._socket)
        self.fs = await self._nursery.start(self._run)
        subtrees(self.fs)._ask = False

    async def _run(self, task_status):
        with trio.CancelScope() as self._process:
            async with self._world.filesystem(
                self._world.connect(self._name),
                "v",
                delegate=False,
                succession=self._recovery.succession(SessionRecovery()),
                make=self._recovery.wrap_factory(FileSystem),
            ) as fs:
                task_status.started(fs)
                await trio.sleep_forever()

    async def restore(self):
        await self._recovery.restore(self.fs, handlers(self.fs, RecordingInvalidator()))

    async def open(self, ino):
        handle = await self.fs.open(ino, writable=True)
        return self._recovery.handles.opened(handle, ino, os.O_RDWR)

    def kill(self):
        self._world.network.isolate(self._name)
        self._process.cancel()


@contextlib.asynccontextmanager
async def surviving(world, *names):
    with contextlib.ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            found = [SimulatedMount(world, nursery, stack, name) for name in names]
            for mount in found:
                await mount.start()
                await mount.restore()
            yield found
            nursery.cancel_scope.cancel()


async def two_successors_with_writes_in_the_lease_of_the_other():
    async with (
        two_directories() as (world, a, b, other, _),
        surviving(world, "first", "second") as (first, second),
    ):
        in_a, in_b = [await write_file(other, parent, b"f", b"old") for parent in (a, b)]
        handles = await first.open(in_b), await second.open(in_a)
        await lease(first.fs, a)
        await lease(second.fs, b)
        for mount, handle, own in zip((first, second), handles, (a, b), strict=True):
            await mount.fs.mknod(own, b"acknowledged", 0o644)
            await mount.fs.write(handle, 0, b"new")
            mount.kill()
        await together(first.start(), second.start())
        with trio.move_on_after(0.5):  # No flush succeeds before the operations are redone.
            assert await other.find(a, b"acknowledged"), "stale"
        with trio.move_on_after(2) as waited:
            await together(first.restore(), second.restore())
        assert not waited.cancelled_caught, "deadlock"
        await together(first.fs.fsync(handles[0]), second.fs.fsync(handles[1]))
        for parent, ino in ((a, in_a), (b, in_b)):
            assert await other.find(parent, b"acknowledged")
            assert await read_file(other, ino) == b"new"


async def successor_with_an_open_orphan_beside_a_dead_holder():
    async with (
        two_directories() as (world, a, b, holder, other),
        surviving(world, "mount") as (mount,),
    ):
        await mount.open(await write_file(other, b, b"leased", b""))
        ino = await write_file(other, ROOT_INO, b"orphan", b"content")
        orphan, theirs = await mount.open(ino), await other.open(ino)
        await other.unlink(ROOT_INO, b"orphan")
        await lease(mount.fs, a)
        await lease(holder, b)
        await trio.sleep(2)
        world.network.isolate("client0")
        mount.kill()
        with trio.fail_after(START_TIMEOUT / 2):
            await mount.start()
            await together(mount.restore(), other.release(theirs))
        assert bytes(await mount.fs.read(orphan, 0, 7)) == b"content"


@pytest.mark.full
@pytest.mark.parametrize(
    "story",
    [
        two_successors_with_writes_in_the_lease_of_the_other,
        successor_with_an_open_orphan_beside_a_dead_holder,
    ],
)
def test_recovery_completes_and_loses_nothing(story):
    run_seeded(story, seed=1)
