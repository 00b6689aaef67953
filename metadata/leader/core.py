"""The leader's state machine, which validates transactions and forms journal entries.

The leader knows nothing of POSIX. A transaction lists the keys and groups that it read, the
sequence number at which it read them, and its effects. It is accepted unless a later entry wrote
something that it read. This is optimistic concurrency control with backward validation (Kung and
Robinson, 1981), so every history is serializable in journal order.

A commit result depends only on *chosen* entries. The conflict window reaches back exactly to the
last checkpoint's `covered`, and each entry records the outcome of its requests. Every leader
therefore gives the same answer, and a client may resend a request to any replica.

An entry is chosen once a majority has stored it, and `covered` is the last entry that a
checkpoint's tree contains. The *conflict window* has the last entry that wrote each key and group.
The *control state* consists of the volume's parameters, sessions and leases, and a *control
request* is any request but a commit. In a commit, `no` numbers the request within its session,
`base` is the entry at which it read, and `epoch` is that of its write lease, or 0 without one.

The design has three rules. Each has a mutant in the simulator that breaks it.

- An outcome is returned only when a chosen entry proves it. A transaction that conflicts with an
  unchosen batch waits and is validated again, because that batch may be lost.
- Resent requests are detected when the batch is formed, not on arrival, because the first copy may
  still be queued or in flight.
- A statement about the current state (a read is still valid, a session is unknown) needs a
  confirmation of leadership that began after the request arrived (`FormedBatch.confirm`).

Commits under a write lease (`leases/write_lease.py`) are not validated, because no other session
can have written what the lease covers. Other commits must wait for the leases that they may touch.
`form_batch` and `answer_confirmed` check this, since the leases can change while a request waits. A
holder's synced changes may exist only on witnesses, so a request that needs them waits in `intents`
for a replay.

At most one batch is in flight. `apply_entry` must see every chosen entry, in order, before the next
batch is formed. Nothing here waits or does I/O; `term.py` does that.
"""

from collections import deque
from collections.abc import Callable, Iterable

from dfs.base.gc_epochs import CYCLE_BASE, gc_cycle_of
from dfs.base.ids import NO_SESSION, SessionId
from dfs.errors import Corrupt, DfsError, InvalidArgument, Outdated
from dfs.metadata.leader.clients import final_commits, spent_nonces
from dfs.metadata.leader.clients.exclusion import conflicting
from dfs.metadata.leader.commit.batches import (
    Answer,
    Answers,
    CommitResults,
    FormedBatch,
    InFlightBatch,
    accepted_effects,
)
from dfs.metadata.leader.commit.generations import IntentGenerations
from dfs.metadata.leader.commit.requests import (
    Close,
    Commit,
    GrantLease,
    GrantSubtree,
    Mark,
    Open,
    Request,
    RevokeLease,
    Succeed,
)
from dfs.metadata.leader.control import confirmed_answer, plan
from dfs.metadata.leader.deletion import client_sessions, session_ended
from dfs.metadata.leader.leases.grant_paths import GrantPaths
from dfs.metadata.leader.leases.write_lease import lease_rejection
from dfs.metadata.leader.locking import absences
from dfs.metadata.leader.sessions import DELETED, EXCLUSIVE, ControlState, SessionRecord
from dfs.volume import entries
from dfs.volume.conflict_window import ConflictWindow
from dfs.volume.effects import DataPart, settle
from dfs.volume.grants import evictions, host_fences, leases
from dfs.volume.grants.leases import LeaseTable
from dfs.volume.grants.sharing import DirectorySums
from dfs.volume.records.entry_types import (
    CheckpointEntry,
    CloseEntry,
    ConfigEntry,
    DataEntry,
    EvictionEntry,
    FormatEntry,
    GenesisEntry,
    GrantsEntry,
    HostFenceEntry,
    KnownEntry,
    LeaseEntry,
    MarkEntry,
    SessionEntry,
    TypedEntry,
    UnknownEntry,
    WatchEntry,
    closed_by,
    pack_entry,
    typed_entry,
)
from dfs.volume.records.labels import genesis_params
from dfs.volume.records.params import VolumeParams
from dfs.volume.validation import sets_limits
from dfs.volume.watching import WATCHED

BATCH_BYTES = 1 << 20  # of effects in one entry; a larger request has an entry to itself
MAX_CHUNK_AGE = 12 * 3600 * 10**9  # ns; half of the time that unreferenced chunks are kept
UNBOUNDED = 1 << 62  # only checkpoints shorten the conflict window
WRITERS = 100  # session names that are kept for display
_UPGRADE = "a newer version wrote it, upgrade this node"


class LeaderCore:
    """The state of one volume at its leader.

    Feed it the journal from the genesis, or from at or before the `covered` of a checkpoint entry.
    It is `complete` once it knows the control state.
    """

    def __init__(self, seq: int = 0) -> None:
        """The first entry to apply is `seq + 1`."""
        self.seq = seq
        self.stamp = 0  # the newest timestamp of an entry, in ns
        self.complete = seq == 0
        self.covered = 0
        self.root = b""  # the hash of the tree that contains the entries up to `covered`
        self.params: VolumeParams = {}
        self.gc_cycle = 0  # as of the last MARK
        self.marked = 0  # seq of that MARK, if this core has seen it
        self.last_data = 0  # seq of the last DATA entry, likewise
        self.writers: dict[SessionId, str] = {}  # sessions that wrote in this GC cycle, by name
        self.previous_writers: dict[SessionId, str] = {}  # the same for the previous cycle
        self.tree_bytes = 0
        self.sessions: dict[SessionId, SessionRecord] = {}
        self.absences = absences.ClientAbsences()
        self.final_commits = final_commits.FinalCommits()
        self.spent_nonces = spent_nonces.SpentNonces()
        self.writers_known_after = 0  # see `dfs.volume.grants.evictions`
        self.leases = LeaseTable()
        self.sums = DirectorySums(self.leases)
        self.deletion: SessionRecord | None = None  # the marker session of a deleted volume
        self.evicted: frozenset[SessionId] = frozenset()  # an index of `params`
        self.batches_proposed = 0
        self.batches_chosen = 0  # number of the last proposed batch that was chosen
        self.nonces: dict[bytes, SessionId] = {}  # identifies resent opens
        # Listeners, called with (old, successor) in the step in which a session is succeeded, so
        # that the leader's in-memory state moves atomically.
        self.on_succeeded: list[Callable[[SessionId, SessionId], None]] = []
        self.intents = IntentGenerations()
        self._window = ConflictWindow(seq, UNBOUNDED)
        self.grants = GrantPaths(self._window.changed_since)
        self._data: deque[Commit] = deque()
        self._control: deque[Request] = deque()
        self._flight: InFlightBatch | None = None

    @property
    def allows_format_6(self) -> bool:
        """Whether clients may write paged chunks; see `clients/format_gate.py`."""
        return bool(self.params.get(entries.FORMAT_6))

    # -------------------------------------------------------------------------- chosen entries

    def apply_entry(self, seq: int, entry: bytes) -> Answers:
        """Apply the next chosen entry, and return the answers that it proves.

        Raises `Corrupt` for an entry that this version cannot read. The core is unusable then.
        """
        if seq != self.seq + 1:
            raise Corrupt(f"journal entry {seq} follows {self.seq}")
        flight = self._flight
        if flight is not None and (entry is flight.payload or entry == flight.payload):
            self._flight = None
            self.batches_chosen = self.batches_proposed
            if flight.parts is not None:  # This leader's own DATA entry needs no decoding.
                self.seq = seq
                self._apply_data(flight.parts)
                return self._answers_of(flight)
            if isinstance(flight.control, GrantSubtree):
                self.grants.record(seq, flight.control, self.leases.granted_at)
            self._decode_and_apply(seq, entry)
            return self._answers_of(flight)
        self._decode_and_apply(seq, entry)
        return []

    def _answers_of(self, flight: InFlightBatch) -> Answers:
        if flight.parts is None:
            return flight.answers
        seq = self.seq
        commits = zip(flight.answers, flight.parts, strict=False)  # `take_pending` leaves none.
        return [(request, (seq, results)) for (request, _), (_, _, results, _) in commits]

    def _decode_and_apply(self, seq: int, data: bytes) -> None:
        stored = entries.decode(data)
        try:
            entry = typed_entry(stored)
        except Corrupt as e:
            raise Corrupt(f"journal entry {seq}: {e}") from e
        if isinstance(entry, CheckpointEntry) and len(stored.body) > len(entry):
            raise Corrupt(f"journal entry {seq} is a checkpoint with unknown fields: {_UPGRADE}")
        try:
            self._apply(seq, stored.stamp, entry)
        except (TypeError, ValueError, IndexError, AttributeError) as e:
            raise Corrupt(f"journal entry {seq} is malformed: {e}") from e

    def _apply(self, seq: int, stamp: int, entry: TypedEntry) -> None:
        self.seq = seq
        self.stamp = max(self.stamp, stamp)
        if isinstance(entry, DataEntry):
            self._apply_data(entry.parts)
        elif isinstance(entry, CheckpointEntry):
            self._apply_checkpoint(entry.covered, entry.root, entry.control)
        elif isinstance(entry, MarkEntry):
            self._apply_mark(seq, entry.cycle)
        elif isinstance(entry, SessionEntry):
            self._window.opened(seq)  # even before `complete`; see `_apply_mark`
            if self.complete:
                self._apply_open(SessionRecord(entry.sid, entry.mode, entry.nonce, entry.label))
        elif isinstance(entry, UnknownEntry):
            raise Corrupt(
                f"journal entry {seq} is of kind {entry.kind}, which this program does not know:"
                f" {_UPGRADE}"
            )
        else:
            if isinstance(entry, ConfigEntry):
                self.intents.note_configured(seq)
            if leases.grants_subtree(entry):
                self._window.leased(seq)  # even before `complete`; see `_apply_mark`
            if self.complete:  # otherwise the next checkpoint repeats the result
                self._apply_control(seq, entry)

    def _apply_open(self, session: SessionRecord) -> None:
        self._add(session)
        if session.mode == EXCLUSIVE:
            self.absences.apply_exclusive_open()
        if session.writes and not session.kind.is_housekeeping:
            exclusive = session.mode == EXCLUSIVE
            if not self._is_of_exclusive_client(session):
                self.final_commits.forget()
                if exclusive:
                    # This may be a late copy of the first open of a client that was displaced
                    # since. That client is the last writer again, so the leader would readmit it.
                    # It then learns from this value that another writer came in between.
                    self.writers_known_after = self.seq - 1
            self.params = evictions.with_writer(self.params, session.name, exclusive=exclusive)

    def _is_of_exclusive_client(self, session: SessionRecord) -> bool:
        """Whether a session is exclusive, and its client was the last to open for writing."""
        last_writer = self.params.get(evictions.EXCLUSIVE_CLIENT)
        return session.mode == EXCLUSIVE and last_writer == evictions.client_of(session.name)

    def _apply_control(self, seq: int, entry: KnownEntry) -> None:
        """Apply an entry to the control state."""
        self.leases.apply(seq, entry)
        if isinstance(entry, EvictionEntry):
            self.params = evictions.with_eviction(self.params, entry.client, entry.sids)
            self.evicted = evictions.evicted_sessions(self.params)
        elif isinstance(entry, HostFenceEntry):
            self.params = host_fences.with_host_fence(self.params, entry.fence)
            self.evicted = evictions.evicted_sessions(self.params)
        elif isinstance(entry, GrantsEntry):
            self.absences.apply_grants(seq, entry.grants)
        elif isinstance(entry, WatchEntry):
            self.params = {**self.params, WATCHED: True}
        elif isinstance(entry, FormatEntry):
            self.params = {**self.params, entries.FORMAT_6: entry.allowed}
        elif isinstance(entry, CloseEntry):
            self._close_sessions(entry.sids, entry.successor)
        elif isinstance(entry, LeaseEntry):
            self._close_sessions(closed_by(entry), entry.holder)
        elif isinstance(entry, GenesisEntry):
            params = genesis_params(entry.params)
            self._set_gc_cycle(params.get("round", 0), params)
            self.root = params.get("root", b"")

    def _apply_data(self, parts: tuple[DataPart, ...]) -> None:
        seq = self.seq
        sessions = self.sessions
        record = self._window.record
        writers = self.writers
        self.last_data = seq
        if self.final_commits.ended:
            self.final_commits.forget()
        for sid, no, results, effects in parts:
            session = sessions.get(sid)
            if session is not None:
                session.no = no
                session.seq = seq
                session.results = results
                session.commits += len(results)
                if len(writers) < WRITERS:
                    writers[sid] = session.name
            record(seq, effects)

    def _apply_checkpoint(self, covered: int, root: bytes, control: object) -> None:
        if not self.complete:
            state = ControlState.decode(control)
            self.leases.restore(self.seq, state.params, state.epoch, state.holder)
            self.absences.restore(self.seq, state.params)
            self.final_commits.restore(self.seq, state.params)
            self.spent_nonces.restore(state.params)
            self.writers_known_after = evictions.writers_known_after(state.params, self.seq)
            params = state.params.copy()
            params.pop(evictions.WRITERS_CHECKED, None)
            params.pop(absences.PARAMETER, None)
            params.pop(final_commits.PARAMETER, None)
            params.pop(spent_nonces.PARAMETER, None)
            params.pop(leases.PARAMETER, None)
            self._set_gc_cycle(params.get("round", 0), params)
            self.evicted = evictions.evicted_sessions(params)
            for session in state.sessions:
                self._add(session)
            self.complete = True
        if covered > self.covered:
            self.covered = covered
            self.root = root
            state = ControlState.decode(control)
            self.tree_bytes = state.tree_bytes
            if (timeline := state.params.get(entries.TIMELINE)) == self.seq:  # a rollback
                self.params = {**self.params, entries.TIMELINE: timeline}
                covered = timeline  # all earlier reads conflict
            self._window.forget(covered)

    def _apply_mark(self, seq: int, number: int) -> None:
        self._window.mark(seq)  # even before `complete`, because commit results depend on it
        if self.complete:
            if number > self.gc_cycle:
                self.writers, self.previous_writers = {}, self.writers
            self._set_gc_cycle(max(number, self.gc_cycle))
            self.marked = seq

    def _set_gc_cycle(self, number: int, params: VolumeParams | None = None) -> None:
        """Record the GC cycle, also in the parameters, which every checkpoint repeats."""
        self.gc_cycle = number
        known = params or self.params
        self.params = {**known, "round": number} if number else known

    def is_current_root(self, root: bytes) -> bool:
        """Whether `root` is the newest tree and no data was committed after it."""
        return self.root == root and self.last_data <= self.covered

    def needs_mark(self, request: Mark) -> bool:
        """Whether the request needs a MARK: data is in no tree yet, or a GC cycle has writers.

        Without writers, no commit has to be checked against the cycle. Sessions that wrote before
        the cycle must be distinguished from later ones, even if a checkpoint covers their data.

        A request that begins no cycle gets no MARK while an earlier one awaits its tree. Callers
        poll, and each MARK costs a build, so slow builds would fall further and further behind.
        """
        if request.round == entries.SAME and self.marked > self.covered:
            return False
        if self.last_data > self.covered:
            return True
        return request.round > 0 and (
            bool(self.writers) or any(s.writes for s in client_sessions(self.sessions.values()))
        )

    def _add(self, session: SessionRecord) -> None:
        if session.sid & entries.PLACEHOLDER_BIT:
            self.absences.placeholders[session.sid] = session
            return
        self.sessions[session.sid] = session
        self.nonces[session.nonce] = session.sid
        if session.mode == DELETED:
            self.deletion = session

    def _close_sessions(
        self, sids: Iterable[SessionId], successor_id: SessionId = NO_SESSION
    ) -> None:
        """Remove sessions. `successor_id` is the session that replaces them, or 0."""
        for sid in sids:
            self.absences.apply_close(self.seq, self.stamp, sid)
            session = self.sessions.pop(sid, None)
            if session is not None:
                self.nonces.pop(session.nonce, None)
                self.spent_nonces.apply_close(session)
                if self._is_of_exclusive_client(session):
                    self.final_commits.add(session)
                self.deletion = (
                    None if session is self.deletion else self.deletion
                )  # only older releases close the marker
                if (successor := self.sessions.get(successor_id)) is not None:
                    successor.succeed(session)
                    for listener in self.on_succeeded:
                        listener(sid, successor_id)

    # ---------------------------------------------------------------------------------- leases

    @property
    def epoch(self) -> int:
        """The epoch of the lease table."""
        return self.leases.epoch

    @property
    def holder(self) -> SessionId:
        """The session that holds the write lease on `/`, or 0."""
        return self.leases.holder

    @property
    def lessee(self) -> SessionId:
        """The session that holds the write lease on `/` or has a pending grant, or 0."""
        if self.holder:
            return self.holder
        return next(
            (r.sid for r in self._pending_control() if isinstance(r, GrantLease)), NO_SESSION
        )

    def is_being_fenced(self, sid: SessionId) -> bool:
        """Whether a pending request closes session `sid` or revokes its write lease.

        The session must get no reply about the current state until that is decided. The reply could
        arrive after other sessions were allowed to continue. A voluntary return is harmless.
        """
        return bool(sid) and any(
            (isinstance(r, RevokeLease) and sid == self.holder and r.epoch == self.epoch)
            or (isinstance(r, Close) and sid in r.sids)
            or (isinstance(r, Succeed) and sid == self.nonces.get(r.nonce))
            for r in self._pending_control()
        )

    @property
    def control_pending(self) -> bool:
        """Whether a control request is queued or in flight, apart from grants of subtree leases.

        Those end no session, and many are pending when mounts start together.
        """
        return any(type(request) is not GrantSubtree for request in self._pending_control())

    def _pending_control(self) -> list[Request]:
        flight = self._flight
        if flight is None or flight.control is None:
            return [*self.intents.waiting, *self._control]
        return [flight.control, *self.intents.waiting, *self._control]

    def replayed(self) -> None:
        """Requeue, at the front, the requests that waited for the replay of intents."""
        self._control.extendleft(reversed(self.intents.end(done=True)))

    # ------------------------------------------------------------------------------- the queue

    def submit(self, request: Request) -> None:
        """Queue a request for the next batch."""
        if type(request) is Commit:
            self._data.append(request)
        else:
            self._control.append(request)

    @property
    def idle(self) -> bool:
        """Whether nothing waits and nothing is in flight."""
        return not (self._data or self._control or self._flight)

    @property
    def in_flight(self) -> bool:
        """Whether a batch is in flight."""
        return self._flight is not None

    @property
    def window_names(self) -> int:
        """Number of keys and groups in the conflict window."""
        return len(self._window)

    def take_pending(self) -> list[Request]:
        """Remove and return all unanswered requests. A batch in flight stays in flight."""
        left: list[Request] = [*self.intents.waiting, *self._control, *self._data]
        self.intents.waiting.clear()
        self._data.clear()
        self._control.clear()
        if self._flight is not None:
            left += [request for request, _ in self._flight.answers]
            self._flight.answers = []
        return left

    def retract(self) -> list[Request]:
        """Like `take_pending`, for a batch in flight that the journal never proposed."""
        left = self.take_pending()
        self._flight = None
        return left

    def abandon(self) -> list[Request]:
        """Like `take_pending`, when leadership is lost. The core must not be used afterwards."""
        return self.retract()

    def form_batch(self, now: int) -> FormedBatch:
        """Form the next batch from the queued requests; `now` is the wall clock in ns.

        No batch may be in flight. Control requests go first: they are rare, and each gets an entry
        of its own.
        """
        if self._flight is not None or not self.complete:
            raise RuntimeError("a batch is in flight or the core is incomplete")
        formed = FormedBatch(None, [], [])
        while self._control and formed.payload is None:
            self._form_control(self._control.popleft(), now, formed)
        if formed.payload is None and self._data:
            self._form_data(now, formed)
        return formed

    def _start_batch(
        self, formed: FormedBatch, entry: KnownEntry, now: int, answers: Answers
    ) -> None:
        # Timestamps increase strictly along the journal, whatever the leaders' clocks do.
        self.stamp = max(now, self.stamp + 1)
        formed.payload = pack_entry(entry, stamp=self.stamp)
        parts = entry.parts if isinstance(entry, DataEntry) else None
        self.batches_proposed += 1
        self._flight = InFlightBatch(formed.payload, answers, parts)

    # --------------------------------------------------------------------------- data requests

    def _form_data(self, now: int, formed: FormedBatch) -> None:
        parts: list[DataPart] = []
        answers: Answers = []
        deferred: deque[Commit] = deque()
        batched_sids: set[SessionId] = set()  # An entry has at most one request of each session.
        # This window records the batch's writes at sequence number 1, so `changed_since(0, ...)`
        # finds all of them.
        batch = ConflictWindow(0, brief=True)
        size = 0
        queue = self._data
        while queue:
            request = queue.popleft()
            if size + request.size > BATCH_BYTES and parts:
                queue.appendleft(request)
                break
            if request.sid in batched_sids:
                deferred.append(request)
                continue
            session = self.sessions.get(request.sid)
            # A newer leader may have opened that session or granted that lease.
            if session is None or request.epoch > self.epoch:
                formed.confirm.append(request)
                continue
            answer = self._known_result(session, request) or self._rejection(session, request, now)
            if answer is not None:
                formed.answers.append((request, answer))
                continue
            results = self._validate(request, batch)
            if results is None:
                deferred.append(request)
                continue
            effects = accepted_effects(request, results)
            if effects:
                # A holder's commits and intents overlap. Both calls reduce its sums, such as the
                # usage, to the operations that the journal does not have yet.
                if request.sid in self.leases.sharers:
                    effects = self.sums.settle(effects, session.no)
                if request.epoch:
                    effects = settle(effects, session.no)
                batch.record(1, effects)
                parts.append((request.sid, request.no, results, effects))
                answers.append((request, None))
                batched_sids.add(request.sid)
                size += request.size
            elif True in results:  # A valid read is a statement about the current state.
                formed.confirm.append(request)
            else:
                formed.answers.append((request, (self.seq, results)))
        queue.extendleft(reversed(deferred))
        if parts:
            self._start_batch(formed, DataEntry(tuple(parts)), now, answers)

    def _known_result(self, session: SessionRecord, request: Commit) -> Answer:
        """The recorded outcome of a resent request, or None if the journal lacks the request."""
        if request.no > session.no:
            return None
        if request.no == session.no:
            return session.seq, session.results
        if request.epoch == self.leases.writers.get(session.sid):  # a replay may have overtaken it
            return session.seq, (True,) * len(request.txns)
        return InvalidArgument(
            f"request {request.no} of session {request.sid} was answered before its"
            f" request {session.no}"
        )

    def _rejection(self, session: SessionRecord, request: Commit, now: int) -> DfsError | None:
        if request.writing and not session.writes and not _sets_limits(request):
            return InvalidArgument(f"session {request.sid} is read-only")
        # `oldest` dates the oldest chunk that the commit relies on, which the GC may have deleted
        # since. It is 0 without chunks, the negated age in ns if negative, and else a GC epoch.
        oldest = request.oldest
        # Before the first GC cycle, servers use the time of day as GC epoch. That counts as cycle
        # 0.
        if oldest and (oldest >= CYCLE_BASE or (session.reports_gc_cycle and self.gc_cycle > 1)):
            if (cycle := gc_cycle_of(oldest)) < self.gc_cycle - 1:
                return Outdated(
                    f"chunks of this commit were stored or touched in GC cycle {cycle}, but cycle"
                    f" {self.gc_cycle} has started: touch them and send the commit again",
                    self.gc_cycle - 1,
                )
        elif oldest and (age := now - oldest if oldest > 0 else -oldest) > MAX_CHUNK_AGE:
            return InvalidArgument(
                f"the oldest chunk of this commit was put or touched {age // 10**9} s ago,"
                f" more than {MAX_CHUNK_AGE // 10**9}: touch its chunks again"
            )
        return lease_rejection(request, self.leases)

    def _validate(self, request: Commit, batch: ConflictWindow) -> CommitResults | None:
        """Return one result per transaction, or None if one depends on an unchosen entry.

        The transactions of a request have the same base and are committed together. One that read
        what an earlier one writes therefore conflicts, whatever happens to the batch. The lease
        holder can only have read its own writes.
        """
        if request.epoch:
            return (True,) * len(request.txns)
        base = request.base
        changed = self.changed_since
        clashes = batch.changed_since
        request_writes: ConflictWindow | None = None
        results = []
        for keys, groups, effects in request.txns:
            if changed(base, keys, groups):
                results.append(False)
                continue
            if clashes(0, keys, groups):
                return None
            ok = request_writes is None or not request_writes.changed_since(0, keys, groups)
            if ok and effects and len(request.txns) > 1:
                request_writes = request_writes or ConflictWindow(0, brief=True)
                request_writes.record(1, effects)
            results.append(ok)
        return tuple(results)

    def changed_since(self, base: int, keys: Iterable[bytes], groups: Iterable[bytes]) -> bool:
        """Whether a chosen entry after `base` wrote what was read, or `base` is too old to tell."""
        return self._window.changed_since(base, keys, groups)

    def answer_confirmed(self, request: Request) -> Answer:
        """Answer a request of `FormedBatch.confirm`, or a read-only commit, after confirming.

        Returns None if the request needs a journal entry after all and was queued again.
        """
        if type(request) is Commit:
            session = self.sessions.get(request.sid)
            if session is None:
                return session_ended(request.sid, self.params, self.deletion)
            known = self._known_result(session, request)
            known = known or lease_rejection(request, self.leases)
            if known is not None:
                return known
            changed = self.changed_since
            base = request.base
            guarded = request.epoch
            results = tuple(bool(guarded) or not changed(base, t[0], t[1]) for t in request.txns)
            if accepted_effects(request, results):
                self.submit(request)
                return None
            return self.seq, results
        answer = confirmed_answer(self, request)
        if answer is None:
            self.submit(request)
        return answer

    # ------------------------------------------------------------------------ control requests

    def _form_control(self, request: Request, now: int, formed: FormedBatch) -> None:
        if self.intents.needs_replay(self, request):
            self.intents.waiting.append(request)
            return
        planned = plan(self, request)
        if planned is None:
            formed.confirm.append(request)
        elif planned.entry is None:
            formed.answers.append((request, planned.answer))
        else:
            self._start_batch(formed, planned.entry, now, [(request, planned.answer)])

    def conflicting_sessions(self, request: Open) -> tuple[SessionRecord, ...]:
        """The open sessions that block this open, except those that it succeeds."""
        others = (s for s in self.sessions.values() if s.nonce not in request.before)
        return conflicting(request.mode, others)

    def control_state(self, tree_bytes: int, timeline: int = 0) -> tuple[object, ...]:
        """Encode the current control state for a checkpoint entry.

        `timeline` is the seq of that entry if it is a rollback.
        """
        params = self.params
        if timeline:
            params = {**params, entries.TIMELINE: timeline}
        params = self.leases.save(self.seq + 1, params)
        params = self.absences.save(self.seq + 1, params)
        params = self.final_commits.save(self.seq + 1, params)
        params = self.spent_nonces.save(params)
        params = evictions.with_writers_checked(params, self.seq + 1, self.writers_known_after)
        sessions = [*self.sessions.values(), *self.absences.placeholders.values()]
        state = ControlState(params, sessions, self.epoch, self.holder, tree_bytes)
        return state.encode()


def _sets_limits(request: Commit) -> bool:
    """Whether the commit only sets limits, which even a read-only session may do."""
    return all(sets_limits(effects) for _, _, effects in request.txns)
