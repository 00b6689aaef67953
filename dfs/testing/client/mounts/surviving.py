"""The processes of a `--survive` mount, with the real handoff log and without a kernel.

No kernel keeps the requests of a killed process, so the programs find those calls interrupted.
"""

import fcntl
import socket
from typing import Any
from unittest import mock

from dfs.client.data.filelocks import BeforeUnlock, LockSpec
from dfs.client.filesystem import FileSystem
from dfs.client.session.recovery import SessionRecovery
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.cache.pages.overtaken_writes import OvertakenWrites
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.kernel import replies
from dfs.fuse.locking.claims import DatabaseClaims
from dfs.fuse.locking.mount_locks import KernelLock
from dfs.fuse.survive.recovery import MountRecovery
from dfs.fuse.survive.spares import SupervisorHandoff
from dfs.testing.client.mounts.processes import SimulatedMountProcess


class _AbsentKernel:
    """The invalidator and the lock barrier of a mount for which nothing is cached."""

    can_prune = False

    def __init__(self) -> None:
        self.overtaken = OvertakenWrites()

    def __getattr__(self, _name: str) -> Any:
        return lambda *_arguments: True


class SurvivingProcess(SimulatedMountProcess):
    """A process that continues where the previous one with the same handoff log has stopped."""

    def __init__(self, log: int, other_mounts: SessionRecovery) -> None:
        supervisor = socket.socket(socket.AF_UNIX).detach()
        self._steps = MountRecovery(SupervisorHandoff(log, supervisor, -1, -1, 0), self.kill)
        self._steps._socket.close()  # No step of a simulated process sends anything.
        super().__init__(self._steps.succession(other_mounts))

    def options(self) -> dict[str, Any]:
        return {**super().options(), "make": self._steps.wrap_factory(FileSystem)}

    async def prepare(self, fs: FileSystem) -> None:
        await super().prepare(fs)
        kernel: Any = _AbsentKernel()
        self.cache = KernelCache(fs, kernel)
        self.claims = DatabaseClaims(fs, self.cache) if fs.read_only else None
        operations = Operations(fs, self.cache, replies.FORMS, claims=self.claims)
        fs.locks.on_close = BeforeUnlock()  # There are no pages to collect, and no /proc.
        self._locks = self._steps.locks(fs, kernel)
        await self._steps.restore(fs, operations)

    def kill(self) -> None:
        # Its cancelled tasks still unwind, but a dead process writes nothing.
        vars(self._steps.log).update(put=mock.Mock(), drop=mock.Mock())
        super().kill()

    def opened(self, handle: int, ino: int, flags: int) -> None:
        self._steps.handles.opened(handle, ino, flags)

    def answered(self) -> None:
        self._steps.handles.answered()

    async def lock(self, handle: int, ino: int, spec: LockSpec) -> None:
        await self._set_lock(handle, ino, spec, fcntl.F_WRLCK)

    async def unlock(self, handle: int, ino: int, spec: LockSpec) -> None:
        await self._set_lock(handle, ino, spec, fcntl.F_UNLCK)

    async def _set_lock(self, handle: int, ino: int, spec: LockSpec, kind: int) -> None:
        lock = KernelLock(spec.start, spec.end, kind, pid=1)
        await self._locks.set(ino, handle, spec.owner, lock, flock=spec.flock, wait=True)

    async def close(self, handle: int, ino: int, owner: int) -> None:
        if self._locks.has_no_locks(handle):
            await self.fs.flush(handle)
        else:
            await self._locks.closed(ino, handle, owner)

    async def release(self, handle: int, ino: int, owner: int) -> None:
        """The steps of RELEASE in `dfs.fuse.kernel.requests`, in their order."""
        self._steps.handles.released(handle)
        try:
            await self.fs.release(handle)
        finally:
            await self._locks.released(ino, handle, owner)
