"""Telling the leader that a session's writes are on their way over a slow link.

The leader sees nothing of a commit until its last byte, and nothing of chunks. Without these
reports, a flush and a recall could not tell a slow session from one that hangs. A session also
reports while it lags behind the journal, which brings those requests (`../leases/lag.py`).
"""

import logging
from collections.abc import Callable
from math import inf

import trio

from dfs.client.session.commit.stall import StallMonitor
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.client.session.state import SessionState
from dfs.env import Priority
from dfs.errors import DfsError
from dfs.wire.methods import session_rpc

log = logging.getLogger(__name__)

INTERVAL = 3.0  # seconds between two reports
POLL = 0.25  # seconds between two looks at a flush; the leader waits twice as long for an answer
MAX_LISTED = 1024  # inodes in one `vol.writing`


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

    async def report_flush(self, newest_flush: Callable[[], int]) -> None:
        """Until cancelled, report slow uploads, and list the written files for each new flush."""
        answered = 0
        while True:
            await trio.sleep(POLL)
            if self._state.hooks.is_uploading():
                self.report()
            if answered != newest_flush():
                answered = newest_flush()
                self.list_written_files(answered)

    def list_written_files(self, flush: int) -> None:
        """Answer a flush that is slow or has failed."""
        state = self._state
        if not state.active:
            return
        inodes = tuple(state.hooks.written_files())
        if len(inodes) > MAX_LISTED:
            inodes = (session_rpc.ANY_INODE,)
        # COMPAT(0.5): its refusal would make the session's own router forget the leader.
        router = VolumeRouter(state.cluster, state.volume)
        router.note_leader(state.router.leader)
        try:
            router.ask_with_callback(
                session_rpc.WRITING,
                session_rpc.WritingRequest(state.volume, sid=state.sid, call=flush, inodes=inodes),
                timeout=ATTEMPT_TIMEOUT,
                then=self._log_failure,
                priority=Priority.HEARTBEAT,
            )
        except DfsError as e:
            self._log_failure(e)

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
                session_rpc.FlushedRequest(
                    state.volume, sid=state.sid, call=session_rpc.STILL_SENDING
                ),
                timeout=ATTEMPT_TIMEOUT,
                then=self._log_failure,
                priority=Priority.HEARTBEAT,
            )
        except DfsError as e:
            self._log_failure(e)

    def _log_failure(self, reply: object) -> None:
        if isinstance(reply, DfsError):
            log.debug("report of slow writes to volume %s: %s", self._state.volume.hex(), reply)
