"""Keeps the leases of a dead process until the names that it let the kernel cache have timed out.

Its successor does not know these names and cannot expire them, but they last for only a second.
The successor inherits the write leases, and returns none during that second. Read leases end when
it opens its session, so it waits before that if the kernel may rely on one.
"""

import logging
import time
from collections.abc import Callable
from struct import Struct

import trio

from dfs.client.session.session import Session
from dfs.fuse.cache.validity import SHORT
from dfs.fuse.survive.handoff_log import HandoffLog, HandoffLogFull
from dfs.fuse.survive.record_kinds import RecordKind

log = logging.getLogger(__name__)

STEP = 0.1  # seconds between updates of the record
_TIME = Struct("@d")


class LoggedCacheTimeout:
    """The time until which the kernel may have names that no write lease protects."""

    def __init__(self, handoff: HandoffLog) -> None:
        self._handoff = handoff
        record = handoff.first(RecordKind.CACHED_UNTIL)
        self._until: float = _TIME.unpack(record)[0] if record else 0.0
        self._started = trio.current_time()

    def extend(self) -> None:
        """Record that the kernel may have such names for `SHORT` seconds from now."""
        if (until := time.monotonic() + SHORT) > self._until:
            self._until = until + STEP
            try:
                self._handoff.put(RecordKind.CACHED_UNTIL, 0, _TIME.pack(self._until))
            except HandoffLogFull as e:
                log.warning("the kernel's cache is not recorded for crash recovery: %s", e)

    async def wait(self) -> None:
        """Wait for the recorded time, before the session is opened."""
        if (left := self._until - time.monotonic()) > 0:
            await trio.sleep(min(left, SHORT + STEP))

    def delay_recalls(self, session: Session) -> None:
        """Handle the recalls that arrive during the recovery, before `CacheValidity` runs."""

        async def release_later(release: Callable[[], None]) -> None:
            await trio.sleep_until(self._started + SHORT + STEP)
            release()

        def on_recall(release: Callable[[], None]) -> None:
            trio.lowlevel.spawn_system_task(release_later, release)

        session.on_lease_recall(on_recall)
