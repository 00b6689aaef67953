"""Tells waiting clients whether the queue of a chunkserver's disk moves (`chunk.queue`).

A report names the arrival of a request, and the time at which that request last advanced. A client
counts it only if its own request is no older. Later requests thus keep no hung or lost one alive.

A read passes the queue once, so the report is about the last slow request that has finished. A
write passes it several times, each time behind newer reads, and also waits for earlier writes. The
report for writes is therefore about the oldest one. That write advances with each slow request that
finishes, for as long as the duration of that request explains its wait.
"""

from collections.abc import Callable
from math import inf

from dfs.wire.methods.chunk_rpc import ChunkQueueReply

QUEUED = 1.0  # seconds; a quicker request says nothing about the disk's queue
PASSES = 8  # of one write: it is verified, may start a segment, is appended, and awaits two syncs
UNREPORTED = 15.0  # seconds at the end of those passes, which the client's own timeout covers


class DiskQueueProgress:
    """The progress of the gets, puts and syncs of one chunkserver."""

    def __init__(self, now: Callable[[], float]) -> None:
        """`now` returns monotonic seconds."""
        self._now = now
        self._slow_arrived = self._slow_finished = -inf  # of the last slow request
        self._writes: dict[object, float] = {}  # the arrivals of the running ones, oldest first
        self._oldest_since = -inf  # when the oldest write became that
        self._writes_moved_at = -inf

    def begin_write(self, arrived: float) -> object:
        """Record the arrival of a put or a sync, and return the argument for `end_write`."""
        if not self._writes:
            self._oldest_since = arrived
        write = object()
        self._writes[write] = arrived
        return write

    def end_write(self, write: object) -> None:
        """Record that a write has succeeded or failed."""
        is_oldest = write is next(iter(self._writes))
        del self._writes[write]
        if is_oldest and self._writes:
            self._oldest_since = self._writes_moved_at = self._now()

    def note_finished(self, arrived: float) -> None:
        """Record that a get or a put has succeeded."""
        now = self._now()
        if (seconds := now - arrived) > QUEUED:
            self._slow_arrived = arrived
            self._slow_finished = now
            if now - self._oldest_since <= max(seconds, PASSES * seconds - UNREPORTED):
                self._writes_moved_at = now

    def report(self, *, writes: bool) -> ChunkQueueReply:
        """Return the report for waiting writes, or for waiting reads."""
        now = self._now()
        if not writes:
            return ChunkQueueReply(now - self._slow_arrived, now - self._slow_finished)
        if not self._writes:
            return ChunkQueueReply(arrived_ago=inf, moved_ago=inf)
        oldest = next(iter(self._writes.values()))
        return ChunkQueueReply(now - oldest, now - self._writes_moved_at)
