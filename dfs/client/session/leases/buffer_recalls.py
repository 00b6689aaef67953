"""Commits the bytes that a mount has buffered under a lease, when another session needs them.

A ticket names the files that other sessions wait for, and the holder commits those before it
answers. The return of a lease waits for all files that the lease covers. Both commits are local, so
they wait for no other session.

Such a commit may use the reserve of full disks. A session answers even if it still fails, because
other clients may have to free space first. If it also gives up its right, the mount guards the
bytes, so that they cannot land on a later change of the same ranges.
"""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import trio

from dfs.base.ids import Ino
from dfs.client.session.hooks import WriteBuffers
from dfs.client.session.leases.own_leases import FileLeaseUse, LeasePhase, OwnLease
from dfs.client.session.state import SessionState
from dfs.volume.grants.coverage import LeaseCoverage
from dfs.volume.grants.leases import ANY_FILE
from dfs.volume.grants.sharing import covering_directory
from dfs.volume.trees.tree import Missing

TURN = 0.1  # seconds from its grant for which a busy writer keeps a recalled lease on a file
BUSY_GAP = 0.005  # seconds between two writes of such a writer, which is about the time of a commit
STALL_LIMIT = 20.0  # seconds without progress; the leader revokes a lease after 30
RECOVERY_LIMIT = 5.0  # seconds; the writes of a predecessor may lie in another successor's lease
POLL = 0.25  # seconds between two looks at a slow commit


class _Ticket(NamedTuple):
    number: int
    files: Collection[Ino]
    generation: int


class BufferRecalls:
    """The answers to one session's tickets, and the last step before it returns a write lease."""

    def __init__(self, state: SessionState, answer: Callable[[int], None]) -> None:
        """`answer(ticket)` echoes a ticket, and releases the oplocks of clean files."""
        self._state = state
        self._answer = answer
        self._now = state.clock.monotonic
        self._coverage = LeaseCoverage(state.lease_table)
        self._nursery: trio.Nursery | None = None
        self._report_sending: Callable[[], None] = lambda: None
        self._newest: _Ticket | None = None  # while a task works on it, or on an earlier one
        self._answered = trio.Event()
        self._handed_over: Collection[Ino] = ()  # files whose oplocks the answer releases
        state.oplocks.is_buffered = self._keeps_oplock

    async def run(self, report_sending: Callable[[], None]) -> None:
        """Serve recalls until cancelled. `report_sending` tells the leader of a slow upload."""
        self._report_sending = report_sending
        self._state.own_leases.drain = self._start_drain
        try:
            async with trio.open_nursery() as self._nursery:
                await trio.sleep_forever()
        finally:
            self._nursery = None
            self._state.own_leases.drain = None

    # ------------------------------------------------------------------ tickets

    def note_ticket(self, number: int, files: Collection[Ino]) -> None:
        """Answer a ticket, now or when the files are committed."""
        state = self._state
        buffers = state.hooks.write_buffers
        ticket = _Ticket(number, files, state.generation)
        if self._newest is not None:
            self._newest = ticket
        elif buffers is None or self._nursery is None or self._commit_nowait(buffers, files):
            self._answer(number)
        else:
            self._newest = ticket
            self._answered = trio.Event()
            self._nursery.start_soon(self._serve_tickets, buffers)

    async def wait_answered(self, seconds: float) -> None:
        """Wait until no ticket waits for a commit, but at most this long."""
        if self._newest is not None:
            with trio.move_on_after(seconds):
                await self._answered.wait()

    def is_handing_over(self, ino: Ino) -> bool:
        """Whether the file's oplock is about to be released, and so takes no more bytes."""
        return ino in self._handed_over

    def _keeps_oplock(self, ino: Ino) -> bool:
        buffers = self._state.hooks.write_buffers
        return buffers is not None and ino in buffers.files and ino not in self._handed_over

    def _commit_nowait(self, buffers: WriteBuffers, files: Collection[Ino]) -> bool:
        if files and self._state.recovery.lacks_writes:
            return False
        return all(buffers.commit_nowait(ino) for ino in self._dirty(buffers, files))

    def _dirty(self, buffers: WriteBuffers, files: Collection[Ino]) -> list[Ino]:
        found = [ino for ino in files if ino in buffers.files]
        if ANY_FILE in files:
            found += self._select(buffers.files.keys() - set(found), self._is_shared)
        return found

    async def _serve_tickets(self, buffers: WriteBuffers) -> None:
        ticket = None
        while self._newest is not None and self._newest != ticket:
            ticket = self._newest
            await self._wait_for_recovery()
            dirty = self._dirty(buffers, ticket.files)
            released = self._select(dirty, self._is_shared) if ANY_FILE in ticket.files else []
            self._handed_over = set(released)
            failed = await self._commit(buffers, dirty)
            await _lose_rights(buffers, failed.intersection(released))
            if self._state.is_current(ticket.generation):
                self._answer(ticket.number)
            self._handed_over = ()
            answered = self._answered
            self._answered = trio.Event()
            answered.set()
        self._newest = None

    # ------------------------------------------------------------------ returns

    def _start_drain(self, own: OwnLease, stop: Callable[[], None]) -> None:
        buffers = self._state.hooks.write_buffers
        if buffers is None or self._nursery is None:
            stop()
        else:
            self._nursery.start_soon(self._drain, buffers, own, stop)

    async def _drain(self, buffers: WriteBuffers, own: OwnLease, stop: Callable[[], None]) -> None:
        generation = self._state.generation
        if own.use is FileLeaseUse.TURN:
            await self._finish_turn(buffers, own)
        await self._wait_for_recovery()
        await buffers.before_return()
        if not self._state.is_current(generation):
            return
        own.enter(LeasePhase.DRAINING)
        covers = self._is_shared if own.row.shared else partial(self._is_below, own.row.root)
        failed = await self._commit(buffers, self._select(buffers.files, covers))
        if self._state.is_current(generation):
            await _lose_rights(buffers, failed)
        stop()

    async def _finish_turn(self, buffers: WriteBuffers, own: OwnLease) -> None:
        """Let a busy writer go on. Otherwise two of them would pass the lease for each write."""
        while True:
            last_use = max(own.granted_at + BUSY_GAP, buffers.written_at(own.row.root))
            left = min(own.granted_at + TURN, last_use + BUSY_GAP) - self._now()
            if left <= 0:
                return
            await trio.sleep(max(left, BUSY_GAP / 5))

    # ------------------------------------------------------------------ commits

    def _is_shared(self, ino: Ino) -> bool:
        return bool(covering_directory(self._state.lease_table, self._state.view, ino))

    def _is_below(self, root: Ino, ino: Ino) -> bool:
        if self._state.own_leases.volume is not None:
            return True
        return root in (self._coverage.roots(self._state.view, ino) or ())

    def _select(self, inos: Iterable[Ino], covers: Callable[[Ino], bool]) -> list[Ino]:
        """The files that pass a test, or of which the view cannot tell."""
        found = []
        for ino in inos:
            is_covered = True
            with suppress(Missing):
                is_covered = covers(ino)
            if is_covered:
                found.append(ino)
        return found

    async def _wait_for_recovery(self) -> None:
        give_up = self._now() + RECOVERY_LIMIT
        recovery = self._state.recovery
        while recovery.lacks_writes and self._now() < give_up:  # noqa: ASYNC110 - it is a flag
            await trio.sleep(POLL / 5)

    async def _commit(self, buffers: WriteBuffers, inos: Collection[Ino]) -> set[Ino]:
        """Commit the bytes that these files have now. Returns the files for which that failed."""
        left = {ino for ino in inos if not buffers.commit_nowait(ino)}
        if not left:
            return left

        async def commit(ino: Ino) -> None:
            if await buffers.commit(ino):
                left.remove(ino)

        async with trio.open_nursery() as watch:
            watch.start_soon(self._cancel_when_stalled, watch.cancel_scope, left)
            async with trio.open_nursery() as nursery:
                for ino in sorted(left):
                    nursery.start_soon(commit, ino)
            watch.cancel_scope.cancel()
        return left

    async def _cancel_when_stalled(self, scope: trio.CancelScope, left: set[Ino]) -> None:
        moved_at = self._now()
        count = len(left)
        while self._now() < moved_at + STALL_LIMIT:
            await trio.sleep(POLL)
            if self._state.hooks.is_uploading() or len(left) < count:
                moved_at = self._now()
                count = len(left)
                self._report_sending()
        scope.cancel()


async def _lose_rights(buffers: WriteBuffers, inos: Collection[Ino]) -> None:
    if inos:
        async with trio.open_nursery() as nursery:
            for ino in sorted(inos):
                nursery.start_soon(buffers.lose_right, ino)
