"""Enforcing a volume's quota for writes that are acknowledged before they are committed.

A write *reserves* the bytes that its file does not hold yet. A write that does not fit fails with
EDQUOT, and the commit of an accepted write never does. The byte limit is therefore exact for a
single client, except for the pages of mappings (`Quota.overdraft`). Several clients can together
exceed it by their uncommitted data, which is at most `MAX_DIRTY` or one second of writes each, and
by the holes that they fill before they see each other's sums (`UsageEstimate`). The inode limit is
exact except for commits in flight and the pending operations of other lease holders.
"""

import contextlib
import errno
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import inf

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.capacity import NEAR_INTERVAL, ClusterWatch
from dfs.client.data.openfile import OpenFile
from dfs.client.data.quotas.credit import QuotaCredits
from dfs.client.data.quotas.directory_limits import DirectoryLimits
from dfs.client.data.quotas.usage_estimate import HeldTotals, UsageEstimate
from dfs.client.data.quotas.write_growth import growth_of_buffer, growth_of_write, held_end
from dfs.client.posix.attributes import MAX_SIZE, fs_error
from dfs.client.posix.limits import LARGE_SIZE, Get, VolumeLimits, limits_of
from dfs.client.session.hooks import FREE_SPACE
from dfs.client.session.session import Session
from dfs.client.session.view.fixed import FixedSession
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.block import BLOCK_SIZE, check_limits
from dfs.volume.held import WHOLE_VOLUME
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees.tree import Missing
from dfs.volume.view import Txn

SMALL = 4 << 10  # bytes of a file that need no chunkserver; see `dfs.client.data.contents`
NO_ROOM = errno.EDQUOT, errno.ENOSPC
SPACE_TIMEOUT = 60.0  # seconds that a write waits for the garbage collector; see `Quota.may_wait`
# The same at the end of a hard mount. The last writes then have time to use the disks' reserve.
CLOSING_TIMEOUT = 20.0
STATUS_TIMEOUT = 2.5  # seconds until full disks are known; they are polled every second
_BYTES, _INODES = 0, 1  # positions in the results of `limits` and `usage`
_UNLIMITED_INODES = 1 << 40  # the total that `statfs` reports without an inode quota


class Quota(VolumeLimits):
    """The limits of a session's volume, with the reservations of its dirty files."""

    __slots__ = (
        "_by_bytes",
        "_credits",
        "_limits_known",
        "_overdrafts",
        "_reserving",
        "_session",
        "_space_changed",
        "_waits_end",
        "_watch",
        "directories",
        "estimate",
        "is_device_size",
        "overdraft",
    )

    def __init__(self, params: Mapping[str, object], session: Session) -> None:
        super().__init__(params)
        self._session = session
        self._watch: ClusterWatch | None = None
        self._space_changed = trio.Event()
        self._waits_end = inf
        self._reserving: dict[int, OpenFile] = {}
        self._by_bytes = False  # the volume has a byte limit
        self._limits_known = False
        # By the directory quotas of the files: the cached bytes that have not fitted since the last
        # write that did.
        self._overdrafts: dict[tuple[int, ...], int] = {}
        self.overdraft = 0  # the sum of those
        self.is_device_size = False  # The quota limits nothing; see `FileSystem.serve_image`.
        self._credits = QuotaCredits(session)
        self.estimate = UsageEstimate(session, self._credits.revoke_all)
        self.directories = DirectoryLimits(session, self._trim_counted, self.estimate)
        self.by_directory = not isinstance(session, FixedSession)
        session.on_change(self._on_change)
        session.on_fenced(lambda _discard, _inos: self._on_change(()))
        session.set_sums_reader(self.estimate.read_sums)
        session.set_space_waiter(self._wait_for_news)

    def use_cluster_watch(self, watch: ClusterWatch) -> None:
        """Let writes wait while the garbage collector frees space in a full cluster."""
        self._watch = watch

    def _on_change(self, keys: Sequence[bytes] | None) -> None:
        self.estimate.note_change()
        if keys is None or items.QUOTA_KEY in keys:
            self.limited = True
            self._limits_known = False
        if self.directories.note_change(keys):
            self.limited = self.by_directory = True
            self._limits_known = False

    def limits(self, get: Get) -> tuple[int, int]:
        """See `VolumeLimits.limits`."""
        self._load()
        return super().limits(get)

    def _load(self) -> None:
        """Tell the estimate which quotas exist. Raises `Missing`."""
        if self._limits_known or isinstance(self._session, FixedSession):
            return
        self.by_directory = self.by_directory and self.directories.load()
        self._by_bytes = super().limits(self._session.view.get)[_BYTES] > 0
        volume = [WHOLE_VOLUME] if self._by_bytes else []
        self.estimate.watch([*volume, *self.directories.limited])
        self._limits_known = True

    def _has_directory_quotas(self) -> bool:
        self._load()
        return self.by_directory

    def count(self, txn: Txn, held: int, size: int) -> None:
        """See `VolumeLimits.count`."""
        self._load()
        if self._by_bytes:
            self.estimate.count(txn, (WHOLE_VOLUME,), HeldTotals(held, 0, size))

    def _admit_quota(
        self, txn: Txn | None, get: Get, size: int, inodes: int, freed: tuple[int, int]
    ) -> None:
        if not self.is_device_size:
            super()._admit_quota(txn, get, size, inodes, freed)

    def _taken_beyond(self, txn: Txn | None, get: Get, most: int) -> int | None:
        """The USAGE item reveals at once that other clients have extended files, but not by what.

        Growth is admitted if it fits even with all of that counted as data. Otherwise new sums
        decide.
        """
        if not self._by_bytes:
            return super()._taken_beyond(txn, get, most)
        if self._taken_at_most(txn, get) <= most:
            return None
        self.estimate.require_current()
        self._trim_counted()
        taken = self._held(get, txn) + self.reserved
        if taken <= most:
            return None
        self.estimate.note_refusal()
        return taken

    def _taken_at_most(self, txn: Txn | None, get: Get) -> int:
        """The bytes that are held or reserved, if all unknown growth is data."""
        if not self._by_bytes:
            return self.usage(get)[_BYTES] + self.reserved
        known = self.estimate.of(WHOLE_VOLUME, txn)
        self.estimate.require_recent(
            may_wait=known.held != known.size and not self.estimate.failing
        )
        return known.held + max(0, self._unknown_growth(get, known)) + self.reserved

    def _held(self, get: Get, txn: Txn | None = None) -> int:
        """The best estimate of the bytes that the volume holds."""
        if not self._by_bytes:
            return self.usage(get)[_BYTES]
        known = self.estimate.of(WHOLE_VOLUME, txn)
        if self.estimate.failing or not self.estimate.knows(WHOLE_VOLUME):
            return max(0, known.held + self._unknown_growth(get, known))
        return max(0, known.held)

    def _unknown_growth(self, get: Get, known: HeldTotals) -> int:
        """The change of the file sizes that neither the sums nor this client have counted.

        While no node has sums, that may be all of the volume. More than its whole quota must be
        holes, which must not stop its programs.
        """
        growth = self.usage(get)[_BYTES] - known.size
        has_no_sums = self.estimate.failing or not self.estimate.knows(WHOLE_VOLUME)
        if has_no_sums and self.estimate.is_supported and growth > self.limits(get)[_BYTES]:
            return 0
        return growth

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
        size, inodes = super().usage(get)
        added_size, added_inodes = self._session.added_usage
        return size + added_size, inodes + added_inodes

    async def statfs(
        self, capacity: Callable[[], tuple[int, int]], directory: int = ROOT_INO
    ) -> tuple[int, int, int, int, int]:
        """Return the fields of `FsStats`. `capacity` returns the cluster's (total, free) bytes."""

        def is_limited(txn: Txn) -> bool:
            return bool(self.limits(txn.get)[_BYTES] or self._quotas_above(txn, directory))

        if await self._session.read_committed(is_limited):
            await self.estimate.poll()
        used, inodes, limits = await self._session.read_committed(
            lambda txn: (self._held(txn.get), self.usage(txn.get)[_INODES], self.limits(txn.get))
        )
        total, free = capacity()
        max_bytes, max_inodes = limits
        if self.is_device_size and not max_bytes:
            # COMPAT(0.5): it can remove the quota. The image must not grow to the cluster's size.
            max_bytes = BLOCK_SIZE
        if max_bytes:
            room = max(0, max_bytes - used - self.reserved)
            free = min(free, room) if total else room
            total = max_bytes
        free_inodes = max(0, (max_inodes or _UNLIMITED_INODES) - inodes)
        if directory != ROOT_INO and self.by_directory:
            of_bytes, of_inodes = await self._session.read_committed(
                lambda _: (
                    self.directories.tightest(directory)
                    if self._has_directory_quotas()
                    else [None, None]
                )
            )
            if of_bytes is not None:
                max_bytes, used = of_bytes
                room = max(0, max_bytes - used)
                free = min(free, room) if total else room
                total = max_bytes
            if of_inodes is not None:
                max_inodes, inodes = of_inodes
                free_inodes = min(free_inodes, max(0, max_inodes - inodes))
        if self.full or self.full_of_data:
            total = total or used
            free = 0
        return total, free, used, inodes, 0 if self.full else free_inodes

    def refuse(self, full: str, full_of_data: str, *, coming: bool = False) -> None:
        """See `VolumeLimits.refuse`. Also wakes the writes that wait for space."""
        super().refuse(full, full_of_data, coming=coming)
        self._space_changed.set()
        self._space_changed = trio.Event()

    async def wait_for_change(self) -> None:
        """Wait for the next call of `refuse`."""
        await self._space_changed.wait()

    def freed(self) -> None:
        """Report a deletion in a full cluster, so that writes wait for the space to come back."""
        if not (self.full or self.full_of_data) or self._watch is None:
            return
        if not self.space_coming or self._watch.stalled_for:
            self._watch.freed()

    def limit_waiting(self) -> None:
        """End all waits for space after `CLOSING_TIMEOUT`, because the volume is being closed."""
        self._waits_end = min(self._waits_end, trio.current_time() + CLOSING_TIMEOUT)

    @property
    def awaits_space(self) -> bool:
        """Whether operations may be waiting for the garbage collector."""
        return self.space_coming and bool(self.full or self.full_of_data)

    def may_wait(self, deadline: float = -inf) -> bool:
        """Whether a wait for space may go on. `deadline` is on trio's clock.

        A hard session waits beyond the deadline while the garbage collector makes progress.
        """
        now = trio.current_time()
        if now >= self._waits_end or self._session.has_ended:
            return False
        if now < deadline:
            return True
        if not self._session.hard or self._watch is None:
            return False
        return self.space_coming and self._watch.stalled_for < SPACE_TIMEOUT

    def admit_within(
        self, txn: Txn | None, get: Get, size: int, inodes: int, freed: tuple[int, int] = (0, 0)
    ) -> None:
        """See `VolumeLimits.admit_within`. Raises `Missing` to let a hard session await space."""
        if self.full and self.may_wait():
            raise Missing(FREE_SPACE)
        super().admit_within(txn, get, size, inodes, freed)

    async def require_space(self, end: int) -> None:
        """Raise ENOSPC if the cluster has no space for a write up to `end`, and none is coming."""
        deadline = trio.current_time() + SPACE_TIMEOUT
        while self.full or (self.full_of_data and end > SMALL):
            if not (self.space_coming and self.may_wait(deadline)):
                raise fs_error(errno.ENOSPC, self.full or self.full_of_data)
            await self._wait_for_news()

    async def _wait_for_news(self) -> None:
        with trio.move_on_after(NEAR_INTERVAL):  # `may_wait` changes without an event.
            await self._space_changed.wait()

    async def wait_after_disk_full(self) -> bool:
        """Wait for space after a chunkserver has refused a chunk. Returns whether to retry."""
        if self._watch is None:
            return False
        self._watch.look()
        was_coming = self.space_coming
        with trio.move_on_after(STATUS_TIMEOUT):
            while not (self.full or self.full_of_data):
                await self._space_changed.wait()
        if not (was_coming or self.space_coming):  # The collector may have finished meanwhile.
            return False
        deadline = trio.current_time() + SPACE_TIMEOUT
        while self.awaits_space and self.may_wait(deadline):
            await self._wait_for_news()
        return not (self.full or self.full_of_data)

    def admit_write_nowait(self, file: OpenFile, start: int, end: int, appends: bool) -> int | None:
        """Return the bytes that a write must `take` if they clearly fit, and otherwise None."""
        if self.full or self.full_of_data or self.overdraft:
            return None
        try:
            if end > LARGE_SIZE:
                self.admit_size(self._session.view.get, end, end)
            if self._credits.cover(file, start, end):
                return end - start
            growth = self.growth(file, start, end, appends=appends)
            if not growth:
                if not (self._limits_known and self._by_bytes):
                    self.limits(self._session.view.get)  # This finds out if no limit is left.
                return 0
            room = self._room(file)
            if growth > room:
                return None
            # A file that is committed after each write would never use a credit.
            if file.reserved and start >= file.buffer.end:
                self._grant_credit(file, room)
        except Missing, FsError:
            return None  # `admit_write` fetches what is missing, or raises the error.
        return growth

    def _room(self, file: OpenFile) -> int:
        """The growth that `_admit_growth` accepts without asking for current sums."""
        get = self._session.view.get
        room = MAX_SIZE
        if quotas := self._quotas_of(file):
            room = self.directories.room(quotas)
        if max_bytes := self.limits(get)[_BYTES]:
            room = min(room, max_bytes - self._taken_at_most(None, get))
        return room

    def _grant_credit(self, file: OpenFile, room: int) -> None:
        start = held_end(LocalTxn(self._session.view), file.ino)
        if start is not None:
            self._credits.grant(file, start, room, self.estimate.recent_until)

    def _quotas_of(self, file: OpenFile) -> tuple[int, ...]:
        if not self._has_directory_quotas():
            return ()
        if self.directories.place(file) and file.reserved:
            self._credits.revoke_all()
        return file.quotas

    async def admit_write(
        self, file: OpenFile, start: int, end: int, *, appends: bool = False
    ) -> int:
        """Return the bytes that a write must `take`. Raises EDQUOT if they do not fit."""
        while True:
            try:
                growth = self.growth(file, start, end, appends=appends)
                if end > LARGE_SIZE:
                    self.admit_size(self._session.view.get, end, end)
                self._admit_growth(file, growth)
            except Missing as e:
                await self._session.fetch(e.hashes)
            else:
                return growth

    def growth(self, file: OpenFile, start: int, end: int, *, appends: bool = False) -> int:
        """Return the bytes that a write adds to the usage. Raises `Missing`."""
        return growth_of_write(LocalTxn(self._session.view), file, start, end, appends=appends)

    def _admit_growth(self, file: OpenFile, growth: int) -> None:
        if growth:
            self.directories.admit(None, self._quotas_of(file), growth, 0)
        self._admit_quota(None, self._session.view.get, growth, 0, (0, 0))

    def overdraw(self, file: OpenFile, size: int) -> None:
        """Record that cached data is stored although it does not fit."""
        self._overdrafts[file.quotas] = self._overdrafts.get(file.quotas, 0) + size
        self.overdraft += size

    def note_room(self, file: OpenFile) -> None:
        """Record that growth of this file fits again."""
        self.overdraft -= self._overdrafts.pop(file.quotas, 0)

    def take(self, file: OpenFile, size: int) -> None:
        """Reserve bytes for a write that is being buffered."""
        if self.limited:
            self._adjust(file, size)

    async def reserve(self, file: OpenFile, end: int) -> None:
        """COMPAT(0.4): reserve the bytes that a write from the end of the file to `end` needs."""
        start = max(file.size, file.buffer.end)
        self.take(file, await self.admit_write(file, start, max(start, end)))

    def committed(self, file: OpenFile, size: int = 0) -> None:
        """Set the reservation to what the file's buffer adds to the content in the view."""
        if not (file.buffer and self.limited) or self.is_device_size:
            self.release(file)
            return
        try:
            growth = growth_of_buffer(LocalTxn(self._session.view), file)
        except Missing:
            growth = min(file.reserved, file.buffer.size)
        self._adjust(file, growth - file.reserved)

    def _trim_counted(self) -> None:
        """`trim_reservations`, if the usage has every commit that the view has.

        Otherwise the reservation of a commit that has got no reply yet is all that counts it.
        """
        if self.estimate.failing or self.estimate.covers_view:
            self.trim_reservations()

    def trim_reservations(self) -> None:
        """Release the reservations for growth that the view already contains.

        The view and the sums can get a commit before the committing task resumes. In between, the
        new bytes would count both as used and as reserved.
        """
        for file in list(self._reserving.values()):
            self.committed(file)

    def release(self, file: OpenFile) -> int:
        """Release the file's reservation and return its size."""
        reserved = file.reserved
        self._adjust(file, -reserved)
        return reserved

    @contextlib.contextmanager
    def released(self, file: OpenFile) -> Iterator[None]:
        """COMPAT(0.4): suspend the reservation during a block."""
        reserved = self.release(file)
        try:
            yield
        finally:
            self._adjust(file, reserved)

    def _adjust(self, file: OpenFile, change: int) -> None:
        file.reserved += change
        self.reserved += change
        if change > 0:
            self._credits.spent += change
        if file.quotas:
            self.directories.reserve(file, change)
        if file.reserved:
            self._reserving[file.ino] = file
        else:
            self._reserving.pop(file.ino, None)
            self._credits.revoke(file)


async def read_limits(session: Session) -> tuple[int, int]:
    """Return the volume's limits as (bytes, inodes); 0 means unlimited."""
    value = await session.read(lambda txn: txn.get(items.QUOTA_KEY))
    return limits_of(session.params, value)


async def read_usage(session: Session) -> tuple[int, int]:
    """Return (the sum of the file sizes, inodes) of the volume."""
    value = await session.read(lambda txn: txn.get(items.USAGE_KEY))
    size, inodes = items.decode_usage(value) if value is not None else (0, 0)
    added_size, added_inodes = session.added_usage
    return size + added_size, inodes + added_inodes


async def set_limits(
    session: Session, size: int | None = None, inodes: int | None = None
) -> tuple[int, int]:
    """Change one or both limits and return both; 0 means unlimited.

    A limit may be below the current usage. Nothing can then be added until enough is deleted.
    """

    def change(txn: Txn) -> tuple[int, int]:
        max_bytes, max_inodes = limits_of(session.params, txn.get(items.QUOTA_KEY))
        previous = max_bytes
        if size is not None:
            max_bytes = size
        if inodes is not None:
            max_inodes = inodes
        check_limits(session.params, max_bytes, max_inodes, previous)
        txn.put(items.QUOTA_KEY, items.encode_quota(max_bytes, max_inodes))
        return max_bytes, max_inodes

    return await session.transact(change)
