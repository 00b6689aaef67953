"""The rules of leases: their journal entries, and when they are granted and revoked.

The holder of a write lease acknowledges operations from its own view and commits them in the
background. The table of leases (`dfs.volume.grants.leases`) is control state, so every new leader
knows it. Each change increments its epoch, which thus is a fencing token (Gray and Cheriton, 1989;
Burrows, 2006). Wire names call the write lease on `/` the "delegation".

A holder uses its leases until 12 s after it *sent* the last request whose reply renewed them. The
leader revokes after `SESSION_TIMEOUT` without a request, counted from the start of its term at the
earliest. The margin allows clock rates to differ by a tenth. A recall without progress also
outlasts the leases, because every reply during the recall tells the holder to stop.

A *passive* session follows the journal with `vol.tail`, which recalls no lease. It knows the table,
and says what it needs from a holder. Requests of other sessions count as touching everything.

This module does no I/O and reads no clock. `now` is the leader's monotonic time in seconds.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from dfs.base.ids import NO_SESSION, ROOT_INO, Ino, SessionId
from dfs.errors import Busy, DfsError, Fenced
from dfs.metadata.leader.commit.requests import (
    Commit,
    GrantLease,
    GrantSubtree,
    LeaseChange,
    ReturnLease,
    ReturnSubtrees,
    RevokeLease,
)
from dfs.metadata.leader.core_view import CoreView
from dfs.volume.entries import knows_oplocks
from dfs.volume.grants.leases import MAX_FILE_LEASES, MAX_LEASES, Lease, LeaseStep, LeaseTable
from dfs.volume.records.entry_types import LeaseEntry, SubtreeLeaseEntry, VolumeLeaseEntry
from dfs.wire.methods.session_rpc import HOLDER_IS_SENDING

SESSION_TIMEOUT = 15.0  # seconds without a request after which a session's view has expired
NO_PROGRESS = 30.0  # seconds of a recall without a commit, before the lease is revoked
RECALL_MAX = 120.0  # seconds of a recall, whatever the holder commits
SLOW_RECALL_MAX = 600.0  # the same for a holder whose writes cross a slow link
SENDING_LIFETIME = 8.0  # seconds for which a report of such writes counts
# seconds without a commit or a lock request, before another session is granted `/`
IDLE_BEFORE_GRANT = 1.0
BACKOFF_MIN = 1.0  # seconds after a recall until the lease is granted again
BACKOFF_MAX = 60.0
BACKOFF_RESET_AFTER = 60.0  # seconds without a recall, after the backoff, that reset the backoff


class Delegated(Busy):
    """Another session holds a lease, which is being recalled. Try again."""


def lease_entry(request: LeaseChange, core: CoreView) -> LeaseEntry | None:
    """The entry for the request, or None if the request changes nothing."""
    table = core.leases
    epoch = table.epoch
    holder = table.holder
    if isinstance(request, GrantLease):
        free = not table.by_session and request.sid in core.sessions
        return VolumeLeaseEntry(epoch + 1, holder=request.sid) if free else None
    if isinstance(request, ReturnLease):
        holds = (holder, epoch) == (request.sid, request.epoch)
        return VolumeLeaseEntry(epoch + 1) if holds else None
    if isinstance(request, RevokeLease):
        is_held = holder and epoch == request.epoch
        return VolumeLeaseEntry(epoch + 1, closed=holder) if is_held else None
    if isinstance(request, GrantSubtree):
        step = int(LeaseStep.WRITE if request.write else LeaseStep.READ)
        step = int(LeaseStep.SHARED) if request.shared else step
        grant = SubtreeLeaseEntry(epoch + 1, holder=request.sid, step=step, roots=(request.root,))
        return grant if is_still_free(request, core) else None
    if isinstance(request, ReturnSubtrees):
        rows = () if holder else table.of(request.sid)
        roots = tuple(row.root for row in rows if request.epochs.get(row.root) == row.epoch)
        if not roots:
            return None
        return SubtreeLeaseEntry(epoch + 1, holder=request.sid, step=LeaseStep.RETURN, roots=roots)
    raise TypeError(f"{type(request).__name__} does not change a lease")


def is_still_free(request: GrantSubtree, core: CoreView) -> bool:
    """Whether the client's conclusion still holds that the lease conflicts with no other.

    The leader reads no tree. It only checks that no lease which could conflict was granted since
    the client looked, and that neither the root nor any other root has moved.
    """
    table = core.leases
    sid = request.sid
    rivals = table.by_root.get(request.root, {})
    sharers = table.shared.get(request.root, {})
    # A shared lease may join those of other sessions on its root. No other kind of lease may.
    if (sid in sharers or not all_know_oplocks(core)) if request.shared else sharers:
        return False
    knew_all = request.base >= (table.granted_at if request.write else table.write_granted_at)
    return (
        sid in core.sessions
        and not table.holder
        and len(table.of(sid)) < MAX_LEASES + MAX_FILE_LEASES
        and not (rivals if request.write else sid in rivals or table.writer_at(request.root))
        and (knew_all or core.grants.allow(request, table.granted_at))
        and not core.changed_since(request.base, request.keys, ())
    )


def all_know_oplocks(core: CoreView) -> bool:
    """COMPAT(0.3): whether every open session would respect a shared lease."""
    return all(map(knows_oplocks, core.nonces))


def lease_rejection(request: Commit, table: LeaseTable) -> DfsError | None:
    """The error if a lease forbids this commit, or None.

    The error is final unless the request's epoch is above the table's, because epochs only grow.
    """
    sid = request.sid
    if request.epoch:
        if table.writers.get(sid) == request.epoch:
            return None
        return Fenced(
            f"the write lease of epoch {request.epoch} no longer belongs to session {sid}: the"
            f" epoch is {table.epoch}; uncommitted changes made under that lease are lost"
        )
    # Only subtree leases exist, and the client vouches that the commit stays out of them.
    if table.partitioned and request.checked:
        return None
    holders = table.by_session if request.writing else table.writers
    return next((lease_busy(holder) for holder in holders if holder != sid), None)


def lease_busy(holder: SessionId, *, is_sending: bool = False) -> Delegated:
    """The error for a session that must wait for a lease holder."""
    text = f"session {holder} holds a lease on the volume, which is being recalled: try again"
    return Delegated(text, HOLDER_IS_SENDING) if is_sending else Delegated(text)


@dataclass(slots=True)
class Recall:
    """The recall of some of one session's leases."""

    began_at: float
    moved_at: float  # when `progress` last changed
    progress: int  # the number of the holder's last request in the journal
    whole: bool  # it is the write lease on `/`
    roots: dict[Ino, Ino] = field(default_factory=dict)  # root -> the inode that is wanted, or 0
    sent: bool = False  # whether a reply has notified the holder of `/`
    shared: set[Ino] = field(default_factory=set)  # the roots whose leases are shared
    in_turn: set[Ino] = field(default_factory=set)  # those for which all requests have queued
    is_slow: bool = False  # whether the holder has reported that its writes cross a slow link


class LeaseTimers:
    """The leader's timers for session liveness, recall and backoff. They last for one term."""

    __slots__ = (
        "_backoff",
        "_calm_at",
        "_excused_at",
        "_last_seen",
        "_not_before",
        "_passive",
        "_reader",
        "_recalled_at",
        "_sending_at",
        "_subtrees_from",
        "_was_shared",
        "recalls",
        "since",
    )

    def __init__(self, now: float) -> None:
        """Start a term. Any session may have contacted the previous leader a moment ago."""
        self.since = now
        self._excused_at = float("-inf")  # the time of the last `restart`
        self.recalls: dict[SessionId, Recall] = {}  # by holder
        self._last_seen: dict[SessionId, float] = {}
        self._sending_at: dict[SessionId, float] = {}
        # The passive sessions, with the time of their last request other than `vol.tail`.
        self._passive: dict[SessionId, float] = {}
        # the passive session that began the last recall of `/`
        self._reader: SessionId = NO_SESSION
        self._recalled_at: dict[Ino, float] = {}  # roots whose recall has just ended
        self._was_shared: set[Ino] = set()  # those of them whose leases were shared
        # These are the earliest times for a grant of `/` and for a grant of a subtree.
        self._not_before = self._subtrees_from = now
        self._backoff = BACKOFF_MIN
        self._calm_at = now  # A recall that ends before this time doubles the backoff.

    def restart(self, now: float) -> None:
        """Give all sessions their full time again, as a new term does. That is always safe."""
        self._excused_at = now
        for holder in self.recalls:
            self.restart_recall(holder, now)

    def touch(self, sid: SessionId, now: float) -> None:
        """Record that a request of the session arrived or was answered."""
        self._last_seen[sid] = now
        if sid in self._passive:
            self._passive[sid] = now

    def heartbeat(self, sid: SessionId, now: float) -> None:
        """Like `touch`, for a request that only follows the journal."""
        self._passive.setdefault(sid, self._last_seen.get(sid, self.since))
        self._last_seen[sid] = now

    def note_sending(self, sid: SessionId, now: float, *, has_write_lease: bool) -> None:
        """Record that the session's writes cross a slow link. A later revocation is always safe."""
        self._sending_at[sid] = now
        if has_write_lease and (recall := self.recalls.get(sid)) is not None:
            recall.moved_at = now
            recall.is_slow = True

    def is_sending(self, sid: SessionId, now: float) -> bool:
        """Whether `note_sending` was called lately."""
        return sid in self._sending_at and now < self._sending_at[sid] + SENDING_LIFETIME

    def is_passive(self, sid: SessionId) -> bool:
        """Whether the session has shown in this term that it respects subtree leases."""
        return sid in self._passive

    def expired(
        self, sessions: Collection[SessionId], ttl: float, now: float
    ) -> tuple[SessionId, ...]:
        """Return the sessions that were idle for `ttl` seconds, and forget closed ones."""
        self._last_seen = {sid: at for sid, at in self._last_seen.items() if sid in sessions}
        self._passive = {sid: at for sid, at in self._passive.items() if sid in sessions}
        self._sending_at = {sid: at for sid, at in self._sending_at.items() if sid in sessions}
        return tuple(sid for sid in sessions if self.idle_time(sid, now) > ttl)

    def last_seen_ago(self, sid: SessionId, now: float) -> float | None:
        """Seconds since the session's last request, or None if it sent none in this term."""
        at = self._last_seen.get(sid)
        return None if at is None else now - at

    def idle_time(self, sid: SessionId, now: float) -> float:
        """Seconds since the session's last request, the start of the term, or `restart`."""
        return min(self.silence(sid, now), now - self._excused_at)

    def silence(self, sid: SessionId, now: float) -> float:
        """Seconds since the session's last request, or the start of the term."""
        return now - max(self.since, self._last_seen.get(sid, self.since))

    def grant_delay(
        self, sid: SessionId, sessions: Iterable[SessionId], now: float, *, exclusive: bool = False
    ) -> float:
        """Seconds until `sid` may get the write lease on `/` if no other session sends a request.

        A passive session must have been quiet for a moment. Any other session would recall the
        lease with its next watch, so it must have timed out. An `exclusive` session waits for all
        others to time out. COMPAT(0.5): a revocation for a reader ends such a client for good.
        """
        wait = self._not_before - now
        for other in sessions:
            if other == sid:
                continue
            if not exclusive and (active_at := self._passive.get(other)) is not None:
                wait = max(wait, active_at + IDLE_BEFORE_GRANT - now)
            else:
                wait = max(wait, SESSION_TIMEOUT - self.silence(other, now))
        return max(0.0, wait)

    def may_grant_subtree(
        self, root: Ino, others: Iterable[SessionId], now: float, *, shared: bool = False
    ) -> bool:
        """Whether no request waits for this root, and no watch of `others` would recall it."""
        # `-BACKOFF_MIN` stands for no recent recall: its backoff has ended at time 0.
        recalled_at = self._recalled_at.get(root, -BACKOFF_MIN)
        if shared and root not in self._was_shared:  # The session that recalled it can share too.
            recalled_at = -BACKOFF_MIN
        if now < max(self._subtrees_from, recalled_at + BACKOFF_MIN):
            return False
        if any(root in recall.roots for recall in self.recalls.values()):
            return False
        return all(o in self._passive or self.silence(o, now) > SESSION_TIMEOUT for o in others)

    def pause_subtree_grants(self, now: float) -> None:
        """Grant no subtree lease for a moment, because a request waits for all of them to end."""
        self._subtrees_from = now + BACKOFF_MIN

    def begin_recall(
        self,
        lease: Lease,
        progress: int,
        now: float,
        by: SessionId = NO_SESSION,
        want: Ino = 0,
        *,
        in_turn: bool = False,
    ) -> bool:
        """Recall a lease for session `by`; return False if it is being recalled already.

        `progress` is the number of the holder's last request in the journal. A session that waits
        `in_turn` needs no backoff after the return, because its queue keeps the others away.
        """
        whole = lease.write and lease.root == ROOT_INO and not lease.shared
        recall = self.recalls.setdefault(lease.sid, Recall(now, now, progress, whole))
        if not in_turn:
            recall.in_turn.discard(lease.root)
        if lease.root in recall.roots:
            return False
        if in_turn:
            recall.in_turn.add(lease.root)
        recall.roots[lease.root] = want
        if lease.shared:
            recall.shared.add(lease.root)
        if whole:
            self._reader = by if by in self._passive else NO_SESSION
        return True

    def leases_changed(self, held: Mapping[SessionId, Collection[Ino]], now: float) -> None:
        """End the recalls of leases that are not `held` any more, and start their backoff.

        A reader's recall of `/` does not lengthen the backoff, or a program that polls would keep
        the lease from a writer for good.
        """
        self._recalled_at = {r: at for r, at in self._recalled_at.items() if at + BACKOFF_MIN > now}
        self._was_shared.intersection_update(self._recalled_at)
        for holder, recall in [*self.recalls.items()]:
            self._was_shared |= recall.shared
            for root in [root for root in recall.roots if root not in held.get(holder, ())]:
                del recall.roots[root]
                recall.began_at = recall.moved_at = now
                if root not in recall.in_turn:
                    self._recalled_at[root] = now
            if recall.roots:
                continue
            del self.recalls[holder]
            if recall.whole and self._reader:
                self._not_before = now + BACKOFF_MIN
            elif recall.whole:
                self._back_off(now)

    def note_write(self, sid: SessionId, now: float) -> None:
        """Record a commit without the lease. If a writer began the recall, back off after all."""
        if sid == self._reader and not self.recalls:
            self._reader = NO_SESSION
            self._back_off(now)

    def _back_off(self, now: float) -> None:
        again = now < self._calm_at
        self._backoff = min(2 * self._backoff, BACKOFF_MAX) if again else BACKOFF_MIN
        self._not_before = now + self._backoff
        self._calm_at = self._not_before + BACKOFF_RESET_AFTER

    def restart_recall(self, holder: SessionId, now: float) -> None:
        """Give a holder the full time to commit again. An unresponsive holder gains nothing."""
        if (recall := self.recalls.get(holder)) is not None:
            recall.began_at = recall.moved_at = now

    def revoke_delay(self, holder: SessionId, progress: int, now: float) -> float:
        """Seconds until the holder's recalled leases may be revoked; zero or less means now."""
        recall = self.recalls.get(holder)
        if recall is None:
            return RECALL_MAX
        if progress != recall.progress:
            recall.progress = progress
            recall.moved_at = now
        until_timeout = SESSION_TIMEOUT - self.idle_time(holder, now)
        limit = SLOW_RECALL_MAX if recall.is_slow else RECALL_MAX
        until_stalled = min(recall.moved_at + NO_PROGRESS, recall.began_at + limit) - now
        return min(until_timeout, until_stalled)
