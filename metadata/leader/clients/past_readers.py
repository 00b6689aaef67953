"""The clients that read past states of a volume.

Such a reader has no session, so it holds nothing and delays nobody, and it needs no journal entry.
It reports every second instead (`vol.reader`). The leader keeps the reports only in memory, and
a new leader learns of the readers from their next reports.
"""

from dfs.base.clock import Clock
from dfs.volume.entries import OWNER_SEPARATOR
from dfs.wire.methods.volume_rpc import ListedReader

READER_TIMEOUT = 15.0  # seconds after its last report for which a reader is listed
MAX_READERS = 4096  # in one volume; a further one replaces the one that has been silent longest


class PastReaderTable:
    """The readers of one volume, by the label that a session of theirs would have."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._seen_at: dict[str, float] = {}  # oldest first

    def note(self, label: str) -> None:
        """Record a report."""
        self.forget(label)
        self._seen_at[label] = self._clock.monotonic()
        self._trim()

    def forget(self, label: str) -> None:
        """Remove a reader, if it is listed."""
        self._seen_at.pop(label, None)

    def rows(self) -> tuple[ListedReader, ...]:
        """The readers that have reported recently."""
        self._trim()
        now = self._clock.monotonic()
        rows = []
        for label, seen_at in self._seen_at.items():
            name, _, user = label.partition(OWNER_SEPARATOR)
            rows.append(ListedReader(name, user=user, idle=now - seen_at))
        return tuple(rows)

    def _trim(self) -> None:
        limit = self._clock.monotonic() - READER_TIMEOUT
        while self._seen_at:
            label, seen_at = next(iter(self._seen_at.items()))
            if seen_at >= limit and len(self._seen_at) <= MAX_READERS:
                return
            del self._seen_at[label]
