"""Counters that can be reset, and whose expiry can be set again.

A *run* is a series of increments by one actor, without another write of that actor in between. It
has the hlcs of its first and last increment, and their total. A sibling holds all runs that its
writer knew, and supersedes the siblings that they came from. A read takes the newest version of
each run. After the expiry, a sibling's value is the `dfs.base.codec` tuple

    (setting, cut, since, written, ((actor, first hlc, last hlc, total in decimal), ...))

**Resets.** An increment beside a delete survives it, with all old totals in its sibling. The delete
therefore leaves the mark `RESET` for each actor: the hlc that it has seen, and the total of the run
at that point. Reads subtract that total. The coordinator may only have later totals, so the context
of a read carries them: the byte 3, and the tuple (context of format 1, ((actor, total), ...)).
After a purge, the next increment begins a new run, which no older mark affects. A node that is cut
off can still hold old totals, so the purge of a tombstone that `guards_reset` waits for all nodes.

**Expiry.** A counter expires as a whole, by the rules of `counter_lifetime.py`. An expired sibling
is no reset, because this replica may have missed a renewal. It leaves the mark `LAPSED` for each
actor: the encoded lifetime, and the tuple of the actor's runs as above. Those runs still count
beside a sibling that has renewed the counter in time. Otherwise they have *ended*. A writer that
did not know of a shortened expiry can carry ended runs past it, and their marks then become resets.

COMPAT(0.4): before format 3, a sibling has only its actor's total, in decimal, and there are no
marks. Such a sibling is read as a run that no write continues.
"""

import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.base.hashing import digest
from dfs.errors import InvalidArgument, RemoteProtocolError
from dfs.metadata.kv import counter_lifetime, increment_ids, marks, versions
from dfs.metadata.kv.counter_lifetime import UNSET, CounterLifetime, deciding
from dfs.metadata.kv.increment_ids import LoggedIncrement
from dfs.metadata.kv.marks import LAPSED, REQUESTS, RESET, Mark
from dfs.metadata.kv.receipts import Sibling
from dfs.metadata.kv.versions import Register, Vector

_TIME = 8  # bytes of an expiry
_TUPLE = pack((0, 0, 0, 0, ()))[0]  # the first byte of such a tuple, which begins no decimal number
_CONTEXT = b"\x03"
_TOTAL = re.compile(rb"-?[0-9]{1,40}")

_RunFields = tuple[bytes, int, int, bytes]  # a run as it is stored
SeenTotals = tuple[tuple[bytes, bytes], ...]  # actor, and its total in decimal


class CounterRun(NamedTuple):
    """Consecutive increments of one actor."""

    actor: bytes
    first: int
    last: int
    total: int


class LapsedRuns(NamedTuple):
    """A mark `LAPSED`: the runs of one actor in ascending order, and the lifetime that ran out."""

    lifetime: CounterLifetime
    runs: list[CounterRun]


class CounterIncrement(NamedTuple):
    """One call. Times are microseconds since 1970.

    - `renews`: whether `expires` also applies to a counter that exists.
    - `tag`: that of the request ID, or b"".
    - `limit`: the greatest absolute sum to which the call may lead.
    """

    amount: int
    now: int
    expires: int
    renews: bool
    tag: bytes
    limit: int


class CounterState:
    """What the siblings and the marks of a settled register add up to."""

    __slots__ = ("_resets", "logs", "runs", "surplus")

    def __init__(self, register: Register) -> None:
        known = versions.marks_of(register)
        self._resets = marks.of_kind(known, RESET)
        renewed, _ = _lapsed(register)
        runs = _newest([*_runs(register[1]), *(run for mark in renewed for run in mark.runs)])
        self.runs = [run for run in runs if not self._is_reset(run.actor, run.last)]
        self.logs = {actor: log for actor, (_, log) in marks.of_kind(known, REQUESTS).items()}
        self.surplus = increment_ids.surplus(self.logs, self._is_in_run, self._is_reset)

    def _is_reset(self, actor: bytes, hlc: int) -> bool:
        return actor in self._resets and hlc <= self._resets[actor][0]

    def _is_in_run(self, actor: bytes, hlc: int) -> bool:
        return any(run.actor == actor and run.first <= hlc <= run.last for run in self.runs)

    def shares(self) -> dict[CounterRun, int]:
        """What each run adds after its reset."""
        return {
            run: run.total - int(self._resets[run.actor][1])
            if self._is_reset(run.actor, run.first)
            else run.total
            for run in self.runs
        }

    def total(self) -> int:
        """The value of the counter."""
        return sum(self.shares().values()) - sum(entry.amount for _, entry in self.surplus)


def _has_runs(sibling: Sibling) -> bool:
    return sibling[2][_TIME] == _TUPLE


def is_resettable(register: Register) -> bool:
    """Whether the register was written in format 3, which all nodes therefore know."""
    return bool(versions.marks_of(register)) or any(map(_has_runs, register[1]))


def _lifetime(sibling: Sibling) -> CounterLifetime:
    _, hlc, value = sibling
    expires = int.from_bytes(value[:_TIME])
    if not _has_runs(sibling):
        return CounterLifetime(setting=0, expires=expires, cut=0, since=UNSET, written=hlc)
    setting, cut, since, written, _ = unpack(value[_TIME:])
    return CounterLifetime(setting, expires, cut, since, written)


def _value(lifetime: CounterLifetime, runs: Iterable[CounterRun]) -> bytes:
    setting, expires, cut, since, written = lifetime
    return expires.to_bytes(_TIME) + pack((setting, cut, since, written, _fields(runs)))


def _fields(runs: Iterable[CounterRun]) -> list[_RunFields]:
    return [(run.actor, run.first, run.last, b"%d" % run.total) for run in sorted(runs)]


def _from_fields(fields: Iterable[_RunFields]) -> list[CounterRun]:
    return [CounterRun(actor, first, last, int(total)) for actor, first, last, total in fields]


def _newest(runs: Iterable[CounterRun]) -> list[CounterRun]:
    """The newest version of each run, in ascending order."""
    return list({(run.actor, run.first): run for run in sorted(runs)}.values())


def _runs(siblings: Iterable[Sibling]) -> list[CounterRun]:
    found = []
    for sibling in siblings:
        actor, hlc, value = sibling
        if _has_runs(sibling):
            found += _from_fields(unpack(value[_TIME:])[-1])
        else:
            found.append(CounterRun(actor, 0, hlc, int(value[_TIME:])))
    return _newest(found)


def _lapsed(register: Register) -> tuple[list[LapsedRuns], list[LapsedRuns]]:
    """The marks `LAPSED` whose runs were renewed in time, and those whose runs have ended."""
    found = []
    for _, payload in marks.of_kind(versions.marks_of(register), LAPSED).values():
        runs = _from_fields(unpack(payload[counter_lifetime.SIZE :]))
        found.append(LapsedRuns(CounterLifetime.decode(payload), runs))
    if not found:
        return [], []
    over = counter_lifetime.ended({mark.lifetime for mark in found}, map(_lifetime, register[1]))
    renewed = [mark for mark in found if mark.lifetime not in over]
    return renewed, [mark for mark in found if mark.lifetime in over]


def _newest_cut(lapsed: Iterable[LapsedRuns]) -> int:
    return max((mark.lifetime.cut for mark in lapsed), default=0)


def expiry(register: Register) -> int:
    """When a settled counter with a value expires."""
    return deciding(map(_lifetime, register[1])).expires


def guards_reset(register: Register) -> bool:
    """Whether an old total could return from another node if this tombstone were purged."""
    _, ended = _lapsed(register)
    return bool(marks.of_kind(versions.marks_of(register), RESET) or _newest_cut(ended))


def settle(register: Register, now: int) -> Register:
    """The register without the siblings that have expired, and with their marks.

    Siblings leave in the order of their expiries, so it does not matter how often this is called.
    """
    while register[1]:
        _, ended = _lapsed(register)
        first = min(register[1], key=lambda sibling: sibling[2][:_TIME])
        if overruled := _overruled(register, ended):
            register = _set_aside(register, *overruled)
        elif int.from_bytes(first[2][:_TIME]) <= now:
            register = _set_aside(register, first, _lifetime(first))
        else:
            return _reset_carried(register, ended) if ended else register
    return register


def _overruled(
    register: Register, ended: list[LapsedRuns]
) -> tuple[Sibling, CounterLifetime] | None:
    """A sibling that has ended with the rest of the counter, and the lifetime that applies to it.

    The expiry of increments that were deleted says nothing about those beside the delete.
    """
    resets = {a: hlc for a, (hlc, _) in marks.of_kind(versions.marks_of(register), RESET).items()}
    over = [m.lifetime for m in ended if m.runs[-1].last > resets.get(m.runs[-1].actor, 0)]
    for sibling in register[1] if over else ():
        own = _lifetime(sibling)
        if ends := [lifetime for lifetime in over if lifetime.ends(own)]:
            end = deciding(ends)
            return sibling, end._replace(cut=end.setting if end.expires < own.expires else end.cut)
    return None


def _set_aside(register: Register, sibling: Sibling, lifetime: CounterLifetime) -> Register:
    rest = versions.keeping(register, tuple(other for other in register[1] if other != sibling))
    if not is_resettable(register):
        return rest
    head, by_actor = lifetime.encode(), dict[bytes, list[CounterRun]]()
    for run in _runs([sibling]):
        by_actor.setdefault(run.actor, []).append(run)
    # The new mark of an actor replaces the old one, whose runs may still count.
    for mark in _lapsed(register)[0]:
        if runs := by_actor.get(mark.runs[-1].actor):
            runs[:] = _newest(runs + mark.runs)
    lapsed = [
        (actor, LAPSED, runs[-1].last, head + pack(_fields(runs)))
        for actor, runs in by_actor.items()
    ]
    return _with_marks(rest, lapsed)


def _reset_carried(register: Register, ended: list[LapsedRuns]) -> Register:
    """Reset the ended runs if a sibling has carried one past an expiry that it did not know."""
    cut, last = _newest_cut(ended), {mark.runs[-1].actor: mark.runs[-1] for mark in ended}
    carried = _runs(sibling for sibling in register[1] if _lifetime(sibling).setting < cut)
    if not any(run.actor in last and run.first <= last[run.actor].last for run in carried):
        return register
    return _with_marks(register, [(r.actor, RESET, r.last, b"%d" % r.total) for r in last.values()])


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
    state, known = CounterState(own), versions.marks_of(own)
    if call.tag and (amounts := increment_ids.amounts_of(state.logs, call.tag)):
        if call.amount not in amounts:
            raise InvalidArgument(
                f"the request ID was already used to add {min(amounts)} to this counter, and not"
                f" {call.amount}: give each increment an ID of its own"
            )
        return own
    _check_limit(state.total(), call)
    hlc, amount = tick(), call.amount
    if call.tag:
        entry, log = LoggedIncrement(call.tag, amount, hlc), state.logs.get(actor, b"")
        log, correction = increment_ids.record(log, actor, entry, state.surplus)
        known, amount = marks.join(known, ((actor, REQUESTS, hlc, log),)), amount - correction
    # A run continues only from the actor's last write. A renewal can bring back an older version,
    # and a reset that has seen the newer one would subtract too much from what follows.
    previous = (actor, dict(own[0]).get(actor))
    runs = [run for run in state.runs if (run.actor, run.last) != previous or not run.first]
    run = next((run for run in state.runs if run not in runs), CounterRun(actor, hlc, hlc, 0))
    runs.append(run._replace(last=hlc, total=run.total + amount))
    value = _value(_lifetime_after(call, own), runs)
    return versions.marked(versions.put(own, own[0], actor, hlc, value), known)


def _lifetime_after(call: CounterIncrement, own: Register) -> CounterLifetime:
    renewed, ended = _lapsed(own)
    found, lapsed_cut = [*map(_lifetime, own[1])], _newest_cut(ended)
    setting, expires = deciding(found)[:2] if found else (lapsed_cut, call.expires)
    going_on = [*found, *(mark.lifetime for mark in renewed)]
    since = min((lifetime.since for lifetime in going_on), default=UNSET)
    if call.renews:
        expires, setting = call.expires, max(call.now, setting + 1, lapsed_cut + 1)
    if setting:
        since = min(since, call.now)
    cuts = [setting if expires < other.expires else other.cut for other in found]
    # This write follows the ends that it has seen, even if its clock is behind. It must neither
    # end with them nor renew them.
    last_end = max((mark.lifetime.expires for mark in ended), default=0)
    return CounterLifetime(
        setting=setting,
        expires=expires,
        cut=max([lapsed_cut, *cuts]),
        since=max(since, last_end),
        written=max(call.now, last_end),
    )


def increment_own_total(call: CounterIncrement, own: Register, actor: bytes, hlc: int) -> Register:
    """COMPAT(0.4): an increment before format 3, which leaves an existing expiry as it is."""
    _check_limit(CounterState(own).total(), call)
    mine = tuple(sibling for sibling in own[1] if sibling[0] == actor)
    expires = deciding(map(_lifetime, mine or own[1])).expires if own[1] else call.expires
    total = sum(run.total for run in _runs(mine)) + call.amount
    value = b"%b%d" % (expires.to_bytes(_TIME), total)
    seen = tuple(sibling[:2] for sibling in mine[:1])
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
    context = versions.encode_context(register[0])
    if not is_resettable(register):
        return context
    known = versions.marks_of(register)
    renewed, ended = _lapsed(register)
    runs = [*(mark.runs[-1] for mark in renewed + ended), *_runs(register[1])]
    totals = {(run.actor, run.last): b"%d" % run.total for run in runs}
    for actor, (hlc, payload) in marks.of_kind(known, RESET).items():
        totals.setdefault((actor, hlc), payload)
    seen = [(dot[0], totals[dot]) for dot in register[0] if dot in totals]
    return _CONTEXT + pack((context, seen)) if seen else context


def as_new_write(sibling: Sibling) -> Register:
    """A register with only this sibling, whose runs count whatever was reset or purged before.

    The runs get other actors, but the same ones each time, so two copies of a run still count once.
    """
    actor, hlc, value = sibling
    vector: Vector = ((actor, hlc),)
    if _has_runs(sibling):
        runs = [r._replace(actor=digest(r.actor)[: versions.ACTOR_SIZE]) for r in _runs([sibling])]
        for run in runs:
            vector = versions.join(vector, ((run.actor, run.last),))
        lifetime = _lifetime(sibling)
        value = _value(lifetime._replace(since=max(lifetime.since, hlc), written=hlc), runs)
    return vector, ((actor, hlc, value),)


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
