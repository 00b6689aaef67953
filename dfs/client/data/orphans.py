"""Purging orphans: files that have no name and that no client has open any more.

The volume does not record which clients have an orphan open. If no other session exists, the last
close purges the orphan. Otherwise the purge waits until the leader confirms that all sessions have
seen the unlink and that none has the file open (`Session.query_open_orphans`). One query and one
transaction handle hundreds of orphans.

The client that unlinks a file, or closes it last, is responsible for the purge. Clients also scan
for abandoned orphans when a session ends, and periodically, since a killed client ends no session.
"""

import errno
import logging
import math
from collections.abc import Awaitable, Callable, Container, Sequence
from functools import partial
from typing import NamedTuple

import trio

from dfs.client.data.file_table import FileTable
from dfs.client.posix.namespace import Namespace
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

SCAN_DELAY = 5.0  # seconds between the end of another session and the scan for its orphans
BATCH_DELAY = 1.0  # seconds to collect orphans; by then other sessions have seen the unlink
INTERVAL = 30.0  # seconds between scans, and the longest delay between queries
MAX_SCAN_GAP = 60.0  # seconds between scans, however often the end of a session postpones one
UNCONFIRMED_DELAY = 600.0  # seconds until a purge if the leader is too old to answer the query
QUOTA_TIMEOUT = 2.0  # seconds that an operation over quota waits for a purge
BATCH = 200  # orphans per transaction
MAX_TRACKED = 20_000  # a later scan finds the others


class _Candidate(NamedTuple):
    """An orphan that this client does not have open."""

    since: float
    ours: bool  # This client has unlinked it, so it does not belong to an older or absent one.


class OrphanPurger:
    """Purges this client's orphans and abandoned ones, unless the session is read-only."""

    def __init__(self, session: Session, namespace: Namespace, table: FileTable) -> None:
        self._session = session
        self._namespace = namespace
        self._table = table
        self._clock = session.cluster.clock
        self._random = session.cluster.random
        self._new: dict[int, _Candidate] = {}  # the unlink may not be in the journal yet
        self._journaled: dict[int, _Candidate] = {}  # the unlink is in an entry up to `_seq`
        self._seq = 0
        self._replayed: Container[int] = ()  # see `expect_own`
        self._scan_at = -math.inf
        self._scan_by = self._clock.monotonic() + MAX_SCAN_GAP
        self._scan_needed = True  # even if no other session exists
        self._scan_cursor = b""  # the last key of an incomplete scan
        self._purge_at = math.inf
        self._purge_delay = BATCH_DELAY
        self._quota_futile_until = -math.inf  # until then `_purge_now` fails without waiting
        self._rescheduled = trio.Event()
        self._purging = trio.Lock()
        if session.mode == "rw":
            session.on_closed(self._on_session_closed)

    def _on_session_closed(self, _sids: Sequence[int]) -> None:
        # All remaining clients get here. The jitter lets one of them do the work.
        delay = SCAN_DELAY * self._random.uniform(1.0, 1.4)
        self._scan_at = min(self._clock.monotonic() + delay, self._scan_by)
        self._scan_needed = True
        self._rescheduled.set()

    async def release(self, ino: int, *, ours: bool = True) -> None:
        """Purge an orphan that this client no longer has open: now if possible, otherwise later.

        `ours` is false if another client has removed the file, and so may still have it open.
        """
        if self._session.mode != "rw":
            return
        now = self._clock.monotonic()
        if ours and not self._session.has_peers:
            try:
                await self._delete([ino])
            except FsError as e:
                log.warning("orphan inode %x cannot be removed yet: %s", ino, e)
            else:
                return
        if len(self._new) + len(self._journaled) < MAX_TRACKED:
            self._new[ino] = _Candidate(now, ours)
        else:
            self._scan_needed = True
        self._purge_delay, self._quota_futile_until = BATCH_DELAY, -math.inf
        if self._purge_at > now + BATCH_DELAY:
            self._purge_at = now + BATCH_DELAY
            self._rescheduled.set()

    def expect_own(self, inos: Container[int]) -> None:
        """Note the files that a reintegration deletes, which leaves them as orphans."""
        self._replayed = inos
        self._scan_needed = True

    async def run(self, after: trio.Event | None = None) -> None:
        """Wait for `after`, then scan and purge until cancelled.

        A client that replays the uncommitted operations of a killed one sets `after` when it has
        finished, because those operations may give a name to an orphan.
        """
        if after is not None:
            await after.wait()
        while True:
            now = self._clock.monotonic()
            due = min(self._scan_at, self._purge_at)
            if due > now:
                self._rescheduled = trio.Event()
                with trio.move_on_after(due - now):
                    await self._rescheduled.wait()
                continue
            try:
                if now >= self._scan_at:
                    self._scan_at = now + INTERVAL * self._random.uniform(1.0, 1.4)
                    self._scan_by = now + MAX_SCAN_GAP
                    wanted = self._scan_needed or self._session.has_peers
                    # A holder of the write lease on `/` scans by itself.
                    if wanted and not self._session.rights().leased_elsewhere:
                        self._scan_needed = False
                        await self.scan()
                if await self.purge() and (self._scan_cursor or self._scan_needed):
                    self._scan_at = now
                    self._scan_needed = True
            except FsError as e:
                volume = self._session.volume.hex()
                log.info("orphan inodes of volume %s cannot be removed yet: %s", volume, e)
                self._purge_at = self._clock.monotonic() + INTERVAL

    async def scan(self) -> int:
        """Track the volume's orphans that are not open here, and return how many were found."""
        group = items.group(items.ADMIN_INO, items.ORPHAN)
        cursor = self._scan_cursor
        limit = max(1, MAX_TRACKED - len(self._new) - len(self._journaled))
        page = await self._session.read(lambda txn: txn.scan(group, cursor, limit))
        keys = [key for key, _ in page]
        self._scan_cursor = keys[-1] if len(keys) == limit else b""
        found = [ino for ino in map(items.suffix_u64, keys) if not self._table.is_open(ino)]
        now = self._clock.monotonic()
        for ino in found:
            if ino not in self._journaled:
                self._new.setdefault(ino, _Candidate(now, ours=ino in self._replayed))
        return len(found)

    async def purge(self, *, urgent: bool = False) -> int:
        """Delete the tracked orphans that no client has open, and return their number."""
        async with self._purging:
            purged = await self._delete(await self._find_unused(), urgent=urgent)
            if self._promote_journaled() or purged:
                self._purge_delay = BATCH_DELAY
            more = self._new or self._journaled
            self._purge_at = self._clock.monotonic() + self._purge_delay if more else math.inf
            self._purge_delay = min(2 * self._purge_delay, INTERVAL)
            return purged

    def _promote_journaled(self) -> bool:
        """Include the orphans that have reached the journal in the next query; whether any have."""
        view = self._session.view
        ready = [ino for ino in self._new if view.journaled(items.orphan_key(ino))]
        if ready:
            self._seq = view.seq
        for ino in ready:
            self._journaled[ino] = self._new.pop(ino)
        return bool(ready)

    async def _find_unused(self) -> list[int]:
        session = self._session
        candidates = self._journaled
        if not session.has_peers:
            candidates.update(self._new)
            self._new.clear()
        for ino in [ino for ino in candidates if self._table.is_open(ino)]:
            del candidates[ino]  # its last close releases it again
        if not candidates:
            return []
        if not session.has_peers:
            own = [ino for ino, orphan in candidates.items() if orphan.ours]
            if len(own) == len(candidates) or not session.is_only_writer:
                return own
            return [*candidates] if await session.is_last_client() else own
        reply = await session.query_open_orphans(self._seq)
        if reply is None:
            cutoff = self._clock.monotonic() - UNCONFIRMED_DELAY
            return [i for i, orphan in candidates.items() if orphan.ours and orphan.since < cutoff]
        for ino in reply.inos:  # the client that closes it last purges it, or a scan finds it
            candidates.pop(ino, None)
        unused = [ino for ino in candidates if reply.allows_deleting(ino)]
        return unused if reply.all_writers_report else [i for i in unused if candidates[i].ours]

    async def _delete(self, inos: Sequence[int], *, urgent: bool = False) -> int:
        """Purge orphans. Unless it is `urgent`, holders of write leases purge their own."""
        purged = 0
        session = self._session
        for root, group in (await session.group_by_lease(inos)).items():
            for first in range(0, len(group), BATCH):
                batch = group[first : first + BATCH]
                if urgent or not (root and session.rights(root).pending_elsewhere):
                    purged += await session.transact(partial(self._delete_in, batch))
                for ino in batch:
                    self._journaled.pop(ino, None)
        return purged

    def _delete_in(self, inos: Sequence[int], txn: Txn) -> int:
        return sum([self._namespace.purge(txn, ino) for ino in inos])

    async def free_quota(self, error: FsError) -> bool:
        """After EDQUOT, purge orphans, which still count as usage. Returns whether to retry."""
        if error.errno != errno.EDQUOT:
            return False
        if behind := self._session.rights().pending_elsewhere:  # a holder may have freed space
            await self._session.refresh()
        closed = [await listener.close_unlinked() for listener in self._table.listeners]
        return await self._purge_now() or any(closed) or behind

    async def _purge_now(self) -> bool:
        now = self._clock.monotonic()
        if now < self._quota_futile_until or not await self.scan():
            return False
        self._promote_journaled()
        while not await self.purge(urgent=True):
            if self._clock.monotonic() > now + QUOTA_TIMEOUT:
                self._quota_futile_until = self._clock.monotonic() + INTERVAL
                return False
            await trio.sleep(QUOTA_TIMEOUT / 10)
            await self.scan()  # other mounts briefly pin an unlinked file, and `purge` untracks it
        return True

    async def retry_on_quota[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work`, and run it once more if it fails and `free_quota` succeeds."""
        try:
            return await work()
        except FsError as e:
            if not await self.free_quota(e):
                raise
        return await work()
