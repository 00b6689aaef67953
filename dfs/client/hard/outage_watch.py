"""Logs the outages that a hard file system waits out, and ends the wait when it must close."""

import logging
from collections.abc import Awaitable, Callable
from math import inf

import trio

from dfs.client.data.handles import HandleTable
from dfs.client.data.quotas.quota import Quota
from dfs.client.data.writing.write_errors import WriteErrors
from dfs.client.hard.outages import DEADLINE
from dfs.client.session.session import STALLED_REQUEST, Session
from dfs.system.progress import Pids, ProgressDeadline, SoftTimeout

log = logging.getLogger(__name__)

INTERVAL = 0.5  # seconds between checks
LOG_AFTER = 5.0  # seconds; a failover is shorter
LAST_WRITES_TIMEOUT = 5.0  # seconds in which an ending mount receives the kernel's cached writes
HURRIED_DEADLINE = 2.0  # seconds; with those before it, well below the 10 s of `docker stop`
GAVE_UP = "the cluster was unavailable when the volume was closed"
KERNEL_HOLDS_WRITES = "it was open, and the kernel may hold unsynced writes"


class OutageWatch:
    """The background task of a file system whose session is hard."""

    def __init__(
        self,
        session: Session,
        errors: WriteErrors,
        handles: HandleTable,
        quota: Quota,
        *,
        kernel_writes: bool,
    ) -> None:
        """`kernel_writes`: the kernel acknowledges writes before it passes them on."""
        # Precedes the saving of changes, and has the kernel send the writes that it holds.
        self.collect_pages: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self._session = session
        self._errors = errors
        self._handles = handles
        self._quota = quota
        self._kernel_writes = kernel_writes
        self._closing_since = inf
        self._closing_timeout = DEADLINE
        self.is_hurried = False  # whether the closing process may be killed within seconds
        self._daemons: Pids | None = None
        self._save: Callable[[], bool] = lambda: True

    def save_before_giving_up(self, save: Callable[[], bool], daemons: Pids) -> None:
        """Make a mount's changes outlast its end. The waiting goes on if `save` returns False.

        Giving up then loses nothing, so the part of an outage before `limit_waiting` counts too.
        The time in which one of the local `daemons` is starved does not.
        """
        self._save = save
        self._daemons = daemons
        self._closing_timeout = LAST_WRITES_TIMEOUT

    def is_waiting(self) -> bool:
        """Whether operations may be waiting without a time limit, for the cluster or for space."""
        return self._session.in_outage or (self._session.hard and self._quota.awaits_space)

    def limit_waiting(self) -> None:
        """From now on, give up after an outage of `DEADLINE`. Waits for space end sooner."""
        if self._session.hard:
            self._quota.limit_waiting()
        self._closing_since = min(self._closing_since, trio.current_time())

    def _in_outage(self) -> bool:
        """A session with a lease may notice an outage too late for a hurried mount."""
        session = self._session
        if self.is_hurried and session.hard and not session.retrier.longest_wait:
            silence = min(session.contact_age, trio.current_time() - self._closing_since)
            return silence > STALLED_REQUEST or session.in_outage
        return session.in_outage

    async def run(self) -> None:
        """Watch until cancelled, or until the session has given up."""
        since = inf
        logged = False
        timeout = DEADLINE
        soft_limit: ProgressDeadline | None = None
        while True:
            await trio.sleep(INTERVAL)
            now = trio.current_time()
            if not self._in_outage():
                if logged:
                    log.warning("the cluster is available again after %.0f s", now - since)
                since = inf
                logged = False
                soft_limit = None
                continue
            since = min(since, now)
            if not logged and now >= since + LOG_AFTER:
                logged = True
                log.warning("the cluster is unavailable, and operations wait: run `dfs health`")
            patience = HURRIED_DEADLINE if self.is_hurried else DEADLINE
            if (soft_limit is None or patience != timeout) and self._daemons is not None:
                timeout = SoftTimeout(patience)
                soft_limit = ProgressDeadline(timeout, self._daemons, trio.current_time)
            if soft_limit is not None and not soft_limit.expired():
                continue
            if now >= max(since + patience, self._closing_since + self._closing_timeout):
                await self.collect_pages()
                if self._save():
                    self._give_up()
                    return
                self._closing_since = now + DEADLINE

    def _give_up(self) -> None:
        self._session.give_up(GAVE_UP)
        if self._kernel_writes:
            inos = {handle.ino for handle in self._handles.files() if handle.writable}
            self._errors.report_losses(inos, KERNEL_HOLDS_WRITES)
