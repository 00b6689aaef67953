"""The order in which sessions get a file that they take from each other; see ../LEASES.md.

A session that recalls the lease on a file joins that file's queue. The leader answers it when the
lease is gone and the session is first. The session leaves the queue with its next commit, lock
request or grant. Without the queue, two busy writers could pass the lease back and forth while a
third always came too late.

The queues only provide fairness, so a new leader starts without them. This module does no I/O and
reads no clock.
"""

from dataclasses import dataclass
from math import inf

from dfs.base.ids import Ino, SessionId

PATIENCE = 1.0  # seconds for which a session keeps its place after the answer to its request


@dataclass(slots=True)
class _Place:
    requests: int = 0  # that wait at the leader
    until: float = inf  # when the session loses the place
    is_called: bool = False  # The session knows that it is first.


class FileTurns:
    """The queues of one term. It is true while any session has a place."""

    def __init__(self) -> None:
        self._queues: dict[Ino, dict[SessionId, _Place]] = {}  # each in order of arrival

    def __bool__(self) -> bool:
        return bool(self._queues)

    def begin_wait(self, file: Ino, sid: SessionId) -> None:
        """Record a request, which takes the session's place or else the last one."""
        place = self._queues.setdefault(file, {}).setdefault(sid, _Place())
        place.requests += 1
        place.until = inf

    def end_wait(self, file: Ino, sid: SessionId, now: float, *, is_called: bool) -> None:
        """Record the answer to a request, or its failure."""
        place = self._queues[file][sid]
        place.requests -= 1
        place.is_called = is_called
        if not place.requests:
            place.until = now + PATIENCE

    def wait_time(self, file: Ino, sid: SessionId, now: float) -> float:
        """The most seconds for which the first session of the queue is still ahead of `sid`."""
        for other, place in self._queues.get(file, {}).items():
            if place.until > now:
                return 0.0 if other == sid else place.until - now
        return 0.0

    def served(self, sid: SessionId, now: float) -> None:
        """End the turns to which a session was called, and forget the places that have expired."""
        for file, queue in [*self._queues.items()]:
            for other, place in [*queue.items()]:
                has_had_turn = other == sid and place.is_called and not place.requests
                if has_had_turn or place.until <= now:
                    del queue[other]
            if not queue:
                del self._queues[file]
