"""Limits a lease holder's pending changes to what its link carries in a few seconds.

An `fsync` and a recall wait for all of them, and the leader revokes a lease whose recall is slow.
A program can queue minutes of work before the first commit shows the link's rate. Like a window of
TCP, the limit therefore starts small, doubles with each full batch, and starts anew after a pause.

The limit applies only to a holder on another machine.
"""

from math import inf

BACKLOG_SECONDS = 2.0
MIN_BACKLOG = 24 << 10  # bytes
RESTART_AFTER = 10.0  # seconds without a commit, in which others may have filled the link
_GROWTH = 4  # times the size of a batch, which is closed at half of the limit


class CommitPace:
    """The bytes that may be pending. They are unlimited while all peers are on this machine."""

    __slots__ = ("_is_delayed", "limit", "sent_at")

    def __init__(self) -> None:
        self.limit = inf
        self.sent_at = -inf  # of the last batch, in monotonic seconds
        self._is_delayed = False

    def start(self) -> None:
        """Assume a slow link until commits show otherwise."""
        self.limit = MIN_BACKLOG

    def note_first_change(self, now: float) -> None:
        """Record a change while nothing is pending."""
        if self.limit < inf and now > self.sent_at + RESTART_AFTER:
            self.start()

    def note_delay(self) -> None:
        """Record that the link delays the batch in flight. A slow leader needs large batches."""
        self._is_delayed = True

    def note_upload(self, size: int, seconds: float) -> None:
        """Grow after the upload of a file, or files above the limit could never be staged."""
        share = BACKLOG_SECONDS / max(seconds, BACKLOG_SECONDS / _GROWTH)
        self.limit = max(self.limit, size * share)

    def note_commit(self, size: int, now: float, upload_seconds: float = 0.0) -> None:
        """Adapt to the time that a batch of `size` bytes has taken, with that of its uploads."""
        self.limit = max(self.limit, _GROWTH * size)
        seconds = upload_seconds + (now - self.sent_at if self._is_delayed else 0.0)
        if seconds > 0:
            carried = size * BACKLOG_SECONDS / seconds
            self.limit = max(MIN_BACKLOG, min(self.limit, carried))
        self._is_delayed = False
