"""Selects the volumes that a periodic task must visit, so that idle volumes cost nothing."""

from heapq import heappop, heappush
from math import inf

import trio

from dfs.metadata.journal.host import JournalHost

FULL_SCAN = 60.0  # seconds between visits to all volumes


class VolumeSchedule:
    """The volumes that one periodic task has to visit. Times are monotonic seconds.

    A volume is due if its journal has changed since the last `take_due`, or if a requested time has
    come. All volumes are due at first and then every `FULL_SCAN`, so a missing request only delays
    work. A visit must be harmless if the volume has no work or no longer exists.
    """

    def __init__(self, journals: JournalHost) -> None:
        self._journals = journals
        self._soon: set[bytes] = set()
        self._times: dict[bytes, float] = {}  # volume -> its earliest requested time
        self._heap: list[tuple[float, bytes]] = []  # may also have times that were superseded
        self._full_scan_at = -inf
        self._waiting: trio.CancelScope | None = None  # of `wait_due`
        journals.after_change(self.visit_soon)

    def visit_soon(self, volume: bytes) -> None:
        """Include the volume in the next `take_due`."""
        self._soon.add(volume)
        if self._waiting is not None:
            self._waiting.cancel()

    def visit_at(self, volume: bytes, at: float) -> None:
        """Make the volume due at `at`, unless an earlier time is pending; `inf` means never.

        Only the earliest time is kept, so each visit must request the next one.
        """
        if at < self._times.get(volume, inf):
            self._times[volume] = at
            heappush(self._heap, (at, volume))

    def visit_all(self) -> None:
        """Include all volumes in the next `take_due`."""
        self._full_scan_at = -inf

    async def wait_due(self, now: float) -> None:
        """Wait until a volume is due. Of the requests made meanwhile, only `visit_soon` counts."""
        if self._soon:
            return
        due = min(self._full_scan_at, self._heap[0][0] if self._heap else inf)
        try:
            with trio.CancelScope() as self._waiting:
                await trio.sleep(max(0.0, due - now))
        finally:
            self._waiting = None

    def take_due(self, now: float) -> list[bytes]:
        """Return the volumes that are due, sorted, and forget the requests for them."""
        due = self._soon
        self._soon = set()
        while self._heap and self._heap[0][0] <= now:
            at, volume = heappop(self._heap)
            if self._times.get(volume) == at:
                del self._times[volume]
                due.add(volume)
        if now >= self._full_scan_at:
            self._full_scan_at = now + FULL_SCAN
            due.update(self._journals.volumes())
        return sorted(due)
