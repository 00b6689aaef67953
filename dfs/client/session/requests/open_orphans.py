"""Asking the leader which orphans (files without a name) other sessions still have open."""

from typing import NamedTuple

from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.errors import UnknownMethod
from dfs.wire.methods import session_rpc


class OpenOrphans(NamedTuple):
    """The reply to `vol.held`."""

    caught_up: bool  # All sessions have read the given entry. If not, the rest is meaningless.
    all_writers_report: bool  # Every writing session reports its open orphans.
    inos: frozenset[int]  # the open orphans; 0 means that any may be open

    def allows_deleting(self, ino: int) -> bool:
        """Whether a file that was already an orphan before the request is closed everywhere."""
        return self.caught_up and ino not in self.inos and 0 not in self.inos


async def query_open_orphans(state: SessionState, seq: int) -> OpenOrphans | None:
    """See `Session.query_open_orphans`."""
    try:
        reply = await state.router.ask_until(
            session_rpc.HELD,
            lambda: session_rpc.HeldRequest(volume=state.volume, sid=state.sid, seq=seq),
            timeout=ATTEMPT_TIMEOUT,
            hedged=False,
            final=(UnknownMethod,),
            check=lambda _error: state.check_may_wait(),
            deadline=state.deadline,
        )
    except UnknownMethod:
        return None
    return OpenOrphans(
        caught_up=reply.all_read, all_writers_report=reply.all_report, inos=frozenset(reply.inos)
    )
