"""A mount and its processes, which the scenario kills and replaces."""

from collections.abc import Iterable
from enum import Enum, auto
from typing import Any

import trio

from dfs.client.data.filelocks import LockSpec
from dfs.client.filesystem import FileSystem
from dfs.client.session.recovery import SessionRecovery
from dfs.testing.client.mounts.history import CallKind


class SimulatedMountProcess:
    """A process without a handoff log. It has the calls that such a log would also record."""

    fs: FileSystem  # from `prepare` on

    def __init__(self, recovery: SessionRecovery) -> None:
        self.recovery = recovery
        self.scope = trio.CancelScope()
        self.calls: set[trio.CancelScope] = set()
        self._killed = trio.Event()

    @property
    def killed(self) -> bool:
        return self._killed.is_set()

    async def wait_killed(self) -> None:
        await self._killed.wait()

    def options(self) -> dict[str, Any]:
        """The options with which the process opens the volume."""
        return {"succession": self.recovery}

    async def prepare(self, fs: FileSystem) -> None:
        """Get ready to serve calls."""
        self.fs = fs

    def kill(self) -> None:
        self._killed.set()
        self.scope.cancel()
        for call in self.calls:
            call.cancel()

    def opened(self, handle: int, ino: int, flags: int) -> None:
        """Record a new handle."""

    def answered(self) -> None:
        """Record that a call has returned."""

    async def lock(self, handle: int, _ino: int, spec: LockSpec) -> None:
        await self.fs.lock(handle, spec)

    async def unlock(self, handle: int, _ino: int, spec: LockSpec) -> None:
        await self.fs.unlock(handle, spec)

    async def close(self, handle: int, _ino: int, owner: int) -> None:
        await self.fs.flush(handle, owner=owner)

    async def release(self, handle: int, _ino: int, _owner: int) -> None:
        await self.fs.release(handle)


class Activity(Enum):
    """Whether the programs of a machine make calls."""

    BUSY = auto()
    IDLE = auto()  # only until they have released their locks
    STOPPED = auto()


class ProgramGate:
    """Holds the programs of one machine back between two calls."""

    def __init__(self) -> None:
        self._activity = Activity.BUSY
        self._changed = trio.Event()
        self._awaited: dict[CallKind, trio.Event] = {}

    async def wait_for_call(self, kinds: Iterable[CallKind], seconds: float) -> None:
        """Stop the programs as soon as such a call has succeeded, or return after `seconds`."""
        made = trio.Event()
        self._awaited = dict.fromkeys(kinds, made)
        with trio.move_on_after(seconds):
            await made.wait()
        self._awaited = {}

    def note_success(self, kind: CallKind) -> None:
        if kind in self._awaited:
            self._awaited[kind].set()
            self.set(Activity.STOPPED)

    def set(self, activity: Activity) -> None:
        self._activity = activity
        self._changed.set()
        self._changed = trio.Event()

    async def wait(self, *, has_lock: bool) -> None:
        while not (
            self._activity is Activity.BUSY or (has_lock and self._activity is Activity.IDLE)
        ):
            await self._changed.wait()


class MountPoint:
    """What programs call. Calls wait while no process serves it, as they do in the kernel."""

    def __init__(self, name: str, gate: ProgramGate) -> None:
        self.name = name
        self.gate = gate
        self._process: SimulatedMountProcess | None = None
        self._changed = trio.Event()

    def attach(self, process: SimulatedMountProcess) -> None:
        self._process = process
        self._changed.set()
        self._changed = trio.Event()

    async def process(self) -> SimulatedMountProcess:
        while self._process is None or self._process.killed:
            await self._changed.wait()
        return self._process
