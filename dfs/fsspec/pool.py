"""The volumes that the fsspec adapter has open in this process.

fsspec creates a file system object for each thread and never closes it. Sessions therefore belong
to the process: all objects share one background thread, which opens a volume on first use and
closes it when it is idle or the process exits.

A volume is opened read-only until the first write, so readers need no write access. Writers take no
write lease, because a worker process that is killed while it holds one would block the others.
"""

import contextlib
import logging
import multiprocessing.util
import os
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.diagnosis import silent_volume
from dfs.client.history.restore_points import When
from dfs.client.opening import open_volume
from dfs.client.volume import Volume
from dfs.errors import DfsError, VolumeDeleted, caused_by
from dfs.system.trio_thread import TrioThread

log = logging.getLogger(__name__)

IDLE_SECONDS = 60.0


class VolumeChoice(NamedTuple):
    """The arguments of `open_volume` that distinguish the entries of the pool."""

    cluster: str
    volume: str
    mode: str
    at: When | None
    timeout: float
    require_encryption: bool


@dataclass(slots=True)
class _Entry:
    ready: trio.Event = field(default_factory=trio.Event)
    result: Volume | Exception | None = None
    idle: trio.CancelScope = field(default_factory=trio.CancelScope)  # its end closes the volume
    users: int = 0


class VolumeLoan:
    """Keeps a volume of the pool open until `release` is called."""

    def __init__(self, volume: Volume, entry: _Entry) -> None:
        self.volume = volume
        self._entry = entry
        entry.users += 1
        entry.idle.deadline = float("inf")

    def release(self) -> None:
        """End the loan. Call this once, in the background thread."""
        self._entry.users -= 1
        if not self._entry.users:
            self._entry.idle.deadline = trio.current_time() + IDLE_SECONDS


class VolumePool:
    """Open volumes, each held by one task."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._entries: dict[VolumeChoice, _Entry] = {}
        self._closed = trio.Event()

    async def borrow(self, choice: VolumeChoice) -> VolumeLoan:
        """Lend a volume, after checking that it still exists."""
        writer = self._entries.get(choice._replace(mode="rw"))
        if writer is not None and isinstance(writer.result, Volume):
            choice = choice._replace(mode="rw")
        while True:
            entry = self._entries.get(choice)
            reused = entry is not None
            if entry is None or entry.idle.cancel_called:
                entry = self._entries[choice] = _Entry()
                self._nursery.start_soon(self._hold, choice, entry)
            while entry.result is None:
                await entry.ready.wait()
            if isinstance(entry.result, Exception):
                raise entry.result
            loan = VolumeLoan(entry.result, entry)
            try:
                await loan.volume.fs.session.refresh(ROOT_INO)
            except DfsError as e:
                loan.release()
                if choice.mode == "rw" and silent_volume(e):
                    raise  # keep the session: its delayed writes could overwrite those of a new one
                self._forget(choice, entry)
                if not (reused and caused_by(e, VolumeDeleted)):  # a new volume may have the name
                    raise
            else:
                return loan

    def close(self) -> None:
        """Let every task commit and close its volume."""
        self._closed.set()

    async def _hold(self, choice: VolumeChoice, entry: _Entry) -> None:
        options = choice._asdict()
        if choice.at is None:
            options["delegate"] = False
        try:
            async with open_volume(**options, user="fsspec") as volume:
                entry.result = volume
                entry.ready.set()
                with entry.idle:
                    await self._closed.wait()
                self._forget(choice, entry)
        except Exception as e:  # one volume must not end the thread that serves the others
            if entry.ready.is_set() and not caused_by(e, VolumeDeleted):
                log.warning("volume %s was closed with an error: %s", choice.volume, e)
            self._forget(choice, entry)
            entry.result = e
            entry.ready.set()

    def _forget(self, choice: VolumeChoice, entry: _Entry) -> None:
        if self._entries.get(choice) is entry:
            del self._entries[choice]


@contextlib.asynccontextmanager
async def _open_pool() -> AsyncIterator[VolumePool]:
    async with trio.open_nursery() as nursery:
        with contextlib.closing(VolumePool(nursery)) as pool:
            yield pool


# Both by process ID, because a forked child inherits a dead thread and possibly a held lock.
_threads: dict[int, TrioThread[VolumePool]] = {}
_locks: dict[int, threading.Lock] = {}


def pool_thread() -> TrioThread[VolumePool]:
    """Return this process's background thread, and start it if necessary."""
    pid = os.getpid()
    with _locks.setdefault(pid, threading.Lock()):
        if pid not in _threads or not _threads[pid].usable:
            _threads[pid] = TrioThread(_open_pool())
            if multiprocessing.parent_process() is not None:  # forked workers skip `atexit`
                multiprocessing.util.Finalize(None, _threads[pid].close, exitpriority=0)
        return _threads[pid]
