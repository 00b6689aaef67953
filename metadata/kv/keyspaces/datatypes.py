"""The types of keyspaces, as rules for writing and reading ordinary registers.

`versions.merge` knows no types, so hints, digests and anti-entropy need no rules for them. A
sibling's value begins with its expiry, a big-endian u64 of microseconds since 1970. The rest is:

    siblings   the user's value
    lww        the timestamp of the call as a u64, and the user's value
    counter    the totals of the actors; see `counters.py`
    set        one member

Removing a sibling needs no new dot. The vector still covers it, so every merge removes it too.
`settle` uses this for expired values, and for the losers among last-writer-wins values.

All attempts of a last-writer-wins call have the same timestamp, which exceeds those of the values
that the caller has seen. The vector keeps the greatest timestamp as the pseudo-actor `STAMP`. A
context thus carries it to the next writer, and a tombstone beats older values that arrive later.
Timestamps count from the year 2000, so `STAMP` is never the greatest time in a vector. Repair and
purging take that time for the register's age, which must not depend on a client's clock.

`metadata/kv/README.md` defines registers, siblings, dots and contexts. Below, `kind` is the type of
a keyspace, `own` is the coordinator's register, and `seen` is the vector in the caller's context.
"""

from collections.abc import Callable
from typing import NamedTuple

from dfs.base.formatting import human_size
from dfs.cluster.keyspaces import (
    ADD,
    COUNTER,
    DELETE,
    INCREMENT,
    LWW,
    MAX_INCREMENT,
    MAX_MEMBERS,
    MERGED_ROOM,
    PUT,
    REMOVE,
    SET,
    SIBLINGS,
    Keyspace,
)
from dfs.errors import Busy, DiskFull, InvalidArgument, QuotaExceeded
from dfs.metadata.kv import receipts, versions
from dfs.metadata.kv.keyspaces import counters
from dfs.metadata.kv.keyspaces.counters import CounterIncrement, CounterState, SeenTotals
from dfs.metadata.kv.receipts import WriteOrigin
from dfs.metadata.kv.versions import F_ACTOR, F_HLC, F_SIBLINGS, F_VALUE, F_VECTOR, Register, Vector

NEVER = (1 << 64) - 1  # the expiry of a value that has none
STAMP = b"\xff" * versions.ACTOR_SIZE
STAMP_EPOCH = 946_684_800_000_000  # us from 1970 to 2000
MAX_ACTORS = 256  # that a context can add; a forged one could otherwise inflate an entry
# The number and the bytes of a set's siblings, including duplicates.
_SET_LIMITS = (MERGED_ROOM * MAX_MEMBERS, 4 * versions.MAX_VALUE)
_TIME = 8  # bytes of an expiry or a timestamp


class KeyspaceWrite(NamedTuple):
    """One write to a key of a keyspace. Times are microseconds since 1970.

    - `operands`: the value, the decimal increment, or the members.
    - `stamp`: the client's clock at the start of the call, less `STAMP_EPOCH`.
    - `room`: the bytes by which the entry may grow.
    - `names_ttl`: whether the caller named the time to live, which then limits an old counter too.
    - `request_tag`: the tag of an increment's request ID.
    - `totals`: those in the context of a counter.
    - `may_mark`: whether all nodes know format 3.
    - `excess`: the bytes of tombstones that count towards the quota.
    """

    keyspace: Keyspace
    operation: str
    operands: tuple[bytes, ...]
    now: int
    expires: int = NEVER
    stamp: int = 0
    room: float = float("inf")
    names_ttl: bool = False
    request_tag: bytes = b""
    totals: SeenTotals = ()
    may_mark: bool = True
    excess: int = 0

    @property
    def removes(self) -> bool:
        """Whether the write adds no value."""
        return self.operation in (DELETE, REMOVE)

    def refusal(self) -> DiskFull:
        """The error if the write needs more than its `room`."""
        name = self.keyspace.name
        quota = self.keyspace.quota
        if not quota or (self.removes and not self.excess):
            return DiskFull(
                "the disk is nearly full, and this node has no value to delete: free some space,"
                " or repeat the delete when a replica with the value is reachable"
            )
        advice = "delete keys"
        if self.excess:
            advice = (
                f"it has so many deleted and expired keys that {human_size(self.excess)} of their"
                " tombstones count; wait until they are purged, 28 hours or more after their last"
                " write"
            )
        return QuotaExceeded(
            f"the write would take keyspace {name} beyond its quota of {human_size(quota)}:"
            f" {advice}, or ask an operator to run `dfs kv set {name} --quota SIZE`"
        )


def earliest_expiry(register: Register) -> int:
    """When the first sibling expires. One that has lost to a later writer has expired already."""
    latest = _stamp(register[F_VECTOR])
    earliest = NEVER
    for sibling in register[F_SIBLINGS]:
        if latest and stamp_of(sibling) < latest:
            return 0
        earliest = min(earliest, int.from_bytes(sibling[F_VALUE][:_TIME]))
    return earliest


def stamp_of(sibling: receipts.Sibling) -> int:
    """The timestamp of a last-writer-wins value."""
    return int.from_bytes(sibling[F_VALUE][_TIME : 2 * _TIME])


def size(register: Register) -> int:
    """The bytes of all siblings."""
    return sum(len(sibling[F_VALUE]) for sibling in register[F_SIBLINGS])


def settle(kind: str, register: Register, now: int) -> Register:
    """The register without the values that no read may return any more."""
    if kind == COUNTER:
        return counters.settle(register, now)
    if not register[F_SIBLINGS]:
        return register
    siblings = register[F_SIBLINGS]
    # Big-endian times compare as bytes just as they do as numbers.
    time = now.to_bytes(_TIME)
    if kind == LWW:
        # The greatest timestamp wins, and the user's value breaks a tie. If a delete has a later
        # timestamp than all values, no sibling equals `winner`.
        winner = _stamp(register[F_VECTOR]).to_bytes(_TIME)
        for _, _, data in siblings:
            winner = max(winner, data[_TIME:])
        kept = [s for s in siblings if s[F_VALUE][_TIME:] == winner and s[F_VALUE][:_TIME] > time]
    else:
        kept = [s for s in siblings if s[F_VALUE][:_TIME] > time]
    return versions.keeping(register, tuple(kept))


def contents(kind: str, register: Register) -> tuple[tuple[bytes, ...], tuple[int, ...]]:
    """The distinct values of a settled register, and their expiries. 0 stands for none."""
    found: dict[bytes, int] = {}
    if kind != COUNTER:
        start = 2 * _TIME if kind == LWW else _TIME
        for _, _, data in register[F_SIBLINGS]:
            value = data[start:]
            found[value] = max(found.get(value, 0), int.from_bytes(data[:_TIME]))
    elif register[F_SIBLINGS]:
        state = CounterState(register)
        found[b"%d" % state.total()] = state.expiry()
    values = tuple(sorted(found) if kind == SET else found)
    # The remainder turns NEVER into 0, and leaves every other expiry as it is.
    return values, tuple([found[value] % NEVER for value in values])


def calls(register: Register) -> list[tuple[bytes, int]]:
    """The value and the expiry of each call in a settled register of the type `siblings`."""
    values = [data for _, _, data in versions.one_per_call(register, _TIME)]
    return [(data[_TIME:], int.from_bytes(data[:_TIME]) % NEVER) for data in values]


def has_removed(kind: str, before: Register, after: Register) -> bool:
    """Whether a delete or a removal has taken anything out of a register."""
    if len(before[F_SIBLINGS]) != len(after[F_SIBLINGS]):
        return True
    return kind == COUNTER and CounterState(before).shares() != CounterState(after).shares()


def apply(
    write: KeyspaceWrite,
    own: Register,
    seen: Vector,
    origin: WriteOrigin,
    actor: bytes,
    tick: Callable[[], int],
) -> Register:
    """The settled register `own` after a write that has seen `seen`. `tick` makes a new hlc.

    A repeated increment returns `own`. Raises `InvalidArgument` or `TooManySiblings`, and `Busy`
    if another coordinator may succeed.
    """
    operation = write.operation
    known = own[F_VECTOR]
    if len(seen) > MAX_ACTORS and len(versions.join(known, seen)) > len(known) + MAX_ACTORS:
        raise InvalidArgument("the context is too long: pass on what a get or a put returned")
    if operation in (INCREMENT, REMOVE) and versions.join(known, seen) != known:
        raise Busy("this replica lacks writes that the context covers: get the key again")
    if write.keyspace.type == COUNTER:
        return _change_counter(write, own, seen, origin, actor, tick)
    if operation in (ADD, REMOVE):
        return _change_set(write, own, seen, origin, actor, tick)
    expiry = write.expires.to_bytes(_TIME)
    if write.keyspace.type != LWW:
        value = expiry + write.operands[0] if operation == PUT else None
        return versions.put(own, seen, actor, tick(), value, origin)
    stamp = max(write.stamp, _stamp(seen) + 1)
    if stamp > versions.MAX_HLC:
        raise InvalidArgument("the context has a timestamp beyond the supported range")
    value = expiry + stamp.to_bytes(_TIME) + write.operands[0] if operation == PUT else None
    seen = versions.join(seen, ((STAMP, stamp),))
    written = versions.put(own, seen, actor, tick(), value, origin, versions.UNLIMITED)
    return settle(LWW, written, write.now)


def context_after(
    write: KeyspaceWrite, register: Register, context: bytes, tag: bytes, dot: tuple[bytes, int]
) -> bytes:
    """The context for the writer, as in `versions.context_after`. An increment gets the sum."""
    kind = write.keyspace.type
    if write.operation == INCREMENT:
        return b"%d" % CounterState(register).total()
    if kind == COUNTER:
        return context if register[F_SIBLINGS] else counters.context_of(register)
    if kind == LWW:
        return versions.encode_context(register[F_VECTOR])
    if write.operation == DELETE or kind == SIBLINGS:
        value = write.expires.to_bytes(_TIME) + write.operands[0] if write.operands else None
        return versions.context_after(register, context, value, tag, dot)
    return b""


def _stamp(vector: Vector) -> int:
    """The greatest last-writer-wins timestamp, or 0. `STAMP` sorts after all actors."""
    if vector and vector[-1][F_ACTOR] == STAMP:
        return vector[-1][F_HLC]
    return 0


def _room(origin: WriteOrigin) -> int:
    """The factor for a limit. As with siblings, a resend has the room that merges can take up."""
    return MERGED_ROOM if origin.resent else 1


def _change_counter(
    write: KeyspaceWrite,
    own: Register,
    seen: Vector,
    origin: WriteOrigin,
    actor: bytes,
    tick: Callable[[], int],
) -> Register:
    # COMPAT(0.4): a node that has missed the switch to format 3 can see it in the register.
    may_mark = write.may_mark or counters.is_resettable(own)
    if write.operation == DELETE and may_mark:
        return counters.reset(own, seen, write.totals, actor, tick())
    if write.operation == DELETE:
        return versions.put(own, seen, actor, tick(), None)
    call = CounterIncrement(
        amount=int(write.operands[0]),
        now=write.now,
        expires=write.expires,
        names_ttl=write.names_ttl,
        tag=write.request_tag,
        limit=_room(origin) * MAX_INCREMENT,
    )
    if may_mark:
        return counters.increment(call, own, actor, tick)
    return counters.increment_own_total(call, own, actor, tick())


def _change_set(
    write: KeyspaceWrite,
    own: Register,
    seen: Vector,
    origin: WriteOrigin,
    actor: bytes,
    tick: Callable[[], int],
) -> Register:
    """Supersede the siblings of these members that the caller has seen, and no others."""
    members = dict.fromkeys(write.operands)
    covered = dict(seen)
    kept = tuple(
        s
        for s in own[F_SIBLINGS]
        if s[F_VALUE][_TIME:] not in members or s[F_HLC] > covered.get(s[F_ACTOR], 0)
    )
    register = versions.keeping(own, kept)
    if write.operation == REMOVE:
        return versions.put(register, (), actor, tick(), None)
    present = {sibling[F_VALUE][_TIME:] for sibling in own[F_SIBLINGS]}
    if len(present.union(members)) > max(_room(origin) * MAX_MEMBERS, len(present)):
        raise InvalidArgument(
            f"the set has {len(present)} members, and the limit is {MAX_MEMBERS}: remove some, or"
            " spread them over several keys"
        )
    # Each member has a tag of its own, because a receipt ties the dots of one tag together.
    expiry = write.expires.to_bytes(_TIME)
    logs = versions.logs_of(own)
    added = []
    for member in members:
        hlc = tick()
        added.append((actor, hlc, expiry + member))
        call = WriteOrigin(receipts.tag_of(origin.tag + member), origin.resent)
        logs = receipts.record(logs, actor, hlc, call, (*own[F_SIBLINGS], *added))
    vector = versions.join(own[F_VECTOR], ((actor, hlc),))
    register = versions.assemble(vector, (*register[F_SIBLINGS], *added), logs)
    versions.check_room(register[F_SIBLINGS], *_SET_LIMITS)
    return register
