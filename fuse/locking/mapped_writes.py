"""Makes the end of an exclusive lock pass on what its process has written through mappings.

The kernel writes a mapping's pages at `msync` and `munmap`, but not at an unlock. An invalidation
makes it write them, and also drops them. The mount therefore sends one only for the files that
/proc shows as mapped for writing in the owner of the lock, or for all if /proc hides that process.

No other mount can take a lock that is lent to this one. Its unlock then costs nothing, and the
mount collects the pages before it returns the lease.
"""

from collections.abc import Collection

import trio

from dfs.client.filesystem import FileSystem
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.callers import read_proc
from dfs.volume.grants.locks import EXCLUSIVE

RETURN_WAIT = 5.0  # seconds; a page may wait for the lease of a mount that waits for this one
UNLOCK_WAIT = 60.0  # seconds
MAX_PROCESSES = 1024  # that are remembered; beyond that, all count as hidden
HIDDEN = 0


class MappedWrites:
    """The processes of one mount that have held exclusive locks."""

    def __init__(self, fs: FileSystem, invalidator: Invalidator, mappable: Collection[int]) -> None:
        """`mappable` has the inodes that can have a writable mapping at any time."""
        self._fs = fs
        self._invalidator = invalidator
        self._mappable = mappable
        self._pids: dict[int, int] = {}  # by owner
        self._deferred: set[int] = set()  # processes that have released a lent lock
        self._collecting = trio.Lock()
        fs.files.writeback.rights.last_steps.append(self._before_return)

    def locked(self, owner: int, pid: int) -> None:
        """Note a request for an exclusive lock."""
        self._pids.pop(owner, None)
        self._pids[owner] = pid
        if len(self._pids) > MAX_PROCESSES:
            del self._pids[next(iter(self._pids))]

    async def before_unlock(self, ino: int, owner: int) -> None:
        """Precedes each request that may end an exclusive lock of `owner` on a file."""
        locks = self._fs.session.locks
        if not self._mappable:
            return
        held = (lock for _, lock in locks.locks_on(ino) if lock.owner[1] == owner)
        if all(lock.kind != EXCLUSIVE for lock in held):
            return
        pid = self._pids.get(owner, HIDDEN)
        # A lease that takes no more writes has passed `_before_return`.
        if locks.answers_locally(ino) and self._fs.session.may_buffer(ino):
            self._deferred.add(pid if len(self._deferred) < MAX_PROCESSES else HIDDEN)
        else:
            await self._collect({pid, *self._take_deferred()}, UNLOCK_WAIT)

    def _take_deferred(self) -> set[int]:
        deferred = self._deferred
        self._deferred = set()
        return deferred

    async def _before_return(self) -> None:
        async with self._collecting:  # Another lease's return may have taken the processes.
            await self._collect(self._take_deferred(), RETURN_WAIT)

    async def _collect(self, pids: set[int], timeout: float) -> None:
        if not (pids and self._mappable):
            return
        with trio.move_on_after(timeout, shield=True):
            mapped: Collection[int] = self._mappable
            if HIDDEN not in pids:
                # The read can wait for a page fault of that process, and so for this mount.
                mapped = await trio.to_thread.run_sync(_mapped_by, pids, abandon_on_cancel=True)
            for ino in [ino for ino in mapped if ino in self._mappable]:
                await self._invalidator.write_back(ino, timeout)


def _mapped_by(pids: Collection[int]) -> set[int]:
    """Return the inode numbers of the processes' shared mappings that may be written."""
    found = set()
    for pid in pids:
        maps = read_proc(pid, "maps") or b""
        for line in maps.splitlines() if b"s " in maps else ():
            _, permissions, _, _, ino, *_ = line.split(maxsplit=5)
            if permissions[1:2] == b"w" and permissions.endswith(b"s"):
                found.add(int(ino))
    return found
