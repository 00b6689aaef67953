"""Counters that can be reset, and whose expiry can be set again.

A *run* is a series of increments by one actor, without another write of that actor in between. It
has the hlcs of its first and last increment, and their total. A sibling holds all runs that its
writer knew, and supersedes the siblings that they came from. A read takes the newest version of
each run. After the expiry, a sibling's value is the `dfs.base.codec` tuple

    (setting, cut, ((actor, first hlc, last hlc, total in decimal), ...))

**Resets.** An increment beside a delete survives it, with all old totals in its sibling. The delete
therefore leaves the mark `RESET` for each actor: the hlc that it has seen, and the total of the run
at that point. Reads subtract that total. The coordinator may only have later totals, so the context
of a read carries them: the byte 3, and the tuple (context of format 1, ((actor, total), ...)).
After a purge, the next increment begins a new run, which no older mark affects. A node that is cut
off can still hold old totals, so the purge of a tombstone that `guards_reset` waits for all nodes.

**Expiry.** The `setting` is the time at which a caller last chose the expiry, and a write keeps the
newest one. The keyspace's default is no such choice, so a node that creates the counter a second
time does not prolong it. `cut` is the last setting that made the expiry earlier, or 0.

An expired sibling is no reset, because this replica may have missed a renewal. It leaves the mark
`LAPSED`, with its cut as a u64 and the total. Those marks become resets when they meet a sibling
whose setting is older than the cut, because its writer did not know of the earlier expiry.

COMPAT(0.4): before format 3, a sibling has only its actor's total, in decimal, and there are no
marks. Such a sibling is read as a run that no write continues.
"""

import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.base.hashing import digest
from dfs.errors import InvalidArgument, RemoteProtocolError
from dfs.metadata.kv import increment_ids, marks, versions
from dfs.metadata.kv.increment_ids import LoggedIncrement
from dfs.metadata.kv.marks import LAPSED, REQUESTS, RESET, Marks
from dfs.metadata.kv.receipts import Sibling
from dfs.metadata.kv.versions import Register, Vector

_TIME = 8  # bytes of an expiry or a setting
_TUPLE = pack((0, 0, 0))[0]  # the first byte of such a tuple, which begins no decimal number
_CONTEXT = b"\x03"
_TOTAL = re.compile(rb"-?[0-9]{1,40}")

SeenTotals = tuple[tuple[bytes, bytes], ...]  # actor, and its total in decimal


class CounterRun(NamedTuple):
    """Consecutive increments of one actor."""

    actor: bytes
    first: int
    last: int
    total: int


class CounterLifetime(NamedTuple):
    """The expiry of a sibling and how it came about, in microseconds since 1970."""

    expires: int
    setting: int = 0
    cut: int = 0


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
        self.runs = [run for run in _runs(register[1]) if run.last > self._reset_at(run.actor)]
        self.logs = {actor: log for actor, (_, log) in marks.of_kind(known, REQUESTS).items()}
        self.surplus = increment_ids.surplus(self.logs, self._is_counted)

    def _reset_at(self, actor: bytes) -> int:
        return self._resets[actor][0] if actor in self._resets else -1

    def _is_counted(self, actor: bytes, hlc: int) -> bool:
        within = any(run.actor == actor and run.first <= hlc <= run.last for run in self.runs)
        return within and hlc > self._reset_at(actor)

    def shares(self) -> dict[CounterRun, int]:
        """What each run adds after its reset."""
        return {
            run: run.total - int(self._resets[run.actor][1])
            if run.first <= self._reset_at(run.actor)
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
    value = sibling[2]
    setting_and_cut = unpack(value[_TIME:])[:2] if _has_runs(sibling) else ()
    return CounterLifetime(int.from_bytes(value[:_TIME]), *setting_and_cut)


def _runs(siblings: Iterable[Sibling]) -> list[CounterRun]:
    """The newest version of each run, in ascending order."""
    found = []
    for sibling in siblings:
        actor, hlc, value = sibling
        if _has_runs(sibling):
            for other, first, last, total in unpack(value[_TIME:])[2]:
                found.append(CounterRun(other, first, last, int(total)))
        else:
            found.append(CounterRun(actor, 0, hlc, int(value[_TIME:])))
    return list({(run.actor, run.first): run for run in sorted(found)}.values())


def _deciding(siblings: Iterable[Sibling]) -> CounterLifetime:
    """The newest setting, and among equal ones the earliest expiry."""
    return max(map(_lifetime, siblings), key=lambda found: (found.setting, -found.expires))


def expiry(register: Register) -> int:
    """When a settled counter with a value expires."""
    return _deciding(register[1]).expires


def _lapsed_cut(known: Marks) -> int:
    """The newest cut of a sibling that has expired, or 0."""
    lapsed = marks.of_kind(known, LAPSED).values()
    return max((int.from_bytes(payload[:_TIME]) for _, payload in lapsed), default=0)


def guards_reset(register: Register) -> bool:
    """Whether an old total could return from another node if this register were purged."""
    known = versions.marks_of(register)
    return bool(marks.of_kind(known, RESET) or _lapsed_cut(known))


def settle(register: Register, kept: tuple[Sibling, ...]) -> Register:
    """The register with only the siblings that have not expired, and the marks of the others."""
    known = before = versions.marks_of(register)
    for sibling in register[1]:
        if sibling not in kept and _has_runs(sibling):
            cut = _lifetime(sibling).cut.to_bytes(_TIME)
            lapsed = [(r.actor, LAPSED, r.last, b"%b%d" % (cut, r.total)) for r in _runs([sibling])]
            known = marks.join(known, tuple(lapsed))
    if (newest := _lapsed_cut(known)) and any(_lifetime(s).setting < newest for s in kept):
        ended = marks.of_kind(known, LAPSED).items()
        resets = [(actor, RESET, hlc, payload[_TIME:]) for actor, (hlc, payload) in ended]
        known = marks.join(known, tuple(resets))
    register = versions.keeping(register, kept)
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
    fields = [(run.actor, run.first, run.last, b"%d" % run.total) for run in sorted(runs)]
    lifetime = _lifetime_after(call, own)
    value = lifetime.expires.to_bytes(_TIME) + pack((lifetime.setting, lifetime.cut, fields))
    return versions.marked(versions.put(own, own[0], actor, hlc, value), known)


def _lifetime_after(call: CounterIncrement, own: Register) -> CounterLifetime:
    found, lapsed = [*map(_lifetime, own[1])], _lapsed_cut(versions.marks_of(own))
    expires, setting, _ = _deciding(own[1]) if found else (call.expires, lapsed, 0)
    if call.renews:
        expires, setting = call.expires, max(call.now, setting + 1, lapsed + 1)
    cuts = [setting if expires < other.expires else other.cut for other in found]
    return CounterLifetime(expires, setting, max([lapsed, *cuts]))


def increment_own_total(call: CounterIncrement, own: Register, actor: bytes, hlc: int) -> Register:
    """COMPAT(0.4): an increment before format 3, which leaves an existing expiry as it is."""
    _check_limit(CounterState(own).total(), call)
    mine = tuple(sibling for sibling in own[1] if sibling[0] == actor)
    expires = _deciding(mine or own[1]).expires if own[1] else call.expires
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
    deleted = versions.put(own, seen, actor, hlc, None)
    return versions.marked(deleted, marks.join(versions.marks_of(own), resets))


def context_of(register: Register) -> bytes:
    """The context of a read, with the total of each actor's last write."""
    context = versions.encode_context(register[0])
    if not is_resettable(register):
        return context
    known = versions.marks_of(register)
    totals = {(run.actor, run.last): b"%d" % run.total for run in _runs(register[1])}
    for actor, (hlc, payload) in marks.of_kind(known, LAPSED).items():
        totals.setdefault((actor, hlc), payload[_TIME:])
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
        setting, cut, runs = unpack(value[_TIME:])
        renamed = sorted((digest(run[0])[: versions.ACTOR_SIZE], *run[1:]) for run in runs)
        for other, _, last, _ in renamed:
            vector = versions.join(vector, ((other, last),))
        value = value[:_TIME] + pack((setting, cut, renamed))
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
