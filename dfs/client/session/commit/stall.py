"""Detecting that commits are stalled because the disks of the volume's replicas are full.

No commit completes until space is free, and no new session could be opened either. The client
therefore keeps resending, and reports ENOSPC to the callers that can do without a commit result.
"""

import errno
import logging
from collections.abc import Callable

import trio

from dfs.client.capacity import stalled_by_disks
from dfs.client.session.state import SessionState
from dfs.errors import FsError

log = logging.getLogger(__name__)

STALLED = 0.5  # seconds without a commit result before the disks are checked, and between checks
MAX_CHECK_INTERVAL = 5.0  # seconds; checks become rarer because they add load to a slow cluster


class StallMonitor:
    """Checks the replicas' disks while a commit request has no result."""

    def __init__(self, state: SessionState, on_full: Callable[[FsError], None]) -> None:
        """`on_full` is called with an ENOSPC error after every check that finds the disks full."""
        self.disk_full_reason = ""
        self._state = state
        self._on_full = on_full
        self._since: float | None = None  # when the request without a result was made
        self._idle = False  # `run` waits for a request
        self._wakeup = trio.lowlevel.ParkingLot()

    @property
    def awaits_result(self) -> bool:
        """Whether a commit request has no result yet."""
        return self._since is not None

    def note_request(self, now: float) -> None:
        """Record that a commit request was made at the monotonic time `now`."""
        self._since = now
        if self._idle:
            self._wakeup.unpark_all()

    def note_result(self) -> None:
        """Record that no request is waiting for a result."""
        self._since = None
        self.disk_full_reason = ""

    def check(self) -> None:
        """Raise `FsError` ENOSPC if the disks are known to be full."""
        if self.disk_full_reason:
            raise no_space_error(self.disk_full_reason)

    async def run(self) -> None:
        """Run until cancelled; the task wakes twice a second during commits, and else never."""
        state = self._state
        while True:
            since = self._since
            if since is None:
                self._idle = True
                await self._wakeup.park()
                self._idle = False
                continue
            await _pause(state, 0.0 if self.disk_full_reason else state.clock.monotonic() - since)
            if since == self._since:
                reason = await stalled_by_disks(state.cluster, state.volume)
                if since == self._since:
                    self._note_check(reason)

    def _note_check(self, reason: str) -> None:
        if reason and not self.disk_full_reason:
            log.warning("volume %s: commits are waiting: %s", self._state.volume.hex(), reason)
        self.disk_full_reason = reason
        if reason:
            self._on_full(no_space_error(reason))


async def wait_until_disks_full(state: SessionState) -> FsError:
    """Wait until full disks stall the volume, and return the error that says so."""
    reason = ""
    began = state.clock.monotonic()
    while not reason:
        await _pause(state, state.clock.monotonic() - began)
        reason = await stalled_by_disks(state.cluster, state.volume)
    return no_space_error(reason)


async def _pause(state: SessionState, waited: float) -> None:
    """Sleep until the next check, for longer if the leader is slow or `waited` is long."""
    await trio.sleep(STALLED)
    if (more := state.router.stretch(min(waited / 2, MAX_CHECK_INTERVAL)) - STALLED) > 0:
        await trio.sleep(more)


def no_space_error(reason: str) -> FsError:
    """The ENOSPC error for a reason that `stalled_by_disks` returned."""
    return FsError(f"no space left: {reason}", errno.ENOSPC)
