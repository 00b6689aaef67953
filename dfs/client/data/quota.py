"""Enforcing a volume's quota for writes that are acknowledged before they are committed.

A write *reserves* the bytes by which it extends its file. A write that does not fit fails with
EDQUOT, and the commit of an accepted write never does. The byte limit is therefore exact for a
single client. Several clients can together exceed it by their uncommitted data, which is at most
`MAX_DIRTY` or one second of writes each. The inode limit is exact except for commits in flight
and the pending operations of other lease holders.
"""

import contextlib
import errno
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.capacity import ClusterWatch
from dfs.client.data.directory_limits import DirectoryLimits
from dfs.client.data.openfile import OpenFile
from dfs.client.posix.attributes import fs_error
from dfs.client.posix.limits import Get, VolumeLimits, limits_of
from dfs.client.session.fixed import FixedSession
from dfs.client.session.session import Session
from dfs.volume import items
from dfs.volume.items import Inode
from dfs.volume.tree import Missing
from dfs.volume.view import Txn

SMALL = 4 << 10  # bytes of a file that need no chunkserver; see `dfs.client.data.contents`
SPACE_TIMEOUT = 60.0  # seconds that a write waits while the garbage collector frees space
STATUS_TIMEOUT = 2.5  # seconds until full disks are known; they are polled every second


class Quota(VolumeLimits):
    """The limits of a session's volume, with the reservations of its dirty files."""

    __slots__ = ("_reserving", "_session", "_space_changed", "_watch", "directories")

    def __init__(self, params: dict[str, Any], session: Session) -> None:
        super().__init__(params)
        self._session = session
        self._watch: ClusterWatch | None = None
        self._space_changed = trio.Event()
        self._reserving: dict[int, OpenFile] = {}
        self.directories = DirectoryLimits(session, self.trim_reservations)
        self.by_directory = not isinstance(session, FixedSession)
        session.on_change(self._on_change)
        session.on_fenced(lambda _discard, _inos: self._on_change(()))
        session.set_sums_reader(self.directories.read_sums)

    def use_cluster_watch(self, watch: ClusterWatch) -> None:
        """Let writes wait while the garbage collector frees space in a full cluster."""
        self._watch = watch

    def _on_change(self, keys: Sequence[bytes] | None) -> None:
        if keys is None or items.QUOTA_KEY in keys:
            self.limited = True
        if self.directories.note_change(keys):
            self.limited = self.by_directory = True

    def _has_directory_quotas(self) -> bool:
        self.by_directory = self.by_directory and self.directories.load()
        return self.by_directory

    def _quotas_above(self, txn: Txn, directory: int) -> tuple[int, ...]:
        return self.directories.quotas_above(directory, txn) if self._has_directory_quotas() else ()

    def admit_in(
        self, txn: Txn, directory: int, size: int, inodes: int, freed: tuple[int, int] = (0, 0)
    ) -> None:
        """See `VolumeLimits.admit_in`."""
        self.directories.admit(txn, self._quotas_above(txn, directory), size, inodes, freed)

    def count_in(self, txn: Txn, directory: int, size: int, inodes: int) -> None:
        """See `VolumeLimits.count_in`."""
        if quotas := self._quotas_above(txn, directory):
            self.directories.count(txn, quotas, size, inodes)

    def has_quota(self, txn: Txn, directory: int) -> bool:
        """See `VolumeLimits.has_quota`."""
        return directory in self._quotas_above(txn, directory)

    def require_same_quotas(self, txn: Txn, directory: int, other: int) -> None:
        """See `VolumeLimits.require_same_quotas`."""
        if self._quotas_above(txn, directory) != self._quotas_above(txn, other):
            raise fs_error(
                errno.EXDEV, "different directory quotas apply to the two paths, so copy the data"
            )

    def usage(self, get: Get) -> tuple[int, int]:
        """See `VolumeLimits.usage`. Includes the operations that are pending in subtree leases."""
        (size, inodes), added = super().usage(get), self._session.added_usage
        return size + added[0], inodes + added[1]

    async def statfs(
        self, capacity: Callable[[], tuple[int, int]], directory: int = ROOT_INO
    ) -> tuple[int, int, int, int, int]:
        """Return the fields of `FsStats`. `capacity` returns the cluster's (total, free) bytes."""
        (used, inodes), limits = await self._session.read_committed(
            lambda txn: (self.usage(txn.get), self.limits(txn.get))
        )
        total, free = capacity()
        if limits[0]:
            room = max(0, limits[0] - used - self.reserved)
            total, free = limits[0], min(free, room) if total else room
        free_inodes = max(0, (limits[1] or 1 << 40) - inodes)
        if directory != ROOT_INO and self.by_directory:
            of_bytes, of_inodes = await self._session.read_committed(
                lambda _: (
                    self.directories.tightest(directory)
                    if self._has_directory_quotas()
                    else [None, None]
                )
            )
            if of_bytes is not None:
                room = max(0, of_bytes[0] - of_bytes[1])
                (total, used), free = of_bytes, min(free, room) if total else room
            if of_inodes is not None:
                inodes = of_inodes[1]
                free_inodes = min(free_inodes, max(0, of_inodes[0] - inodes))
        if self.full or self.full_of_data:
            total, free = total or used, 0
        return total, free, used, inodes, 0 if self.full else free_inodes

    def refuse(self, full: str, full_of_data: str, *, coming: bool = False) -> None:
        """See `VolumeLimits.refuse`. Also wakes the writes that wait for space."""
        super().refuse(full, full_of_data, coming=coming)
        self._space_changed.set()
        self._space_changed = trio.Event()

    def freed(self) -> None:
        """Report a deletion in a full cluster, so that writes wait for the space to come back."""
        if (self.full or self.full_of_data) and not self.space_coming and self._watch is not None:
            self._watch.freed()

    async def require_space(self, end: int) -> None:
        """Raise ENOSPC if the cluster has no space for a write up to `end`, and none is coming."""
        if self.full or (self.full_of_data and end > SMALL):
            await self._wait_for_space()
        if self.full or (self.full_of_data and end > SMALL):
            raise fs_error(errno.ENOSPC, self.full or self.full_of_data)

    async def _wait_for_space(self) -> None:
        with trio.move_on_after(SPACE_TIMEOUT):
            while self.space_coming and (self.full or self.full_of_data):
                await self._space_changed.wait()

    async def wait_after_disk_full(self) -> bool:
        """Wait for space after a chunkserver has refused a chunk. Returns whether to retry."""
        if self._watch is None:
            return False
        self._watch.look()
        with trio.move_on_after(STATUS_TIMEOUT):
            while not (self.full or self.full_of_data):
                await self._space_changed.wait()
        if not self.space_coming:
            return False
        await self._wait_for_space()
        return not (self.full or self.full_of_data)

    async def reserve(self, file: OpenFile, end: int) -> None:
        """Reserve the bytes that the file needs to grow to `end`. Raises EDQUOT or ENOSPC."""
        while True:
            try:
                return self._reserve(file, end, self._session.view.get)
            except Missing as e:
                await self._session.fetch(e.hashes)

    def _reserve(self, file: OpenFile, end: int, get: Get) -> None:
        if file.size < 0:
            value = get(items.inode_key(file.ino))
            file.size = 0 if value is None else Inode.decode(value).size
        more = end - (file.size if file.truncating_to < 0 else file.reserved_from) - file.reserved
        if more > 0:
            if self.by_directory and self._has_directory_quotas():
                self.directories.admit_write(file, more)
            self.admit(get, more, 0)
            if self.limited:
                self._adjust(file, more)

    def committed(self, file: OpenFile, size: int) -> None:
        """Reduce the reservation to what the file's buffer adds to the committed `size`."""
        self._adjust(file, min(0, max(0, file.buffer.end - size) - file.reserved))

    def trim_reservations(self) -> None:
        """Release the reservations for growth that the view already contains.

        The view applies a commit before the committing task resumes. In between, the new bytes
        would count both as used and as reserved.
        """
        for file in list(self._reserving.values()):
            if file.truncating_to < 0:
                value = self._session.view.get(items.inode_key(file.ino))
                file.size = -1 if value is None else Inode.decode(value).size
                file.cached_extents = None
                self.committed(file, max(0, file.size))

    def release(self, file: OpenFile) -> int:
        """Release the file's reservation and return its size."""
        reserved = file.reserved
        self._adjust(file, -reserved)
        return reserved

    @contextlib.contextmanager
    def released(self, file: OpenFile) -> Iterator[None]:
        """Suspend the reservation while an operation grows the file, which would count twice."""
        reserved = self.release(file)
        try:
            yield
        finally:
            self._adjust(file, reserved)

    def _adjust(self, file: OpenFile, change: int) -> None:
        file.reserved += change
        self.reserved += change
        if file.quotas:
            self.directories.reserve(file, change)
        if file.reserved:
            self._reserving[file.ino] = file
        else:
            self._reserving.pop(file.ino, None)


async def read_limits(session: Session) -> tuple[int, int]:
    """Return the volume's limits as (bytes, inodes); 0 means unlimited."""
    value = await session.read(lambda txn: txn.get(items.QUOTA_KEY))
    return limits_of(session.params, value)


async def read_usage(session: Session) -> tuple[int, int]:
    """Return the volume's usage as (bytes, inodes)."""
    value = await session.read(lambda txn: txn.get(items.USAGE_KEY))
    size, inodes = items.decode_usage(value) if value is not None else (0, 0)
    return size + session.added_usage[0], inodes + session.added_usage[1]


async def set_limits(
    session: Session, size: int | None = None, inodes: int | None = None
) -> tuple[int, int]:
    """Change one or both limits and return both; 0 means unlimited.

    A limit may be below the current usage. Nothing can then be added until enough is deleted.
    """

    def change(txn: Txn) -> tuple[int, int]:
        before = limits_of(session.params, txn.get(items.QUOTA_KEY))
        after = before[0] if size is None else size, before[1] if inodes is None else inodes
        txn.put(items.QUOTA_KEY, items.encode_quota(*after))
        return after

    return await session.transact(change)
