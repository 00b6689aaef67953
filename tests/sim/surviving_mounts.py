"""Simulated `--survive` mounts, whose processes a test kills and replaces."""

import contextlib
import os
import socket

import trio

from dfs.client.filesystem import FileSystem
from dfs.client.session.recovery import SessionRecovery
from dfs.fuse.survive.log_export import export_changes
from dfs.fuse.survive.recovery import MountRecovery
from dfs.fuse.survive.spares import SupervisorHandoff
from dfs.system import linux
from tests.sim.lease_stories import subtrees
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers


class SimulatedMount:
    """The processes of one mount, without a kernel. `fs` belongs to the newest one."""

    def __init__(self, world, nursery, stack, name, **options):
        self._options = {"delegate": False} | options
        self._world, self._nursery, self._stack, self._name = world, nursery, stack, name
        self.exported = []  # what each process would have saved, after a recovery has failed
        self._log = linux.memfd_create("handoff")
        stack.callback(os.close, self._log)

    async def start(self):
        """Start a process, up to the point at which its session is open."""
        self._name += "+"
        handoff = SupervisorHandoff(self._log, socket.socket(socket.AF_UNIX).detach(), -1, -1, 0)
        self._recovery = MountRecovery(handoff, keep_copies=self._keep_copies)
        self._stack.enter_context(self._recovery._socket)
        self.fs = await self._nursery.start(self._run)
        if not self._options["delegate"]:
            subtrees(self.fs)._ask = False

    @property
    def log(self):
        return self._recovery.log

    def _keep_copies(self, log):
        self.exported.append(export_changes(log, 10**18, exclusive=False))

    async def _run(self, task_status):
        succession = self._recovery.succession(SessionRecovery())
        with trio.CancelScope() as self._process:
            async with self._world.filesystem(
                self._world.connect(self._name),
                "v",
                name=succession.session_name("mount", self._world.clock.time_ns()),
                succession=succession,
                make=self._recovery.wrap_factory(FileSystem),
                **self._options,
            ) as fs:
                task_status.started(fs)
                await trio.sleep_forever()

    async def restore(self, *, logged=False, **options):
        """Return the handlers, which get the `options`. `logged` records the kernel's cache."""
        cache = {"hooks": self._recovery.hooks()} if logged else {}
        operations = handlers(self.fs, RecordingInvalidator(), cache=cache, **options)
        await self._recovery.restore(self.fs, operations)
        return operations

    async def open(self, ino):
        handle = await self.fs.open(ino, writable=True)
        return self._recovery.handles.opened(handle, ino, os.O_RDWR)

    def kill(self):
        self._world.network.isolate(self._name)
        self.fs.files.errors.listeners.clear()  # A killed process logs no losses while it ends.
        self.fs.handles.listener = None
        self._process.cancel()


@contextlib.asynccontextmanager
async def surviving(world, *names, **options):
    with contextlib.ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            found = [SimulatedMount(world, nursery, stack, name, **options) for name in names]
            for mount in found:
                await mount.start()
                await mount.restore()
            yield found
            nursery.cancel_scope.cancel()
