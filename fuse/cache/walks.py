"""The refreshes that keep the kernel's path walks current outside the mount's leases.

The kernel may not cache the attributes of such a directory, so it sends GETATTR whenever a system
call passes through it, to check the permissions. The mount refreshes the directory for that
request. The LOOKUP or OPENDIR that follows belongs to the same call, and needs no second refresh.

The kernel holds no lock during that GETATTR. A program that waits there for a hung lease holder
therefore delays no other.

The size and times of a shared directory need a flush by its holders. A permission check uses
neither, so the mount skips that flush when it can tell that a GETATTR serves one.
"""

import logging

from dfs.base.ids import HISTORY_INO
from dfs.client.lookups import PathWalk
from dfs.client.session.session import Session
from dfs.fuse.cache.permission_checks import is_permission_check
from dfs.fuse.cache.validity import CacheValidity
from dfs.volume.grants.coverage import is_directory
from dfs.volume.grants.sharing import MAX_KEYS

log = logging.getLogger(__name__)

UNSHARED = 600.0  # seconds without shared leases after a caller could not be inspected
READS_PER_DEMAND = 16  # GETATTRs for cached reads, which together cost as much as a round trip
MAX_CHECKED = 4096  # directories that are remembered; forgetting one costs a round trip


class KernelWalks:
    """The directories that the kernel cannot use without causing a refresh."""

    def __init__(self, session: Session, validity: CacheValidity) -> None:
        self._session = session
        self._validity = validity
        self._warned = False
        self._open_reads = 0
        # Directory -> `Session.lease_period` of its last refresh. While that period lasts, no lease
        # protects the directory, so every reply about it is uncached and every GETATTR refreshes.
        self._checked: dict[int, int | None] = {}

    async def before_attributes(self, ino: int, thread: int | None = None) -> bool:
        """Prepare the answer to a GETATTR. The LOOKUP of a file has already refreshed the file.

        `thread` is the caller, if the request may serve a permission check. Returns whether it is
        such a check of a shared directory, which needs neither its size nor its times.
        """
        session = self._session
        validity = self._validity
        if ino >= HISTORY_INO:
            return False
        period = session.lease_period
        if not session.rights(ino).keeps_place and (
            validity.expiring or await session.peek(lambda txn: is_directory(txn.view, ino))
        ):
            session.note_unleased_read(ino, passing=True)
            await session.confirm((ino,), set(), oplocks=False)
            if len(self._checked) >= MAX_CHECKED:
                self._checked.clear()
            self._checked[ino] = period
        elif validity.has_unprotected_names(ino) and not session.oplocks.is_shared(ino):
            # A lease below protects only its own path.
            await session.confirm((ino,), set(), oplocks=False)
        checks: bool | None = False
        if session.oplocks.is_shared(ino):
            checks = thread is not None and is_permission_check(thread)
            if checks is None:  # A flush for each check would be slower than validated commits.
                self._stop_sharing(thread)
            if not checks:
                await session.confirm((ino,), set())
            elif validity.has_unprotected_names(ino):
                await self._flush_cached_names(ino)
        elif validity.expiring:
            await session.oplocks.flush((ino,), set())
        await validity.expire_outdated(ino)
        return bool(checks)

    def note_open_read(self, ino: int) -> None:
        """Count a GETATTR through a handle towards the lease that would save it."""
        self._open_reads += 1
        if self._open_reads % READS_PER_DEMAND == 0 and not self._session.rights(ino).current:
            self._session.note_unleased_read(ino)

    async def _flush_cached_names(self, directory: int) -> None:
        """Refresh the names that the kernel has from a lease that ended when the sharing began.

        No LOOKUP follows for those, so only this flush reveals that a holder has changed one.
        A flush of the whole directory would make all holders commit for each permission check.
        """
        session = self._session
        keys = self._validity.unprotected_keys(directory)
        if len(keys) <= MAX_KEYS:
            await session.oplocks.flush_keys(keys, set())
            if session.oplocks.is_shared(directory):  # Otherwise a write lease may cover it by now.
                return
        await session.confirm((directory,), set())

    def _stop_sharing(self, thread: int | None) -> None:
        self._session.oplocks.stop_sharing(UNSHARED)
        if not self._warned:
            self._warned = True
            log.warning(
                "cannot read /proc/%s/stack, so directories that several mounts change are slower:"
                " run the mount with CAP_SYS_ADMIN, in the PID namespace of its programs or above"
                " it, on Linux 5.11 or later",
                thread,
            )

    def through(self, directory: int) -> PathWalk:
        """The walk to which a LOOKUP in the directory, or its OPENDIR, belongs."""
        period = self._checked.get(directory)
        if period is not None and period == self._session.lease_period:
            return PathWalk(directory, defers_directories=True)
        return PathWalk(defers_directories=True)
