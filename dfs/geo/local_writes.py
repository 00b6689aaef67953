"""Keeps another site's versions out of the files that local mounts are writing.

The merge sees only committed writes. A buffered write would land on top of the arriving version,
and replace it without a conflict copy. The worker therefore flushes the mounts first.

Waiting for a slow mount would not help, because programs begin further writes meanwhile, on any
mount. Such a mount instead lists the files that it is writing, and only those wait for a later
cycle. Whenever the worker does have to wait, for an answer or for a lease, it asks again.
"""

from collections.abc import Awaitable, Callable, Collection
from math import inf
from typing import TypeVar

import trio

from dfs.client.session.requests.flushing import flush_sessions
from dfs.client.session.session import Session
from dfs.errors import DfsError, leaves
from dfs.geo.merge.applier import Contended
from dfs.wire.methods.session_rpc import ANY_INODE

T = TypeVar("T")
FLUSH_INTERVAL = 1.0  # seconds for which the answers to a flush count


class LocalWrites:
    """The files that had uncommitted writes a moment ago."""

    def __init__(self, patience: float) -> None:
        """Mounts have `patience` seconds to answer, or to report that their link is slow."""
        self._patience = patience
        self._inodes: set[int] = set()
        self._flushed_at = -inf

    def require_unwritten(self, inodes: Collection[int]) -> None:
        """Raise `Contended` if a mount is writing one of these files."""
        if ANY_INODE in self._inodes or not self._inodes.isdisjoint(inodes):
            raise Contended("local programs are writing these files")

    async def flush(self, session: Session) -> None:
        """Make the mounts commit or list their writes, unless they have just done so."""
        began = trio.current_time()
        if began <= self._flushed_at + FLUSH_INTERVAL:
            return
        self._inodes.clear()
        if session.is_only_writer:
            return
        await flush_sessions(
            session.cluster,
            session.volume,
            deadline=session.deadline,
            patience=self._patience,
            on_writing=self._inodes.update,
        )
        if trio.current_time() > began + FLUSH_INTERVAL:
            await self._ask_again(session)
        self._flushed_at = trio.current_time()

    async def track_during(self, session: Session, work: Callable[[], Awaitable[T]]) -> T:
        """Await `work()`, and meanwhile add the files that programs begin to write."""

        async def track() -> None:
            while True:
                await trio.sleep(FLUSH_INTERVAL)
                if not session.is_only_writer:
                    await self._ask_again(session)

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(track)
                result = await work()
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:
            first, *others = leaves(group)
            if all(isinstance(error, DfsError) for error in others):
                raise first from first.__cause__
            raise
        return result

    async def _ask_again(self, session: Session) -> None:
        """Flush without waiting for a late mount, which would outdate the other answers again."""
        await flush_sessions(
            session.cluster,
            session.volume,
            deadline=session.deadline,
            patience=FLUSH_INTERVAL,
            slow_patience=0,
            on_writing=self._inodes.update,
        )
