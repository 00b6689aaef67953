"""Counters that can be reset, and whose expiry can be brought forward.

`metadata/kv/README.md` defines registers, siblings, actors, dots and contexts. An `hlc` is the time
in a dot. A *mark* is (actor, kind, hlc, payload), and stays in the register after the actor's
values are gone (`marks.py`). A register is *settled* once its expired siblings are removed. A
*lone* node has accepted writes while it reached no replica.

A *run* is a series of increments by one actor, without another write of that actor in between. It
has the hlcs of its first and last increment, and their total. A sibling holds the runs of the
siblings that it supersedes. A read takes the newest version of each run. After the expiry, a
sibling's value is the `dfs.base.codec` tuple

    (deadline, ((actor, first hlc, last hlc, total in decimal), ...))

where the deadline is (time, actor, hlc) or None.

**Resets.** An increment beside a delete survives it, with all old totals in its sibling. The delete
therefore leaves the mark `RESET` for each actor: the hlc that it has seen, and the total of the run
at that point. Reads subtract that total. The coordinator may only have later totals, so the context
of a read carries them: the byte 3, and the tuple (context of format 1, ((actor, total), ...)).
After a purge, the next increment begins a new run, which no older mark affects.

**Expiry.** An increment never supersedes a sibling that expires before its own. No replica can thus
expire a run too early, and an expiry is a delete of the sibling's runs. Its marks `EXPIRED` are
like `RESET`, except for request IDs (`increment_ids.py`).

Siblings disagree about the expiry if a node has missed a time to live, or has created the counter
a second time. The next increment takes their latest expiry, so that the keyspace's default ends
no counter which already existed. Only a *deadline*, the expiry that a caller has named, brings all
siblings forward. It holds for as long as its increment counts, and so spares the next counter.

**Purging.** A node that is cut off goes on counting from old totals until they expire there. An
increment that brings an expiry forward notes the former one in the mark `SHORTENED`, as a u64.
Until then, and always after a delete, the purge of the tombstone waits for all nodes.

COMPAT(0.4): before format 3, a sibling has only its actor's total, in decimal, and there are no
marks. Such a sibling is read as a run that no write continues.
"""

import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.base.hashing import digest
from dfs.errors import InvalidArgument, RemoteProtocolError
from dfs.metadata.kv import marks, versions
from dfs.metadata.kv.keyspaces import increment_ids
from dfs.metadata.kv.keyspaces.increment_ids import LoggedIncrement
from dfs.metadata.kv.marks import EXPIRED, REQUESTS, RESET, SHORTENED, Mark
from dfs.metadata.kv.receipts import Sibling
from dfs.metadata.kv.versions import (
    F_ACTOR,
    F_SIBLINGS,
    F_VALUE,
    F_VECTOR,
    Register,
    Siblings,
    Vector,
)

_TIME = 8  # bytes of an expiry
_TUPLE = pack((None, ()))[0]  # the first byte of such a tuple, which begins no decimal number
_CONTEXT = b"\x03"
_TOTAL = re.compile(rb"-?[0-9]{1,40}")

SeenTotals = tuple[tuple[bytes, bytes], ...]  # actor, and its total in decimal


class CounterRun(NamedTuple):
    """Consecutive increments of one actor."""

    actor: bytes
    first: int  # the hlc of the first increment; 0 for a sibling from before format 3
    last: int  # the hlc of the last increment
    total: int


class CounterDeadline(NamedTuple):
    """An expiry that a caller has named, and the dot of that increment."""

    time: int
    actor: bytes
    hlc: int


class CounterIncrement(NamedTuple):
    """One call. Times are microseconds since 1970.

    - `names_ttl`: whether `expires` is the caller's choice, and not the keyspace's default.
    - `tag`: that of the request ID, or b"".
    - `limit`: the greatest absolute sum to which the call may lead.
    """

    amount: int
    now: int
    expires: int
    names_ttl: bool
    tag: bytes
    limit: int


class CounterState:
    """What the siblings and the marks of a settled register add up to."""

    __slots__ = ("_deleted", "_ends", "_siblings", "logs", "runs", "surplus")

    def __init__(self, register: Register) -> None:
        known = versions.marks_of(register)
        self._siblings = register[F_SIBLINGS]
        self._deleted = marks.of_kind(known, RESET)
        self._ends = _ends(register)
        runs = _runs(self._siblings)
        self.runs = [run for run in runs if not self.has_ended(run.actor, run.last)]
        self.logs = {actor: log for actor, (_, log) in marks.of_kind(known, REQUESTS).items()}
        # Several coordinators have counted these increments for one request ID, so `total`
        # subtracts the extra ones.
        self.surplus = increment_ids.surplus(self.logs, self._counts, self._is_deleted)

    def _is_deleted(self, actor: bytes, hlc: int) -> bool:
        if actor not in self._deleted:
            return False
        until, _ = self._deleted[actor]
        return hlc <= until

    def has_ended(self, actor: bytes, hlc: int) -> bool:
        """Whether an increment was deleted or has expired."""
        if actor not in self._ends:
            return False
        until, _ = self._ends[actor]
        return hlc <= until

    def _counts(self, actor: bytes, hlc: int) -> bool:
        is_in_run = any(run.actor == actor and run.first <= hlc <= run.last for run in self.runs)
        return is_in_run and not self.has_ended(actor, hlc)

    def deadlines(self) -> list[CounterDeadline]:
        """The deadlines that still hold."""
        stored = (unpack(s[F_VALUE][_TIME:]) for s in self._siblings if _has_runs(s))
        named = (CounterDeadline(*deadline) for deadline, _ in stored if deadline)
        return [each for each in named if not self.has_ended(each.actor, each.hlc)]

    def expiry(self) -> int:
        """When the counter expires. It must have a value."""
        latest = max(map(_expiry, self._siblings))
        return min([latest, *(deadline.time for deadline in self.deadlines())])

    def shares(self) -> dict[CounterRun, int]:
        """What each run adds, without its deleted and expired increments."""
        shares = {}
        for run in self.runs:
            share = run.total
            if self.has_ended(run.actor, run.first):
                _, ended_total = self._ends[run.actor]
                share -= int(ended_total)
            shares[run] = share
        return shares

    def total(self) -> int:
        """The value of the counter."""
        return sum(self.shares().values()) - sum(entry.amount for _, entry in self.surplus)


def _has_runs(sibling: Sibling) -> bool:
    return sibling[F_VALUE][_TIME] == _TUPLE


def is_resettable(register: Register) -> bool:
    """Whether the register was written in format 3, which all nodes therefore know."""
    return bool(versions.marks_of(register)) or any(map(_has_runs, register[F_SIBLINGS]))


def _expiry(sibling: Sibling) -> int:
    return int.from_bytes(sibling[F_VALUE][:_TIME])


def _value(expires: int, deadline: CounterDeadline | None, runs: Iterable[CounterRun]) -> bytes:
    fields = [(run.actor, run.first, run.last, b"%d" % run.total) for run in sorted(runs)]
    stored_deadline = None if deadline is None else tuple(deadline)
    return expires.to_bytes(_TIME) + pack((stored_deadline, fields))


def _runs(siblings: Iterable[Sibling]) -> list[CounterRun]:
    """The newest version of each run, in ascending order."""
    found = []
    for sibling in siblings:
        actor, hlc, value = sibling
        if _has_runs(sibling):
            _, runs = unpack(value[_TIME:])
            found += [CounterRun(by, first, last, int(total)) for by, first, last, total in runs]
        else:
            found.append(CounterRun(actor, 0, hlc, int(value[_TIME:])))
    return list({(run.actor, run.first): run for run in sorted(found)}.values())


def _ends(register: Register) -> dict[bytes, tuple[int, bytes]]:
    """The hlc up to which each actor's increments are deleted or expired, and its total there."""
    known = versions.marks_of(register)
    ends = marks.of_kind(known, RESET)
    for actor, end in marks.of_kind(known, EXPIRED).items():
        if actor in ends:
            deleted_until, _ = ends[actor]
            expired_until, _ = end
            if deleted_until > expired_until:
                continue
        ends[actor] = end
    return ends


def guards_reset(register: Register, now: int) -> bool:
    """Whether an old total could return from another node if this tombstone were purged."""
    known = versions.marks_of(register)
    former = (int.from_bytes(time) for _, time in marks.of_kind(known, SHORTENED).values())
    return bool(marks.of_kind(known, RESET)) or any(now < time for time in former)


def settle(register: Register, now: int) -> Register:
    """The register without the siblings that have expired, and with their marks."""
    rest = versions.keeping(register, tuple(s for s in register[F_SIBLINGS] if now < _expiry(s)))
    if rest is register or not is_resettable(register):
        return rest
    runs = _runs(sibling for sibling in register[F_SIBLINGS] if _expiry(sibling) <= now)
    return _with_marks(rest, [(run.actor, EXPIRED, run.last, b"%d" % run.total) for run in runs])


def _with_marks(register: Register, new: Iterable[Mark]) -> Register:
    before = versions.marks_of(register)
    known = marks.join(before, tuple(new))
    return register if known == before else versions.marked(register, known)


def increment(
    call: CounterIncrement, own: Register, actor: bytes, tick: Callable[[], int]
) -> Register:
    """The settled register `own` after an increment. It is `own` if the call is a repeat.

    Raises `InvalidArgument` for a sum beyond the limit, and for a request ID with another amount.
    """
    state = CounterState(own)
    amounts = increment_ids.amounts_of(state.logs, call.tag) if call.tag else None
    if amounts:
        if call.amount not in amounts:
            raise InvalidArgument(
                f"the request ID was already used to add {min(amounts)} to this counter, and not"
                f" {call.amount}: give each increment an ID of its own"
            )
        return own
    _check_limit(state.total(), call)
    hlc = tick()
    amount = call.amount
    new_marks = list[Mark]()
    if call.tag:
        entry = LoggedIncrement(call.tag, amount, hlc)
        log = state.logs.get(actor, b"")
        log, correction = increment_ids.record(log, actor, entry, state.surplus)
        new_marks.append((actor, REQUESTS, hlc, log))
        amount -= correction
    expires = state.expiry() if own[F_SIBLINGS] else call.expires
    deadlines = state.deadlines()
    if call.names_ttl:
        expires = min(expires, call.expires)
        deadlines.append(CounterDeadline(call.expires, actor, hlc))
    staying, superseded = _split(own[F_SIBLINGS], expires)
    former = max(map(_expiry, superseded), default=0)
    if former > expires:
        _, noted = marks.of_kind(versions.marks_of(own), SHORTENED).get(actor, (0, b""))
        new_marks.append((actor, SHORTENED, hlc, max(noted, former.to_bytes(_TIME))))
    runs = [run for run in _runs(superseded) if not state.has_ended(run.actor, run.last)]
    # A mark has one total for each actor, so only the run of the actor's last write can continue.
    previous = (actor, dict(own[F_VECTOR]).get(actor))
    run = next((run for run in runs if run.first and (run.actor, run.last) == previous), None)
    if run is None:
        runs.append(CounterRun(actor, hlc, hlc, amount))
    else:
        runs[runs.index(run)] = run._replace(last=hlc, total=run.total + amount)
    value = _value(expires, min(deadlines, default=None), runs)
    rest = versions.keeping(own, staying)
    written = versions.put(rest, (), actor, hlc, value, None, versions.UNLIMITED)
    return _with_marks(written, new_marks)


def _split(siblings: Siblings, expires: int) -> tuple[Siblings, Siblings]:
    """The siblings that expire before a time, and the others."""
    earlier = tuple(sibling for sibling in siblings if _expiry(sibling) < expires)
    return earlier, tuple(sibling for sibling in siblings if sibling not in earlier)


def increment_own_total(call: CounterIncrement, own: Register, actor: bytes, hlc: int) -> Register:
    """COMPAT(0.4): an increment before format 3, which leaves an existing expiry as it is."""
    _check_limit(CounterState(own).total(), call)
    mine = tuple(sibling for sibling in own[F_SIBLINGS] if sibling[F_ACTOR] == actor)
    expires = min(map(_expiry, mine or own[F_SIBLINGS]), default=call.expires)
    total = sum(run.total for run in _runs(mine)) + call.amount
    value = b"%b%d" % (expires.to_bytes(_TIME), total)
    seen = tuple((actor, newest) for _, newest, _ in mine[:1])
    return versions.put(own, seen, actor, hlc, value, None, versions.UNLIMITED)


def _check_limit(before: int, call: CounterIncrement) -> None:
    if abs(before + call.amount) > max(call.limit, abs(before)):
        raise InvalidArgument(f"the counter is at {before}, and must stay within ±{call.limit}")


def reset(own: Register, seen: Vector, totals: SeenTotals, actor: bytes, hlc: int) -> Register:
    """The register after a delete whose context has `seen` and `totals`.

    An actor without a total has no run that can continue from its seen write.
    """
    by_actor = dict(totals)
    resets = tuple((other, RESET, last, by_actor.get(other, b"0")) for other, last in seen)
    return _with_marks(versions.put(own, seen, actor, hlc, None), resets)


def context_of(register: Register) -> bytes:
    """The context of a read, with the total of each actor's last write."""
    context = versions.encode_context(register[F_VECTOR])
    if not is_resettable(register):
        return context
    totals = {(run.actor, run.last): b"%d" % run.total for run in _runs(register[F_SIBLINGS])}
    for actor, (hlc, payload) in _ends(register).items():
        totals.setdefault((actor, hlc), payload)
    seen = [(dot[F_ACTOR], totals[dot]) for dot in register[F_VECTOR] if dot in totals]
    return _CONTEXT + pack((context, seen)) if seen else context


def as_new_write(sibling: Sibling, known: Register) -> Register:
    """A register with only this sibling, whose runs count whatever was reset or purged before.

    A run that the replicas' register `known` still counts keeps its actor. The others get new
    actors, but the same ones each time. Either way, two copies of a run count once.
    The sibling keeps its expiry, but no deadline that would end the counter which it joins.
    """
    actor, hlc, value = sibling
    vector: Vector = ((actor, hlc),)
    if _has_runs(sibling):
        counted = {(run.actor, run.first) for run in CounterState(known).runs}
        runs = []
        for run in _runs([sibling]):
            if (run.actor, run.first) in counted:
                runs.append(run)
            else:
                renamed = run._replace(actor=digest(run.actor)[: versions.ACTOR_SIZE])
                vector = versions.join(vector, ((renamed.actor, renamed.last),))
                runs.append(renamed)
        value = _value(_expiry(sibling), None, runs)
    return vector, ((actor, hlc, value),)


def joining(copy: Register, known: Register, now: int) -> Register:
    """A lone copy with the expiry of the older counter that the replicas know, if that is later.

    The lone node took its increments for a new counter, and gave them the keyspace's default. It
    can take that back until the sibling has expired or has left the node. The caller must store the
    result before it sends it, or the old sibling could still expire here.
    """
    if len(copy[F_SIBLINGS]) != 1:
        return copy
    (sibling,) = copy[F_SIBLINGS]
    if _expiry(sibling) <= now:
        return copy
    runs = _runs([sibling])
    state = CounterState(settle(versions.merge(copy, known), now))
    # The copy is private if the replicas have seen none of its runs.
    is_private = not any(versions.covers(known[F_VECTOR], run.actor, run.first) for run in runs)
    began = min(run.first for run in runs)
    is_newer = any(run.first < began for run in state.runs)
    if not is_private or not is_newer or state.expiry() <= _expiry(sibling):
        return copy
    actor, hlc, value = sibling
    value = state.expiry().to_bytes(_TIME) + value[_TIME:]
    # A dot stands for one value, so this one gets an actor of its own.
    new_actor = digest(actor + value)[: versions.ACTOR_SIZE]
    return versions.put(copy, copy[F_VECTOR], new_actor, hlc, value)


def split_context(data: bytes) -> tuple[SeenTotals, bytes]:
    """Split a context into its totals and a context of format 1. Raises `InvalidArgument`."""
    if data.__class__ is not bytes or data[:1] != _CONTEXT:
        return (), data
    try:
        context, totals = unpack(data[1:])
        _check_totals(totals)
    except (TypeError, ValueError, RemoteProtocolError) as e:
        raise InvalidArgument(f"damaged context: {e}; get the key again") from e
    return totals, context


def _check_totals(totals: SeenTotals) -> None:
    if not all(type(actor) is bytes and _TOTAL.fullmatch(total) for actor, total in totals):
        raise ValueError("a total is no number")
