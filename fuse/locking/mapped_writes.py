"""Makes the end of an exclusive lock pass on what its process has written through mappings.

The kernel writes a mapping's pages at `msync` and `munmap`, but not at an unlock. An invalidation
makes it write them, and also drops them. The mount therefore sends one only for the files that
/proc shows with dirty shared pages in the lock's owner, or for all if /proc hides that process.
If the owner has ended, as flock(1) does, the programs that have opened the files stand in for it.

No other mount can take a lock that is lent to this one. Its unlock then costs nothing, and the
mount collects the pages before it returns the lease.
"""

from collections.abc import Collection, Mapping
from pathlib import Path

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

    def __init__(
        self,
        fs: FileSystem,
        invalidator: Invalidator,
        mappable: Collection[int],
        openers: Mapping[int, int],
    ) -> None:
        """`mappable` has the inodes that can have a writable mapping at any time.

        `openers` has the thread that has opened each handle for writing.
        """
        self._openers = openers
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
            mappable = set(self._mappable)
            # The read can wait for a page fault of that process, and so for this mount.
            dirty = await trio.to_thread.run_sync(
                _dirty_in, pids, set(self._openers.values()), mappable, abandon_on_cancel=True
            )
            for ino in dirty:
                await self._invalidator.write_back(ino, timeout)


def _dirty_in(pids: set[int], openers: set[int], mappable: set[int]) -> set[int]:
    """Return the files of which these processes may have dirty pages in shared mappings."""
    if HIDDEN in pids:
        return mappable
    if not all(map(_is_running, pids)):
        pids = pids | openers
    found: set[int] = set()
    for pid in pids:
        maps = read_proc(pid, "maps")
        if maps is None and _is_running(pid):
            return mappable
        if maps and b"s " in maps and not mappable.isdisjoint(map(_shared_file, maps.splitlines())):
            found |= _dirty_files(read_proc(pid, "smaps") or b"")
    return found & mappable


def _is_running(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


def _shared_file(line: bytes) -> int:
    """Return the inode number in a line that describes a shared mapping, or else 0."""
    _, permissions, _, _, ino, *_ = line.split(maxsplit=5)
    return int(ino) if permissions.endswith(b"s") else 0


def _dirty_files(smaps: bytes) -> set[int]:
    found = set()
    ino = 0
    for line in smaps.splitlines():
        name, _, rest = line.partition(b" ")
        if not name.endswith(b":"):
            ino = _shared_file(line)
        elif name in (b"Shared_Dirty:", b"Private_Dirty:") and int(rest.split()[0]):
            found.add(ino)
    return found
