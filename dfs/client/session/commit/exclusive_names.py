"""The waits that give an exclusive creation, such as `mkdir` or `O_EXCL`, only one winner.

Under a write lease or an oplock, a new name exists only in this process until it is durable. If the
process is cut off meanwhile, the leader revokes the lease, and another writer can create the same
name. Beside another writer, the call therefore returns only when its operation is durable. The
intent log suffices, because the leader replays it before it ends a lease.

A session that is the only writer does not wait, so it must not overlook a writer that connects:

- Under the write lease on `/`, no other session finishes opening before the lease has ended.
- Subtree leases do not hold up an open. Their holder believes that it is alone only for
  `FRESH_SECONDS` after its last confirmed request. A writer whose open has not reached all holders
  lets that time pass before it counts as connected (`outlast_lone_holder`).
"""

import errno
from collections.abc import Callable

import trio

from dfs.client.session.commit.committer import Committer
from dfs.client.session.commit.write_lease import WriteLeaseKind
from dfs.client.session.state import SessionState
from dfs.client.session.view.freshness import FRESH_SECONDS
from dfs.errors import FsError

CLOCK_MARGIN = 1.1  # The clock rates of two machines may differ by a tenth.


async def outlast_lone_holder() -> None:
    """Wait until a holder that has missed this session's open no longer believes it is alone."""
    await trio.sleep(FRESH_SECONDS * CLOCK_MARGIN)


class ExclusiveNames:
    """Call `prepare` before an exclusive creation, and `confirm` before reporting its success."""

    def __init__(
        self, state: SessionState, committer: Committer, has_sparse_watches: Callable[[], bool]
    ) -> None:
        self._state = state
        self._pending = state.pending
        self._committer = committer
        self._has_sparse_watches = has_sparse_watches

    async def prepare(self) -> None:
        """Wait for the leader if the session may be cut off. Raises `FsError` EIO or ENOSPC.

        The loser of a partition then gets EEXIST. An operation that is already pending would
        instead conflict with the winner's, which fences the client.
        """
        state = self._state
        if state.exclusive or self._pending.lease_kind is WriteLeaseKind.NONE:
            return
        if not self._knows_writers():
            await state.freshness.request_refresh().wait()
        if state.open_sessions.has_rival(state.sid):
            self._committer.stall.check()

    async def confirm(self) -> None:
        """Wait until no other client can get the name. After `FsError` EIO, the name may exist."""
        state = self._state
        if state.exclusive:
            return
        if state.active and self._knows_writers() and not state.open_sessions.has_rival(state.sid):
            return
        try:
            state.check()
            await self._committer.sync()
        except FsError as e:
            why = f"the new name is not durable, so another client may get it too: {e}"
            raise FsError(why, errno.EIO) from e

    def _knows_writers(self) -> bool:
        """Whether the view has every session that has finished opening."""
        state = self._state
        if state.freshness.journal_age <= FRESH_SECONDS:
            return True
        # The lease alone would be proof. But a holder whose watches are overdue is probably cut
        # off, and a writer may be waiting for the revocation.
        return self._has_sparse_watches() and state.own_leases.excludes_others(
            state.clock.monotonic()
        )
