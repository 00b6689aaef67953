"""Telling the leader that a session's writes are on their way over a slow link.

The leader sees nothing of a commit until its last byte, and nothing of chunks. Without these
reports, a flush and a recall could not tell a slow session from one that hangs. A session also
reports while it lags behind the journal, which brings those requests (`../leases/lag.py`).
"""

import logging
from math import inf

import trio

from dfs.client.session.commit.stall import StallMonitor
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.env import Priority
from dfs.errors import DfsError
from dfs.wire.methods import session_rpc

log = logging.getLogger(__name__)

INTERVAL = 3.0  # seconds between two reports
POLL = 1.0  # seconds between two looks at the uploads


class SendingReporter:
    """Sends the reports of one session. An older leader counts them only as contact."""

    def __init__(self, state: SessionState, stall: StallMonitor) -> None:
        self._state = state
        self._stall = stall
        self._due_at = -inf

    def note_slow_request(self, method: str) -> None:
        """Report a commit that is slow but moves."""
        if method == session_rpc.COMMIT.name and self._stall.awaits_result:
            self.report()

    async def report_uploads(self) -> None:
        """Report slow uploads of chunks until cancelled."""
        while True:
            await trio.sleep(POLL)
            if self._state.hooks.is_uploading():
                self.report()

    def report(self) -> None:
        """Send a report, unless one was sent lately."""
        state = self._state
        now = state.clock.monotonic()
        # A commit that full disks refuse is resent for ever, and no client should wait for that.
        if now < self._due_at or not state.active or self._stall.disk_full_reason:
            return
        self._due_at = now + INTERVAL
        try:
            state.router.ask_with_callback(
                session_rpc.FLUSHED,
                session_rpc.FlushedRequest(state.volume, state.sid, session_rpc.STILL_SENDING),
                timeout=ATTEMPT_TIMEOUT,
                then=self._log_failure,
                priority=Priority.HEARTBEAT,
            )
        except DfsError as e:
            self._log_failure(e)

    def _log_failure(self, reply: object) -> None:
        if isinstance(reply, DfsError):
            log.debug("report of slow writes to volume %s: %s", self._state.volume.hex(), reply)
