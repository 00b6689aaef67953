"""A linearizability checker for concurrent operations on names.

`check` takes operations with their results, call times and return times.  It searches for an order
that respects real time and in which a sequential namespace gives every operation its result.  The
search is that of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993), with Lowe's
cache of states ("Testing for Linearizability", 2017).  Names that no rename connects are checked
separately (locality: Herlihy and Wing, 1990; partitioning: Horn and Kroening, 2015, and Porcupine).

The checker has two extensions.  First, the outcome of an operation may be *unknown*: it takes
effect once after its call, or never.  Second, an operation may be *volatile*: it was acknowledged,
but no fsync followed, so it can be lost with its session.  A session loses a suffix of its
operations, including lookups.  The search may therefore drop the rest of a session once, if all of
it is volatile.  The dropped operations must still give their results in sequence from the state in
which they are dropped, and no later operation of another session may have returned before the last
of them was called.  The checker does not compare a session's suffixes across partitions.
If the client survived the loss, it may apply each dropped change once, after `stranded_at`.
"""

import errno
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

UNKNOWN = object()  # the result of an operation that did not return one
OK = "ok"
FILE, DIRECTORY = 0, 1
NOREPLACE, EXCHANGE = 1, 2
LIMIT = 100_000  # states that one partition's search may visit

State = tuple[tuple[bytes, tuple[int, int]], ...]  # (name, (token, kind)) of what exists, sorted
_TOKEN: Final = 0
_KIND: Final = 1
What = tuple[Any, ...]  # see `RecordedCall`


@dataclass(frozen=True, slots=True)
class RecordedCall:
    """One call with its caller, its result and its times.

    `what` is ("create" | "mkdir", name, token), ("unlink" | "rmdir" | "lookup", name) or ("rename",
    name, new name, flags).  A token is a unique number by which the caller identifies what it
    creates. `result` is "ok", the name of an errno, the token that a lookup found, or `UNKNOWN`.  A
    call without a `session` is never lost.

    Keys also have ("assign", name, token) and ("swap", name, token, expected token), where the
    token None deletes the key.  A swap that finds another token, or none, gives "ESTALE".
    """

    client: str
    what: What
    result: Any
    called: float
    returned: float
    session: Any = None
    volatile: bool = False
    stranded_at: float | None = None  # when the client began to reintegrate the call's session

    @property
    def names(self) -> tuple[bytes, ...]:
        """The names that the call depends on."""
        if self.what[0] == "rename":
            _, name, new_name, *_ = self.what
            return name, new_name
        _, name, *_ = self.what
        return (name,)

    @property
    def is_blind(self) -> bool:
        """Whether the call has the same result in every state."""
        return bool(self.what[0] == "assign")

    @property
    def until(self) -> float:
        """The time by which the call must have taken effect."""
        return math.inf if self.result is UNKNOWN else self.returned

    def __str__(self) -> str:
        result = "?" if self.result is UNKNOWN else self.result
        lost = ", may be lost" if self.volatile else ""
        return (
            f"[{self.called:.3f}-{self.returned:.3f}] {self.client}:"
            f" {' '.join(map(str, self.what))} -> {result}{lost}"
        )


@dataclass(frozen=True, slots=True)
class LinearizabilityResult:
    """The violations in words, and how much the search examined."""

    violations: tuple[str, ...]
    undecided: int  # partitions whose search reached the limit
    partitions: int


def apply(state: State, what: What) -> tuple[State, Any]:
    """Return the state after an operation, and its result. Directories are always empty."""
    kind, name, *tokens = what
    have = dict(state)
    old = have.get(name)
    if kind == "lookup":
        return state, "ENOENT" if old is None else old[_TOKEN]
    if kind in ("create", "mkdir"):
        if old is not None:
            return state, "EEXIST"
        have[name] = (tokens[0], DIRECTORY if kind == "mkdir" else FILE)
        return _sorted(have), OK
    if kind in ("assign", "swap"):
        token = tokens[0]
        if kind == "swap":
            _, expected = tokens
            if old is None or old[_TOKEN] != expected:
                return state, "ESTALE"
        have.pop(name, None)
        if token is not None:
            have[name] = (token, FILE)
        return _sorted(have), OK
    if old is None:
        return state, "ENOENT"
    if kind == "rename":
        return _rename(state, have, what)
    if kind == "unlink" and old[_KIND] == DIRECTORY:
        return state, "EISDIR"
    if kind == "rmdir" and old[_KIND] != DIRECTORY:
        return state, "ENOTDIR"
    if kind not in ("unlink", "rmdir"):
        raise ValueError(f"unknown operation {kind!r}")
    del have[name]
    return _sorted(have), OK


def _rename(state: State, have: dict[bytes, tuple[int, int]], what: What) -> tuple[State, Any]:
    _, name, new, flags = what
    old = have[name]
    victim = have.get(new)
    if victim is None:
        if flags & EXCHANGE:
            return state, "ENOENT"
        del have[name]
    elif flags & NOREPLACE:
        return state, "EEXIST"
    elif name == new:
        return state, OK
    elif flags & EXCHANGE:
        have[name] = victim
    elif old[_KIND] != victim[_KIND]:
        return state, "ENOTDIR" if old[_KIND] == DIRECTORY else "EISDIR"
    else:
        del have[name]
    have[new] = old
    return _sorted(have), OK


def _sorted(have: dict[bytes, tuple[int, int]]) -> State:
    return tuple(sorted(have.items()))


def result_of(error: int | None) -> str:
    """Convert an errno, or None for success, to a `RecordedCall.result`."""
    return OK if error is None else errno.errorcode.get(error, str(error))


def check(history: Iterable[RecordedCall], *, limit: int = LIMIT) -> LinearizabilityResult:
    """Check a history that starts from an empty namespace; `limit` bounds the search."""
    violations: list[str] = []
    undecided = 0
    parts = partitions(history)
    for part in parts:
        search = _Search(part, limit)
        found = search.run()
        if found is None:
            undecided += 1
        elif not found:
            violations.append(search.explain())
    return LinearizabilityResult(tuple(violations), undecided, len(parts))


def partitions(history: Iterable[RecordedCall]) -> list[list[RecordedCall]]:
    """Group the operations by the names that renames connect, each group in call order."""
    above: dict[bytes, bytes] = {}  # a union-find forest: name -> its parent

    def top(name: bytes) -> bytes:
        while (parent := above.setdefault(name, name)) != name:
            above[name] = above[parent]
            name = parent
        return name

    ordered = sorted(history, key=lambda op: (op.called, op.returned))
    for op in ordered:
        above[top(op.names[-1])] = top(op.names[0])
    parts: dict[bytes, list[RecordedCall]] = {}
    for op in ordered:
        parts.setdefault(top(op.names[0]), []).append(op)
    return list(parts.values())


class _Search:
    """The search in one partition.  A set of operations is an integer with one bit for each.

    The search is depth-first over pairs (left, state): the operations that have no position in the
    order yet, and the namespace after the others. It succeeds when `left` has no *certain*
    operation, which is one with a known result.
    """

    def __init__(self, part: Sequence[RecordedCall], limit: int) -> None:
        # A change that its client may apply again after a loss gets a second, optional call.
        late = {
            id(op): replace(op, result=UNKNOWN, called=op.stranded_at)
            for op in part
            if op.volatile and op.result == OK and op.stranded_at is not None
        }
        self.part = part = sorted((*part, *late.values()), key=lambda op: op.called)
        bits = {id(op): 1 << i for i, op in enumerate(part)}
        # What each step uses up: a change that takes effect in time is not applied again later.
        self.used = [bits[id(op)] | bits[id(late.get(id(op), op))] for op in part]
        self.limit = limit
        self.certain = sum(1 << i for i, op in enumerate(part) if op.result is not UNKNOWN)
        self.sessions: dict[Any, int] = {}  # session -> its operations with results
        self.durable: dict[Any, int] = {}  # session -> those that cannot be lost
        for i, op in enumerate(part):
            if op.result is UNKNOWN or op.session is None:
                continue
            self.sessions[op.session] = self.sessions.get(op.session, 0) | 1 << i
            if not op.volatile:
                self.durable[op.session] = self.durable.get(op.session, 0) | 1 << i
        self.best: tuple[int, int, State] = (-1, 0, ())  # (how many are in order, left, state)

    def run(self) -> bool | None:
        """Return whether a valid order exists, or None if the search reached its limit."""
        seen: set[tuple[int, State]] = set()
        todo: list[tuple[int, State]] = [((1 << len(self.part)) - 1, ())]
        while todo:
            left, state = self._settle(*todo.pop())
            if not left & self.certain:
                return True  # the remaining operations with unknown outcomes never took effect
            if (left, state) in seen:
                continue
            if len(seen) >= self.limit:
                return None
            seen.add((left, state))
            done = len(self.part) - left.bit_count()
            most_done, _, _ = self.best
            if done > most_done:
                self.best = (done, left, state)
            todo += self._losses(left, state)
            todo += reversed(self._steps(left, state))
        return False

    def _possible(self, left: int) -> list[int]:
        """Return the operations that were called before any remaining one returned."""
        found: list[int] = []
        until = math.inf
        rest = left
        while rest:
            i = (rest & -rest).bit_length() - 1  # the lowest bit that is set
            rest &= rest - 1  # clears that bit
            op = self.part[i]
            if op.called > until:
                break  # they are in order of the calls
            found.append(i)
            until = min(until, op.until)
        return [i for i in found if self.part[i].called <= until]

    def _settle(self, left: int, state: State) -> tuple[int, State]:
        """Apply the possible operations that change nothing; doing so first excludes no order."""
        again = True
        while again:
            again = False
            for i in self._possible(left):
                op = self.part[i]
                if op.is_blind:  # It could change a later state.
                    continue
                if op.result is not UNKNOWN and apply(state, op.what) == (state, op.result):
                    left &= ~self.used[i]
                    again = True
        return left, state

    def _steps(self, left: int, state: State) -> list[tuple[int, State]]:
        """Return (left, state) after each change that can come next and gives its result."""
        found = []
        for i in self._possible(left):
            op = self.part[i]
            after, result = apply(state, op.what)
            is_step = after != state or (op.is_blind and op.result is not UNKNOWN)
            if is_step and op.result in (UNKNOWN, result):
                found.append((left & ~self.used[i], after))
        return found

    def _losses(self, left: int, state: State) -> list[tuple[int, State]]:
        """Return the states in which one session has lost all its remaining operations."""
        return [
            (left & ~mine, state)
            for session, mine in self.sessions.items()
            if left & mine
            and not left & self.durable.get(session, 0)
            and self._alone(left & mine, left & ~mine & self.certain, state)
        ]

    def _alone(self, lost: int, others: int, state: State) -> bool:
        """Whether a session can have run its lost operations before any other session acted."""
        last = max(op.called for op in self._these(lost))
        if any(op.returned < last for op in self._these(others)):
            return False
        for op in self._these(lost):
            state, result = apply(state, op.what)
            if result != op.result:
                return False
        return True

    def _these(self, some: int) -> list[RecordedCall]:
        return [op for i, op in enumerate(self.part) if some >> i & 1]

    def explain(self) -> str:
        """Describe the longest valid order, and the operations that could not follow it."""
        _, left, state = self.best
        names = {name.decode(errors="replace"): thing for name, thing in state}
        stuck = "; ".join(str(self.part[i]) for i in self._possible(left))
        return (
            f"no order of {len(self.part)} operations explains their results: with the names"
            f" {names} none of these fits: {stuck}"
        )
