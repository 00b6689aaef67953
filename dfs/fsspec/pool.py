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
from collections.abc import AsyncIterator, Callable
from functools import cached_property, partial
from typing import NamedTuple

import trio

from dfs.base.clock import SystemClock
from dfs.base.ids import ROOT_INO
from dfs.client.diagnosis import silent_volume
from dfs.client.history.restore_points import When
from dfs.client.opening import open_volume
from dfs.client.pool import IdlePool
from dfs.client.session.naming import make_session_name
from dfs.client.volume import Volume
from dfs.errors import DfsError, VolumeDeleted, caused_by
from dfs.system.scheduling.trio_thread import TrioThread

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


class VolumeLoan:
    """Keeps a volume open until `release` is called in the background thread."""

    def __init__(self, volume: Volume, entry: Callable[[], None]) -> None:
        """`entry` is the pool's handle for this loan; calling it ends the loan."""
        self.volume = volume
        self.release = entry


class VolumePool(IdlePool[Volume]):
    """The open volumes, by their `VolumeChoice`."""

    @cached_property
    def _session_name(self) -> str:
        return make_session_name("fsspec", SystemClock().time_ns())

    async def borrow(self, choice: VolumeChoice) -> VolumeLoan:
        """Lend a volume, after checking that it still exists."""
        if self.peek(choice._replace(mode="rw")) is not None:
            choice = choice._replace(mode="rw")
        options = choice._asdict()
        if choice.at is None:
            options["delegate"] = False
        opener = partial(open_volume, **options, session_name=self._session_name)
        while True:
            reused = choice in self._entries
            volume, release = await self.lend(choice, opener, IDLE_SECONDS)
            try:
                await volume.fs.session.refresh(ROOT_INO)
            except BaseException as e:
                release()
                if not isinstance(e, DfsError) or (choice.mode == "rw" and silent_volume(e)):
                    raise  # keep the session: its delayed writes could overwrite those of a new one
                if self.peek(choice) is volume:
                    self.retire(choice)
                if not (reused and caused_by(e, VolumeDeleted)):  # a new volume may have the name
                    raise
            else:
                return VolumeLoan(volume, release)

    def close(self) -> None:  # type: ignore[override]  # COMPAT(0.3): it takes no key
        """Commit and close every volume, including the files that the program has left open."""
        self.retire_all(force=True)

    def _failure(self, key: VolumeChoice, error: Exception, *, opened: bool) -> Exception:
        if opened and not caused_by(error, VolumeDeleted):
            log.warning("volume %s was closed with an error: %s", key.volume, error)
        return error


@contextlib.asynccontextmanager
async def _open_pool() -> AsyncIterator[VolumePool]:
    async with trio.open_nursery() as nursery:
        yield (pool := VolumePool(nursery))
        pool.close()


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
