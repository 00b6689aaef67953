"""The state that the tasks of a `Session` share, and the session's life cycle."""

import errno
import logging
from enum import Enum, auto
from math import inf
from typing import TYPE_CHECKING

import trio

from dfs.base.gc_epochs import gc_epoch_of
from dfs.base.ids import NO_SESSION, SessionId
from dfs.client.connect import Cluster
from dfs.client.hard.outages import OutageRetrier
from dfs.client.session.commit.stranded import HeldLock, ReintegrationResult, StrandedChanges
from dfs.client.session.commit.write_lease import WriteLease, WriteLeaseKind
from dfs.client.session.hooks import SessionHooks
from dfs.client.session.leases.lease_planner import LeasePlanner
from dfs.client.session.leases.own_leases import OwnLeases
from dfs.client.session.leases.own_oplocks import OwnOplocks
from dfs.client.session.open_sessions import OpenSessions
from dfs.client.session.recovery import LastCommit, SessionRecovery
from dfs.client.session.router import VolumeRouter
from dfs.client.session.slow_link import SlowLinkGrace
from dfs.client.session.view.freshness import Freshness
from dfs.errors import Busy, DfsError, FsError, VolumeDeleted
from dfs.rpc.flow.slow_requests import slow_requests_of
from dfs.volume import entries
from dfs.volume.grants.evictions import EXCLUSIVE_CLIENT, PROCESS_SUFFIX, client_of, eviction_behind
from dfs.volume.grants.leases import LeaseTable
from dfs.volume.records.params import VolumeParams
from dfs.wire.methods import session_rpc, watch_rpc

if TYPE_CHECKING:
    from dfs.client.session.commit.commit_trace import CommitTrace
    from dfs.volume.view import View

log = logging.getLogger(__name__)


class SessionPhase(Enum):
    """The life cycle of a `Session`. Only the methods of `SessionState` in this table change it.

    | from    | method           | to                                                      |
    |---------|------------------|---------------------------------------------------------|
    | OPENING | `begin`          | OPEN                                                    |
    | OPENING | `start_closing`  | CLOSED                                                  |
    | OPEN    | `lose`           | OPENING, or ENDED if the session cannot be replaced     |
    | OPEN    | `inherit`        | OPENING                                                 |
    | OPEN    | `start_closing`  | CLOSING                                                 |
    | CLOSED  | `begin`          | CLOSING: an open request that was in flight succeeded   |
    | any     | `give_up`        | ENDED                                                   |
    | any     | `fence`          | ENDED                                                   |
    | any     | `volume_deleted` | ENDED                                                   |
    | any     | `end_if_evicted` | ENDED                                                   |
    """

    OPENING = auto()  # There is no session at the leader, and the `Watcher` is opening one.
    OPEN = auto()
    CLOSING = auto()  # As OPEN, but the end of the session is expected and is not a loss.
    CLOSED = auto()  # There is no session at the leader, and none is wanted.
    ENDED = auto()  # No session can be opened again; `end_reason` says why.


class SessionState:
    """What a client knows about its session on one volume, across losses and reopens.

    `generation` counts the sessions opened so far. Code that awaits a reply notes the generation
    first, and ignores the reply if that session has ended in the meantime (`is_current`).
    """

    def __init__(
        self,
        cluster: Cluster,
        volume: bytes,
        mode: str,
        deadline: float,
        recovery: SessionRecovery,
        name: str = "",
    ) -> None:
        # Never reassigned.
        self.cluster = cluster
        self.clock = cluster.clock
        self.volume = volume
        self.name = name
        self.exclusive = mode == "rwx"
        self.mode = "rw" if self.exclusive else mode
        self.deadline = deadline
        self.hard = deadline == inf
        self.retrier = OutageRetrier(hard=self.hard, check=self.check_may_wait)
        self.recovery = recovery
        self.router = VolumeRouter(cluster, volume, self._note_error)
        self.hooks = SessionHooks()
        self.commit_wakeup = trio.lowlevel.ParkingLot()  # where the commit task sleeps
        self.own_leases = OwnLeases(self.hooks, self.commit_wakeup.unpark_all)
        self.freshness = Freshness(cluster.clock, self.own_leases)
        self.grace = SlowLinkGrace(cluster.clock, self.router, self.freshness, deadline)
        self.pending = WriteLease()  # the changes under own write leases that the journal lacks
        self.oplocks = OwnOplocks(self.pending)
        self.lease_table = LeaseTable()  # of all sessions; `JournalFollower` keeps it at the view
        self.planner = LeasePlanner(self.lease_table)
        self.open_sessions = OpenSessions()
        # Written by the methods of this class, which any task may call.
        self._enter(SessionPhase.OPENING)
        self.end_reason = ""
        self.gave_up = False
        self.fenced = False
        self.single_use = False  # see `Session.end_on_loss`
        self.stranded: StrandedChanges | None = None  # in OPENING, until `end_reintegration`
        self.due_loss = ""  # the reason for `lose_before_next_change`, until the session is lost
        self.incomplete_reintegrations = 0
        self.eviction: DfsError | None = None
        self._deletion: VolumeDeleted | None = None
        self._gc_cycle = 0  # the newest one known to have begun in the volume
        # Written when the `Watcher` opens a session.
        self.generation = 0
        self.sid: SessionId = NO_SESSION
        self.params: VolumeParams = {}
        self.view: View  # one object for all generations; `JournalFollower` advances it
        self.allows_format_6 = False  # `JournalFollower` keeps it at the view
        self.nonce = b""  # identifies the open request, and so the session
        self.last_commits: dict[bytes, LastCommit] = {}  # of ended sessions, by nonce
        self.leases_known = False  # False while the view has skipped changes of `lease_table`
        # Written by `LockClient`: it may have granted locks in subtree leases without the leader.
        self.locks_on_loan = False
        # Reset when a session opens. `InodeAllocator` writes the first, `Committer` the second.
        self.inodes_allocated = 0
        self.traced_nonce = b""  # `nonce` if the last commit request has a `CommitTrace`
        # The traces of the last validated request, by its number and their index in it.
        self.last_traces: dict[tuple[int, int], CommitTrace] = {}
        # The last validated commit that the view has, and the `nonce` of its session.
        self.commit_in_view: tuple[bytes, LastCommit] = b"", ()
        self.traced_since: int | None = None  # the view's entry before it, while it is in flight

    @property
    def lease(self) -> WriteLease:
        """COMPAT(0.5): `pending`."""
        return self.pending

    @property
    def leases(self) -> LeaseTable:
        """COMPAT(0.5): `lease_table`."""
        return self.lease_table

    def _enter(self, phase: SessionPhase) -> None:
        self.phase = phase
        # Whether a session exists at the leader. It is an attribute because every commit reads it.
        self.active = phase in (SessionPhase.OPEN, SessionPhase.CLOSING)

    def is_current(self, generation: int) -> bool:
        """Whether the session of this generation is still active."""
        return generation == self.generation and self.active

    def begin(self, sid: SessionId, params: VolumeParams, view: "View") -> None:
        """Record that the leader has opened a session."""
        rolled_back = self.generation > 0 and timeline_of(params) != timeline_of(self.params)
        self.params = params
        self.view = view
        self.allows_format_6 = bool(params.get(entries.FORMAT_6))
        self.note_gc_cycle(params.get("round", 0))
        self.open_sessions.forget()
        self.lease_table.restore(0, {}, 0, NO_SESSION)
        self.leases_known = False
        self.generation += 1
        self.sid = sid
        closed = self.phase is SessionPhase.CLOSED
        self._enter(SessionPhase.CLOSING if closed else SessionPhase.OPEN)
        if rolled_back:
            log.warning(
                "volume %s was rolled back: uncommitted changes are discarded", self.volume.hex()
            )
            self.hooks.notify_fenced(True, set())

    def start_closing(self) -> None:
        """Record that the application is closing the session."""
        if self.phase is not SessionPhase.ENDED:
            self._enter(SessionPhase.CLOSING if self.active else SessionPhase.CLOSED)

    def lose(self, why: str, generation: int = 0, *, refused: bool = False) -> None:
        """Record that the session is lost. Its unfinished work is stranded or lost.

        The call has no effect if `generation` is given and names an earlier session.
        `refused` means that the leader has rejected changes, and would reject them again.
        """
        if self.phase is not SessionPhase.OPEN or generation not in (0, self.generation):
            return
        log.warning("session %x on volume %s has ended: %s", self.sid, self.volume.hex(), why)
        if self.exclusive and not (self.recovery.redone or self.single_use or refused):
            self.recovery.start_over()
        self._enter(SessionPhase.OPENING)
        self.freshness.invalidate()
        locks = self.hooks.strand_locks()
        reintegrates = self.hooks.reintegrate is not None
        if self.eviction is not None:
            self._end(why)
        elif self.exclusive and not self._may_resume_exclusive:
            self._end("the exclusive session has ended: mount again")
        elif self.single_use:
            self._end(f"the session has ended: {why}")
        elif not self.recovery.redone:  # A successor's own recovery deals with the loss.
            reintegrates = False
        elif locks and not reintegrates:
            self._end(f"the session has ended, and its locks were released: {why}")
        self.own_leases.clear()
        self.router.leader = None
        discard = self.pending.lease_kind is not WriteLeaseKind.NONE or self.exclusive
        lost = "the session was lost, together with changes that were not yet on stable storage"
        error = FsError(lost if self.eviction is None else why, errno.EIO)
        if reintegrates and not self.end_reason:
            self.stranded = self._strand(locks)
        self.due_loss = ""
        self.hooks.notify_fenced(discard, self.pending.lose(None if self.stranded else error))

    def inherit(self, stranded: StrandedChanges) -> None:
        """Take the session that `begin` has described for one that another process has lost."""
        self._enter(SessionPhase.OPENING)
        self.nonce = stranded.nonce
        self.stranded = stranded
        self.hooks.notify_fenced(True, set())

    def lose_before_next_change(self, why: str) -> None:
        """`lose` the session just before the journal next changes the items of the view.

        The reintegration then starts from the same view as it would now. Until then the session
        serves reads, whereas a journal that accepts no entry could not open another session.
        """
        if self.phase is SessionPhase.OPEN:
            self.due_loss = why

    def note_conflict(self) -> None:
        """Make syncs wait for the reintegration, which has taken writes out of their files."""
        if self.stranded is not None:
            self.stranded = self.stranded._replace(has_conflict=True)

    @property
    def _may_resume_exclusive(self) -> bool:
        """Whether the leader would refuse the next session after another writer, and only then.

        It knows the last writer by its name, so no other client may have that name.
        """
        if self.single_use or self.hooks.reintegrate is None or not self.recovery.redone:
            return False
        # COMPAT(0.4): its leaders record no writer.
        is_recorded = self.params.get(EXCLUSIVE_CLIENT) == client_of(self.name)
        return is_recorded and PROCESS_SUFFIX.search(self.name) is not None

    def _strand(self, locks: list[HeldLock]) -> StrandedChanges:
        since = self.view.seq
        if self.pending.batches:
            since = self.pending.batches[0].seq
        if self.traced_since is not None:
            since = min(since, self.traced_since)
        return StrandedChanges(
            sid=self.sid,
            nonce=self.nonce,
            view=self.view.copy(),
            operations=self.pending.strand(),
            last_sent=self.pending.last_sent,
            since=since,
            had_write_lease=self.pending.lease_kind is not WriteLeaseKind.NONE,
            had_commit_in_flight=self.traced_since is not None,
            locks=locks,
            was_due=bool(self.due_loss),
            retained=self.pending.retained(),
        )

    @property
    def has_stranded_operations(self) -> bool:
        """Whether changes under a lost write lease, or in a conflict, wait for a reintegration."""
        stranded = self.stranded
        return stranded is not None and (stranded.had_write_lease or stranded.has_conflict)

    async def reintegrate(self) -> ReintegrationResult | None:
        """Settle what is stranded, if anything. That precedes each open. Raises `DfsError`."""
        if self.stranded is None or self.hooks.reintegrate is None:
            return None
        nonce = self.stranded.nonce
        result = await self.hooks.reintegrate()
        if result.last_commit:
            self.last_commits[nonce] = result.last_commit
            self.traced_nonce = b""
        if result.lock_keeper:
            self.recovery.succeed(result.lock_keeper, result.lock_keeper_id)
        return result

    def end_reintegration(self, result: ReintegrationResult) -> None:
        """Record that the session which follows a reintegration is open at the leader."""
        if not result.complete:
            self.incomplete_reintegrations += 1
        self._forget_stranded()

    def settle_recorded_commits(self) -> None:
        """Tell the `ChangeRecorder` what became of the previous session's transactions.

        Their callers find that out only later, and the process may die before they do.
        """

        def outcome(number: int, index: int) -> bool | None:
            trace = self.last_traces.get((number, index))
            if trace is None:  # It got its reply, and the recorder keeps no refused transaction.
                return True
            if trace.in_doubt:
                return trace.result_from(self.last_commits.get(trace.nonce, ()))
            return trace.committed

        self.pending.recorder.session_replaced(outcome)
        self.last_traces = {}

    def _forget_stranded(self) -> None:
        self.stranded = None
        self.pending.recorder.batches_lost()
        self.pending.notify_change()

    def volume_deleted(self, error: VolumeDeleted) -> None:
        """Record that the volume was deleted; all uncommitted changes are discarded."""
        log.warning("%s: all further reads and writes fail", error)
        self._deletion = error
        self._end(str(error))
        self._forget_stranded()
        self.hooks.notify_fenced(True, set())

    def give_up(self, why: str) -> None:
        """End the session for good. All waits fail, and changes that are not durable are lost."""
        self.gave_up = True
        self._end_for_good(why)

    def fence(self, why: str) -> None:
        """End the session for good, because its programs must not continue after a conflict."""
        self.fenced = True
        self._end_for_good(why)
        self.hooks.notify_changed(None)  # Caches above must not answer either.

    def end_if_evicted(self, error: DfsError) -> None:
        """End the session for good if the error says that the client is evicted."""
        if self.eviction is None and (refusal := eviction_behind(error)) is not None:
            log.error("%s", refusal)
            self.eviction = refusal
            self._end_for_good(str(refusal))

    def _end_for_good(self, why: str) -> None:
        self.single_use = True
        self.lose(why)
        self._end(why)
        self._forget_stranded()
        self.hooks.notify_fenced(True, set())

    def _end(self, why: str) -> None:
        self._enter(SessionPhase.ENDED)
        self.end_reason = why
        self.freshness.end()
        self.retrier.abort()

    def check(self) -> None:
        """Raise `FsError` EIO in the phase ENDED."""
        if self.end_reason:
            raise FsError(self.end_reason, errno.EIO) from self._deletion or self.eviction

    @property
    def is_refused(self) -> bool:
        """Whether a hard session must not wait, because the cluster answers and refuses it."""
        return self.hard and bool(self.freshness.denied)

    def check_may_wait(self) -> None:
        """Raise `FsError` if the session has ended for good, or `is_refused`."""
        self.check()
        if self.is_refused:
            raise FsError(self.freshness.denied, self.freshness.denied_errno)

    def _note_error(self, error: DfsError) -> None:
        self.end_if_evicted(error)
        if isinstance(error, Busy) and session_rpc.HOLDER_IS_SENDING in error.details:
            # The request has waited for another client's link, as if its own reply were slow.
            slow_requests_of(self.cluster.rpc).report(watch_rpc.TAIL.name)
        if isinstance(error, Busy) and session_rpc.LEADER_IS_SENDING in error.details:
            # The link between the replicas is a part of the way of every commit.
            slow_requests_of(self.cluster.rpc).report(session_rpc.COMMIT.name)

    def note_slow_request(self, method: str) -> None:
        """React to a request of this process that is slow but moves."""
        is_opening = self.phase is SessionPhase.OPENING
        if not (self.active or is_opening) or method.startswith("chunk."):
            return
        self.grace.extend()
        self.grace.keep_contact(self.volume, self.sid if self.active else NO_SESSION)
        if method == session_rpc.COMMIT.name and self.pending.in_flight is not None:
            self.pending.pace.note_delay()
            # The fast path of a sync has no deadline but the timeout of its one request.
            self.pending.resolve_waiters(False)

    def note_gc_cycle(self, number: int) -> None:
        """Record that this GC cycle has begun in the volume."""
        self._gc_cycle = max(self._gc_cycle, number)

    @property
    def min_gc_epoch(self) -> int:
        """See `Session.min_gc_epoch`."""
        return gc_epoch_of(self._gc_cycle - 1) if self._gc_cycle > 1 else 0

    async def wait_fresh(self, give_up: float, began: float | None = None) -> None:
        """Wait until the view may answer an operation that started at `began` (default: now).

        Raises `FsError`: EIO at the monotonic time `give_up`, EACCES if access is denied.
        """
        freshness = self.freshness
        began = self.clock.monotonic() if began is None else began
        if self.active and not (freshness.denied or freshness.covers(began)):
            freshness.request_refresh()  # The long poll in flight may be too old, or take seconds.
        if not await freshness.wait(self.grace.limit(give_up), began):
            self.check()
            if freshness.denied:
                raise FsError(freshness.denied, freshness.denied_errno)
            raise self.router.no_quorum(self.deadline)


def timeline_of(params: VolumeParams) -> int:
    """The volume's timeline, which changes with every rollback."""
    return int(params.get(entries.TIMELINE, 0))
