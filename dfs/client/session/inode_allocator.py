"""Allocates inode numbers for a session, however many files it creates.

An inode number is a *prefix* and a counter (`dfs.base.ids`). The first prefix is the session's ID.
When half of a prefix is used, a background task reserves a spare one: it opens a read-only session,
closes it again, and keeps the ID. A leader of any release thereby guarantees that the prefix is
unused, and records it in the journal for `dfs.volume.fsck.salvage`. The open recalls a lease on
`/`.

The counter never passes its end, because the following numbers belong to another session.
"""

import contextlib
import errno
import logging
from collections.abc import AsyncIterator

import trio

from dfs.base import ids
from dfs.base.ids import NO_SESSION
from dfs.client.session.requests import closing
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.state import SessionPhase, SessionState
from dfs.errors import DfsError, Fenced, FsError, NotFound
from dfs.volume import entries
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import session_rpc
from dfs.wire.volume_fields import SessionRequest

log = logging.getLogger(__name__)

SESSION_NAME = "reservation of inode numbers"


class InodeNumbersPending(FsError):
    """The session has used all of its inode numbers, and the next ones have not arrived yet."""


class InodeAllocator:
    """The inode numbers of one `Session`."""

    def __init__(self, state: SessionState) -> None:
        self._state = state
        self._router = VolumeRouter(state.cluster, state.volume)
        self._prefix: ids.SessionId = NO_SESSION
        self._spare: ids.SessionId = NO_SESSION
        self._nursery: trio.Nursery | None = None
        self._nonce = b""  # of the read-only session, while a reservation is in progress
        self._failure: DfsError | None = None  # of the last attempt to reserve
        self._waiters = trio.lowlevel.ParkingLot()
        state.hooks.opened.append(self._on_opened)
        state.hooks.fenced.append(lambda _discard, _inos: self._wake())

    @contextlib.asynccontextmanager
    async def open_nursery(self) -> AsyncIterator[trio.Nursery]:
        """Open the session's nursery, in which a reservation starts when one is needed."""
        try:
            async with trio.open_nursery() as self._nursery:
                yield self._nursery
        finally:
            self._nursery = None

    def _on_opened(self) -> None:
        # A rollback may have ended the last session, and its tree may use the earlier prefixes.
        self._prefix = self._state.sid
        self._spare = NO_SESSION
        self._state.inodes_allocated = 0
        self._wake()

    def _wake(self) -> None:
        self._waiters.unpark_all()

    @property
    def exhausted(self) -> bool:
        """Whether `allocate` would fail."""
        return self._state.inodes_allocated >= (1 << ids.COUNTER_BITS) - 1 and not self._spare

    def allocate(self) -> ids.Ino:
        """Return an unused number, or raise `InodeNumbersPending`."""
        state = self._state
        last = (1 << ids.COUNTER_BITS) - 1
        if state.inodes_allocated >= last // 2:
            self._start_reservation()
            if self.exhausted:
                raise InodeNumbersPending(
                    f"session {state.sid:x} is waiting for more inode numbers: try again",
                    errno.EAGAIN,
                )
            if state.inodes_allocated >= last:
                self._use_spare()
        state.inodes_allocated += 1
        return ids.first_ino(self._prefix) + state.inodes_allocated

    def upcoming(self, count: int) -> range:
        """The numbers that the next calls of `allocate` will probably return."""
        first = ids.first_ino(self._prefix) + self._state.inodes_allocated + 1
        return range(first, first + count)

    def _use_spare(self) -> None:
        self._prefix = self._spare
        self._spare = NO_SESSION
        self._state.inodes_allocated = 0

    async def wait(self) -> None:
        """Wait until `allocate` succeeds; raises `FsError` EIO at the session's deadline."""
        state = self._state
        with state.grace.limit(state.clock.monotonic() + state.deadline):
            while self.exhausted:
                state.check()
                self._start_reservation()
                await self._waiters.park()
            return
        raise FsError(
            f"volume {state.volume.hex()} has granted no more inode numbers for"
            f" {state.deadline:g} s ({self._failure or 'no reply'}): run `dfs health`",
            errno.EIO,
        )

    async def close(self) -> None:
        """End the read-only session of a reservation that is in progress."""
        if self._nonce:
            await closing.withdraw(self._router, self._state.volume, "ro", self._nonce)

    def _start_reservation(self) -> None:
        state = self._state
        if self._nursery and not (self._spare or self._nonce) and state.phase is SessionPhase.OPEN:
            # A new leader must not wait for a report of locks.
            prefix = entries.REPORTS_ORPHANS + entries.KNOWS_OPLOCKS
            self._nonce = prefix + state.cluster.random.randbytes(16 - len(prefix))
            self._nursery.start_soon(self._reserve, state.generation)

    async def _reserve(self, generation: int) -> None:
        volume = self._state.volume
        request = session_rpc.OpenRequest(volume, mode="ro", nonce=self._nonce, name=SESSION_NAME)
        try:
            opened = await self._ask(session_rpc.OPEN, request)
            if self._state.is_current(generation):
                self._spare = opened.sid
                self._wake()
            await self._ask(session_rpc.CLOSE, SessionRequest(volume, sid=opened.sid))
        except (Fenced, NotFound) as e:  # `close` has withdrawn the request, or the volume is gone.
            self._failure = e
            await trio.sleep(ATTEMPT_TIMEOUT)
        self._nonce = b""
        self._wake()

    async def _ask[RequestT: WireTuple, ReplyT: WireTuple](
        self, method: Method[RequestT, ReplyT], request: RequestT
    ) -> ReplyT:
        """Retry until the outcome is known, so that no read-only session stays open."""
        volume = self._state.volume
        logged = False

        def note(error: DfsError) -> None:
            nonlocal logged
            if not logged:
                log.info("reserving inode numbers of volume %s: %s; retrying", volume.hex(), error)
            logged = True
            self._failure = error

        reply = await self._router.ask_until(
            method,
            lambda: request,
            timeout=2 * ATTEMPT_TIMEOUT,
            final=(Fenced, NotFound),
            check=note,
        )
        self._failure = None
        return reply
