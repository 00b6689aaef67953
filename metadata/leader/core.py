"""Home of a volume: the state machine that judges transactions and forms journal entries.

The home knows no POSIX.  A transaction names what it read (keys and whole groups), the sequence
number it read at and its effects.  It is accepted unless an entry after that number wrote something
it read: optimistic concurrency control with backward validation (Kung and Robinson, 1981), which
makes every history serializable in journal order.

Everything a verdict depends on is a function of the *chosen* journal: the conflict window reaches
back exactly to the last checkpoint's `covered` sequence number, and the last outcome of each
session is part of the entry that caused it.  So a verdict that was answered once is the verdict
that any other home would give, before and after any take-over: answers are final and a request may
be sent again, to anybody, until it is answered.

Three rules follow, and each has a mutant that breaks it (`dfs.testing.leader.scenario_home`):

- An outcome that a chosen entry does not prove yet is not answered.  A transaction that clashes
  with the batch in flight, or with an earlier request of the batch being formed, waits and is
  judged again once that batch is chosen: if the batch is lost, there was no conflict.
- Whether a request was seen before is decided when the batch is formed, not when it arrives: its
  first copy may sit in the queue or in flight.
- What is said about *now* (a read is still valid, a session is unknown) needs a `Confirm` of the
  ballot begun after the request arrived; the core hands such requests back in `FormedBatch.confirm`.

While a session holds the volume's *delegation* (`dfs.metadata.leader.write_lease`), its commits that name
the epoch are accepted as they are: nobody else can have written since it last looked.  Other
sessions are told nothing and commit nothing until it is back; `form_batch` and `settle` see to that,
since the holder may change while a request waits.  What it has synced may be with witnesses only:
requests that need it in the journal wait in `intents` until the term has replayed it.

There is one batch in flight at most.  `absorb` must see every chosen entry, in order, before the
next batch is formed; nothing here waits or does I/O.  The module is longer than most
because all that forms and judges batches is in it.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from dfs.base.gc_epochs import CYCLE_BASE, gc_cycle_of
from dfs.base.ids import SessionId
from dfs.errors import Corrupt, DfsError, InvalidArgument, Outdated
from dfs.metadata.leader.batches import (
    Answer,
    Answers,
    CommitResults,
    FormedBatch,
    InFlightBatch,
    accepted_effects,
)
from dfs.metadata.leader.control import confirmed_answer, plan
from dfs.metadata.leader.deletion import client_sessions, session_ended
from dfs.metadata.leader.exclusion import conflicting
from dfs.metadata.leader.generations import IntentGenerations
from dfs.metadata.leader.requests import (
    Close,
    Commit,
    GrantLease,
    Mark,
    Open,
    Request,
    RevokeLease,
    Succeed,
)
from dfs.metadata.leader.sessions import DELETED, ControlState, SessionRecord
from dfs.metadata.leader.write_lease import lease_rejection
from dfs.volume import entries
from dfs.volume.conflict_window import ConflictWindow
from dfs.volume.validation import sets_limits

BATCH_BYTES = 1 << 20  # of effects in one entry; a larger request has an entry to itself
MAX_CHUNK_AGE = 12 * 3600 * 10**9  # ns; half of the time that unreferenced chunks are kept
_KINDS = frozenset(range(entries.DELEGATION + 1))
UNBOUNDED = 1 << 62  # the window forgets by checkpoint only, see the module's docstring
WRITERS = 100  # sessions whose names are kept for people


class LeaderCore:
    """One volume at the home that owns its ballot; see the module's docstring.

    Feed it the journal from a genesis or from anywhere at or before the `covered` number of a
    checkpoint entry; it is `complete` once it knows the control state.
    """

    def __init__(self, seq: int = 0) -> None:
        """Know nothing; the first entry to absorb is `seq + 1`."""
        self.seq = seq
        self.stamp = 0
        self.complete = seq == 0
        self.covered = 0
        self.root = b""
        self.params: dict[str, Any] = {}
        self.gc_cycle = 0  # of the collector, by the last MARK
        self.marked = 0  # the entry of that MARK, if it is not long ago
        self._written = 0  # the last DATA entry, as that
        self.writers: dict[SessionId, str] = {}  # names of who wrote since the last round began
        self.previous_writers: dict[SessionId, str] = {}  # in the round before
        self.tree_bytes = 0
        self.sessions: dict[SessionId, SessionRecord] = {}
        self.epoch = 0  # of the delegation
        self.holder = 0  # session that holds it, 0 for nobody
        self.deletion: SessionRecord | None = None  # stands for the volume's deletion
        self.batches_proposed = 0  # batches that were handed out to be proposed
        self.batches_chosen = 0  # number of the last of them that was chosen
        self.nonces: dict[bytes, SessionId] = {}  # by which a resent open is recognised
        # Called with (old, heir) in the step in which a session takes another's place: what a home
        # remembers of the old one, and is in no entry, is the heir's from then on.
        self.on_succeeded: list[Callable[[SessionId, SessionId], None]] = []
        self.intents = IntentGenerations()
        self._window = ConflictWindow(seq, UNBOUNDED)
        self._data: deque[Commit] = deque()
        self._control: deque[Request] = deque()
        self._flight: InFlightBatch | None = None

    # -------------------------------------------------------------------------- chosen entries

    def apply_entry(self, seq: int, entry: bytes) -> Answers:
        """Take the next chosen entry; the outcomes it proves.

        Raises `Corrupt` for an entry that is not ours to understand: the core is then of no use.
        """
        if seq != self.seq + 1:
            raise Corrupt(f"journal entry {seq} follows {self.seq}")
        flight = self._flight
        if flight is not None and (entry is flight.payload or entry == flight.payload):
            self._flight = None
            self.batches_chosen = self.batches_proposed
            if flight.parts is not None:
                self.seq = seq
                self._apply_data(flight.parts)
                return self._answers_of(flight)
            self._decode_and_apply(seq, entry)
            return self._answers_of(flight)
        self._decode_and_apply(seq, entry)
        return []

    def _answers_of(self, flight: InFlightBatch) -> Answers:
        seq = self.seq
        return [
            (request, (seq, answer) if type(request) is Commit else answer)
            for request, answer in flight.answers
        ]

    def _decode_and_apply(self, seq: int, entry: bytes) -> None:
        try:
            self._apply(seq, *entries.decode(entry))
        except (TypeError, ValueError, IndexError, AttributeError) as e:
            raise Corrupt(f"journal entry {seq} is malformed: {e}") from e

    def _apply(self, seq: int, kind: int, stamp: int, body: tuple[Any, ...]) -> None:
        self.seq = seq
        self.stamp = max(self.stamp, stamp)
        if kind == entries.DATA:
            self._apply_data(body[0])
        elif kind == entries.CHECKPOINT:
            self._apply_checkpoint(*body)
        elif kind == entries.MARK and entries.marked(entries.JournalEntry(kind, stamp, body)) >= 0:
            self._apply_mark(seq, body[1])
        elif kind == entries.SESSION:
            self._window.opened(seq)  # as with a mark
            if self.complete:
                self._add(SessionRecord(*body))
        elif kind not in _KINDS:
            raise Corrupt(
                f"journal entry {seq} is of kind {kind}, which this program does not know:"
                " a newer version wrote it, upgrade this node"
            )
        elif not self.complete:
            return  # the checkpoint to come repeats what control entries did before it
        elif kind == entries.CLOSE:
            self._close_sessions(body[0], *body[2:])
            if self.holder in body[0]:
                self.epoch, self.holder = self.epoch + 1, 0
        elif kind == entries.DELEGATION:
            self.epoch, self.holder, *closed = body
            self._close_sessions(closed, self.holder)
        elif kind == entries.GENESIS:
            self._set_gc_cycle(body[0].get("round", 0), body[0])
            self.root = body[0].get("root", b"")

    def _apply_data(self, parts: tuple[tuple[Any, ...], ...]) -> None:
        seq, sessions, record = self.seq, self.sessions, self._window.record
        wrote = self.writers
        self._written = seq
        for sid, no, verdicts, effects in parts:
            session = sessions.get(sid)
            if session is not None:
                session.no = no
                session.seq = seq
                session.results = verdicts
                if len(wrote) < WRITERS:
                    wrote[sid] = session.name
            record(seq, effects)

    def _apply_checkpoint(self, covered: int, root: bytes, control: Any) -> None:
        if not self.complete:
            state = ControlState.decode(control)
            self._set_gc_cycle(state.params.get("round", 0), state.params)
            self.epoch, self.holder = state.epoch, state.holder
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
                covered = timeline  # whatever was read before it is in conflict
            self._window.forget(covered)

    def _apply_mark(self, seq: int, number: int) -> None:
        self._window.mark(seq)  # also if control state is to come: verdicts depend on it
        if self.complete:
            if number > self.gc_cycle:
                self.writers, self.previous_writers = {}, self.writers
            self._set_gc_cycle(max(number, self.gc_cycle))
            self.marked = seq

    def _set_gc_cycle(self, number: int, params: dict[str, Any] | None = None) -> None:
        """A round begins; it is kept among the parameters, which each checkpoint repeats."""
        self.gc_cycle = number
        known = params or self.params
        self.params = {**known, "round": number} if number else known

    def is_current_root(self, root: bytes) -> bool:
        """Whether the volume is what the tree `root` holds, and that is its newest."""
        return self.root == root and self._written <= self.covered

    def needs_mark(self, request: Mark) -> bool:
        """Whether a MARK would say anything: something is in no tree yet, or a round has writers.

        Where nobody can write, no commit has to be judged by the round.  Who wrote before has to be
        told from who writes after it, also if somebody had a tree made of it since.
        """
        if self._written > self.covered:
            return True
        return request.round > 0 and (
            bool(self.writers) or any(s.writes for s in client_sessions(self.sessions.values()))
        )

    def _add(self, session: SessionRecord) -> None:
        self.sessions[session.sid] = session
        self.nonces[session.nonce] = session.sid
        if session.mode == DELETED:
            self.deletion = session

    def _close_sessions(self, sids: Iterable[SessionId], heir: SessionId = 0) -> None:
        for sid in sids:
            session = self.sessions.pop(sid, None)
            if session is not None:
                self.nonces.pop(session.nonce, None)
                self.deletion = (
                    None if session is self.deletion else self.deletion
                )  # by an older home only
                if (successor := self.sessions.get(heir)) is not None:
                    successor.succeed(session)
                    for told in self.on_succeeded:
                        told(sid, heir)

    # -------------------------------------------------------------------------- the delegation

    @property
    def claimant(self) -> SessionId:
        """Who has the delegation, or may have it by an entry that is not chosen yet; 0: nobody."""
        if self.holder:
            return self.holder
        return next((r.sid for r in self._pending_control() if isinstance(r, GrantLease)), 0)

    def is_being_fenced(self, sid: SessionId) -> bool:
        """Whether an entry that is not chosen yet ends `sid`, or takes the delegation from it.

        Until that is decided it must not be told about now, or that it has the delegation: its
        answer would arrive after others were told that they may go on, or were given the
        delegation.  A holder that returns it knows what it does.
        """
        return bool(sid) and any(
            (isinstance(r, RevokeLease) and sid == self.holder and r.epoch == self.epoch)
            or (isinstance(r, Close) and sid in r.sids)
            or (isinstance(r, Succeed) and sid == self.nonces.get(r.nonce))
            for r in self._pending_control()
        )

    @property
    def control_pending(self) -> bool:
        """Whether a control request waits or is in flight."""
        return bool(self._pending_control())

    def _pending_control(self) -> list[Request]:
        flight = self._flight
        if flight is None or flight.control is None:
            return [*self.intents.waiting, *self._control]
        return [flight.control, *self.intents.waiting, *self._control]

    def replayed(self) -> None:
        """The journal has all that witnesses hold: what waited for that is first in line again."""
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
        """Every request without an outcome, to be told so; a batch in flight stays in flight."""
        left: list[Request] = [*self.intents.waiting, *self._control, *self._data]
        self.intents.waiting.clear()
        self._data.clear()
        self._control.clear()
        if self._flight is not None:
            left += [request for request, _ in self._flight.answers]
            self._flight.answers = []
        return left

    def retract(self) -> list[Request]:
        """Every request without an outcome; the batch in flight was never proposed."""
        left = self.take_pending()
        self._flight = None
        return left

    def abandon(self) -> list[Request]:
        """Every request without an outcome, when the ballot is lost; the core is over."""
        return self.retract()

    def form_batch(self, now: int) -> FormedBatch:
        """Form the next batch from what waits; `now` is the wall clock in ns.

        Must not be called while a batch is in flight.  Control requests go first: they are rare
        and each has an entry to itself.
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
        self,
        formed: FormedBatch,
        kind: int,
        now: int,
        body: tuple[Any, ...],
        answers: Answers,
    ) -> None:
        # Stamps grow strictly along the journal, whatever the clocks of its proposers do.
        self.stamp = max(now, self.stamp + 1)
        formed.payload = entries.encode(kind, self.stamp, *body)
        parts = body[0] if kind == entries.DATA else None
        self.batches_proposed += 1
        self._flight = InFlightBatch(formed.payload, answers, parts)

    # --------------------------------------------------------------------------- data requests

    def _form_data(self, now: int, formed: FormedBatch) -> None:
        parts: list[tuple[Any, ...]] = []
        answers: Answers = []
        waiting: deque[Commit] = deque()
        seen: set[SessionId] = set()
        batch = ConflictWindow(
            0, brief=True
        )  # what this batch writes, all of it at sequence number 1
        size = 0
        queue = self._data
        while queue:
            request = queue.popleft()
            if size + request.size > BATCH_BYTES and parts:
                queue.appendleft(request)
                break
            if request.sid in seen:
                waiting.append(request)
                continue
            session = self.sessions.get(request.sid)
            if session is None or request.epoch > self.epoch:
                formed.confirm.append(request)
                continue
            answer = self._known_result(session, request) or self._rejection(session, request, now)
            if answer is not None:
                formed.answers.append((request, answer))
                continue
            verdicts = self._validate(request, batch)
            if verdicts is None:
                waiting.append(request)
                continue
            effects = accepted_effects(request, verdicts)
            if effects:
                batch.record(1, effects)
                parts.append((request.sid, request.no, verdicts, effects))
                answers.append((request, verdicts))
                seen.add(request.sid)
                size += request.size
            elif True in verdicts:
                formed.confirm.append(request)
            else:
                formed.answers.append((request, (self.seq, verdicts)))
        queue.extendleft(reversed(waiting))
        if parts:
            self._start_batch(formed, entries.DATA, now, (tuple(parts),), answers)

    def _known_result(self, session: SessionRecord, request: Commit) -> Answer:
        """The outcome of a request that the journal holds already; None if it does not."""
        if request.no > session.no:
            return None
        if request.no == session.no:
            return session.seq, session.results
        if request.epoch and request.epoch == self.epoch:  # a replay may have overtaken it
            return session.seq, (True,) * len(request.txns)
        return InvalidArgument(
            f"request {request.no} of session {request.sid} was answered before its"
            f" request {session.no}"
        )

    def _rejection(self, session: SessionRecord, request: Commit, now: int) -> DfsError | None:
        if request.writing and not session.writes and not _sets_limits(request):
            return InvalidArgument(f"session {request.sid} is read-only")
        oldest = request.oldest
        # Before the first round, servers stamp with the time of day: that is round 0.
        if oldest and (oldest >= CYCLE_BASE or (session.reports_gc_cycle and self.gc_cycle > 1)):
            if (told := gc_cycle_of(oldest)) < self.gc_cycle - 1:
                return Outdated(
                    f"chunks of this commit were stored or touched in GC cycle {told}, but cycle"
                    f" {self.gc_cycle} has started: touch them and send the commit again",
                    self.gc_cycle - 1,
                )
        elif oldest and (age := now - oldest if oldest > 0 else -oldest) > MAX_CHUNK_AGE:
            return InvalidArgument(
                f"the oldest chunk of this commit was put or touched {age // 10**9} s ago,"
                f" more than {MAX_CHUNK_AGE // 10**9}: touch its chunks again"
            )
        return lease_rejection(request, self.epoch, self.holder)

    def _validate(self, request: Commit, batch: ConflictWindow) -> CommitResults | None:
        """One verdict per transaction; None if one depends on an entry that is not chosen yet.

        Transactions of one request read the same base, so a later one that read what an earlier
        one writes is in conflict with it, whatever happens to the batch: they share its fate.
        What the holder of the delegation read is what it wrote itself.
        """
        if request.epoch:
            return (True,) * len(request.txns)
        base, changed, clashes = request.base, self._changed, batch.changed_since
        own: ConflictWindow | None = None
        verdicts = []
        for keys, groups, effects in request.txns:
            if changed(base, keys, groups):
                verdicts.append(False)
                continue
            if clashes(0, keys, groups):
                return None
            ok = own is None or not own.changed_since(0, keys, groups)
            if ok and effects and len(request.txns) > 1:
                own = own or ConflictWindow(0, brief=True)
                own.record(1, effects)
            verdicts.append(ok)
        return tuple(verdicts)

    def _changed(self, base: int, keys: Iterable[bytes], groups: Iterable[bytes]) -> bool:
        """Whether a chosen entry after `base` wrote what was read, or nobody can know."""
        return self._window.changed_since(base, keys, groups)

    def answer_confirmed(self, request: Request) -> Answer:
        """The outcome of a request of `FormedBatch.confirm`, or one without effects, once confirmed.

        None: the request has work for the journal after all and was queued again.
        """
        if type(request) is Commit:
            session = self.sessions.get(request.sid)
            if session is None:
                return session_ended(request.sid, self.params, self.deletion)
            known = self._known_result(session, request)
            known = known or lease_rejection(request, self.epoch, self.holder)
            if known is not None:
                return known
            changed, base, guarded = self._changed, request.base, request.epoch
            verdicts = tuple(bool(guarded) or not changed(base, t[0], t[1]) for t in request.txns)
            if accepted_effects(request, verdicts):
                self.submit(request)
                return None
            return self.seq, verdicts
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
        elif planned.body is None:
            formed.answers.append((request, planned.answer))
        else:
            self._start_batch(formed, planned.kind, now, planned.body, [(request, planned.answer)])

    def conflicting_sessions(self, request: Open) -> tuple[SessionRecord, ...]:
        """Sessions beside which one may not be opened."""
        others = (s for s in self.sessions.values() if s.nonce not in request.before)
        return conflicting(request.mode, others)

    def control_state(self, tree_bytes: int, timeline: int = 0) -> tuple[Any, ...]:
        """Control state after the last entry, for a checkpoint entry.

        `timeline`: the number of that entry if it rolls the volume back.
        """
        params = {**self.params, entries.TIMELINE: timeline} if timeline else self.params
        state = ControlState(params, self.sessions.values(), self.epoch, self.holder, tree_bytes)
        return state.encode()


def _sets_limits(request: Commit) -> bool:
    return all(sets_limits(effects) for _, _, effects in request.txns)
