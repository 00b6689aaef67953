"""Asking the leader which orphans (files without a name) other sessions still have open."""

from typing import NamedTuple

from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.errors import DfsError, UnknownMethod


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
    router = state.router
    give_up = state.clock.monotonic() + state.deadline
    attempt = 0
    while True:
        try:
            request = (state.volume, state.sid, seq)
            caught_up, all_report, inos, _ = await router.ask(
                "vol.held", request, timeout=ATTEMPT_TIMEOUT
            )
        except UnknownMethod:
            return None
        except DfsError as e:
            state.check_may_wait()
            if state.clock.monotonic() > give_up:
                raise router.no_quorum(state.deadline, e) from e
            attempt += 1
            await router.back_off(attempt)
        else:
            return OpenOrphans(caught_up, all_report, frozenset(inos))
