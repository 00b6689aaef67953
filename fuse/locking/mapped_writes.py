"""Makes the end of an exclusive lock pass on what its process has written through mappings.

The kernel writes a mapping's pages at `msync` and `munmap`, but not at an unlock. An invalidation
makes it write them, and also drops them. The mount therefore sends one only for the files that
/proc shows with dirty shared pages in the lock's owner, or for all if /proc hides that process.
If the owner has ended, as flock(1) does, the programs that have opened the files stand in for it.

No other mount can take a lock that is lent to this one. If leases also cover all files that may be
mapped, the unlock therefore costs nothing, and the mount collects the pages before it returns any
lease. Those pages need no other mount, so two returns cannot wait for each other.

The lock stays with this mount for as long as pages arrive or wait for the cluster.
"""

import logging
from collections.abc import Mapping
from math import inf
from pathlib import Path

import trio

from dfs.client.data.filelocks import BeforeUnlock
from dfs.client.filesystem import FileSystem
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.pages.mapped_pages import MappedPages
from dfs.fuse.callers import read_proc
from dfs.system.vfs import pathcheck
from dfs.volume.grants.locks import EXCLUSIVE

log = logging.getLogger(__name__)

PROC_WAIT = 2.0  # seconds after which a process counts as hidden
STALL_LIMIT = 60.0  # seconds without any page, as when the mount no longer serves requests
MAX_PROCESSES = 1024  # that are remembered; beyond that, all count as hidden
MAX_CHECKED = 64  # files whose leases an unlock checks; reading /proc is cheaper for more
HIDDEN = 0


class MappedWrites(BeforeUnlock):
    """The processes of one mount that have held exclusive locks."""

    def __init__(
        self,
        fs: FileSystem,
        invalidator: Invalidator,
        pages: MappedPages,
        openers: Mapping[int, int],
    ) -> None:
        """`openers` has the thread that has opened each handle for writing."""
        self._openers = openers
        self._fs = fs
        self._invalidator = invalidator
        self._pages = pages
        self._mappable = pages.files
        self._pids: dict[int, int] = {}  # by owner
        self._deferred: set[int] = set()  # processes that have released a lent lock
        self._deferred_files: set[int] = set()  # that were mappable then, under smaller leases
        self._collecting = trio.Lock()
        fs.files.writeback.rights.last_steps.append(self._collect_deferred)
        fs.locks.on_close = self

    def locked(self, owner: int, pid: int) -> None:
        """Note a request for an exclusive lock."""
        self._pids.pop(owner, None)
        self._pids[owner] = pid
        if len(self._pids) > MAX_PROCESSES:
            del self._pids[next(iter(self._pids))]

    def before_unlock_nowait(self, ino: int, owner: int) -> bool:
        """Return whether the unlock needs no pages, or a lease's return will collect them."""
        locks = self._fs.session.locks
        if not self._mappable:
            return True
        held = (lock for _, lock in locks.locks_on(ino) if lock.owner[1] == owner)
        if all(lock.kind != EXCLUSIVE for lock in held):
            return True
        if not (locks.answers_locally(ino) and self._are_leased(ino)):
            return False
        pid = self._pids.get(owner, HIDDEN)
        self._deferred.add(pid if len(self._deferred) < MAX_PROCESSES else HIDDEN)
        if not self._fs.session.has_volume_lease:
            self._deferred_files.update(self._mappable)
        return True

    async def before_unlock(self, ino: int, owner: int) -> None:
        """Precedes each step that may end an exclusive lock of `owner` on a file."""
        if self.before_unlock_nowait(ino, owner):
            return
        pid = self._pids.get(owner, HIDDEN)
        with trio.CancelScope(shield=True):  # A signal does not keep the unlock from going on.
            await self._collect_deferred()
            await self._collect(await self._find_dirty({pid}))

    def _are_leased(self, locked: int) -> bool:
        """No lease counts whose return has reached `_collect_deferred`, or has passed it."""
        session = self._fs.session
        if self._fs.files.writeback.rights.returns:
            return False
        if session.has_volume_lease:
            return session.may_buffer(locked)
        if len(self._mappable) > MAX_CHECKED:
            return False
        inos = locked, *self._mappable
        return session.rights(*inos).writable and all(map(session.may_buffer, inos))

    async def _collect_deferred(self) -> None:
        async with self._collecting:  # Another lease's return may have taken the processes.
            pids, self._deferred = self._deferred, set()
            leased, self._deferred_files = self._deferred_files, set()
            if pids and self._mappable:
                dirty = await self._find_dirty(pids)
                if not self._fs.session.has_volume_lease:
                    dirty &= leased
                with self._pages.returning_leases_of(dirty):
                    await self._collect(dirty)

    async def _find_dirty(self, pids: set[int]) -> set[int]:
        mappable = set(self._mappable)
        # The read can wait for a page fault of that process, and so for this mount.
        with trio.move_on_after(PROC_WAIT):
            mapped, dirty = await trio.to_thread.run_sync(
                _mapped_in, pids, set(self._openers.values()), mappable, abandon_on_cancel=True
            )
            # /proc shows a page as clean as soon as the kernel begins to write it.
            return dirty | set(filter(self._pages.may_be_writing, mapped))
        return mappable

    async def _collect(self, inos: set[int]) -> None:
        if not inos:
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cancel_when_stalled, nursery.cancel_scope)
            for ino in inos:
                await self._invalidator.write_back(ino, inf)
                await self._pages.wait_for_writes(ino)
            nursery.cancel_scope.cancel()

    async def _cancel_when_stalled(self, scope: trio.CancelScope) -> None:
        await trio.sleep(STALL_LIMIT)
        while self._pages.was_writing(STALL_LIMIT):  # noqa: ASYNC110 - it is a watchdog
            await trio.sleep(STALL_LIMIT)
        log.warning("a lock ends although the kernel may not have written all mapped pages")
        scope.cancel()


def _mapped_in(pids: set[int], openers: set[int], mappable: set[int]) -> tuple[set[int], set[int]]:
    """Return the files that these processes may map as shared, and those with dirty pages."""
    if HIDDEN in pids:
        return mappable, mappable
    if not all(map(_is_running, pids)):
        pids = pids | openers
    mapped: set[int] = set()
    dirty: set[int] = set()
    for pid in pids:
        maps = read_proc(pid, "maps")
        if maps is None and _is_running(pid):
            return mappable, mappable
        if maps and b"s " in maps and (own := mappable & {*map(_shared_file, maps.splitlines())}):
            mapped |= own
            dirty |= _dirty_files(read_proc(pid, "smaps") or b"")
    return mapped, dirty & mappable


def _is_running(pid: int) -> bool:
    return pathcheck.exists(Path(f"/proc/{pid}"))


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
