"""The rules of the write lease: its journal entries, and when it is granted and revoked.

The leader grants the lease to a volume's only active session. That session then acknowledges
operations from its own view and commits them in the background. The lease's *epoch* and *holder*
are control state, so every new leader knows them. Each change increments the epoch, which thus is a
fencing token (Gray and Cheriton, 1989; Burrows, 2006). Wire names say "delegation".

The holder uses the lease until 12 s after it *sent* the last request whose reply named it. The
leader revokes after `SESSION_TIMEOUT` without a request, counted from the start of its term at the
earliest. The margin allows clock rates to differ by a tenth. A recall without progress also
outlasts the lease, because every reply during the recall tells the holder to stop.

A *passive* session follows the journal with `vol.tail`, which neither recalls the lease nor delays
its grant for long. Replies that name another holder do not keep such a session's view fresh, so it
recalls the lease as soon as it needs the current state.

This module does no I/O and reads no clock. `now` is the leader's monotonic time in seconds.
"""

from collections.abc import Collection, Container, Iterable

from dfs.base.ids import SessionId
from dfs.errors import Busy, DfsError, Fenced
from dfs.metadata.leader.requests import Commit, GrantLease, LeaseChange, ReturnLease, RevokeLease

SESSION_TIMEOUT = 15.0  # seconds without a request after which a session's view has expired
NO_PROGRESS = 30.0  # seconds of a recall without a commit, before the lease is revoked
RECALL_MAX = 120.0  # seconds of a recall, whatever the holder commits
QUIET = 1.0  # seconds without a request for the current state, before another session is granted
BACKOFF_MIN = 1.0  # seconds after a recall until the lease is granted again
BACKOFF_MAX = 60.0
CALM = 60.0  # seconds without a recall, after the backoff, that reset the backoff


class Delegated(Busy):
    """Another session holds the write lease, which is being recalled. Try again."""


def lease_entry(
    request: LeaseChange, epoch: int, holder: SessionId, sessions: Container[SessionId]
) -> tuple[int, ...] | None:
    """The body of the request's DELEGATION entry, or None if the request changes nothing."""
    if isinstance(request, GrantLease):
        return None if holder or request.sid not in sessions else (epoch + 1, request.sid)
    if isinstance(request, ReturnLease):
        return (epoch + 1, 0) if (holder, epoch) == (request.sid, request.epoch) else None
    if isinstance(request, RevokeLease):
        return (epoch + 1, 0, holder) if holder and epoch == request.epoch else None
    raise TypeError(f"{type(request).__name__} does not change a write lease")


def lease_rejection(request: Commit, epoch: int, holder: SessionId) -> DfsError | None:
    """The error if the write lease forbids this commit, or None.

    The error is final unless the request's epoch is above `epoch`, because epochs only grow.
    """
    if request.epoch:
        if (holder, epoch) == (request.sid, request.epoch):
            return None
        return Fenced(
            f"the write lease of epoch {request.epoch} no longer belongs to session {request.sid}:"
            f" the epoch is {epoch}; uncommitted changes made under that lease are lost"
        )
    return lease_busy(holder) if holder not in (0, request.sid) else None


def lease_busy(holder: SessionId) -> Delegated:
    """The error for a session that must wait for the lease holder."""
    return Delegated(
        f"session {holder} holds the volume's write lease, which is being recalled: try again"
    )


class LeaseTimers:
    """The leader's timers for session liveness, recall and backoff. They last for one term."""

    __slots__ = (
        "_backoff",
        "_calm_at",
        "_last_seen",
        "_moved_at",
        "_not_before",
        "_passive",
        "_progress",
        "_reader",
        "recall_sent",
        "recalled_at",
        "since",
    )

    def __init__(self, now: float) -> None:
        """Start a term. Any session may have contacted the previous leader a moment ago."""
        self.since = now
        self.recalled_at: float | None = None  # when the current lease was recalled
        self.recall_sent = False  # whether a reply has notified the holder
        self._last_seen: dict[SessionId, float] = {}
        # The passive sessions, with the time of their last request other than `vol.tail`.
        self._passive: dict[SessionId, float] = {}
        self._reader: SessionId = 0  # the passive session that began the last recall
        self._progress = 0
        self._moved_at = 0.0
        self._not_before = now
        self._backoff = BACKOFF_MIN
        self._calm_at = now

    def touch(self, sid: SessionId, now: float) -> None:
        """Record that a request of the session arrived or was answered."""
        self._last_seen[sid] = now
        if sid in self._passive:
            self._passive[sid] = now

    def heartbeat(self, sid: SessionId, now: float) -> None:
        """Like `touch`, for a request that only follows the journal."""
        self._passive.setdefault(sid, self._last_seen.get(sid, self.since))
        self._last_seen[sid] = now

    def expired(
        self, sessions: Collection[SessionId], ttl: float, now: float
    ) -> tuple[SessionId, ...]:
        """Return the sessions that were idle for `ttl` seconds, and forget closed ones."""
        self._last_seen = {sid: at for sid, at in self._last_seen.items() if sid in sessions}
        self._passive = {sid: at for sid, at in self._passive.items() if sid in sessions}
        return tuple(sid for sid in sessions if self.idle_time(sid, now) > ttl)

    def last_seen_ago(self, sid: SessionId, now: float) -> float | None:
        """Seconds since the session's last request, or None if it sent none in this term."""
        at = self._last_seen.get(sid)
        return None if at is None else now - at

    def idle_time(self, sid: SessionId, now: float) -> float:
        """Seconds since the session's last request, or since the start of the term."""
        return now - max(self.since, self._last_seen.get(sid, self.since))

    def grant_delay(
        self, sid: SessionId, sessions: Iterable[SessionId], now: float, *, exclusive: bool = False
    ) -> float:
        """Seconds until `sid` may get the lease if no other session sends a request.

        A passive session must have been quiet for a moment. Any other session would recall the
        lease with its next watch, so it must have timed out. An `exclusive` session waits for all
        others to time out, because a revocation for one of its readers would end it for good.
        """
        wait = self._not_before - now
        for other in sessions:
            if other == sid:
                continue
            if not exclusive and (active_at := self._passive.get(other)) is not None:
                wait = max(wait, active_at + QUIET - now)
            else:
                wait = max(wait, SESSION_TIMEOUT - self.idle_time(other, now))
        return max(0.0, wait)

    def begin_recall(self, progress: int, now: float, by: SessionId = 0) -> bool:
        """Start a recall for session `by`; return False if one is already running.

        `progress` is the number of the holder's last request in the journal.
        """
        if self.recalled_at is not None:
            return False
        self.recalled_at = self._moved_at = now
        self._progress = progress
        self._reader = by if by in self._passive else 0
        return True

    def lease_changed(self, now: float) -> None:
        """End the recall, if there is one, and start the backoff.

        A reader's recall does not lengthen the backoff, or a program that polls would keep the
        lease from a writer for good.
        """
        if self.recalled_at is not None:
            if self._reader:
                self._not_before = now + BACKOFF_MIN
            else:
                self._back_off(now)
        self.recalled_at = None
        self.recall_sent = False

    def note_write(self, sid: SessionId, now: float) -> None:
        """Record a commit without the lease. If a writer began the recall, back off after all."""
        if sid == self._reader and self.recalled_at is None:
            self._reader = 0
            self._back_off(now)

    def _back_off(self, now: float) -> None:
        again = now < self._calm_at
        self._backoff = min(2 * self._backoff, BACKOFF_MAX) if again else BACKOFF_MIN
        self._not_before = now + self._backoff
        self._calm_at = self._not_before + CALM

    def revoke_delay(self, holder: SessionId, progress: int, now: float) -> float:
        """Seconds until the recalled lease may be revoked; zero or less means now."""
        if self.recalled_at is None:
            return RECALL_MAX
        if progress != self._progress:
            self._progress, self._moved_at = progress, now
        silent = SESSION_TIMEOUT - self.idle_time(holder, now)
        stuck = min(self._moved_at + NO_PROGRESS, self.recalled_at + RECALL_MAX) - now
        return min(silent, stuck)
